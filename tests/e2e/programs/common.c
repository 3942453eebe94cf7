// Memory shared between two programs through a memfd: `common give KIND PATH` or `common take KIND PATH`.
#include "handing.h"

#define PAGE getpagesize()
#define BYTES (5 * PAGE + 100)

static char *map(int fd, size_t length) {
    char *memory = mmap(NULL, length, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (memory == MAP_FAILED) {
        printf("not mapped: %s\n", error_name(errno));
        exit(1);
    }
    return memory;
}

static int make(size_t length) {
    int fd = MUST(memfd_create("common", MFD_CLOEXEC | MFD_ALLOW_SEALING));
    MUST(ftruncate(fd, length));
    return fd;
}

// Both sides take turns storing values into the same pages. Returns how often the other side's stores were
// not visible.
static int talk(char *memory, bool first, int rounds) {
    volatile uint32_t *own = (uint32_t *)(memory + (first ? 16 : 32)), *others = (uint32_t *)(memory + (first ? 32 : 16));
    int missed = 0;
    for (int i = 1; i <= rounds; i++) {
        if (!first) {
            await();
            missed += others[0] != i || others[PAGE] != 3 * i;
        }
        own[0] = i;
        own[PAGE] = 3 * i;
        pass();
        if (first) {
            await();
            missed += others[0] != i || others[PAGE] != 3 * i;
        }
    }
    return missed;
}

static void give_plain(void) {
    int fd = make(BYTES);
    char *memory = map(fd, BYTES);
    strcpy(memory, "stored before");
    strcpy(memory + 5 * PAGE + 50, "at the end");
    give_fds(1, &fd);
    strcpy(memory + 3 * PAGE, "stored after");
    pass();
    HOLDS(talk(memory, true, 100) == 0);
    struct stat status;
    MUST(fstat(fd, &status));
    printf("%ld bytes, mode %o\n", (long)status.st_size, status.st_mode);
    show(fd, 13);
}

static void take_plain(void) {
    int fd = receive_one();
    char *memory = map(fd, BYTES);
    await();
    printf("%s, %s, %s\n", memory, memory + 3 * PAGE, memory + 5 * PAGE + 50);
    HOLDS(talk(memory, false, 100) == 0);
    struct stat status;
    MUST(fstat(fd, &status));
    printf("%ld bytes, mode %o\n", (long)status.st_size, status.st_mode);
}

// Mimics graphics clients: the file is sealed against shrinking, and only the mapping is retained.
static void give_closed(void) {
    int fd = make(PAGE);
    MUST(fcntl(fd, F_ADD_SEALS, F_SEAL_SHRINK));
    char *memory = map(fd, PAGE);
    memset(memory, 'a', PAGE);
    give_fds(1, &fd);
    pass();
    await();
    CALL(ftruncate(fd, 10 * PAGE));
    CALL(ftruncate(fd, PAGE));
    MUST(munmap(memory, PAGE));
    memory = map(fd, 10 * PAGE);
    close(fd);
    memset(memory + PAGE, 'b', 9 * PAGE);
    pass();
    await();
    HOLDS(memory[7 * PAGE] == 'c');
    MUST(munmap(memory, 10 * PAGE));
    pass();
}

static void take_closed(void) {
    int fd = receive_one();
    await();
    printf("seals %x\n", fcntl(fd, F_GET_SEALS));
    char *memory = map(fd, PAGE);
    printf("%.10s\n", memory);
    pass();
    await();
    struct stat status;
    MUST(fstat(fd, &status));
    printf("%ld bytes\n", (long)status.st_size);
    MUST(munmap(memory, PAGE));
    memory = map(fd, 10 * PAGE);
    HOLDS(memory[0] == 'a' && memory[PAGE] == 'b' && memory[10 * PAGE - 1] == 'b');
    memory[7 * PAGE] = 'c';
    pass();
    await();
}

// Several processes hold descriptors and mappings of the memfd and store into it.
static void give_family(void) {
    int fd = make(BYTES);
    char *memory = map(fd, BYTES);
    struct gate gate = gate_new(), back = gate_new();
    pid_t pid = CHILD({
        for (int i = 1; i <= 20; i++) {
            gate_wait(&gate);
            *(int *)(memory + 2 * PAGE) = i;
            gate_open(&back);
        }
        HOLDS(!strcmp(memory + PAGE, "from the other"));
    });
    give_fds(1, &fd);
    for (int i = 1; i <= 20; i++) {
        gate_open(&gate);
        gate_wait(&back);
        pass();
        await();
    }
    wait_for("child", pid);
}

static void take_family(void) {
    char *memory = map(receive_one(), BYTES);
    strcpy(memory + PAGE, "from the other");
    int seen = 0;
    for (int i = 1; i <= 20; i++) {
        await();
        seen += *(int *)(memory + 2 * PAGE) == i;
        pass();
    }
    printf("seen %d\n", seen);
}

// A child has the memfd mapped but no descriptor for it, so afield cannot replace the file.
static void give_refused(void) {
    int fd = make(PAGE);
    char *memory = map(fd, PAGE);
    struct gate gate = gate_new(), back = gate_new();
    pid_t pid = CHILD({
        close(fd);
        gate_open(&back);
        gate_wait(&gate);
        HOLDS(!strcmp(memory, "still in common"));
    });
    gate_wait(&back);
    send_fds(1, &fd);
    strcpy(memory, "still in common");
    gate_open(&gate);
    wait_for("child", pid);
}

static void take_refused(void) {
    char byte;
    while (read(peer, &byte, 1) == 1) {
    }
}

int main(int count, char **arguments) {
    static const struct kind kinds[] = {
        {"plain", give_plain, take_plain},
        {"closed", give_closed, take_closed},
        {"family", give_family, take_family},
        {"refused", give_refused, take_refused},
    };
    return hand(count, arguments, kinds, sizeof kinds / sizeof *kinds);
}
