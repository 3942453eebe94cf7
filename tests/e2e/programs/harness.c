// Like a test harness: children make calls that are possible only at home, and count in a page that they share with their parent.
#include "check.h"

#include <sched.h>
#include <sys/mount.h>
#include <sys/ptrace.h>
#include <sys/shm.h>

int main(int count, char **arguments) {
    const char *mode = arguments[count - 1];
    char name[] = "/dev/shm/afield-harness-XXXXXX";
    int fd = MUST(mkstemp(name)), status;
    MUST(unlink(name));
    MUST(ftruncate(fd, 4096));
    _Atomic int *results = (_Atomic int *)MUST(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0));
    close(fd);
    if (!strcmp(mode, "unshare")) {
        for (int i = 0; i < 4; i++)
            CHILD({
                MUST(unshare(CLONE_NEWUSER | CLONE_NEWNS));
                MUST(mount("none", ".", "tmpfs", 0, NULL));
                ++*results;
            });
    } else if (!strcmp(mode, "traceme")) {
        pid_t child = CHILD(MUST(ptrace(PTRACE_TRACEME, 0, 0, 0)); ++*results; raise(SIGUSR1));
        wait_for("tracee", child);
        CALL(ptrace(PTRACE_CONT, child, 0, 0));
    } else if (!strcmp(mode, "attach")) {
        pid_t child = CHILD(while (!*results) usleep(1000));
        CALL(ptrace(PTRACE_SEIZE, child, 0, PTRACE_O_TRACEEXIT));
        ++*results;
        wait_for("tracee", child);
        CALL(ptrace(PTRACE_CONT, child, 0, 0));
    } else {
        // The parent cannot be moved.
        int segment = MUST(shmget(IPC_PRIVATE, 4096, 0600));
        MUST(madvise((void *)MUST(shmat(segment, NULL, 0)), 4096, MADV_DONTFORK));
        MUST(shmctl(segment, IPC_RMID, NULL));
        CHILD(CALL(unshare(CLONE_NEWUSER)); ++*results);
    }
    while (wait(&status) > 0)
        print_status("child", status);
    printf("results: %d\n", *results);
}
