// Waits for a child as Go does, through the pidfd that `clone` returns.
#define _GNU_SOURCE
#include <sched.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

int main(void) {
    int pidfd;
    siginfo_t info;
    if (!syscall(SYS_clone, CLONE_PIDFD | SIGCHLD, 0, &pidfd, 0, 0))
        return execlp("sh", "sh", "-c", "echo ready; read _ < gate; exit 3", NULL);
    if (waitid(3 /* P_PIDFD */, pidfd, &info, WEXITED))
        return perror("waitid"), 1;
    printf("%d\n", info.si_status);
}
