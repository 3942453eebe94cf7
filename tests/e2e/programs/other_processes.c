/* Queries and signals that cross from one thread or process to another. The argument is a process at home. */
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

/* /proc/PID/stat shows the state of the first thread, not that of the thread that reads it. */
static void *await_sleeping_leader(void *unused) {
    for (char state = 0; state != 'S';) {
        FILE *stat = fopen("/proc/self/stat", "r");
        assert(fscanf(stat, "%*d %*s %c", &state) == 1);
        fclose(stat);
    }
    return unused;
}

static void schedule(pid_t other) {
    cpu_set_t cpus;
    struct sched_param parameters = {0};
    assert(sched_getaffinity(other, sizeof cpus, &cpus) == 0);
    assert(sched_setaffinity(other, sizeof cpus, &cpus) == 0);
    assert(sched_setscheduler(other, SCHED_BATCH, &parameters) == 0);
    assert(sched_getparam(other, &parameters) == 0);
    printf("%d CPUs, policy %d, own policy %d\n", CPU_COUNT(&cpus), sched_getscheduler(other), sched_getscheduler(getpid()));
}

/* Closing a terminal's master sends SIGHUP before close returns, so a later SIGTERM comes second. */
static int hang_up(void) {
    int master = posix_openpt(O_RDWR | O_NOCTTY), ready[2], status;
    char byte;
    assert(unlockpt(master) == 0 && pipe(ready) == 0);
    const char *path = ptsname(master);
    pid_t child = fork();
    if (child == 0) {
        close(master);
        assert(setsid() > 0 && open(path, O_RDWR) >= 0 && write(ready[1], "", 1) == 1);
        pause();
    }
    assert(read(ready[0], &byte, 1) == 1);
    close(master);
    kill(child, SIGTERM);
    waitpid(child, &status, 0);
    return WTERMSIG(status);
}

int main(int count, char **arguments) {
    assert(count == 2);
    pthread_t thread;
    pthread_create(&thread, NULL, await_sleeping_leader, NULL);
    pthread_join(thread, NULL);
    schedule(atoi(arguments[1]));
    for (int round = 0; round < 10; round++) printf("signal %d\n", hang_up());
    return 0;
}
