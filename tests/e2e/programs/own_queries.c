// Asks about the own process after each kind of change, or with `repeat`, many times without any.
#include "check.h"
#include <grp.h>
#include <linux/capability.h>
#include <sys/prctl.h>
#include <sys/times.h>

static void ask(void) {
    static struct rusage former;
    static clock_t last;
    struct rusage usage;
    struct tms spent;
    MUST(getrusage(RUSAGE_CHILDREN, &usage));
    clock_t first = times(&spent), second = times(NULL);
    printf("children %d %d, clock %d, ", usage.ru_minflt > former.ru_minflt, spent.tms_cutime + spent.tms_cstime > 0,
           last <= first && first <= second);
    former = usage, last = second;

    // The entries beyond the groups must stay as they are.
    static gid_t filler;
    gid_t groups[64] = {[63] = ++filler};
    int count = getgroups(64, groups);
    printf("groups %d %d %d %u %u, ", count, getgroups(0, NULL), getgroups(1, groups), groups[0], groups[63]);

    int death, reaper;
    struct rlimit limit;
    MUST(prctl(PR_GET_PDEATHSIG, &death));
    MUST(prctl(PR_GET_CHILD_SUBREAPER, &reaper));
    MUST(syscall(SYS_getrlimit, RLIMIT_FSIZE, &limit));
    printf("limit %ld, prctl %d %d %d %d %d %d %d\n", limit.rlim_cur, death, reaper, prctl(PR_GET_KEEPCAPS),
           prctl(PR_GET_SECUREBITS), prctl(PR_GET_NO_NEW_PRIVS, 0L, 0L, 0L, 0L), prctl(PR_CAPBSET_READ, CAP_LEASE),
           prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_IS_SET, CAP_LEASE, 0L, 0L));
}

// The second answers come from the cache.
#define AFTER(change) (WORKS(change), ask(), ask())

static pid_t busy_child(void) {
    return CHILD({
        ask();
        struct tms spent;
        for (clock_t start = times(&spent); times(&spent) == start || spent.tms_utime + spent.tms_stime < 3;)
            for (volatile int i = 0; i < 1000000; i++) {
            }
    });
}

int main(int argc, char **argv) {
    for (int i = 0; i < (argc > 1 ? 100 : 2); i++)
        ask();
    if (argc > 1)
        return 0;

    siginfo_t info;
    AFTER(waitid(P_PID, busy_child(), &info, WEXITED | WNOWAIT));
    AFTER(wait(NULL));
    AFTER(waitid(P_PID, busy_child(), &info, WEXITED));
    AFTER(prctl(PR_SET_PDEATHSIG, SIGUSR1));
    AFTER(prctl(PR_SET_CHILD_SUBREAPER, 1));
    // Home executes a subreaper's waits.
    AFTER(waitpid(busy_child(), NULL, 0));

    AFTER(prctl(PR_SET_KEEPCAPS, 1));
    AFTER(prctl(PR_SET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L));
    AFTER(prctl(PR_CAPBSET_DROP, CAP_LEASE));
    AFTER(setgroups(2, (gid_t[]){7, 8}));
    AFTER(setrlimit(RLIMIT_FSIZE, &(struct rlimit){1 << 30, 1 << 30}));

    CALL(syscall(SYS_getrusage, RUSAGE_CHILDREN, NULL));
    CALL(syscall(SYS_times, 8L));
    CALL(syscall(SYS_getgroups, -1, &info));
    CALL(prctl(PR_GET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L));
}
