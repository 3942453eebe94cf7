// Runs a program with a chosen pid, if the caller is privileged to choose one: `again NUMBER PROGRAM
// ARGUMENTS...`.
#define _GNU_SOURCE
#include <linux/sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

int main(int count, char **arguments) {
    if (count < 3)
        return 2;
    pid_t number = atoi(arguments[1]);
    struct clone_args how = {.exit_signal = SIGCHLD, .set_tid = (uintptr_t)&number, .set_tid_size = 1};
    long child = syscall(SYS_clone3, &how, sizeof how);
    if (child > 0) {
        int status;
        waitpid(child, &status, 0);
        return WIFEXITED(status) ? WEXITSTATUS(status) : 1;
    }
    if (child < 0)
        perror("clone3");
    execv(arguments[2], arguments + 2);
    perror(arguments[2]);
    return 127;
}
