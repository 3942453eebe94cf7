// Probes for the rows of crates/shared/abi/src/state/shared.rs.
#include "state.h"

#include <sched.h>
#include <semaphore.h>
#include <sys/file.h>
#include <sys/sem.h>
#include <sys/shm.h>

#define PAGE getpagesize()

static void *map(int fd, off_t offset) {
    int anonymous = fd < 0 ? MAP_ANONYMOUS : 0;
    return (void *)MUST(mmap(0, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED | anonymous, fd, offset));
}

static int sized(int fd) {
    MUST(ftruncate(MUST(fd), 3 * PAGE + 5));
    return fd;
}

static int new_file(void) { return sized(open("file", O_RDWR | O_CREAT | O_EXCL | O_CLOEXEC, 0600)); }

static const char *unique_name(void) {
    static char name[64];
    if (!*name)
        snprintf(name, sizeof name, "/afield-probe-%d", getpid());
    return name;
}

// A semaphore works only if all its users have the same page of the same kernel.
static void take(sem_t *semaphore) {
    struct timespec limit = {.tv_sec = time(NULL) + 50};
    MUST(sem_timedwait(semaphore, &limit));
}

struct table {
    sem_t ping, pong;
};

static struct table *new_table(int fd) {
    struct table *table = map(fd, 0);
    sem_init(&table->ping, 1, 0);
    sem_init(&table->pong, 1, 0);
    return table;
}

static void answer(struct table *table) {
    for (int round = 0; round < 20; round++) {
        take(&table->ping);
        sem_post(&table->pong);
    }
}

static void ask(struct table *table, pid_t child) {
    for (int round = 0; round < 20; round++) {
        sem_post(&table->ping);
        take(&table->pong);
    }
    wait_for("child", child);
}

// Parent and child have only a mapping.
static void share_mapping(int fd, bool names_child) {
    struct table *table = new_table(fd);
    close(fd);
    pid_t child = CHILD(answer(table));
    move_process(names_child ? child : getpid());
    ask(table, child);
}

// They also have one open file description, and map it again after the move.
static void share_descriptor(int fd) {
    struct table *table = new_table(fd);
    MUST(pwrite(fd, "abcde", 5, 3 * PAGE));
    MUST(lseek(fd, 3 * PAGE, SEEK_SET));
    int copy = MUST(dup(fd));
    pid_t child = CHILD(answer(table); MUST(lseek(fd, 2, SEEK_CUR)));
    move_here();
    ask(map(fd, 0), child);
    print_rest("unmapped part", copy);
    CALL(lseek(fd, 0, SEEK_CUR));
    CALL(fcntl(fd, F_GETFD));
    CALL(fcntl(copy, F_GETFD));
    MUST(ftruncate(fd, 9 * PAGE));
    char *grown = (char *)MUST(mremap(table, PAGE, 9 * PAGE, MREMAP_MAYMOVE));
    CALL(grown[3 * PAGE] + grown[8 * PAGE]);
}

PROBE(ANONYMOUS) { share_mapping(-1, false); }
PROBE(ANONYMOUS__child) { share_mapping(-1, true); }

PROBE(ANONYMOUS__alone) {
    int *word = map(-1, 0);
    *word = 7;
    move_here();
    CALL(*word);
}

// The first and the last of three processes are connected only through the second.
PROBE(ANONYMOUS__chain) {
    struct table *one = new_table(-1);
    pid_t child = CHILD({
        struct table *other = new_table(-1);
        MUST(madvise(one, PAGE, MADV_DONTFORK));
        pid_t grandchild = CHILD(answer(other));
        sem_post(&one->pong);
        answer(one);
        ask(other, grandchild);
    });
    take(&one->pong);
    move_here();
    ask(one, child);
}

// Members start and end during the move.
PROBE(ANONYMOUS__forking) {
    _Atomic long *words = map(-1, 0);
    pid_t child = CHILD({
        long count = 0;
        for (; !words[0]; count++)
            MUST(waitpid(CHILD(words[1]++; usleep(2000); words[1]++), NULL, 0));
        CALL(2 * count - words[1]);
    });
    move_here();
    words[0] = 1;
    wait_for("child", child);
}

PROBE(MAPPED_FILE) { share_mapping(new_file(), false); }
PROBE(MAPPED_FILE__open) { share_descriptor(new_file()); }

// The process that is named only reads, and makes no call that would refresh a separate copy.
PROBE(MAPPED_FILE__reader) {
    int fd = new_file();
    _Atomic long *word = map(fd, 0);
    close(fd);
    pid_t child = CHILD(for (;; usleep(1000)) ++*word);
    MUST(mprotect(word, PAGE, PROT_READ));
    move_here();
    for (long first = *word; *word < first + 10;)
        usleep(1000);
    kill(child, SIGKILL);
    wait_for("child", child);
}

// No mapping is writable during the move.
PROBE(MAPPED_FILE__protected) {
    int fd = new_file(), gate[2];
    struct table *table = new_table(fd);
    close(fd);
    MUST(pipe(gate));
    MUST(mprotect(table, PAGE, PROT_READ));
    char byte = 0;
    pid_t child = CHILD({
        MUST(read(gate[0], &byte, 1));
        MUST(mprotect(table, PAGE, PROT_READ | PROT_WRITE));
        answer(table);
    });
    move_here();
    MUST(write(gate[1], &byte, 1));
    MUST(mprotect(table, PAGE, PROT_READ | PROT_WRITE));
    ask(table, child);
}

PROBE(MAPPED_FILE__locked) {
    int fd = new_file();
    MUST(flock(fd, LOCK_EX));
    share_mapping(MUST(dup(fd)), false);
    CALL(flock(MUST(open("file", O_RDONLY)), LOCK_EX | LOCK_NB));
}

PROBE(REMOVED_FILE) {
    int fd = new_file();
    MUST(unlink("file"));
    share_mapping(fd, false);
}

PROBE(REMOVED_FILE__open) {
    int fd = sized(shm_open(unique_name(), O_RDWR | O_CREAT, 0600));
    MUST(shm_unlink(unique_name()));
    share_descriptor(fd);
}

PROBE(MAPPED_MEMORY_FILE) { share_descriptor(sized(memfd_create("probe", MFD_CLOEXEC))); }

// The child maps it only after the move.
PROBE(MAPPED_MEMORY_FILE__sealed) {
    int fd = MUST(memfd_create("probe", MFD_ALLOW_SEALING));
    MUST(pwrite(fd, "far", 3, 1L << 36));
    MUST(fcntl(fd, F_ADD_SEALS, F_SEAL_GROW | F_SEAL_SHRINK));
    struct gate moved = gate_new();
    pid_t child = CHILD(gate_wait(&moved); answer(map(fd, 0)));
    struct table *table = new_table(fd);
    move_here();
    gate_open(&moved);
    ask(table, child);
    CALL(fcntl(fd, F_GET_SEALS));
    CALL(lseek(fd, -3, SEEK_END));
    print_rest("end", fd);
}

// The unmodified pages of a private mapping follow the file.
static void map_privately(int fd, int also_shared) {
    MUST(ftruncate(fd, 2 * PAGE));
    volatile char *private = mmap(NULL, 2 * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE, fd, 0);
    if (also_shared) MUST((long)mmap(NULL, 2 * PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0));
    private[PAGE] = private[0] + 'p';
    move_here();
    MUST(pwrite(fd, "a", 1, 0));
    MUST(pwrite(fd, "b", 1, PAGE));
    printf("%d %d\n", private[0], private[PAGE]);
}

PROBE(MAPPED_MEMORY_FILE__private) { map_privately(MUST(memfd_create("probe", 0)), 1); }

PROBE(MAPPED_MEMORY_FILE__only_private) { map_privately(MUST(memfd_create("probe", 0)), 0); }

// A WebAssembly runtime resets an instance's memory in this way.
static void reset_privately(bool closes, bool writes) {
    int fd = MUST(memfd_create("probe", 0));
    MUST(write(fd, "file", 4));
    char *private = mmap(NULL, (1 + writes) * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE, fd, 0);
    if (closes) close(fd);
    if (writes) private[0] = 'p';
    move_here();
    puts(private);
    MUST(madvise(private, PAGE, MADV_DONTNEED));
    puts(private);
    if (writes) CALL(access(private + PAGE, F_OK));
}

PROBE(MAPPED_MEMORY_FILE__reset) { reset_privately(false, true); }
PROBE(MAPPED_MEMORY_FILE__constant) { reset_privately(true, false); }
PROBE(UNREADABLE_MEMORY_FILE__private) { reset_privately(true, true); }

PROBE(UNREADABLE_MEMORY_FILE) {
    int fd = MUST(memfd_create("probe", 0));
    MUST(write(fd, "file", 4));
    char *shared = mmap(NULL, 2 * PAGE, PROT_READ, MAP_SHARED, fd, 0);
    close(fd);
    move_here();
    CALL(access(shared + PAGE, F_OK));
}

PROBE(REMOVED_FILE__private) {
    int fd = MUST(open("private", O_RDWR | O_CREAT, 0600));
    MUST(unlink("private"));
    map_privately(fd, 0);
}

PROBE(LOCKED_MEMORY_FILE) {
    int fd = sized(memfd_create("probe", 0));
    MUST(flock(fd, LOCK_EX));
    share_descriptor(fd);
}

static sem_t *open_semaphore(void) {
    sem_t *semaphore = sem_open(unique_name(), O_CREAT, 0600, 0);
    MUST(semaphore == SEM_FAILED ? -1 : 0);
    return semaphore;
}

PROBE(POSIX_OBJECT__removed) {
    sem_t *semaphore = open_semaphore();
    MUST(sem_unlink(unique_name()));
    pid_t child = CHILD(take(semaphore));
    move_here();
    sem_post(semaphore);
    wait_for("child", child);
}

// The child opens the name only after the move, like a worker that is still starting.
PROBE(POSIX_OBJECT__named) {
    unique_name();
    struct gate moved = gate_new();
    pid_t child = CHILD({
        gate_wait(&moved);
        until_state(getppid(), 'S');
        sem_post(open_semaphore());
    });
    sem_t *semaphore = open_semaphore();
    move_here();
    gate_open(&moved);
    take(semaphore);
    wait_for("child", child);
    CALL(sem_unlink(unique_name()));
}

PROBE(SYSTEM_V__attached) {
    int id = MUST(shmget(IPC_PRIVATE, PAGE, 0600));
    void *address = (void *)MUST(shmat(id, NULL, 0));
    MUST(shmctl(id, IPC_RMID, NULL));
    move_here();
    CALL(shmdt(address));
}

PROBE(SYSTEM_V__detached) {
    int id = MUST(shmget(IPC_PRIVATE, PAGE, 0600));
    move_here();
    CALL(shmctl(id, IPC_RMID, NULL));
}

// These use syscall(): importing the functions would make every probe a suspect for the objects of concurrent tests.
PROBE(SYSTEM_V__undo) {
    int id = MUST(syscall(SYS_semget, IPC_PRIVATE, 2, 0600));
    MUST(syscall(SYS_semop, id, &(struct sembuf){1, 1, SEM_UNDO}, 1));
    move_here();
    CALL(syscall(SYS_semctl, id, 1, GETVAL));
    CALL(syscall(SYS_semctl, id, 0, IPC_RMID));
}

PROBE(SYSTEM_V__receiver) {
    int id = MUST(syscall(SYS_msgget, IPC_PRIVATE, 0600));
    long message[2] = {1, 2};
    MUST(syscall(SYS_msgsnd, id, message, 8, 0));
    pid_t child = CHILD(CALL(syscall(SYS_msgrcv, id, message, 8, 2, 0)));
    move_process(child);
    message[0] = 2;
    MUST(syscall(SYS_msgsnd, id, message, 8, 0));
    wait_for("child", child);
    CALL(syscall(SYS_msgctl, id, IPC_RMID, 0));
}

// Nobody has used the queue yet; only the program's imports show that it may.
PROBE(SYSTEM_V__unused) {
    MUST(execlp("perl", "perl", "-MPOSIX", "-e",
                "$| = 1; $id = msgget(0, 0600); $SIG{PWR} = sub {}; print qq(\\@move $$ $$\\n);"
                "sigsuspend(POSIX::SigSet->new); print msgctl($id, 0, 0), qq(\\n)",
                NULL));
}

static int await_flag(void *flag) {
    while (!*(_Atomic int *)flag)
        syscall(SYS_ppoll, NULL, 0, &(struct timespec){.tv_nsec = 5000000}, NULL, 0);
    return 0;
}

PROBE(ADDRESS_SPACE) {
    static char stack[1 << 16];
    static _Atomic int flag;
    pid_t child = MUST(clone(await_flag, stack + sizeof stack, CLONE_VM | SIGCHLD, &flag));
    move_here();
    flag = 1;
    wait_for("child", child);
}

static void *await_input(void *gate) {
    struct pollfd input = {((struct gate *)gate)->ends[0], POLLIN};
    CALL(poll(&input, 1, 50000));
    CALL(input.revents);
    return NULL;
}

// As in a pool: a second thread polls a pipe from another member.
PROBE(ANONYMOUS__polling) {
    struct table *table = new_table(-1);
    struct gate done = gate_new();
    pid_t child = CHILD(take(&table->ping); gate_open(&done));
    pthread_t thread;
    pthread_create(&thread, NULL, await_input, &done);
    move_here();
    sem_post(&table->ping);
    pthread_join(thread, NULL);
    wait_for("child", child);
}

// The end of the copy at the source must not count as the owner's death.
PROBE(SHARED_MUTEX) {
    pthread_mutex_t *mutex = map(new_file(), 0);
    pthread_mutexattr_t attributes;
    pthread_mutexattr_init(&attributes);
    pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
    pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
    pthread_mutex_init(mutex, &attributes);
    struct gate locked = gate_new();
    pid_t child = CHILD(pthread_mutex_lock(mutex); gate_open(&locked); pause());
    gate_wait(&locked);
    move_here();
    HOLDS(pthread_mutex_trylock(mutex) == EBUSY);
    kill(child, SIGKILL);
    HOLDS(pthread_mutex_lock(mutex) == EOWNERDEAD);
    wait_for("child", child);
}
