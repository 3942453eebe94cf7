/* rendezvous KIND: counts together with two newly executed workers, in a file, in POSIX shared memory, in an
   inherited memory file or in a System V segment. With `mprotect`, a file is first mapped read-only. */
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/shm.h>
#include <sys/wait.h>
#include <unistd.h>

static atomic_int *attach(const char *kind, const char *name, int create) {
    const int inherited = 9, flags = O_RDWR | (create ? O_CREAT : 0);
    if (!strcmp(kind, "sysv")) return shmat(shmget(atoi(name), 8, create ? IPC_CREAT | 0600 : 0), NULL, 0);
    if (!strcmp(kind, "mprotect")) {
        int file = open(name, flags, 0600);
        assert(!create || ftruncate(file, 8) == 0);
        void *shared = mmap(NULL, 8, PROT_READ, MAP_SHARED, file, 0);
        return mprotect(shared, 8, PROT_READ | PROT_WRITE) ? MAP_FAILED : shared;
    }
    int file = !strcmp(kind, "file")    ? open(name, flags, 0600)
               : !strcmp(kind, "posix") ? shm_open(name, flags, 0600)
               : create                 ? dup2(memfd_create(name, MFD_CLOEXEC), inherited)
                                        : inherited;
    assert(!create || ftruncate(file, 8) == 0);
    return mmap(NULL, 8, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
}

int main(int count, char **arguments) {
    const int is_parent = count == 2;
    char *kind = arguments[1], name[16];
    sprintf(name, "%d", 0x5a000000 + (is_parent ? getpid() : getppid()));
    atomic_int *shared = attach(kind, name, is_parent);
    assert(shared != MAP_FAILED);
    for (int i = 0; is_parent && i < 2; i++)
        if (fork() == 0) return execl("./worker", "worker", kind, "child", NULL);
    for (shared[0]++; shared[0] < 3;) usleep(1000);
    for (int i = 0; i < 1000000; i++) shared[1]++;
    if (!is_parent) return 0;
    while (wait(NULL) > 0) {}
    printf("%s %d\n", kind, shared[1]);
    return !strcmp(kind, "sysv")    ? shmctl(shmget(atoi(name), 0, 0), IPC_RMID, NULL)
           : !strcmp(kind, "posix") ? shm_unlink(name)
           : !strcmp(kind, "memfd") ? 0
                                    : unlink(name);
}
