// Probes for the rows of crates/shared/abi/src/state/memory.rs.
#include "state.h"

#include <dlfcn.h>
#include <linux/mempolicy.h>
#include <linux/userfaultfd.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/sendfile.h>

#define PAGE getpagesize()
enum { READ_WRITE = PROT_READ | PROT_WRITE, DROPPABLE = 8, GUARD_INSTALL = 102, MSEAL = 462 };

static char *map(long pages, int flags) {
    return (char *)MUST(mmap(NULL, pages * PAGE, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | flags, -1, 0));
}

// Maps a new file of two pages, which start with "first" and "second".
static char *map_file(const char *name, long pages, int protection, int flags) {
    write_file(name, "first");
    int fd = MUST(open(name, O_WRONLY));
    MUST(pwrite(fd, "second", 6, PAGE));
    close(fd);
    fd = MUST(open(name, O_RDONLY));
    char *memory = (char *)MUST(mmap(NULL, pages * PAGE, protection, flags, fd, 0));
    close(fd);
    return memory;
}

// Prints the flags that a program can choose of the mapping at an address.
static void print_flags(void *address) {
    static char line[PATH_MAX];
    FILE *smaps = fopen("/proc/self/smaps", "r");
    bool found = false;
    while (fgets(line, sizeof line, smaps)) {
        void *start, *end;
        if (sscanf(line, "%p-%p", &start, &end) == 2)
            found = start <= address && address < end;
        else if (found && !strncmp(line, "ProtectionKey:", 14))
            printf("key %d ", atoi(line + 14));
        else if (found && !strncmp(line, "VmFlags:", 8))
            for (char *flag = strtok(line + 8, " \n"); flag; flag = strtok(NULL, " \n"))
                if (strstr("rd wr ex gd lo lf hg nh dc wf dd mg sr rr nr dp sl", flag))
                    printf("%s ", flag);
    }
    puts("");
    fclose(smaps);
}

static int recurse(int depth) {
    volatile char frame[4096] = {1};
    return depth ? recurse(depth - 1) + frame[0] : 0;
}

PROBE(HEAP) {
    puts("started");
    char *text = strcpy(sbrk(PAGE), "kept");
    move_here();
    HOLDS(sbrk(PAGE) == text + PAGE);
    puts(text);
    CALL(recurse(500));
}

PROBE(ARGUMENTS) {
    const char *paths[] = {"/proc/self/cmdline", "/proc/self/environ", "/proc/self/auxv"};
    static char contents[2][3][4096];
    for (int round = 0; round < 2; round++) {
        for (int i = 0; i < 3; i++) {
            int fd = MUST(open(paths[i], O_RDONLY));
            HOLDS(read(fd, contents[round][i], sizeof **contents) > 0);
            close(fd);
        }
        if (round == 0)
            move_here();
    }
    CALL(memcmp(contents[0], contents[1], sizeof contents[0]));
}

PROBE(ANONYMOUS) {
    char *memory = map(8, 0);
    for (int protection = 0; protection < 8; protection++) {
        memory[protection * PAGE] = protection + 1;
        MUST(mprotect(memory + protection * PAGE, PAGE, protection));
    }
    move_here();
    for (char *page = memory; page < memory + 8 * PAGE; page += PAGE) {
        print_flags(page);
        MUST(mprotect(page, PAGE, PROT_READ));
        CALL(*page);
    }
}

PROBE(MANY_MAPPINGS) {
    enum { PAIRS = 10000 };
    char *memory = map(2 * PAIRS, 0);
    for (long i = 0; i < PAIRS; i++) {
        if (i % 100 == 0)
            memory[2 * i * PAGE] = 1;
        MUST(mprotect(memory + (2 * i + 1) * PAGE, PAGE, PROT_NONE));
    }
    // With this the move falls back from pre-copy to a full copy.
    MUST(mmap(NULL, PAGE, READ_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0));
    move_here();
    int sum = 0;
    for (long i = 0; i < PAIRS; i++)
        sum += memory[2 * i * PAGE];
    CALL(sum);
    print_flags(memory + (2L * PAIRS - 1) * PAGE);
}

PROBE(PRIVATE_FILE) {
    char *memory = map_file("file", 2, READ_WRITE, MAP_PRIVATE);
    *memory = 'F';
    move_here();
    printf("%s %s\n", memory, memory + PAGE);
    MUST(madvise(memory, PAGE, MADV_DONTNEED));
    puts(memory);
}

PROBE(REMOVED_FILE__data) {
    char *private = map_file("removed", 4, READ_WRITE, MAP_PRIVATE), *shared = map_file("replaced", 2, PROT_READ, MAP_SHARED);
    *private = 'F';
    MUST(mprotect(private + 2 * PAGE, 2 * PAGE, PROT_NONE));
    MUST(unlink("removed"));
    write_file("new", "other");
    MUST(rename("new", "replaced"));
    move_here();
    MUST(madvise(private + PAGE, PAGE, MADV_DONTNEED));
    printf("%s %s %s %s\n", private, private + PAGE, shared, shared + PAGE);
}

static void copy_file(const char *from, const char *to) {
    int source = MUST(open(from, O_RDONLY)), target = MUST(creat(to, 0755));
    while (MUST(sendfile(target, source, NULL, 1 << 30))) {
    }
    close(source);
    close(target);
}

// As a JVM does with a library that it unpacks.
PROBE(REMOVED_FILE__library) {
    Dl_info installed;
    dladdr(dlsym(dlopen("libm.so.6", RTLD_NOW), "cbrt"), &installed);
    copy_file(installed.dli_fname, "unpacked.so");
    void *library = dlopen("./unpacked.so", RTLD_LAZY);
    MUST(unlink("unpacked.so"));
    move_here();
    double (*cube_root)(double) = dlsym(library, "cbrt");
    printf("%f\n", cube_root(27));
    CALL(dlclose(library));
}

// Executes a copy of itself, replaces that file, and executes the old program again after the move.
PROBE(REMOVED_FILE__executable) {
    const char *stage = program_invocation_name;
    if (!strcmp(stage, "again")) {
        puts("the old program");
    } else if (!strcmp(stage, "copy")) {
        write_file("new", "other");
        MUST(rename("new", "../program"));
        move_here();
        MUST(execl("/proc/self/exe", "again", "REMOVED_FILE__executable", NULL));
    } else {
        copy_file("/proc/self/exe", "program");
        MUST(execl("program", "copy", "REMOVED_FILE__executable", NULL));
    }
}

PROBE(REMOVED_FILE_UNREADABLE) {
    char *memory = map_file("file", 3, PROT_READ, MAP_PRIVATE);
    MUST(unlink("file"));
    move_here();
    puts(memory);
}

PROBE(MEMFD_EXECUTABLE) {
    if (strcmp(program_invocation_name, "copy")) {
        int copy = MUST(memfd_create("program", MFD_CLOEXEC));
        MUST(sendfile(copy, open("/proc/self/exe", O_RDONLY | O_CLOEXEC), NULL, 1 << 30));
        MUST(fexecve(copy, (char *[]){"copy", "MEMFD_EXECUTABLE", NULL}, environ));
    }
    move_here();
    puts("alive");
}

PROBE(ADVICE) {
    int advice[] = {MADV_HUGEPAGE, MADV_NOHUGEPAGE, MADV_DONTFORK,   MADV_WIPEONFORK,
                    MADV_DONTDUMP, MADV_MERGEABLE,  MADV_SEQUENTIAL, MADV_RANDOM};
    char *memory = map(8, 0), *unreserved = map(1, MAP_NORESERVE), *stack = map(1, MAP_GROWSDOWN);
    void *droppable = mmap(NULL, PAGE, READ_WRITE, DROPPABLE | MAP_ANONYMOUS, -1, 0);
    for (int i = 0; i < 8; i++)
        madvise(memory + i * PAGE, PAGE, advice[i]);
    move_here();
    for (int i = 0; i < 8; i++)
        print_flags(memory + i * PAGE);
    print_flags(unreserved);
    print_flags(stack);
    print_flags(droppable);
}

PROBE(GUARDS) {
    char *memory = map(2, 0);
    OPTIONAL(madvise(memory, PAGE, GUARD_INSTALL));
    move_here();
    CALL(syscall(SYS_getrandom, memory, 1, 0));
    CALL(syscall(SYS_getrandom, memory + PAGE, 1, 0));
}

PROBE(LOCKS) {
    char *memory = map(3, 0);
    MUST(mlock(memory, 2 * PAGE));
    MUST(mprotect(memory, PAGE, PROT_NONE));
    MUST(mlock2(memory + 2 * PAGE, PAGE, MLOCK_ONFAULT));
    move_here();
    for (int i = 0; i < 3; i++)
        print_flags(memory + i * PAGE);
}

static void lock_all(int flags) {
    // Without CAP_IPC_LOCK the limit applies on every machine.
    MUST(chmod(".", 0755));
    MUST(setuid(getuid() ?: 20));
    MUST(prctl(PR_SET_DUMPABLE, 1));
    OPTIONAL(mlockall(flags));
    move_here();
    print_flags(lock_all);
    print_flags(map(1, 0));
}

PROBE(LOCKS__all) { lock_all(MCL_CURRENT | MCL_FUTURE); }
PROBE(LOCKS__future_on_fault) { lock_all(MCL_FUTURE | MCL_ONFAULT); }

PROBE(LOCKS_BEYOND_LIMIT) {
    MUST(chmod(".", 0755));
    MUST(setuid(getuid() ?: 20));
    MUST(mlock(map(4, 0), 4 * PAGE));
    MUST(setrlimit(RLIMIT_MEMLOCK, &(struct rlimit){PAGE, PAGE}));
    move_here();
    puts("alive");
}

PROBE(SEALS) {
    char *memory = strcpy(map(1, 0), "kept");
    MUST(mprotect(memory, PAGE, PROT_READ));
    OPTIONAL(syscall(MSEAL, memory, PAGE, 0));
    move_here();
    CALL(mprotect(memory, PAGE, READ_WRITE));
    puts(memory);
}

PROBE(PROTECTION_KEYS) {
    char *memory = strcpy(map(1, 0), "kept");
    int freed = OPTIONAL(pkey_alloc(0, 0)), used = MUST(pkey_alloc(0, PKEY_DISABLE_WRITE)), unused = MUST(pkey_alloc(0, 0));
    MUST(pkey_free(freed));
    MUST(pkey_mprotect(memory, PAGE, READ_WRITE, used));
    move_here();
    print_flags(memory);
    puts(memory);
    CALL(pkey_get(used));
    CALL(pkey_free(freed));
    CALL(pkey_free(unused));
}

PROBE(USERFAULTFD) {
    int fd = OPTIONAL(syscall(SYS_userfaultfd, UFFD_USER_MODE_ONLY));
    struct uffdio_register range = {{(uintptr_t)map(1, 0), PAGE}, UFFDIO_REGISTER_MODE_MISSING};
    MUST(ioctl(fd, UFFDIO_API, &(struct uffdio_api){UFFD_API}));
    MUST(ioctl(fd, UFFDIO_REGISTER, &range));
    move_here();
    puts("alive");
}

PROBE(KERNEL_MEMORY__aio) {
    long context = 0;
    OPTIONAL(syscall(SYS_io_setup, 1, &context));
    move_here();
    CALL(syscall(SYS_io_destroy, context));
}

PROBE(KERNEL_MEMORY__secret) {
    int fd = OPTIONAL(syscall(SYS_memfd_secret, 0));
    MUST(ftruncate(fd, PAGE));
    char *memory = strcpy((char *)MUST(mmap(NULL, PAGE, READ_WRITE, MAP_SHARED, fd, 0)), "kept");
    close(fd);
    move_here();
    puts(memory);
}

PROBE(HUGETLB) {
    char *memory = (char *)OPTIONAL(mmap(NULL, 2 << 20, READ_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_HUGETLB, -1, 0));
    strcpy(memory + PAGE, "kept");
    move_here();
    puts(memory + PAGE);
}

// Needs no reserved huge pages.
PROBE(HUGETLB__untouched) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_HUGETLB | MAP_NORESERVE;
    char *memory = (char *)OPTIONAL(mmap(NULL, 2 << 20, READ_WRITE, flags, -1, 0));
    move_here();
    CALL(mprotect(memory, 2 << 20, PROT_READ));
}

static void print_policy(void *address) {
    int mode;
    unsigned long nodes[16];
    MUST(syscall(SYS_get_mempolicy, &mode, nodes, 1024L, address, address ? MPOL_F_ADDR : 0L));
    printf("mode %#x, nodes %#lx\n", mode, nodes[0]);
}

PROBE(NUMA) {
    unsigned long first = 1;
    char *memory = map(2, 0);
    OPTIONAL(syscall(SYS_set_mempolicy, MPOL_INTERLEAVE, &first, 64L));
    MUST(syscall(SYS_mbind, memory, PAGE, MPOL_BIND | MPOL_F_STATIC_NODES, &first, 64L, 0L));
    strcpy(memory, "kept");
    move_here();
    print_policy(NULL);
    print_policy(memory);
    print_policy(memory + PAGE);
    puts(memory);
}

PROBE(NO_VDSO) {
    FILE *maps = fopen("/proc/self/maps", "r");
    unsigned long start = 0, end = 0;
    for (char line[512]; fgets(line, sizeof line, maps);)
        if (strstr(line, "[vdso]"))
            sscanf(line, "%lx-%lx", &start, &end);
    fclose(maps);
    OPTIONAL(munmap((void *)start, end - start));
    move_here();
    puts("continues");
}
