// Repeatedly sends a server a signal or a datagram, followed by a byte over TCP. When the server reads the
// byte, it must already have handled the signal or see the datagram socket as readable.
#include "check.h"

#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <sys/epoll.h>
#include <sys/socket.h>

#define ROUNDS scaled(300)

static volatile sig_atomic_t heard;

static void hear(int signal) {
    (void)signal;
    heard++;
}

static void serve(const char *place, const char *kind) {
    bool polls = strcmp(kind, "polls") == 0, datagrams = strcmp(kind, "datagrams") == 0;
    struct sigaction action = {.sa_handler = hear, .sa_flags = SA_RESTART};
    MUST(sigaction(SIGUSR1, &action, NULL));
    int listener = MUST(socket(AF_INET, SOCK_STREAM, 0));
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    socklen_t length = sizeof address;
    MUST(bind(listener, (void *)&address, length));
    MUST(listen(listener, 1));
    MUST(getsockname(listener, (void *)&address, &length));
    int datagram = MUST(socket(AF_INET, SOCK_DGRAM, 0)), watching = MUST(epoll_create1(0));
    struct sockaddr_in other = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    MUST(bind(datagram, (void *)&other, length));
    MUST(getsockname(datagram, (void *)&other, &length));
    MUST(epoll_ctl(watching, EPOLL_CTL_ADD, datagram, &(struct epoll_event){EPOLLIN, {0}}));
    char text[64];
    snprintf(text, sizeof text, "%d %d %d\n", ntohs(address.sin_port), getpid(), ntohs(other.sin_port));
    int told = MUST(open(place, O_WRONLY));
    MUST(write(told, text, strlen(text)));
    close(told);
    int peer = MUST(accept(listener, NULL, NULL)), instance = MUST(epoll_create1(0));
    struct epoll_event event = {EPOLLIN, {.fd = peer}};
    MUST(epoll_ctl(instance, EPOLL_CTL_ADD, peer, &event));
    char byte;
    do {
        while (polls && epoll_wait(instance, &event, 1, -1) != 1) {
        }
        if (read(peer, &byte, 1) != 1)
            break;
        if (datagrams && epoll_wait(watching, &event, 1, 0) == 1 && read(datagram, &byte, 1) == 1)
            heard++;
        int count = heard;
        MUST(write(peer, &count, sizeof count));
    } while (true);
    printf("%d times\n", (int)heard);
}

static void call(const char *place, bool datagrams) {
    int port, pid, other, one = 1, early = 0, before = 0;
    FILE *told = fopen(place, "r");
    if (!told || fscanf(told, "%d %d %d", &port, &pid, &other) != 3)
        exit(98);
    fclose(told);
    int server = MUST(socket(AF_INET, SOCK_STREAM, 0));
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    MUST(connect(server, (void *)&address, sizeof address));
    MUST(setsockopt(server, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one));
    int datagram = MUST(socket(AF_INET, SOCK_DGRAM, 0));
    address.sin_port = htons(other);
    MUST(connect(datagram, (void *)&address, sizeof address));
    if (datagrams) {
        // Let the server's deputy run only while this process sleeps, so that its readiness notifications are
        // late.
        cpu_set_t one_cpu;
        CPU_ZERO(&one_cpu);
        CPU_SET(0, &one_cpu);
        MUST(sched_setaffinity(0, sizeof one_cpu, &one_cpu));
        MUST(sched_setaffinity(pid, sizeof one_cpu, &one_cpu));
        MUST(sched_setscheduler(pid, SCHED_IDLE, &(struct sched_param){0}));
    }
    for (int round = 0; round < ROUNDS; round++) {
        int count;
        if (datagrams)
            MUST(write(datagram, "x", 1));
        else
            MUST(kill(pid, SIGUSR1));
        MUST(write(server, "x", 1));
        if (recv(server, &count, sizeof count, MSG_WAITALL) != sizeof count)
            exit(97);
        early += count == before;
        before = count;
    }
    printf("%d bytes were there first\n", early);
}

int main(int count, char **arguments) {
    if (count != 4)
        return 1;
    if (strcmp(arguments[1], "call") == 0)
        call(arguments[2], strcmp(arguments[3], "datagrams") == 0);
    else
        serve(arguments[2], arguments[3]);
    return 0;
}
