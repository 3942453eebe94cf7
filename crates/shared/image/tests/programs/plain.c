// Single-threaded test of memory, a file mapping, vector registers and per-process kernel state.
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile int handled, ticks;
static char alternate[65536];

static void on_signal(int signal) {
    char here;
    handled += &here > alternate && &here < alternate + sizeof alternate ? 1 : 1000;
    (void)signal;
}
static void on_timer(int signal, siginfo_t *info, void *context) {
    ticks += info->si_value.sival_int == 7;
    (void)signal, (void)context;
}

int main(int count, char **arguments) {
    setvbuf(stdout, 0, _IOLBF, 0);
    size_t page = getpagesize(), bytes = (count > 1 ? atoi(arguments[1]) : 8) << 20;
    uint64_t *memory = malloc(bytes), state = 88172645463325252ull, sum = 0;
    for (size_t i = 0; i < bytes / 8; i++) {
        state ^= state << 13, state ^= state >> 7, state ^= state << 17;
        sum += memory[i] = state;
    }
    // A privately modified file mapping, shared memory mapped twice, and unreadable memory.
    int own = open("/proc/self/exe", O_RDONLY);
    char *file = mmap(0, 2 * page, PROT_READ | PROT_WRITE, MAP_PRIVATE, own, 0);
    strcpy(file + 100, "changed");
    close(own);
    int shared = memfd_create("twice", 0);
    ftruncate(shared, 4 * page);
    char *one = mmap(0, 4 * page, PROT_READ | PROT_WRITE, MAP_SHARED, shared, 0);
    char *other = mmap(0, 2 * page, PROT_READ, MAP_SHARED, shared, 2 * page);
    close(shared);
    strcpy(one + 2 * page, "seen");
    char *hidden = mmap(0, 2 * page, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    strcpy(hidden, "hidden");
    mprotect(hidden, 2 * page, PROT_NONE);
    // An untouched page splits a mapping during the move. Afterwards `mremap` needs it merged again.
    char *split = mmap(0, 3 * page, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    split[0] = split[2 * page] = 1;
    mprotect(split + page, page, PROT_READ);

    stack_t stack = {.ss_sp = alternate, .ss_size = sizeof alternate};
    sigaltstack(&stack, 0);
    struct sigaction action = {.sa_handler = on_signal, .sa_flags = SA_ONSTACK | SA_RESTART};
    sigaction(SIGUSR1, &action, 0);
    sigaction(SIGUSR2, &action, 0);
    struct sigaction timed = {.sa_sigaction = on_timer, .sa_flags = SA_SIGINFO | SA_RESTART};
    sigaction(SIGRTMIN, &timed, 0);
    signal(SIGPIPE, SIG_IGN);
    // One signal stays pending across the move.
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGUSR2);
    sigprocmask(SIG_BLOCK, &set, 0);
    raise(SIGUSR2);
    // The timer must not interrupt the sleep, however late that begins or resumes.
    sigset_t later;
    sigemptyset(&later);
    sigaddset(&later, SIGRTMIN);
    sigaddset(&later, SIGTERM);
    sigprocmask(SIG_BLOCK, &later, 0);
    timer_t timer;
    struct sigevent event = {.sigev_notify = SIGEV_SIGNAL, .sigev_signo = SIGRTMIN, .sigev_value.sival_int = 7};
    timer_create(CLOCK_MONOTONIC, &event, &timer);
    struct itimerspec in = {.it_value = {.tv_sec = 2}};
    timer_settime(timer, 0, &in, 0);
    char name[16] = "plain-name";
    prctl(PR_SET_NAME, name);

    struct timespec begun, now, second = {1, 500000000};
    clock_gettime(CLOCK_MONOTONIC, &begun);
    printf("ready\n");
    int slept = nanosleep(&second, 0);
    clock_gettime(CLOCK_MONOTONIC, &now);
    double took = now.tv_sec - begun.tv_sec + (now.tv_nsec - begun.tv_nsec) / 1e9;
    printf("slept %d %s\n", slept, took < 1.5 ? "too short" : "well");
    // The test sends SIGTERM after the last move.
    sigdelset(&later, SIGRTMIN);
    sigwait(&later, &(int){0});
    sigset_t mask;
    sigprocmask(SIG_BLOCK, 0, &mask);
    sigdelset(&mask, SIGRTMIN);
    while (!ticks) sigsuspend(&mask);

    uint64_t again = 0;
    for (size_t i = 0; i < bytes / 8; i++) again += memory[i];
    int before = handled;
    sigprocmask(SIG_UNBLOCK, &set, 0);
    raise(SIGUSR1);
    raise(SIGPIPE);
    strcpy(one + 2 * page, "seen again");
    mprotect(hidden, 2 * page, PROT_READ);
    mprotect(split + page, page, PROT_READ | PROT_WRITE);
    if (mremap(split, 3 * page, 8 * page, MREMAP_MAYMOVE) == MAP_FAILED) printf("mremap: %m\n");
    char program[4096] = "";
    readlink("/proc/self/exe", program, sizeof program - 1);
    memset(name, 0, sizeof name);
    prctl(PR_GET_NAME, name);
    void *more = sbrk(page);
    memset(more, 1, page);
    printf("memory %s, file %s, shared %s, %s; handled %d then %d; ticks %d; name %s; program %s; pid %s\n",
           sum == again ? "same" : "lost", file + 100, other, hidden, before, handled, ticks, name,
           strrchr(program, '/') + 1, getenv("PLAIN_PID") || getpid() > 2 ? "kept" : "changed");
    return 0;
}
