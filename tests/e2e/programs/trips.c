// Performs known numbers of operations, one batch for each byte read from the FIFO "go".
#include "check.h"
#include <sys/file.h>

enum { COUNT = 20 };

static int go;

static char *name(const char *kind, int number) {
    static char names[2][32];
    static int turn;
    char *text = names[turn ^= 1];
    snprintf(text, sizeof *names, "%s%d", kind, number);
    return text;
}

static void next(const char *done) {
    char byte;
    printf("%s\n", done);
    fflush(stdout);
    if (read(go, &byte, 1) != 1)
        _exit(1);
}

static void make(const char *kind, int count) {
    for (int i = 0; i < count; i++)
        if (mkdir(name(kind, i), 0755))
            _exit(2);
}

static void make_locked(const char *kind, int count) {
    for (int i = 0; i < count; i++) {
        int fd = open(name(kind, i), O_RDWR | O_CREAT, 0600);
        if (fd < 0 || flock(fd, LOCK_EX | LOCK_NB))
            _exit(4);
    }
}

static void look(void) {
    struct stat status;
    for (int i = 0; i < COUNT; i++)
        if (stat(name("old", i), &status))
            _exit(3);
}

int main(void) {
    go = open("go", O_RDONLY);
    next("ready");
    make("made", COUNT);
    next("made");
    for (int i = 0; i < COUNT; i++)
        if (rename(name("made", i), name("moved", i)))
            return 4;
    next("renamed");
    for (int i = 0; i < COUNT; i++)
        syscall(SYS_getpriority, 0, 0);
    next("called");
    look();
    next("seen");
    look();
    next("seen again");
    make_locked("locked", COUNT);
    next("locked");
    pid_t child = fork();
    if (child == 0) {
        make("childs", COUNT);
        _exit(0);
    }
    waitpid(child, NULL, 0);
    next("born");
    return 0;
}
