// Unpacks files as `tar -k` does, and lets the test create one of them first.
//
// The test steps the program through two pipes of the node's kernel, which work while home is stopped. It opens
// them as descriptors 10 and 11 in /proc. The argument names a file that exists in the second run.
#include "check.h"
#include <sys/sem.h>

#define KEY 0x61666c64

static bool is_rerun;

static int is_d(const struct dirent *entry) {
    return strcmp(entry->d_name, "d") == 0;
}

static void step(void) {
    char byte = 0;
    if (is_rerun) return;
    MUST(write(11, &byte, 1));
    MUST(read(10, &byte, 1));
}

static void fail(const char *name) {
    fprintf(stderr, "%s: Cannot create: %s\n", name, strerror(errno));
    exit(2);
}

static int create(const char *name) {
    int file = open(name, O_WRONLY | O_CREAT | O_EXCL, 0644);
    if (file == -1) fail(name);
    return file;
}

static void unpack(int first, int last) {
    for (int number = first; number <= last; number++) {
        char name[16];
        sprintf(name, "d/%d", number);
        MUST(close(create(name)));
        MUST(utimes(name, (struct timeval[]){{1, 0}, {2, 0}}));
    }
}

int main(int count, char **arguments) {
    int in[2], out[2];
    is_rerun = access(arguments[count - 1], F_OK) == 0;
    // A page fault would wait for home.
    MUST(mlockall(MCL_CURRENT));
    MUST(pipe(in) | pipe(out));
    MUST(dup2(in[0], 10));
    MUST(dup2(out[1], 11));
    step();

    // The directory outlasts the first run, because it holds the test's file.
    if (access("d", F_OK) == 0 || scandir(".", &(struct dirent **){0}, is_d, NULL) > 0) return 3;
    if (is_rerun && semget(KEY, 0, 0) != -1) return 4;
    if (mkdir("d", 0755) == -1) fail("d");
    MUST(mkdir("d/removed", 0755));
    unpack(1, 15);

    // The test's signal is fatal before this point.
    sigset_t signals;
    sigemptyset(&signals);
    sigaddset(&signals, SIGUSR1);
    MUST(sigprocmask(SIG_BLOCK, &signals, NULL));
    unpack(16, 16);
    // Only home knows the inode number, so this waits until it has created all the files.
    MUST(stat("d/16", &(struct stat){0}));
    step();

    siginfo_t info;
    if (is_rerun && (sigwaitinfo(&signals, &info) != SIGUSR1 || info.si_pid == getpid())) return 5;
    int file = create("d/taken");
    MUST(write(11, "", 1));
    MUST(write(file, "theirs", 6));
    unpack(17, 20);
    create("after");
    MUST(semget(KEY, 1, IPC_CREAT | 0600));
    puts("done");
}
