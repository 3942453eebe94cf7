// Tests speculative locking of new files. One file is locked right after its creation; for others such a lock
// is predicted, but they are used differently or not at all. A wrong prediction must not block other lockers.
#include "check.h"
#include <sys/file.h>

static bool can_lock(const char *name, int how) {
    int fd = open(name, O_RDONLY);
    bool locked = fd >= 0 && flock(fd, LOCK_EX | how) == 0;
    if (fd >= 0)
        close(fd);
    return locked;
}

// Creates a file, after creating and immediately locking another so that a lock is predicted for this one
// too.
static int make(const char *name) {
    int before = MUST(open("before", O_RDWR | O_CREAT, 0600));
    MUST(flock(before, LOCK_EX | LOCK_NB));
    MUST(close(before));
    MUST(unlink("before"));
    return MUST(open(name, O_RDWR | O_CREAT, 0600));
}

int main(void) {
    title("locked at once");
    int fd = make("locked");
    CALL(flock(fd, LOCK_EX | LOCK_NB));
    printf("locked by others: %d\n", can_lock("locked", LOCK_NB));
    CALL(flock(fd, LOCK_UN));
    printf("locked by others: %d\n", can_lock("locked", LOCK_NB));
    title("used otherwise");
    fd = make("used");
    MUST(write(fd, "x", 1));
    printf("locked by others: %d\n", can_lock("used", LOCK_NB));
    CALL(flock(fd, LOCK_EX | LOCK_NB));
    printf("locked by others: %d\n", can_lock("used", LOCK_NB));
    title("not used");
    fd = make("unused");
    printf("locked by others: %d\n", can_lock("unused", 0));
    title("shared");
    fd = make("shared");
    CALL(flock(fd, LOCK_SH | LOCK_NB));
    int other = MUST(open("shared", O_RDONLY));
    CALL(flock(other, LOCK_SH | LOCK_NB));
    CALL(flock(other, LOCK_EX | LOCK_NB));
    title("by a child");
    fd = make("inherited");
    waitpid(CHILD(CALL(flock(fd, LOCK_EX | LOCK_NB))), NULL, 0);
    printf("locked by others: %d\n", can_lock("inherited", LOCK_NB));
    MUST(close(fd));
    printf("locked by others: %d\n", can_lock("inherited", LOCK_NB));
    return 0;
}
