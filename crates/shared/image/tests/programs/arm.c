// arm [sme|tags]: waits for SIGTERM in a signal handler, with as much of Arm's state as the CPU has: signed return addresses, a
// guarded page, generated code, and live SVE registers of a chosen length. An argument adds state that cannot move.
#include <assert.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define SIGNED __attribute__((noinline, target("branch-protection=pac-ret")))

static volatile int started, stop;
static sigset_t term;

SIGNED static void *hold_vectors(void *unused) {
    long length = prctl(PR_SVE_SET_VL, 32), sum, count;
    __asm__ volatile(".arch armv8.2-a+sve\n"
                     "ptrue p1.b; dup z9.b, #7; mov w9, #1; str w9, [%2]\n"
                     "1: ldr w9, [%3]; cbz w9, 1b\n"
                     "ptrue p0.b; uaddv d0, p0, z9.b; fmov %0, d0; cntp %1, p0, p1.b"
                     : "=r"(sum), "=r"(count) : "r"(&started), "r"(&stop) : "x9", "v0", "v9", "memory");
    assert(sum == 7 * length && count == length && prctl(PR_SVE_GET_VL) == length);
    return NULL;
}

SIGNED static void await_end(int number) {
    write(1, "ready\n", 6);
    sigwait(&term, &number);
    stop = 1;
}

int main(int argc, char **argv) {
    int has_sve = getauxval(AT_HWCAP) & HWCAP_SVE, guard = getauxval(AT_HWCAP2) & HWCAP2_BTI ? PROT_BTI : 0, status;
    sigaddset(&term, SIGTERM);
    sigprocmask(SIG_BLOCK, &term, NULL);

    // bti c; mov w0, #5; ret
    char *code = mmap(NULL, 1, PROT_READ | PROT_WRITE | PROT_EXEC | guard, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    memcpy(code, (unsigned[]){0xd503245f, 0x528000a0, 0xd65f03c0}, 12);
    __builtin___clear_cache(code, code + 12);

    pthread_t thread;
    if (has_sve) pthread_create(&thread, NULL, hold_vectors, NULL);
    while (has_sve && !started) {}

    clock_t before = clock();
    signal(SIGUSR1, await_end);
    if (argc == 1) {
        raise(SIGUSR1);
    } else if (!strcmp(argv[1], "tags")) {
        assert(!prctl(PR_SET_TAGGED_ADDR_CTRL, PR_TAGGED_ADDR_ENABLE, 0, 0, 0));
        await_end(0);
    } else {
        __asm__ volatile(".inst 0xd503457f"); // smstart za
        await_end(0);
        __asm__ volatile(".inst 0xd503447f"); // smstop za
    }
    if (has_sve) pthread_join(thread, NULL);
    assert(clock() >= before && ((int (*)(void))code)() == 5);

    setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
    if (!fork()) _exit(((int (*)(void))(code + 4))());
    wait(&status);
    assert(guard ? WTERMSIG(status) == SIGILL : WEXITSTATUS(status) == 5);
    puts("intact");
}
