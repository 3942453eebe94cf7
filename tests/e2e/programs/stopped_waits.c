// Makes timed waits that are stopped and moved, and prints how the last one has ended.
#define _GNU_SOURCE
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { TIMEOUT_MS = 3000 };

// The C library's functions would overwrite the stack below the wait.
static __attribute__((noinline)) long call(long number, void *first, long second, long third) {
    return syscall(number, first, second, third, 0L, 0L, 0L);
}

int main(int count, char **words) {
    // Without entries, the arguments of poll also fit nanosleep.
    static struct pollfd entries[2] = {{.events = POLLIN}};
    int is_repeated = count > 1 && !strcmp(words[1], "repeated");
    struct timespec start, end;
    long result = 0;

    for (int round = 0; round <= is_repeated; round++) {
        char byte;
        if (round)
            call(SYS_read, NULL, (long)&byte, 1);
        call(SYS_clock_gettime, (void *)CLOCK_MONOTONIC, (long)&start, 0);
        call(SYS_write, (void *)1, (long)"\n", 1);
        result = call(SYS_poll, entries, is_repeated, TIMEOUT_MS);
    }

    clock_gettime(CLOCK_MONOTONIC, &end);
    long waited_ms = (end.tv_sec - start.tv_sec) * 1000 + (end.tv_nsec - start.tv_nsec) / 1000000;
    printf("%ld %s\n", result, waited_ms < TIMEOUT_MS ? "early" : "complete");
    fflush(stdout);
    getchar();
}
