// The operations of a step: a system call by its number, or a named sequence of calls.
#include "interpreter_arguments.h"

#include <ftw.h>
#include <linux/aio_abi.h>
#include <netinet/tcp.h>
#include <setjmp.h>
#include <sys/timerfd.h>
#include <sys/un.h>
#include <termios.h>

enum { FILE_BYTES = 10000 };

// Whether a timer interrupts the current step.
static bool is_probing;

static int filled(int file, int seed) {
    MUST(pwrite(file, pattern(FILE_BYTES, 1000 + seed), FILE_BYTES, 0));
    return file;
}

static void create_files(void) {
    MUST(mkdir("dir", 0755));
    const char *names[] = {"one", "two", "dir/x"};
    for (int index = 0; index < 3; index++)
        close(filled(MUST(creat(names[index], 0644)), index));
    MUST(mkfifo("fifo", 0644));
}

// Makes `ends` a bound socket and one that is connected to it.
static void connect_ends(int family, int type, int ends[2]) {
    union {
        struct sockaddr any;
        struct sockaddr_in inet;
        struct sockaddr_un local;
    } address = {.inet = {family, 0, {htonl(INADDR_LOOPBACK)}}};
    for (int end = 0; end < 2; end++) {
        ends[end] = MUST(socket(family, type, 0));
        MUST(bind(ends[end], &address.any, family == AF_UNIX ? sizeof(sa_family_t) : sizeof address.inet));
    }
    if (type != SOCK_DGRAM)
        MUST(listen(ends[0], 1));

    for (int end = 0; end < (type == SOCK_DGRAM ? 2 : 1); end++) {
        socklen_t size = sizeof address;
        MUST(getsockname(ends[end], &address.any, &size));
        MUST(connect(ends[!end], &address.any, size));
    }
}

static void open_connection(int family, int type, int ends[2]) {
    connect_ends(family, type, ends);
    if (type == SOCK_DGRAM)
        return;

    int listener = ends[0];
    ends[0] = MUST(accept(listener, NULL, NULL));
    close(listener);
    // Otherwise the time of arrival depends on acknowledgements.
    for (int end = 0; end < 2 && family == AF_INET; end++)
        MUST(setsockopt(ends[end], IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)));
}

static void open_terminal(int ends[2]) {
    struct termios modes;
    ends[1] = MUST(posix_openpt(O_RDWR | O_NOCTTY));
    MUST(unlockpt(ends[1]));
    ends[0] = MUST(open(ptsname(ends[1]), O_RDWR | O_NOCTTY));
    MUST(tcgetattr(ends[0], &modes));
    cfmakeraw(&modes);
    MUST(tcsetattr(ends[0], TCSANOW, &modes));
}

// Opens an object, and its other end or a second open file if it has one.
static void open_kind(const char *kind, int flags, const char *path, int ends[2]) {
    if (is(kind, "file") || is(kind, "directory") || is(kind, "device")) {
        ends[0] = MUST(open(path, flags, 0644));
        ends[1] = MUST(open(path, is(kind, "file") ? O_RDWR : O_RDONLY));
    } else if (is(kind, "fifo")) {
        ends[0] = MUST(open("fifo", flags | O_NONBLOCK));
        ends[1] = MUST(open("fifo", O_WRONLY));
        MUST(fcntl(ends[0], F_SETFL, flags));
    } else if (is(kind, "pipe")) {
        MUST(pipe2(ends, flags));
    } else if (is(kind, "pair")) {
        MUST(socketpair(AF_UNIX, flags, 0, ends));
    } else if (is(kind, "unix") || is(kind, "inet")) {
        open_connection(is(kind, "unix") ? AF_UNIX : AF_INET, flags, ends);
    } else if (is(kind, "listener")) {
        connect_ends(AF_UNIX, flags, ends);
    } else if (is(kind, "terminal")) {
        open_terminal(ends);
    } else {
        ends[0] = MUST(is(kind, "memfd")     ? filled(memfd_create("memory", MFD_ALLOW_SEALING), 3)
                       : is(kind, "unnamed") ? filled(open(".", O_TMPFILE | O_RDWR, 0644), 4)
                       : is(kind, "eventfd") ? eventfd(3, flags)
                       : is(kind, "timerfd") ? timerfd_create(CLOCK_MONOTONIC, flags)
                       : is(kind, "inotify") ? inotify_init1(flags)
                       : is(kind, "netlink") ? socket(AF_NETLINK, flags, 0)
                       : is(kind, "pidfd")   ? syscall(SYS_pidfd_open, getppid(), flags)
                                             : -1);
        ends[1] = -1;
    }
}

// Sends `*file` if it is given, or else returns a received descriptor.
static long pass(int socket, const long *file) {
    struct {
        struct cmsghdr head;
        int file;
    } control = {{CMSG_LEN(sizeof(int)), SOL_SOCKET, SCM_RIGHTS}, file ? *file : -1};
    struct iovec byte = {&(char){0}, 1};
    struct msghdr message = {NULL, 0, &byte, 1, &control, sizeof control};
    if (file)
        return sendmsg(socket, &message, 0);
    return recvmsg(socket, &message, MSG_DONTWAIT) < 0 ? -1 : control.file;
}

static sigjmp_buf mapping_exit;

static void leave_mapping(int signal) { siglongjmp(mapping_exit, 1); }

// Returns the first byte of a new mapping, which it changes if it may, or fails with `EFAULT` for `SIGBUS`.
static long use_mapping(volatile unsigned char *bytes) {
    volatile long first = -1;
    if (!sigsetjmp(mapping_exit, true)) {
        first = bytes[0];
        if (arguments[2] & PROT_WRITE)
            bytes[0] = first + 1;
    }
    munmap((void *)bytes, arguments[1]);
    errno = EFAULT;
    return first;
}

// Returns the result of one asynchronous request.
static long submit(void) {
    aio_context_t context = 0;
    struct io_event event;
    MUST(syscall(SYS_io_setup, 1, &context));
    if (syscall(SYS_io_submit, context, 1, arguments[2]) < 0)
        event.res = -errno;
    else
        MUST(TEMP_FAILURE_RETRY(syscall(SYS_io_getevents, context, 1, 1, &event, NULL)));
    if (is_probing)
        ualarm(0, 0);
    syscall(SYS_io_destroy, context);
    errno = -event.res;
    return event.res;
}

static long call(long number) {
    long *with = arguments;
    if (number == SYS_io_submit)
        return submit();

    long result = syscall(number, with[0], with[1], with[2], with[3], with[4], with[5]);
    if (result == -1)
        return result;
    if (number == SYS_close || number == SYS_close_range)
        for (int slot = 0; slot < SLOTS; slot++)
            if (slots[slot] == with[0])
                slots[slot] = -1;
    if (number == SYS_fcntl && with[1] == F_GETFL)
        return result & (O_ACCMODE | O_APPEND | O_NONBLOCK | O_DIRECT | O_SYNC | O_ASYNC | O_PATH);
    return number == SYS_mmap ? use_mapping((void *)result) : result;
}

static uint32_t tree_hash;

static int hash_entry(const char *path, const struct stat *status, int type, struct FTW *place) {
    static unsigned char bytes[1 << 20];
    if (type == FTW_NS)
        return 0;

    long size = sprintf((char *)bytes, "%s %o", path, status->st_mode);
    if (S_ISREG(status->st_mode)) {
        int file = MUST(open(path, O_RDONLY));
        size += MUST(read(file, bytes + size, sizeof bytes - size));
        close(file);
    }
    tree_hash += hash_of(bytes, size);
    return 0;
}

// Makes a call that this architecture lacks, in the way that its C library does.
static long call_successor(const char *name) {
    long *with = arguments;
    if (is(name, "chmod"))
        return chmod((char *)with[0], with[1]);
    if (is(name, "dup2"))
        return dup2(with[0], with[1]);
    if (is(name, "epoll_wait"))
        return epoll_wait(with[0], (void *)with[1], with[2], with[3]);
    if (is(name, "futimesat"))
        return futimesat(with[0], (char *)with[1], (void *)with[2]);
    if (is(name, "getdents"))
        return call(SYS_getdents64);
    if (is(name, "poll"))
        return poll((void *)with[0], with[1], with[2]);
    if (is(name, "readlink"))
        return readlink((char *)with[0], (char *)with[1], with[2]);
    if (is(name, "select"))
        return select(with[0], (void *)with[1], (void *)with[2], (void *)with[3], (void *)with[4]);
    abort();
}

static long operate(const char *name) {
    char link[32];
    sprintf(link, "/proc/self/fd/%d", (int)arguments[0]);
    if (name[0] <= '9')
        return call(atol(name));
    if (is(name, "nothing"))
        return 0;
    if (is(name, "give") || is(name, "take"))
        return pass(arguments[0], is(name, "give") ? &arguments[1] : NULL);
    if (is(name, "reopen"))
        return open(link, arguments[1] | O_NOCTTY);
    if (is(name, "path"))
        return readlink(link, (char *)arguments[1], RECORD_BYTES);
    if (!is(name, "files") && !is(name, "new"))
        return call_successor(name);

    // The other operations never block, and must not be interrupted.
    if (is_probing)
        ualarm(0, 0);
    if (is(name, "files"))
        return nftw(".", hash_entry, 8, FTW_PHYS) ? -1L : tree_hash;

    int ends[2];
    open_kind((char *)arguments[0], arguments[1], (char *)arguments[2], ends);
    *targets[0] = ends[0];
    *targets[1] = ends[1];
    return 0;
}
