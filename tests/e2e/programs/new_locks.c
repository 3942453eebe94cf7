// Tests locks on new files. A creator may lock its file first, but must not block others if it does not.
#include "check.h"
#include <sys/file.h>

static bool can_lock(const char *name, int how) {
    int fd = open(name, O_RDONLY);
    bool locked = fd >= 0 && flock(fd, LOCK_EX | how) == 0;
    if (fd >= 0)
        close(fd);
    return locked;
}

static int make(const char *name) {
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
