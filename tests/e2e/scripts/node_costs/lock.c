#include <assert.h>
#include <fcntl.h>
#include <sys/wait.h>
#include <unistd.h>
static int is_locked(char *name) {
    struct flock lock = {.l_type = F_WRLCK};
    int status;
    if (!fork()) _exit(fcntl(open(name, O_RDWR), F_SETLK, &lock) != 0);
    wait(&status);
    return status;
}
int main(int count, char **names) {
    for (int i = 1; i < count; i++) {
        struct flock lock = {.l_type = F_RDLCK};
        close(open(names[i], O_RDONLY));
        int files[] = {open(names[i], O_RDONLY), open(names[i], O_RDONLY)};
        assert(!fcntl(files[0], F_SETLK, &lock) && is_locked(names[i]));
        close(files[i % 2]);
        assert(!is_locked(names[i]));
    }
}
