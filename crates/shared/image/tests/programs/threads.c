// Threads that compute, block and sleep. Each checks that its own state survives a move.
#define _GNU_SOURCE
#include <errno.h>
#include <glob.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static __thread long own;
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t condition = PTHREAD_COND_INITIALIZER;
static int go, stop, quiet;

static double since(const struct timespec *begun) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec - begun->tv_sec + (now.tv_nsec - begun->tv_nsec) / 1e9;
}
static const char *judge(double took, double wanted) {
    return took < wanted ? "too short" : "well";
}

// Uses vector registers, without system calls, until `stop` is set.
static void *compute(void *argument) {
    own = 111;
    double values[4] = {1, 2, 3, 4}, step[4] = {0.5, 0.25, 0.125, 0.0625};
    long rounds = 0;
    while (!__atomic_load_n(&stop, __ATOMIC_RELAXED))
        for (int i = 0; i < 1000000; i++, rounds++)
            for (int k = 0; k < 4; k++) values[k] += step[k];
    for (int k = 0; k < 4; k++)
        if (values[k] != 1 + k + rounds * step[k]) return "wrong sums";
    return own == 111 ? "right" : "lost its own";
}
static void *wait_for_condition(void *argument) {
    own = 222;
    pthread_mutex_lock(&mutex);
    while (!go) pthread_cond_wait(&condition, &mutex);
    pthread_mutex_unlock(&mutex);
    return own == 222 ? "right" : "lost its own";
}
static void *wait_in_poll(void *argument) {
    struct timespec begun;
    clock_gettime(CLOCK_MONOTONIC, &begun);
#ifdef SYS_poll
    struct pollfd nothing = {-1, POLLIN, 0};
    if (syscall(SYS_poll, &nothing, 1, 4000)) return strerror(errno);
#else
    // ppoll has no restart block.
    if (syscall(SYS_nanosleep, &(struct timespec){4, 0}, 0)) return strerror(errno);
#endif
    return (void *)judge(since(&begun), 4);
}
static void *wait_in_futex(void *argument) {
    struct timespec begun, limit = {4, 0};
    clock_gettime(CLOCK_MONOTONIC, &begun);
    if (syscall(SYS_futex, &quiet, 128, 0, &limit, 0, 0) != -1 || errno != ETIMEDOUT) return strerror(errno);
    return (void *)judge(since(&begun), 4);
}
static void *wait_for_signal(void *argument) {
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGUSR2);
    siginfo_t info;
    int signal = sigwaitinfo(&set, &info);
    return signal == SIGUSR2 && info.si_value.sival_int == 5 ? "right" : strerror(errno);
}

static int count_sleeping_threads(void) {
    glob_t found;
    if (glob("/proc/self/task/*/stat", 0, 0, &found)) abort();
    int count = 0;
    for (size_t i = 0; i < found.gl_pathc; i++) {
        FILE *file = fopen(found.gl_pathv[i], "r");
        char state;
        count += fscanf(file, "%*d %*s %c", &state) == 1 && state == 'S';
        fclose(file);
    }
    globfree(&found);
    return count;
}

int main(void) {
    setvbuf(stdout, 0, _IOLBF, 0);
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGUSR2);
    pthread_sigmask(SIG_BLOCK, &set, 0);
    pthread_mutex_t checked;
    pthread_mutexattr_t kind;
    pthread_mutexattr_init(&kind);
    pthread_mutexattr_settype(&kind, PTHREAD_MUTEX_ERRORCHECK);
    pthread_mutex_init(&checked, &kind);
    pthread_mutex_lock(&checked);
    struct { const char *name; void *(*run)(void *); } all[] = {
        {"compute", compute}, {"condition", wait_for_condition}, {"poll", wait_in_poll},
        {"futex", wait_in_futex}, {"signal", wait_for_signal},
    };
    enum { COUNT = sizeof all / sizeof *all };
    pthread_t threads[COUNT];
    for (int i = 0; i < COUNT; i++) pthread_create(threads + i, 0, all[i].run, 0);
    // All threads but the computing one block.
    do usleep(200000);
    while (count_sleeping_threads() < COUNT - 1);
    printf("ready\n");
    void *result;
    pthread_join(threads[2], &result);
    printf("poll: %s\n", (char *)result);
    pthread_join(threads[3], &result);
    printf("futex: %s\n", (char *)result);
    stop = 1;
    pthread_join(threads[0], &result);
    printf("compute: %s\n", (char *)result);
    pthread_mutex_lock(&mutex);
    go = 1;
    pthread_cond_broadcast(&condition);
    pthread_mutex_unlock(&mutex);
    pthread_join(threads[1], &result);
    printf("condition: %s\n", (char *)result);
    sigqueue(getpid(), SIGUSR2, (union sigval){5});
    pthread_join(threads[4], &result);
    printf("signal: %s\n", (char *)result);
    // An error-checking mutex compares its owner with the C library's cached thread ID.
    printf("unlock: %s\n", strerror(pthread_mutex_unlock(&checked)));
    pthread_t late;
    pthread_create(&late, 0, wait_for_condition, 0);
    pthread_join(late, &result);
    printf("late thread: %s\n", (char *)result);
    return 0;
}
