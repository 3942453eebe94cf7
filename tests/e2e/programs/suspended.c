/* suspended SECONDS [unprivileged]: checks clocks, sleeps and timers until the file "enough" exists.

   It prepares a time namespace whose clocks are SECONDS behind, which the kernel applies at the next execve.
   That execve is the one by which the process becomes a deputy when it leaves home. From then on the
   guest is ahead of its home, exactly as after a suspension. */
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <linux/capability.h>
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long now(clockid_t clock) {
    struct timespec time;
    assert(clock_gettime(clock, &time) == 0);
    return time.tv_sec * 1000000000 + time.tv_nsec;
}

static void *check(void *argument) {
    const clockid_t clock = (long)argument;
    const long step = 20000000;
    for (long before = now(clock), last = 0, round = 0; !last; round++) {
        last = access("enough", F_OK) == 0;
        long time = round % 2 ? before + step : step;
        struct timespec sleep = {time / 1000000000, time % 1000000000};
        assert(clock_nanosleep(clock, round % 2 ? TIMER_ABSTIME : 0, &sleep, NULL) == 0);
        long after = now(clock);
        if (after < before) printf("clock %d went back by %ld ns\n", clock, before - after);
        before = after;
    }
    return NULL;
}

static void drop_capability(int capability) {
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct sets[2];
    assert(prctl(PR_CAPBSET_DROP, capability) == 0 && syscall(SYS_capget, &header, sets) == 0);
    sets[0].effective = sets[0].permitted &= ~(1u << capability);
    sets[0].inheritable = 0;
    assert(syscall(SYS_capset, &header, sets) == 0);
}

int main(int count, char **arguments) {
    /* The caller has advanced the clocks by this much, since they cannot be negative. */
    const int offset = 100000 - atoi(arguments[1]);
    assert(unshare(CLONE_NEWTIME) == 0);
    int file = open("/proc/self/timens_offsets", O_WRONLY);
    assert(dprintf(file, "monotonic %d 0\nboottime %d 0\n", offset, offset) > 0 && close(file) == 0);
    if (count > 2) drop_capability(CAP_SYS_TIME);

    timer_t timer;
    struct itimerspec setting = {.it_value = {1000, 0}};
    const long deadline = now(CLOCK_MONOTONIC) / 1000000000 + 1000;
    assert(timer_create(CLOCK_MONOTONIC, NULL, &timer) == 0 && timer_settime(timer, 0, &setting, NULL) == 0);
    pthread_t thread;
    assert(pthread_create(&thread, NULL, check, (void *)CLOCK_BOOTTIME) == 0);
    puts("begun");
    fflush(stdout);
    check((void *)CLOCK_MONOTONIC);
    assert(pthread_join(thread, NULL) == 0 && timer_gettime(timer, &setting) == 0);
    if (setting.it_value.tv_sec + now(CLOCK_MONOTONIC) / 1000000000 + 2 < deadline) puts("the timer is early");
    puts("ended");
}
