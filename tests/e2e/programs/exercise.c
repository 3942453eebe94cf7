// Modifies one file at random (write, mmap, truncate, extend, punch holes, copy ranges) and checks every read
// against a copy in memory. Arguments: a seed and the number of steps.
#include "check.h"

enum { SIZE_MAX_ = 256 << 10, PIECE_MAX = 48 << 10 };

static uint64_t state;
static char expected[SIZE_MAX_], data[SIZE_MAX_];
static long size;

static long below(long bound) {
    state = state * 6364136223846793005ULL + 1442695040888963407ULL;
    return (long)(state >> 33) % bound;
}

static void compare(long step, const char *what, const char *found, long at, long length) {
    for (long i = 0; i < length; i++)
        if (found[i] != expected[at + i]) {
            printf("step %ld, %s of %ld at %ld: byte %ld is %d, not %d\n", step, what, length, at, at + i, found[i], expected[at + i]);
            exit(1);
        }
}

// Applies a change to the expected contents. A gap after the old end of file reads as zeros.
static void changed(long at, const char *from, long length) {
    if (from)
        memcpy(expected + at, from, length);
    else
        memset(expected + at, 0, length);
    if (at + length > size)
        size = at + length;
}

static void cut(long to) {
    if (to < size)
        memset(expected + to, 0, size - to);
    size = to;
}

int main(int count, char **arguments) {
    state = count > 1 ? strtoull(arguments[1], NULL, 0) : 1;
    long steps = count > 2 ? atol(arguments[2]) : 1000;
    int fd = MUST(open("exercised", O_RDWR | O_CREAT | O_TRUNC, 0600));
    for (long step = 0; step < steps; step++) {
        long at = below(SIZE_MAX_ - PIECE_MAX), length = 1 + below(PIECE_MAX);
        long within = at >= size ? 0 : length < size - at ? length : size - at;
        memset(data, 'a' + step % 26, length);
        data[0] = (char)step;
        switch (below(10)) {
        case 0:
        case 1:
            MUST(pwrite(fd, data, length, at));
            changed(at, data, length);
            break;
        case 2:
        case 3:
            if (pread(fd, data, length, at) != within)
                return printf("step %ld: a read of %ld at %ld of %ld bytes\n", step, length, at, size), 1;
            compare(step, "read", data, at, within);
            break;
        case 4:
        case 5:
            if (within) {
                long page = at & -(long)getpagesize();
                char *map = mmap(NULL, at + within - page, PROT_READ | PROT_WRITE, MAP_SHARED, fd, page);
                MUST(map == MAP_FAILED ? -1 : 0);
                compare(step, "mapped read", map + at - page, at, within);
                if (below(2)) {
                    memcpy(map + at - page, data, within);
                    changed(at, data, within);
                }
                MUST(munmap(map, at + within - page));
            }
            break;
        case 6:
            MUST(ftruncate(fd, at));
            cut(at);
            break;
        case 7:
            if (within) {
                MUST(fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, at, within));
                changed(at, NULL, within);
            }
            break;
        case 8: {
            // Choose a destination that does not overlap the source.
            off_t from = at, to = at >= SIZE_MAX_ / 2 ? at - SIZE_MAX_ / 2 : at + SIZE_MAX_ / 2;
            if (to + within <= SIZE_MAX_ && within) {
                long copied = MUST(copy_file_range(fd, &from, fd, &to, within, 0));
                changed(to - copied, expected + at, copied);
            }
            break;
        }
        case 9:
            if (below(4) == 0)
                MUST(fsync(fd));
            MUST(close(fd));
            fd = MUST(open("exercised", O_RDWR));
            break;
        }
        struct stat status;
        MUST(fstat(fd, &status));
        if (status.st_size != size)
            return printf("step %ld: %ld bytes, not %ld\n", step, (long)status.st_size, size), 1;
    }
    MUST(pread(fd, data, size, 0) == size ? 0 : -1);
    compare(steps, "last read", data, 0, size);
    printf("%ld bytes after %ld steps\n", size, steps);
    return 0;
}
