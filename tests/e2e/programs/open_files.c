// Calls on descriptors that involve a signal or a waiting process, which generated programs cannot express.
#include "check.h"

#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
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

// Makes no call after the short one that would let the node look at the source.
static void copy_short(const char *how) {
    int target = MUST(creat(how, 0644));
    signal(SIGXFSZ, SIG_IGN);
    MUST(setrlimit(RLIMIT_FSIZE, &(struct rlimit){5000, 5000}));
    if (strstr(how, "full"))
        MUST(lseek(target, 5000, SEEK_SET));

    long count = strstr(how, "range") ? copy_file_range(0, NULL, target, NULL, 20000, 0) : sendfile(target, 0, NULL, 20000);
    if (strstr(how, "close"))
        close(0);
    _exit(count != (strstr(how, "full") ? -1 : 5000));
}

// Like a real sandbox, the filter allows neither unknown calls nor further filters.
static void seek_below_filter(const char *how) {
    struct sock_filter code[] = {
        BPF_STMT(BPF_LD | BPF_ABS, 0),
        BPF_JUMP(BPF_JMP | BPF_JGT, 1000, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_seccomp, 1, 0),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET, SECCOMP_RET_KILL_PROCESS),
    };
    struct sock_fprog filter = {sizeof code / sizeof *code, code};
    if (!strcmp(how, "early"))
        MUST(dup(0));
    MUST(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    MUST(strcmp(how, "prctl") ? syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, &filter) : prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter));

    int copy = MUST(dup(0));
    CALL(lseek(0, 100, SEEK_CUR));
    CALL(lseek(copy, 10, SEEK_CUR));
    wait_for("child", CHILD(CALL(lseek(copy, 1, SEEK_CUR))));
}

// Any call on the pipe but `read` would discard what has been read ahead.
static void read_in_turns(void) {
    char data[500];
    for (int count = 0; count < 3893; count++)
        MUST(read(0, data, 1));

    MUST(close(MUST(open("turn", O_WRONLY))));
    MUST(read(MUST(open("back", O_RDONLY)), data, 1));
    for (size_t count = 0; count < sizeof data; count++)
        MUST(read(0, data + count, 1));
    MUST(write(1, data, sizeof data));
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
    else if (!strcmp(words[1], "short"))
        copy_short(words[2]);
    else if (!strcmp(words[1], "filter"))
        seek_below_filter(words[2]);
    else if (!strcmp(words[1], "turns"))
        read_in_turns();
    else if (!strcmp(words[1], "map"))
        map_reopened();
    else if (!strcmp(words[1], "direct") || !strcmp(words[1], "buffered"))
        splice_all(words[1][0] == 'd');
    else
        copy();
}
