// Reads what fdinfo says about pidfds and an inotify instance.
#include "check.h"
#include <sys/inotify.h>

// Returns the number that `format` finds in a descriptor's fdinfo, or 0.
static int field(const char *process, int fd, const char *format) {
    char line[512];
    snprintf(line, sizeof line, "/proc/%s/fdinfo/%d", process, fd);
    FILE *file = fdopen(MUST(open(line, O_RDONLY)), "r");
    struct statx status;
    MUST(statx(fileno(file), "", AT_EMPTY_PATH, STATX_ALL, &status));

    int value = 0;
    while (fgets(line, sizeof line, file))
        sscanf(line, format, &value);
    MUST(fclose(file));
    return value;
}

int main(void) {
    char own[16];
    snprintf(own, sizeof own, "%d", getpid());
    int cloned, parent = MUST(syscall(SYS_pidfd_open, getppid(), 0));
    pid_t child = MUST(syscall(SYS_clone, CLONE_PIDFD | SIGCHLD, NULL, &cloned, NULL, NULL));
    while (child == 0)
        pause();

    HOLDS(field("self", cloned, "Pid: %d") == child);
    HOLDS(field("thread-self", dup(cloned), "Pid: %d") == child);
    HOLDS(field(own, parent, "Pid: %d") == getppid());
    HOLDS(field("self", cloned, "flags: %o") & O_CLOEXEC);
    wait_for("heir", CHILD({ HOLDS(field("self", cloned, "Pid: %d") == child); }));

    MUST(kill(child, SIGKILL));
    wait_for("child", child);
    HOLDS(field("self", cloned, "Pid: %d") == -1);

    int watches = MUST(inotify_init());
    CALL(field("self", watches, "inotify wd:%d"));
    MUST(inotify_add_watch(watches, ".", IN_CREATE));
    CALL(field("self", watches, "inotify wd:%d"));
    CALL(field("self", STDOUT_FILENO, "Pid: %d"));
}
