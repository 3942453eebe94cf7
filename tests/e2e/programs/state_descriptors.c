// Probes for the rows of crates/shared/abi/src/state/descriptors.rs.
#include "state.h"

#include <linux/io_uring.h>
#include <linux/userfaultfd.h>
#include <mqueue.h>
#include <netinet/in.h>
#include <spawn.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/ioctl.h>
#include <sys/sendfile.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/sysmacros.h>
#include <sys/timerfd.h>

// How long to wait for an event that must come.
enum { WAIT_MS = 10000 };

static int new_file(int flags) {
    write_file("file", "abcdef");
    return MUST(open("file", flags));
}

static int new_directory(void) {
    MUST(mkdir("directory", 0700));
    return MUST(open("directory", O_RDONLY | O_DIRECTORY));
}

static sigset_t block(int signal) {
    sigset_t set;
    sigemptyset(&set);
    sigaddset(&set, signal);
    sigprocmask(SIG_BLOCK, &set, NULL);
    return set;
}

// Moves the process while a child has its descriptors. The child then runs the statements and exits.
#define MOVE_WITH_CHILD(...)                                                                       \
    do {                                                                                           \
        sigset_t resume = block(SIGUSR2);                                                          \
        pid_t child = CHILD({                                                                      \
            while (sigwaitinfo(&resume, NULL) == -1) {                                             \
            }                                                                                      \
            __VA_ARGS__;                                                                           \
        });                                                                                        \
        move_here();                                                                               \
        kill(child, SIGUSR2);                                                                      \
        wait_for("child", child);                                                                  \
    } while (0)

static void await_input(int fd) { CALL(poll(&(struct pollfd){fd, POLLIN, 0}, 1, WAIT_MS)); }

static void print_flags(int fd) {
    int shown = O_ACCMODE | O_APPEND | O_NONBLOCK | O_SYNC | O_NOATIME | O_ASYNC | O_DIRECT | O_PATH;
    printf("flags %o %d\n", fcntl(fd, F_GETFL) & shown, fcntl(fd, F_GETFD));
}

PROBE(REGULAR_FILE) {
    int removed = new_file(O_RDWR);
    MUST(unlink("file"));
    int named = new_file(O_RDONLY);
    MUST(lseek(named, 2, SEEK_SET));
    MUST(lseek(removed, 4, SEEK_SET));
    move_here();
    print_rest("named", named);
    print_rest("removed", removed);
}

PROBE(FLAGS) {
    int all[] = {new_file(O_WRONLY | O_APPEND | O_SYNC), new_file(O_RDONLY | O_NOATIME | O_CLOEXEC),
                 MUST(eventfd(0, EFD_NONBLOCK)), MUST(socket(AF_UNIX, SOCK_DGRAM | SOCK_NONBLOCK, 0))};
    move_here();
    for (int i = 0; i < 4; i++)
        print_flags(all[i]);
    CALL(write(all[0], "g", 1));
    print_rest("file", all[1]);
}

PROBE(DUPLICATE) {
    int all[] = {new_file(O_RDONLY), new_directory(), MUST(eventfd(0, 0))};
    for (int i = 0; i < 3; i++)
        MUST(dup2(all[i], 50 + i));
    move_here();
    for (int i = 0; i < 3; i++) {
        MUST(fcntl(all[i], F_SETFL, O_NONBLOCK));
        print_flags(50 + i);
    }
    MUST(lseek(all[0], 3, SEEK_SET));
    close(all[0]);
    print_rest("duplicate", 50);
}

PROBE(SHARED_FILE) {
    int fd = new_file(O_RDONLY);
    char bytes[2];
    MOVE_WITH_CHILD(CALL(read(fd, bytes, 2)));
    print_rest("parent", fd);
}

PROBE(PATH) {
    int file = new_file(O_PATH), directory = MUST(open(".", O_PATH));
    MUST(symlink("file", "link"));
    int link = MUST(open("link", O_PATH | O_NOFOLLOW));
    MOVE_WITH_CHILD();
    char target[8];
    print_flags(file);
    CALL(readlinkat(link, "", target, sizeof target));
    print_rest("file", openat(directory, "file", O_RDONLY));
}

PROBE(DIRECTORY) {
    int fd = new_directory(), entries = 0;
    for (char name[] = "a"; name[0] <= 'j'; name[0]++)
        MUST(mkdirat(fd, name, 0700));
    // Room for one entry.
    char entry[32];
    for (; entries < 5; entries++)
        MUST(getdents64(fd, entry, sizeof entry));
    move_here();
    while (MUST(getdents64(fd, entry, sizeof entry)))
        entries++;
    printf("%d entries\n", entries);
}

PROBE(SHARED_DIRECTORY) {
    int fd = new_directory();
    char entries[256];
    MOVE_WITH_CHILD(CALL(getdents64(fd, entries, sizeof entries)));
    CALL(getdents64(fd, entries, sizeof entries));
}

PROBE(REMOVED_DIRECTORY) {
    int fd = new_directory();
    MUST(rmdir("directory"));
    move_here();
    CALL(mkdirat(fd, "a", 0700));
}

PROBE(REMOVED_DIRECTORY__path) {
    MUST(mkdir("directory", 0700));
    int fd = MUST(open("directory", O_PATH));
    MUST(rmdir("directory"));
    move_here();
    CALL(mkdirat(fd, "a", 0700));
}

PROBE(REMOVED_LINK) {
    MUST(symlink("file", "link"));
    int link = MUST(open("link", O_PATH | O_NOFOLLOW));
    MUST(unlink("link"));
    move_here();
    char target[8];
    CALL(readlinkat(link, "", target, sizeof target));
}

PROBE(REMOVED_LINK__socket) {
    MUST(mknod("socket", S_IFSOCK | 0600, 0));
    int fd = MUST(open("socket", O_PATH));
    MUST(unlink("socket"));
    move_here();
    CALL(fstat(fd, &(struct stat){}));
}

// Compares the identities of files before and after a move.
static void keep_identities(void) {
    int file = new_file(O_RDONLY), directory = new_directory();
    const char *paths[] = {"file", "directory", "/", "/dev/shm"};
    struct stat before[4], after;
    for (int i = 0; i < 4; i++)
        MUST(stat(paths[i], &before[i]));
    move_here();
    for (int i = 0; i < 4; i++) {
        struct statx extended;
        MUST(i < 2 ? fstat(i ? directory : file, &after) : stat(paths[i], &after));
        MUST(statx(AT_FDCWD, paths[i], 0, STATX_INO, &extended));
        HOLDS(after.st_dev == before[i].st_dev && after.st_ino == before[i].st_ino);
        HOLDS(makedev(extended.stx_dev_major, extended.stx_dev_minor) == before[i].st_dev);
    }
    wait_for("child", CHILD(HOLDS(!stat("/", &after) && after.st_dev == before[2].st_dev)));
}

PROBE(DEVICE_NUMBERS__portable) { keep_identities(); }
PROBE(DEVICE_NUMBERS__periodic) { keep_identities(); }

// An ordinary user's node may show home's numbers to all guests.
ROOT_PROBE(DIRECTORY_WALK) { keep_identities(); }

PROBE(KERNEL_FILE) {
    int online = MUST(open("/sys/devices/system/cpu/online", O_RDONLY));
    int memory = MUST(open("/proc/meminfo", O_RDONLY));
    int own = MUST(open("/proc/self/mem", O_RDONLY | O_CLOEXEC)), copy = MUST(dup(own));
    int name = MUST(open("/proc/thread-self/comm", O_RDONLY));
    int table = MUST(open("/proc/self/fd", O_RDONLY | O_DIRECTORY));
    FILE *status = fopen("/proc/self/status", "r");
    static char text[256], marker[] = "marker";
    MUST(read(memory, text, 3));
    MUST(lseek(own, (off_t)marker, SEEK_SET));
    move_here();
    CALL(read(online, text, 1));
    CALL(read(memory, text + 1, 5));
    CALL(read(own, text + 6, 3));
    CALL(read(copy, text + 9, 3));
    puts(text);
    print_flags(own);
    print_flags(copy);
    print_rest("name", name);
    MUST(dup2(online, 77));
    CALL(faccessat(table, "77", F_OK, 0));
    while (fgets(text, sizeof text, status))
        if (!strncmp(text, "SigBlk", 6))
            fputs(text, stdout);
}

// Prints whether another process can lock the file.
static void try_locks(const char *path) {
    wait_for("rival", CHILD({
                 int fd = MUST(open(path, O_RDONLY));
                 CALL(fcntl(fd, F_SETLK, &(struct flock){.l_type = F_RDLCK}));
                 CALL(flock(fd, LOCK_SH | LOCK_NB));
             }));
}

static void keep_record_lock(bool duplicated, bool inherited) {
    MUST(eventfd(0, 0));
    int fd = new_file(O_RDWR | O_APPEND), copy = duplicated ? MUST(dup(fd)) : -1;
    MUST(fcntl(fd, F_SETLK, &(struct flock){.l_type = F_WRLCK}));
    if (inherited)
        MOVE_WITH_CHILD();
    else
        move_here();
    try_locks("file");
    print_flags(fd);
    close(fd);
    close(copy);
    try_locks("file");
}

PROBE(RECORD_LOCK__duplicated) { keep_record_lock(true, false); }
PROBE(RECORD_LOCK__inherited) { keep_record_lock(false, true); }

PROBE(RECORD_LOCK__child_moves) {
    int fd = new_file(O_RDWR);
    MUST(fcntl(fd, F_SETLK, &(struct flock){.l_type = F_WRLCK}));
    wait_for("child", CHILD(move_here()));
    try_locks("file");
    close(fd);
    try_locks("file");
}

PROBE(FILE_LOCK) {
    int fd = new_file(O_RDWR);
    MUST(flock(fd, LOCK_EX));
    MUST(fcntl(fd, F_OFD_SETLK, &(struct flock){.l_type = F_WRLCK}));
    MOVE_WITH_CHILD();
    try_locks("file");
    CALL(flock(fd, LOCK_UN));
    CALL(fcntl(fd, F_OFD_SETLK, &(struct flock){.l_type = F_UNLCK}));
    try_locks("file");
}

PROBE(DIRECTORY_LOCK) {
    MUST(flock(new_directory(), LOCK_EX));
    move_here();
    try_locks("directory");
}

PROBE(LEASE) {
    int fd = new_file(O_RDONLY);
    OPTIONAL(fcntl(fd, F_SETLEASE, F_RDLCK));
    move_here();
    CALL(fcntl(fd, F_GETLEASE));
}

static void print_signal(int signal) {
    sigset_t set = block(signal);
    siginfo_t info = {0};
    CALL(sigtimedwait(&set, &info, &(struct timespec){WAIT_MS / 1000, 0}));
    printf("for descriptor %d\n", signal == SIGIO ? -1 : info.si_fd);
}

PROBE(DIRECTORY_NOTIFICATION) {
    block(SIGIO);
    OPTIONAL(fcntl(new_directory(), F_NOTIFY, DN_CREATE));
    move_here();
    write_file("directory/new", "");
    print_signal(SIGIO);
}

static void keep_signals(int ends[2], bool inherited) {
    int fd = MUST(dup2(ends[0], 40));
    close(ends[0]);
    block(SIGRTMIN);
    MUST(fcntl(fd, F_SETOWN, getpid()));
    MUST(fcntl(fd, F_SETSIG, SIGRTMIN));
    MUST(fcntl(fd, F_SETFL, O_ASYNC));
    if (inherited)
        MOVE_WITH_CHILD();
    else
        move_here();
    HOLDS(fcntl(fd, F_GETOWN) == getpid());
    CALL(fcntl(fd, F_SETFL, fcntl(fd, F_GETFL) | O_NONBLOCK));
    print_flags(fd);
    CALL(write(ends[1], "x", 1));
    print_signal(SIGRTMIN);
}

// Makes a TCP connection over loopback.
static void connect_ends(int ends[2]) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr = {htonl(INADDR_LOOPBACK)}};
    socklen_t length = sizeof address;
    int listener = MUST(socket(AF_INET, SOCK_STREAM, 0));
    MUST(bind(listener, &address, length));
    MUST(listen(listener, 1));
    MUST(getsockname(listener, &address, &length));
    MUST(connect(ends[1] = MUST(socket(AF_INET, SOCK_STREAM, 0)), &address, length));
    ends[0] = MUST(accept(listener, NULL, NULL));
}

PROBE(SIGNAL_OWNER__pipe) { keep_signals(gate_new().ends, false); }
PROBE(SIGNAL_OWNER__inherited) { keep_signals(gate_new().ends, true); }

PROBE(SIGNAL_OWNER__socket) {
    int ends[2];
    connect_ends(ends);
    keep_signals(ends, false);
}

static void in_thread(void *(*body)(void *)) {
    pthread_t thread;
    pthread_create(&thread, NULL, body, NULL);
    pthread_join(thread, NULL);
}

static void *own_pipe(void *unused) {
    int fd = gate_new().ends[0];
    MUST(fcntl(fd, F_SETOWN_EX, &(struct f_owner_ex){F_OWNER_TID, gettid()}));
    move_here();
    HOLDS(fcntl(fd, F_GETOWN) == gettid());
    return unused;
}

PROBE(THREAD_OWNER) { in_thread(own_pipe); }

PROBE(FOREIGN_OWNER) {
    block(SIGIO);
    wait_for("child", CHILD({
                 struct gate pipe = gate_new();
                 MUST(fcntl(pipe.ends[0], F_SETOWN, getppid()));
                 MUST(fcntl(pipe.ends[0], F_SETFL, O_ASYNC));
                 move_here();
                 gate_open(&pipe);
             }));
    print_signal(SIGIO);
}

// In a child, because the harness may be another user: a pipe counts as private only if the parent can be inspected.
PROBE(PIPE__private) {
    wait_for("child", CHILD({
                 int bytes[2], packets[2];
                 MUST(pipe2(bytes, O_NONBLOCK));
                 MUST(pipe2(packets, O_DIRECT));
                 MUST(fcntl(bytes[1], F_SETPIPE_SZ, 1 << 17));
                 MUST(write(bytes[1], "before", 6));
                 MUST(write(packets[1], "one", 3));
                 MUST(write(packets[1], "two", 3));
                 int copy = MUST(dup(bytes[1]));
                 move_here();
                 CALL(fcntl(copy, F_GETPIPE_SZ));
                 CALL(vmsplice(copy, &(struct iovec){"after", 5}, 1, 0));
                 CALL(tee(bytes[0], packets[1], 4, 0));
                 for (int i = 0; i < 3; i++) {
                     print_rest("packets", packets[0]);
                     print_rest("bytes", bytes[0]);
                     close(i ? copy : bytes[1]);
                 }
             }));
}

PROBE(PIPE__shared) {
    struct gate pipe = gate_new();
    MUST(mkfifo("fifo", 0600));
    int fifo = MUST(open("fifo", O_RDWR));
    MUST(write(fifo, "named", 5));
    gate_open(&pipe);
    MOVE_WITH_CHILD(gate_open(&pipe));
    print_rest("pipe", pipe.ends[0]);
    print_rest("fifo", fifo);
}

PROBE(REOPENED_PIPE) {
    struct gate pipe = gate_new();
    MUST(dup2(pipe.ends[0], 40));
    int again = MUST(open("/dev/fd/40", O_RDONLY));
    move_here();
    gate_open(&pipe);
    print_rest("pipe", again);
}

static void keep_connection(int ends[2]) {
    struct timeval limit = {7, 0};
    MUST(setsockopt(ends[0], SOL_SOCKET, SO_RCVTIMEO, &limit, sizeof limit));
    MUST(write(ends[1], "queued", 6));
    MUST(shutdown(ends[1], SHUT_WR));
    move_here();
    MUST(getsockopt(ends[0], SOL_SOCKET, SO_RCVTIMEO, &limit, &(socklen_t){sizeof limit}));
    CALL(limit.tv_sec);
    print_rest("queued", ends[0]);
    print_rest("end", ends[0]);
    CALL(write(ends[0], "back", 4));
    print_rest("back", ends[1]);
}

PROBE(SOCKET) {
    int ends[2];
    connect_ends(ends);
    keep_connection(ends);
}

PROBE(SOCKET_PAIR) {
    int ends[2];
    MUST(socketpair(AF_UNIX, SOCK_STREAM, 0, ends));
    keep_connection(ends);
}

PROBE(TERMINAL) {
    int master = MUST(posix_openpt(O_RDWR | O_NOCTTY));
    MUST(unlockpt(master));
    int slave = MUST(open(ptsname(master), O_RDWR | O_NOCTTY | O_NONBLOCK));
    move_here();
    for (int i = 0; i < 4; i++) {
        CALL(write(master, "line\n", 5));
        await_input(slave);
        print_rest("slave", slave);
    }
    const char *name = ttyname(slave);
    HOLDS(name && !strcmp(name, ptsname(master)));
}

PROBE(MEMORY_DEVICE) {
    int null = MUST(open("/dev/null", O_RDONLY)), full = MUST(open("/dev/full", O_WRONLY));
    move_here();
    print_rest("null", null);
    CALL(write(full, "x", 1));
}

ROOT_PROBE(DEVICE) {
    int fd = OPTIONAL(open("/dev/fuse", O_RDWR));
    move_here();
    struct stat status;
    MUST(fstat(fd, &status));
    CALL(status.st_rdev);
}

PROBE(EVENTFD) {
    int counter = MUST(eventfd(5, EFD_NONBLOCK)), semaphore = MUST(eventfd(2, EFD_NONBLOCK | EFD_SEMAPHORE));
    move_here();
    for (int i = 0; i < 3; i++) {
        print_rest("counter", counter);
        print_rest("semaphore", semaphore);
    }
}

// A timer that has expired once and will not expire again soon.
static int expired_timer(void) {
    int fd = MUST(timerfd_create(CLOCK_MONOTONIC, 0));
    MUST(timerfd_settime(fd, 0, &(struct itimerspec){{1000, 0}, {0, 1}}, NULL));
    await_input(fd);
    return fd;
}

static void use_timer(int fd) {
    struct itimerspec setting = {0};
    print_rest("expirations", fd);
    CALL(timerfd_gettime(fd, &setting));
    HOLDS(setting.it_interval.tv_sec == 1000 && setting.it_value.tv_sec > 0);
    MUST(timerfd_settime(fd, 0, &(struct itimerspec){{0, 0}, {0, 1000}}, NULL));
    await_input(fd);
    print_rest("expirations", fd);
}

PROBE(TIMERFD) {
    int fd = expired_timer();
    move_here();
    use_timer(fd);
}

PROBE(SHARED_TIMERFD) {
    int fd = expired_timer();
    MOVE_WITH_CHILD();
    use_timer(fd);
}

static void watch(int epoll, int fd, uint32_t events, uint64_t data) {
    MUST(epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &(struct epoll_event){events, {.u64 = data}}));
}

static void print_event(int epoll, int wait_ms) {
    struct epoll_event event = {0};
    int count = epoll_wait(epoll, &event, 1, wait_ms);
    printf("%d events: %x for %lu\n", count, event.events, event.data.u64);
}

static void *read_signal(void *fd) {
    struct signalfd_siginfo info = {0};
    CALL(read(*(int *)fd, &info, sizeof info));
    printf("signal %d, code %d, own %d\n", info.ssi_signo, info.ssi_code, (pid_t)info.ssi_pid == getpid());
    return NULL;
}

PROBE(SIGNALFD) {
    sigset_t watched = block(SIGUSR1), awaited = block(SIGHUP);
    int fd = MUST(signalfd(-1, &watched, SFD_NONBLOCK)), blocking = MUST(signalfd(-1, &awaited, 0));
    int epoll = MUST(epoll_create1(EPOLL_CLOEXEC));
    watch(epoll, fd, EPOLLIN, 1);
    pthread_t reader;
    pthread_create(&reader, NULL, read_signal, &blocking);
    kill(getpid(), SIGUSR1);
    move_here();
    for (int i = 0; i < 2; i++) {
        print_event(epoll, WAIT_MS);
        read_signal(&fd);
        print_event(epoll, 0);
        kill(getpid(), SIGUSR1);
    }
    kill(getpid(), SIGHUP);
    pthread_join(reader, NULL);
}

PROBE(SHARED_SIGNALFD) {
    sigset_t first = block(SIGUSR1), second = block(SIGHUP);
    int fd = MUST(signalfd(-1, &first, SFD_NONBLOCK));
    MOVE_WITH_CHILD(MUST(signalfd(fd, &second, 0)));
    kill(getpid(), SIGHUP);
    read_signal(&fd);
}

PROBE(MEMFD) {
    int all[2], seals[] = {F_SEAL_SHRINK, F_SEAL_WRITE | F_SEAL_SHRINK | F_SEAL_GROW};
    for (int i = 0; i < 2; i++) {
        MUST(write(all[i] = MUST(memfd_create("name", MFD_ALLOW_SEALING)), "before", 6));
        MUST(fcntl(all[i], F_ADD_SEALS, seals[i]));
    }
    move_here();
    for (int i = 0; i < 2; i++) {
        CALL(fcntl(all[i], F_GET_SEALS));
        for (int round = 0; round < 3; round++)
            CALL(write(all[i], "+", 1));
        CALL(ftruncate(all[i], 1));
        WORKS(mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, all[i], 0));
        CALL(fcntl(all[i], F_ADD_SEALS, F_SEAL_GROW));
        CALL(write(all[i], "-", 1));
        CALL(lseek(all[i], 0, SEEK_SET));
        print_rest("contents", all[i]);
    }
}

PROBE(MEMFD__executed_at_home) {
    int fd = MUST(memfd_create("script", 0));
    MUST(dprintf(fd, "#!/bin/sh\nexit 7\n"));
    move_here();
    wait_for("child", CHILD(CALL(fexecve(fd, (char *[]){"script", NULL}, environ))));
}

PROBE(MEMFD__executed_by_path_at_home) {
    int fd = MUST(memfd_create("program", MFD_CLOEXEC));
    MUST(sendfile(fd, open("/bin/sh", O_RDONLY | O_CLOEXEC), NULL, 1 << 30));
    move_here();
    char path[32], *arguments[] = {"sh", "-c", "exit 7", NULL};
    sprintf(path, "/proc/self/fd/%d", fd);
    wait_for("forked", CHILD(CALL(execv(path, arguments))));
    sprintf(path, "/dev/fd/%d", fd);
    pid_t child;
    if (!posix_spawn(&child, path, NULL, NULL, arguments, environ))
        wait_for("spawned", child);
}

PROBE(MEMFD__executed_while_mapped) {
    int fd = MUST(memfd_create("script", 0));
    MUST(dprintf(fd, "#!/bin/sh\nexit 7\n"));
    char *text = mmap(NULL, 17, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    pid_t sharer = CHILD(pause());
    move_here();
    text[15] = '8';
    wait_for("child", CHILD(CALL(fexecve(fd, (char *[]){"script", NULL}, environ))));
    kill(sharer, SIGKILL);
    wait_for("sharer", sharer);
}

PROBE(INOTIFY) {
    int fd = MUST(inotify_init()), directory = MUST(inotify_add_watch(fd, ".", IN_CREATE));
    MUST(mkdir("before", 0700));
    move_here();
    MUST(mkdir("after", 0700));
    print_rest("events", fd);
    CALL(inotify_rm_watch(fd, directory));
}

PROBE(PIDFD) {
    int fd = MUST(syscall(SYS_pidfd_open, CHILD(pause()), 0));
    move_here();
    CALL(syscall(SYS_pidfd_send_signal, fd, SIGKILL, NULL, 0));
    await_input(fd);
    siginfo_t info = {0};
    CALL(waitid(P_PIDFD, fd, &info, WEXITED));
    CALL(info.si_status);
}

PROBE(EPOLL__duplicated_and_nested) {
    int outer = MUST(epoll_create1(0)), inner = MUST(epoll_create1(0)), copy = MUST(dup(inner));
    watch(outer, inner, EPOLLIN, UINT64_MAX);
    move_here();
    watch(copy, MUST(eventfd(1, 0)), EPOLLIN, 2);
    print_event(outer, WAIT_MS);
    print_event(inner, WAIT_MS);
}

// Each write is an edge, although nothing is read.
PROBE(EPOLL__edges) {
    int ends[2], counter = MUST(eventfd(0, EFD_NONBLOCK));
    int of_counter = MUST(epoll_create1(0)), of_socket = MUST(epoll_create1(0));
    connect_ends(ends);
    watch(of_counter, counter, EPOLLIN | EPOLLET, 1);
    watch(of_socket, ends[0], EPOLLIN | EPOLLET, 2);
    move_here();
    for (int i = 0; i < 5; i++) {
        MUST(eventfd_write(counter, 1));
        print_event(of_counter, WAIT_MS);
        MUST(write(ends[1], "x", 1));
        print_event(of_socket, WAIT_MS);
    }
}

PROBE(EPOLL__fired_one_shot) {
    int ends[2], epoll = MUST(epoll_create1(0));
    MUST(socketpair(AF_UNIX, SOCK_STREAM, 0, ends));
    watch(epoll, ends[0], EPOLLOUT | EPOLLONESHOT, 1);
    print_event(epoll, WAIT_MS);
    move_here();
    close(ends[1]);
    await_input(ends[0]);
    print_event(epoll, 0);
    CALL(epoll_ctl(epoll, EPOLL_CTL_MOD, ends[0], &(struct epoll_event){EPOLLIN, {.u64 = 2}}));
    print_event(epoll, WAIT_MS);
}

PROBE(SHARED_IN_GROUP) {
    WORKS(mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
    sigset_t first = block(SIGUSR1), second = block(SIGHUP);
    int signals = MUST(signalfd(-1, &first, SFD_NONBLOCK)), directory = new_directory();
    char entries[256];
    MOVE_WITH_CHILD(MUST(signalfd(signals, &second, 0));
                    CALL(getdents64(directory, entries, sizeof entries)));
    CALL(getdents64(directory, entries, sizeof entries));
    kill(getpid(), SIGHUP);
    read_signal(&signals);
}

PROBE(SHARED_EPOLL__closed_on_execve) {
    int epoll = MUST(epoll_create1(EPOLL_CLOEXEC));
    struct gate pipe = gate_new();
    watch(epoll, pipe.ends[0], EPOLLIN, 1);
    MOVE_WITH_CHILD(gate_open(&pipe));
    print_event(epoll, WAIT_MS);
}

PROBE(SHARED_EPOLL) {
    int epoll = MUST(epoll_create1(0)), counter = MUST(eventfd(1, 0));
    MOVE_WITH_CHILD(watch(epoll, counter, EPOLLIN, 1));
    print_event(epoll, WAIT_MS);
}

PROBE(STALE_EPOLL) {
    int epoll = MUST(epoll_create1(0)), counter = MUST(eventfd(1, 0));
    watch(epoll, counter, EPOLLIN, 1);
    MUST(dup(counter));
    MUST(dup2(MUST(eventfd(0, 0)), counter));
    move_here();
    print_event(epoll, WAIT_MS);
}

PROBE(SHARED_TABLE) {
    sigset_t resume = block(SIGUSR2);
    pid_t child = MUST(syscall(SYS_clone, CLONE_FILES | SIGCHLD, 0, 0, 0, 0));
    if (!child) {
        while (sigwaitinfo(&resume, NULL) == -1) {
        }
        _exit(fcntl(77, F_GETFD) == -1);
    }
    move_here();
    MUST(dup2(new_file(O_RDONLY), 77));
    kill(child, SIGUSR2);
    wait_for("child", child);
}

static void *unshare_table(void *unused) {
    MUST(close_range(77, 77, CLOSE_RANGE_UNSHARE));
    move_here();
    CALL(fcntl(77, F_GETFD));
    return unused;
}

PROBE(THREAD_TABLE) {
    MUST(dup2(new_file(O_RDONLY), 77));
    in_thread(unshare_table);
    CALL(fcntl(77, F_GETFD));
}

PROBE(IO_URING) {
    int fd = OPTIONAL(syscall(SYS_io_uring_setup, 4, &(struct io_uring_params){0}));
    MUST(mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, fd, IORING_OFF_SQ_RING));
    move_here();
    CALL(syscall(SYS_io_uring_enter, fd, 0, 0, 0, NULL, 0));
}

PROBE(KERNEL_OBJECT) {
    int fd = OPTIONAL(syscall(SYS_userfaultfd, UFFD_USER_MODE_ONLY));
    move_here();
    CALL(ioctl(fd, UFFDIO_API, &(struct uffdio_api){.api = UFFD_API}));
}

PROBE(UNKNOWN__message_queue) {
    char name[32];
    snprintf(name, sizeof name, "/afield-probe-%d", getpid());
    mqd_t queue = OPTIONAL(mq_open(name, O_RDWR | O_CREAT | O_EXCL, 0600, NULL));
    MUST(mq_unlink(name));
    move_here();
    CALL(mq_send(queue, "x", 1, 0));
}

// As two SQLite connections in one process have it.
PROBE(RECORD_LOCK__opened_twice) {
    write_file("file", "abcdef");
    int first = MUST(open("file", O_RDWR)), hole = MUST(dup(0)), second = MUST(open("file", O_RDWR)), copy = MUST(dup(second));
    struct flock lock = {.l_type = F_WRLCK};
    close(hole);
    MUST(fcntl(first, F_SETLK, &lock));
    MUST(lseek(second, 2, SEEK_SET));
    move_here();
    print_rest("first", first);
    print_rest("second", second);
    print_rest("copy", copy);
    wait_for("rival", CHILD(CALL(fcntl(open("file", O_RDWR), F_SETLK, &lock))));
}
