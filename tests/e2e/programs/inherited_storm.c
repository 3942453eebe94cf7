// Calls on inherited descriptors and home's sockets happen exactly once while signals arrive.
// Usage: inherited_storm PREFIX... inherited_storm job
#include "sockets.h"
#include <pthread.h>
#include <stdatomic.h>
#include <sys/inotify.h>
#include <sys/time.h>
#include <sys/un.h>
#include <sys/wait.h>

enum { ROUNDS = 60, PEER = 20, SEEKABLE };

static const struct sockaddr_un address = {AF_UNIX, "socket"};
static atomic_int sent, handled, is_over;
static pthread_t main_thread;

static void count(int number) { handled += number == SIGRTMIN; }

// The intervals vary widely, so that signals hit each step of a call on fast and slow machines.
static void *send_signals(void *unused) {
    for (int step = 0; !is_over; step++) {
        sent += sent - handled < 4 && pthread_kill(main_thread, SIGRTMIN) == 0;
        usleep(20 << step % 9);
    }
    return unused;
}

static void job(void) {
    int watcher = MUST(inotify_init()), echo;
    pthread_t sender;
    main_thread = pthread_self();
    MUST(sigaction(SIGRTMIN, &(struct sigaction){.sa_handler = count, .sa_flags = SA_RESTART}, NULL));
    pthread_create(&sender, NULL, send_signals, NULL);

    for (int round = 0; round < ROUNDS; round++) {
        long offset = MUST(lseek(SEEKABLE, 1, SEEK_CUR));
        int client = MUST(socket(AF_UNIX, SOCK_STREAM, 0));
        MUST(connect(client, (void *)&address, sizeof address));
        MUST(send(PEER, &round, sizeof round, 0));
        MUST(recv(PEER, &echo, sizeof echo, 0));
        int watch = MUST(inotify_add_watch(watcher, "file", IN_ATTRIB | IN_MASK_CREATE));
        MUST(inotify_rm_watch(watcher, watch));
        printf("offset %ld, echo %d, watch %d\n", offset, echo, watch);
        close(client);
    }
    is_over = 1;
    pthread_join(sender, NULL);
    sched_yield();
    HOLDS(handled == sent);

    // Signals still interrupt a call that blocks, and kill its caller.
    MUST(sigaction(SIGALRM, &(struct sigaction){.sa_handler = count}, NULL));
    MUST(setitimer(ITIMER_REAL, &(struct itimerval){{0, 100000}, {0, 100000}}, NULL));
    HOLDS(recv(PEER, &echo, sizeof echo, 0) < 0 && errno == EINTR);
    fflush(stdout);
    signal(SIGALRM, SIG_DFL);
    recv(PEER, &echo, sizeof echo, 0);
}

int main(int argc, char **argv) {
    if (argc == 2 && strcmp(argv[1], "job") == 0)
        return job(), 1;

    int server = MUST(socket(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0)), pair[2];
    MUST(bind(server, (void *)&address, sizeof address));
    MUST(listen(server, 2 * ROUNDS));
    MUST(socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, pair));
    if (MUST(fork()) == 0) {
        MUST(dup2(pair[1], PEER));
        MUST(dup2(open("file", O_CREAT | O_RDWR | O_CLOEXEC, 0600), SEEKABLE));
        MUST(execvp(argv[1], argv + 1));
    }

    int number, status, messages = 0, connections = 0;
    close(pair[1]);
    for (; read(pair[0], &number, sizeof number) > 0; messages++)
        MUST(write(pair[0], &number, sizeof number));
    while (accept(server, NULL, NULL) >= 0)
        connections++;
    MUST(wait(&status));
    printf("%d messages, %d connections, status %d\n", messages, connections, status);
    MUST(unlink(address.sun_path));
}
