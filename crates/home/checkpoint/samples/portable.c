// The program in the samples that the tests restore. It uses no C library, so that it continues on any x86-64 CPU.
#include <fcntl.h>
#include <sys/syscall.h>

static long call(long number, long a, long b, long c) {
    register long d __asm__("r10") = 0;
    __asm__ volatile("syscall" : "+a"(number) : "D"(a), "S"(b), "d"(c), "r"(d) : "rcx", "r11", "memory");
    return number;
}
#define CALL(name, a, b, c) call(SYS_##name, (long)(a), (long)(b), (long)(c))
#define WRITE(file, text) CALL(write, file, text, sizeof text - 1)

static void copy(int from, int to, int count) {
    char buffer[64];
    CALL(write, to, buffer, CALL(read, from, buffer, count));
}

void _start(void) {
    int pid = CALL(getpid, 0, 0, 0), ends[2], status;
    int input = CALL(open, "input", O_RDONLY, 0), output = CALL(open, "output", O_WRONLY | O_CREAT | O_APPEND, 0600);
    int unlinked = CALL(open, "unlinked", O_RDWR | O_CREAT, 0600);
    WRITE(unlinked, "unlinked\n");
    CALL(unlink, "unlinked", 0, 0);
    CALL(pipe, ends, 0, 0);
    WRITE(ends[1], "pipe\n");

    int child = CALL(fork, 0, 0, 0);
    if (!child) {
        copy(0, ends[1], 64);
        CALL(exit, 7, 0, 0);
    }
    copy(input, output, 4);

    // The checkpoint is taken here, while the child waits for standard input.
    CALL(wait4, child, &status, 0);
    copy(input, output, 64);
    copy(ends[0], output, 64);
    CALL(lseek, unlinked, 0, 0);
    copy(unlinked, output, 64);
    CALL(exit, status != 7 << 8 || CALL(getpid, 0, 0, 0) != pid, 0, 0);
}
