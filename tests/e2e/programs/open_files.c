// Calls on descriptors that involve a signal or a waiting process, which generated programs cannot express.
#include "check.h"

#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/sendfile.h>
#include <sys/socket.h>

static void group_owner(void) {
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, SIGIO);
    sigprocmask(SIG_BLOCK, &set, NULL);
    MUST(setpgid(0, 0));

    for (int way = 0; way < 3; way++) {
        int ends[2], group = getpgrp();
        struct f_owner_ex owner = {F_OWNER_PGRP, group};
        MUST(way ? socketpair(AF_UNIX, SOCK_STREAM, 0, ends) : pipe(ends));
        MUST(fcntl(ends[0], F_SETFL, O_ASYNC));
        MUST(way == 0   ? fcntl(ends[0], F_SETOWN, -group)
             : way == 1 ? fcntl(ends[0], F_SETOWN_EX, &owner)
                        : ioctl(ends[0], FIOSETOWN, &(int){-group}));
        HOLDS(fcntl(ends[0], F_GETOWN) == -group);
        MUST(write(ends[1], "x", 1));
        CALL(sigwaitinfo(&set, NULL));
    }
}

static void process_information(void) {
    uint32_t words[16] = {0};
    CALL(ioctl(MUST(syscall(SYS_pidfd_open, getpid(), 0)), _IOWR(0xff, 11, words), words));
    printf("pid %d, parent %d\n", words[4] == getpid(), words[6] == getppid());
}

static bool is_asleep(pid_t pid) {
    char path[64], state = 0;
    sprintf(path, "/proc/%d/stat", pid);
    FILE *file = fopen(path, "r");
    fscanf(file, "%*d %*s %c", &state);
    fclose(file);
    return state == 'S';
}

// Passes standard input to a child that already waits for it.
static void waiting_receiver(void) {
    struct {
        struct cmsghdr head;
        int file;
    } control = {{CMSG_LEN(sizeof(int)), SOL_SOCKET, SCM_RIGHTS}, 0};
    struct msghdr message = {NULL, 0, &(struct iovec){&(char){0}, 1}, 1, &control, sizeof control};
    int ends[2];
    MUST(socketpair(AF_UNIX, SOCK_STREAM, 0, ends));
    MUST(lseek(0, 4, SEEK_SET));

    pid_t child = CHILD({
        MUST(write(ends[1], "x", 1));
        MUST(recvmsg(ends[1], &message, 0));
        CALL(lseek(control.file, 2, SEEK_CUR));
    });
    MUST(read(ends[0], &(char){0}, 1));
    while (!is_asleep(child))
        sched_yield();
    MUST(sendmsg(ends[0], &message, 0));
    wait_for("receiver", child);
}

// Copies standard input, directly or through a large pipe, without a fallback.
static void splice_all(int is_direct) {
    int ends[2] = {-1, 1};
    if (!is_direct) {
        MUST(pipe(ends));
        MUST(fcntl(ends[0], F_SETPIPE_SZ, 1 << 20));
    }
    for (long left; (left = MUST(splice(0, NULL, ends[1], NULL, 1 << 20, 0)));)
        while (!is_direct && left)
            left -= MUST(splice(ends[0], NULL, 1, NULL, left, 0));
}

// Copies standard input as the `cat` of BusyBox and of current coreutils do.
static void copy(void) {
    char byte;
    while (sendfile(1, 0, NULL, 4096) > 0 || splice(0, NULL, 1, NULL, 4096, 0) > 0) {
    }
    while (read(0, &byte, 1) > 0)
        MUST(write(1, &byte, 1));
}

// `tee` on an inherited pipe moves the process home.
static void lock_after_move(void) {
    int ends[2];
    MUST(pipe(ends));
    MUST(tee(0, ends[1], 1, 0));
    CALL(flock(MUST(open("d", O_RDONLY)), LOCK_EX | LOCK_NB));
}

// Stores into standard input, which is read-only, through a mapping whose descriptors are closed.
static void map_reopened(void) {
    int file = MUST(open("/dev/stdin", O_RDWR));
    char *bytes = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(0);
    close(file);
    bytes[0] = 'x';
}

// Copies standard input until a size limit cuts that short.
static void copy_to_limit(void) {
    signal(SIGXFSZ, SIG_IGN);
    MUST(setrlimit(RLIMIT_FSIZE, &(struct rlimit){5000, 5000}));
    int one = MUST(creat("one", 0644)), two = MUST(creat("two", 0644));
    for (int attempt = 0; attempt < 2; attempt++) {
        CALL(copy_file_range(0, NULL, one, NULL, 20000, 0));
        CALL(sendfile(two, 0, NULL, 20000));
    }
}

int main(int count, char **words) {
    setvbuf(stdout, NULL, _IOLBF, 0);
    if (!strcmp(words[1], "owner"))
        wait_for("leader", CHILD(group_owner()));
    else if (!strcmp(words[1], "information"))
        process_information();
    else if (!strcmp(words[1], "receiver"))
        waiting_receiver();
    else if (!strcmp(words[1], "locked"))
        lock_after_move();
    else if (!strcmp(words[1], "limit"))
        copy_to_limit();
    else if (!strcmp(words[1], "map"))
        map_reopened();
    else if (!strcmp(words[1], "direct") || !strcmp(words[1], "buffered"))
        splice_all(words[1][0] == 'd');
    else
        copy();
}
