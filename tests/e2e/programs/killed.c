// Kills a program that holds every kind of lock and keeps changing files, and reports what outlives the wait.
// The arguments are a prefix for the victim's command line.
#include "check.h"

#include <sched.h>
#include <sys/file.h>
#include <sys/mman.h>

static int lock(const char *name) {
    struct flock all = {.l_type = F_WRLCK};
    int fd = MUST(open(name, *name == '.' ? O_RDONLY : O_RDWR | O_CREAT, 0644));
    int result = *name == 'o'   ? fcntl(fd, F_OFD_SETLK, &all)
                 : *name == 'p' ? fcntl(fd, F_SETLK, &all)
                                : flock(fd, LOCK_EX | LOCK_NB);
    if (result == -1)
        close(fd);
    return result == -1 ? -1 : fd;
}

static const char *LOCKS[] = {"flock", ".", "ofd", "posix"};

static void victim(const char *kind) {
    for (int i = 0; i < (strstr(kind, "record locks") ? 4 : 3); i++)
        MUST(lock(LOCKS[i]));
    // A node does not send mapped stores ahead of a write to a file that could be mapped too.
    int log = MUST(open("log", (strstr(kind, "no waits") ? O_RDWR : O_WRONLY) | O_CREAT | O_TRUNC, 0644));
    int mapped = MUST(open("mapped", O_RDWR | O_CREAT | O_TRUNC, 0644));

    char byte;
    for (int i = 0; i < 5; i++)
        MUST(write(1, &byte, MUST(read(0, &byte, 1))));
    if (!strcmp(kind, "surviving child") && MUST(fork()) == 0) {
        while (read(0, &byte, 1) > 0) {}
        _exit(0);
    }

    MUST(ftruncate(mapped, 4096));
    volatile long *count = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, mapped, 0);
    for (;;) {
        for (int i = 0; i < 20; i++)
            write(log, "line\n", 5);
        // Without a call that waits for home, writes and stores are on their way when the signal comes.
        if (++*count < 3 || strcmp(kind, "record locks, no waits"))
            *count % 2 ? mkdir("made", 0755) : rmdir("made");
        if (*count == 3)
            MUST(write(1, "!", 1));
    }
}

static void snapshot(long state[3]) {
    struct stat log;
    MUST(stat("log", &log));
    state[0] = log.st_size;
    state[1] = access("made", F_OK);
    int mapped = MUST(open("mapped", O_RDONLY));
    MUST(read(mapped, &state[2], sizeof(long)));
    close(mapped);
}

static void check(char **command, const char *kind) {
    int to[2], from[2];
    MUST(pipe2(to, O_CLOEXEC));
    MUST(pipe2(from, O_CLOEXEC));
    pid_t pid = MUST(fork());
    if (pid == 0) {
        dup2(to[0], 0);
        dup2(from[1], 1);
        setenv("VICTIM", kind, 1);
        MUST(execvp(*command, command));
    }
    close(to[0]);
    close(from[1]);

    char byte = 0;
    for (int i = 0; i < 5; i++) {
        MUST(write(to[1], &byte, 1));
        MUST(read(from[0], &byte, 1));
    }
    MUST(read(from[0], &byte, 1));
    // The message has brought the counter home. Let the log get ahead of it.
    for (struct stat log = {0}; strstr(kind, "no waits") && log.st_size < 1000; sched_yield())
        MUST(stat("log", &log));
    MUST(kill(pid, SIGKILL));

    long before[3], after[3];
    if (strstr(kind, "no waits")) {
        int fd = MUST(open("posix", O_RDWR));
        MUST(fcntl(fd, F_SETLKW, &(struct flock){.l_type = F_WRLCK}));
        snapshot(before);
        close(fd);
        MUST(waitpid(pid, 0, 0));
    } else {
        MUST(waitpid(pid, 0, 0));
        snapshot(before);
    }
    printf("%s: pipe %s", kind, write(to[1], &byte, 1) == 1 ? "open" : "closed");
    for (int i = 0; i < 4; i++)
        printf(", %s %s", LOCKS[i], close(lock(LOCKS[i])) ? "held" : "free");

    close(to[1]);
    while (read(from[0], &byte, 1) > 0) {}
    usleep(100000);
    snapshot(after);
    // The counter advances after each 100 bytes of the log.
    long uncounted = after[0] - after[2] * 100;
    printf(", %s lost", uncounted < 0 ? "writes" : uncounted > 100 ? "stores" : "nothing");
    printf(", files %s\n", memcmp(before, after, sizeof after) ? "changed" : "unchanged");
}

int main(int count, char **arguments) {
    if (getenv("VICTIM"))
        victim(getenv("VICTIM"));
    signal(SIGPIPE, SIG_IGN);

    char *self = arguments[0];
    memmove(arguments, arguments + 1, (count - 1) * sizeof *arguments);
    arguments[count - 1] = self;
    check(arguments, "alone");
    check(arguments, "record locks");
    for (int i = 0; i < 5; i++)
        check(arguments, "record locks, no waits");
    // `SIGKILL` ends all of a contained job.
    if (!getenv("CONTAINED"))
        check(arguments, "surviving child");

    rmdir("made");
    return unlink("log") || unlink("mapped");
}
