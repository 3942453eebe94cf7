/* A process for moves between machines that differ. It answers each line of its input:

     vdso    changes its vDSO to look like another kernel build's, with a function that no target has
     fault   executes an instruction that is invalid on every CPU, and skips it in a SIGILL handler
     trap    does the same with ud2 or udf
     child   does "fault" in a forked child
     maps    counts its executable mappings
     jit     maps memory that is writable and executable
     deny    calls PR_SET_MDWE

   Meanwhile a second thread reads the clock, and is often interrupted by a signal inside the vDSO. */
#define _GNU_SOURCE
#include "arch.h"
#include <assert.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { SET_MDWE = 65 };

static volatile int faults;

static void skip(int number, siginfo_t *info, void *context) {
    assert(number == SIGILL && info->si_code == INVALID_INSTRUCTION_CODE);
    CONTEXT_PC(context) += INVALID_INSTRUCTION_BYTES;
    faults++;
}

static void linger(int number) {
    (void)number;
    usleep(20000);
}

static void mask_timer(int how) {
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGPROF);
    pthread_sigmask(how, &set, NULL);
}

static void *read_clock(void *unused) {
    mask_timer(SIG_UNBLOCK);
    for (struct timespec before = {0}, now;; before = now) {
        assert(clock_gettime(CLOCK_MONOTONIC, &now) == 0);
        assert(now.tv_sec > before.tv_sec || (now.tv_sec == before.tv_sec && now.tv_nsec >= before.tv_nsec));
    }
    return unused;
}

/* Changes the kernel's current vDSO if `change` is set. Returns the number of executable mappings. */
static int scan_mappings(int change) {
    FILE *maps = fopen("/proc/self/maps", "r");
    int count = 0;
    for (char line[512]; fgets(line, sizeof line, maps);) {
        unsigned long start, end;
        count += strstr(line, " r-xp ") != NULL;
        if (!change || !strstr(line, "[vdso]")) continue;
        assert(sscanf(line, "%lx-%lx", &start, &end) == 2);
        char *name = memmem((void *)start, end - start, RARE_VDSO_FUNCTION, 6);
        int memory = open("/proc/self/mem", O_RDWR);
        assert(name && pwrite(memory, "future", 6, (off_t)name) == 6);
        close(memory);
    }
    fclose(maps);
    return count;
}

int main(void) {
    sigaction(SIGILL, &(struct sigaction){.sa_sigaction = skip, .sa_flags = SA_SIGINFO}, NULL);
    signal(SIGPROF, linger);
    mask_timer(SIG_BLOCK);
    setitimer(ITIMER_PROF, &(struct itimerval){{0, 2000}, {0, 2000}}, NULL);
    pthread_t thread;
    pthread_create(&thread, NULL, read_clock, NULL);
    for (char word[16]; scanf("%15s", word) == 1; fflush(stdout)) {
        int result = 0;
        if (!strcmp(word, "vdso")) scan_mappings(1);
        if (!strcmp(word, "maps")) result = scan_mappings(0);
        if (!strcmp(word, "jit")) mmap(NULL, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        if (!strcmp(word, "deny")) result = prctl(SET_MDWE, 1, 0, 0, 0);
        if (!strcmp(word, "fault")) __asm__ volatile(INVALID_INSTRUCTION);
        if (!strcmp(word, "trap")) __asm__ volatile(TRAP_INSTRUCTION);
        if (!strcmp(word, "child")) {
            if (fork() == 0) {
                __asm__ volatile(INVALID_INSTRUCTION);
                _exit(faults);
            }
            wait(&result);
            result >>= 8;
        }
        printf("%s %d\n", word, result + faults);
        faults = 0;
    }
    return 0;
}
