// holder NAME MIB [pinned|shared]: keeps rewriting MIB MiB of memory, and appends a byte to the file NAME after each
// step, until the file NAME.end exists. Exits with 0 if its memory is intact and no call failed without a signal.
// `pinned` makes it unmovable, and `shared` adds a child that shares a page. SIGUSR1 creates NAME.signalled.
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

enum { WORDS = 512, PAGES_PER_STEP = 64 };

static char end[99], signalled[99];
static volatile sig_atomic_t has_signal;

static void note_signal(int number) {
    has_signal = number;
    close(creat(signalled, 0600));
}

static void *await_end(void *unused) {
    while (access(end, F_OK)) usleep(50000);
    return unused;
}

int main(int count, char **arguments) {
    const char *mode = count > 3 ? arguments[3] : "";
    snprintf(end, sizeof end, "%s.end", arguments[1]);
    snprintf(signalled, sizeof signalled, "%s.signalled", arguments[1]);
    signal(SIGUSR1, note_signal);
    if (!strcmp(mode, "pinned")) {
        struct sock_filter allow = BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW);
        struct sock_fprog filter = {1, &allow};
        assert(!prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) && !prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter));
    }
    int *shared = NULL;
    if (!strcmp(mode, "shared")) {
        shared = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
        *shared = 41;
        if (!fork()) {
            await_end(NULL);
            return !++*shared;
        }
    }
    size_t pages = atol(arguments[2]) * 256, writes = 0, *memory = malloc(pages * WORDS * sizeof *memory);
    for (size_t page = 0; page < pages; page++) memory[page * WORDS] = ~page;
    pthread_t waiter;
    assert(!pthread_create(&waiter, NULL, await_end, NULL));
    int steps = open(arguments[1], O_WRONLY | O_CREAT | O_APPEND, 0600), epoll = epoll_create1(0);
    while (pthread_tryjoin_np(waiter, NULL)) {
        for (int i = 0; i < PAGES_PER_STEP; i++) memory[writes++ % pages * WORDS]++;
        assert(write(steps, ".", 1) == 1);
        struct epoll_event event;
        assert(epoll_wait(epoll, &event, 1, 20) == 0 || has_signal);
    }
    for (size_t page = 0; page < pages; page++)
        assert(memory[page * WORDS] == ~page + writes / pages + (page < writes % pages));
    assert(!shared || (wait(NULL) > 0 && *shared == 42));
}
