// fstatfs and the pipe capacity of each kind of descriptor that stays at home. Expects a pipe as 0 and a regular file as 3.
#include "check.h"
#include <sys/inotify.h>
#include <sys/socket.h>
#include <sys/vfs.h>

static void describe(const char *kind, int fd) {
    title(kind);
    struct statfs found = {0};
    CALL(fstatfs(fd, &found));
    printf("type %lx, flags %lx, block %ld, name %ld, has blocks %d\n", found.f_type, found.f_flags, found.f_bsize, found.f_namelen,
           found.f_blocks > 0);
    CALL(syscall(SYS_fstatfs, fd, NULL));
    CALL(fcntl(fd, F_GETPIPE_SZ));
    CALL(fcntl(fd, F_SETPIPE_SZ, 100000));
    CALL(fcntl(fd, F_GETPIPE_SZ));
}

int main(void) {
    describe("inherited pipe", 0);
    describe("inherited file", 3);
    describe("UNIX socket", MUST(socket(AF_UNIX, SOCK_STREAM, 0)));
    describe("UDP socket", MUST(socket(AF_INET, SOCK_DGRAM, 0)));
    describe("inotify", MUST(inotify_init()));
    describe("pidfd", MUST(syscall(SYS_pidfd_open, getpid(), 0)));
    describe("pseudoterminal", MUST(posix_openpt(O_RDWR | O_NOCTTY)));
    describe("closed", 99);
    MUST(mkfifo("fifo", 0600));
    struct statfs found = {0};
    CALL(statfs("fifo", &found));
    printf("type %lx\n", found.f_type);
    int fifo = MUST(open("fifo", O_RDWR | O_NONBLOCK));
    describe("FIFO", fifo);

    title("the capacity is in force");
    static char bytes[16384];
    CALL(fcntl(fifo, F_SETPIPE_SZ, 8192));
    CALL(write(fifo, bytes, sizeof bytes));
    CALL(write(fifo, bytes, 1));
    CALL(fcntl(fifo, F_SETPIPE_SZ, 4096));
    CALL(fcntl(fifo, F_SETPIPE_SZ, -1));
    CALL(fcntl(fifo, F_SETPIPE_SZ, 16384));
    CALL(write(fifo, bytes, sizeof bytes));
    MUST(unlink("fifo"));
}
