// Passes ends of a program's private `socketpair`s to another process: `pairing give KIND PATH` or `pairing
// take KIND PATH`.
#include "handing.h"
#include <sys/epoll.h>

static void make_pair(int type, int ends[2]) { MUST(socketpair(AF_UNIX, type, 0, ends)); }

// Returns the peer's pid according to SO_PEERCRED.
static pid_t peer_of(int fd) {
    struct ucred credentials;
    socklen_t length = sizeof credentials;
    MUST(getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &credentials, &length));
    return credentials.pid;
}

static int option(int fd, int name) {
    int value = -1;
    socklen_t length = sizeof value;
    MUST(getsockopt(fd, SOL_SOCKET, name, &value, &length));
    return value;
}

// Checks buffered data, later data and EOF in both directions.
static void give_stream(void) {
    int ends[2];
    make_pair(SOCK_STREAM, ends);
    print_text(ends[0], "before it was given, ");
    print_text(ends[0], "in two pieces");
    print_text(ends[1], "and back");
    give_fds(1, &ends[1]);
    print_text(ends[0], "after that");
    close(ends[1]);
    pass();
    await();
    struct stat st;
    CALL(fstat(ends[0], &st));
    HOLDS(S_ISSOCK(st.st_mode) && peer_of(ends[0]) == getpid());
    printf("type %d\n", option(ends[0], SO_TYPE));
    SHOW_NAME(ends[0]);
    print_rest("rest", ends[0]);
    CALL(shutdown(ends[0], SHUT_WR));
    CALL(send(ends[0], "x", 1, MSG_NOSIGNAL));
    pass();
    await();
    print_rest("rest", ends[0]);
    print_rest("rest", ends[0]);
    CALL(write(ends[0], "x", 1));
}

static void take_stream(void) {
    int fd = receive_one();
    await();
    HOLDS(peer_of(fd) == peer_of(peer));
    show(fd, 10);
    print_rest("rest", fd);
    print_text(fd, ", and more");
    pass();
    await();
    print_rest("rest", fd);
    print_text(fd, "the last words");
    close(fd);
    pass();
}

// Passes both ends in one message while keeping them open.
static void give_both(void) {
    int ends[2];
    make_pair(SOCK_STREAM, ends);
    print_text(ends[0], "one");
    give_fds(2, ends);
    pass();
    await();
    print_rest("rest", ends[0]);
    print_rest("rest", ends[1]);
    close(ends[0]);
    close(ends[1]);
    pass();
}

static void take_both(void) {
    int fds[2];
    receive_fds(2, fds);
    await();
    print_rest("rest", fds[1]);
    print_text(fds[1], "to the first");
    print_text(fds[0], "to the second");
    pass();
    await();
    print_text(fds[0], "alone");
    print_rest("rest", fds[1]);
}

// A child holds the other end and keeps answering requests, waiting for them in various ways.
enum { MANNERS = 7, QUESTIONS = 60 };

static ssize_t receive_somehow(int fd, int manner, char *buffer, size_t size) {
    struct pollfd polled = {fd, POLLIN, 0};
    struct iovec pieces[2] = {{buffer, 1}, {buffer + 1, size - 1}};
    struct msghdr message = {.msg_iov = pieces, .msg_iovlen = 2};
    switch (manner) {
    case 0:
        return read(fd, buffer, size);
    case 1:
        return recv(fd, buffer, size, 0);
    case 2:
        return recvmsg(fd, &message, 0);
    case 3:
        return recv(fd, buffer, size, MSG_WAITALL);
    case 4:
        MUST(poll(&polled, 1, -1));
        return read(fd, buffer, size);
    case 5:
        for (;;) {
            ssize_t count = recv(fd, buffer, size, MSG_DONTWAIT);
            if (count >= 0 || errno != EAGAIN)
                return count;
        }
    default:
        return readv(fd, pieces, 2);
    }
}

static void give_talking(void) {
    for (int manner = 0; manner < MANNERS; manner++) {
        int ends[2];
        make_pair(SOCK_STREAM, ends);
        pid_t child = CHILD({
            char question[8];
            int count = 0;
            close(ends[1]);
            for (; receive_somehow(ends[0], manner, question, 8) == 8; count++) {
                question[0]++;
                if (manner % 2)
                    MUST(send(ends[0], question, 8, 0));
                else
                    MUST(write(ends[0], question, 8));
            }
            printf("manner %d: %d questions\n", manner, count);
        });
        // Leave the MSG_WAITALL reader blocked on half a request.
        if (manner == 3)
            print_text(ends[1], "half");
        let_wait();
        give_fds(1, &ends[1]);
        close(ends[0]);
        close(ends[1]);
        wait_for("child", child);
    }
}

static void take_talking(void) {
    for (int manner = 0; manner < MANNERS; manner++) {
        int fd = receive_one(), wrong = 0;
        char answer[9] = "";
        if (manner == 3) {
            print_text(fd, "half");
            MUST(recv(fd, answer, 8, MSG_WAITALL));
            printf("%s\n", answer);
        }
        for (int i = 0; i < QUESTIONS; i++) {
            snprintf(answer, sizeof answer, "%08d", i);
            MUST(write(fd, answer, 8));
            wrong += recv(fd, answer, 8, MSG_WAITALL) != 8 || answer[0] != '1' || atoi(answer + 1) != i;
        }
        printf("wrong %d\n", wrong);
        MUST(shutdown(fd, SHUT_WR));
        // EOF arrives when the child exits.
        print_rest("end", fd);
        close(fd);
    }
}

// A child passes one end while only its parent holds the other.
static void give_by_child(void) {
    int ends[2];
    make_pair(SOCK_STREAM, ends);
    print_text(ends[0], "before, ");
    pid_t child = CHILD({
        close(ends[0]);
        give_fds(1, &ends[1]);
    });
    close(ends[1]);
    wait_for("child", child);
    print_text(ends[0], "by the parent");
    pass();
    print_rest("rest", ends[0]);
    pass();
    print_rest("rest", ends[0]);
}

static void take_by_child(void) {
    int fd = receive_one();
    await();
    print_rest("rest", fd);
    print_text(fd, "to the parent");
    await();
    close(fd);
}

// Message boundaries are preserved, including for empty messages.
static void give_messages(void) {
    int types[] = {SOCK_DGRAM, SOCK_SEQPACKET}, ends[2];
    char *large = calloc(1, 100000);
    for (int i = 0; i < 2; i++) {
        title(i ? "packets" : "datagrams");
        make_pair(types[i], ends);
        CALL(send(ends[0], "one", 3, 0));
        CALL(send(ends[0], "", 0, 0));
        CALL(send(ends[0], large, 100000, 0));
        CALL(send(ends[0], "another", 7, 0));
        CALL(send(ends[1], "back", 4, 0));
        pid_t child = CHILD({
            char buffer[10];
            close(ends[1]);
            CALL(recv(ends[0], buffer, 10, 0));
            CALL(recv(ends[0], buffer, 10, MSG_TRUNC));
            CALL(send(ends[0], "by a child", 10, 0));
        });
        let_wait();
        give_fds(1, &ends[1]);
        MUST(send(ends[0], "later", 5, 0));
        pass();
        wait_for("child", child);
        printf("type %d\n", option(ends[0], SO_TYPE));
        close(ends[1]);
        pass();
        await();
        char byte;
        CALL(recv(ends[0], &byte, 1, MSG_DONTWAIT));
        CALL(send(ends[0], "x", 1, MSG_NOSIGNAL));
    }
    free(large);
}

static void take_messages(void) {
    char *buffer = malloc(200000);
    for (int i = 0; i < 2; i++) {
        int fd = receive_one();
        await();
        for (int message = 0; message < 5; message++) {
            ssize_t count = recv(fd, buffer, 200000, 0);
            printf("%zd \"%.*s\"\n", count, count > 10 ? 0 : (int)count, buffer);
        }
        CALL(send(fd, "more than fits", 14, 0));
        show(fd, 20);
        await();
        CALL(recv(fd, buffer, 1, MSG_DONTWAIT));
        close(fd);
        pass();
    }
    free(buffer);
}

// One end is already closed or shut down.
static void give_ended(void) {
    int ends[2];
    for (int kind = 0; kind < 5; kind++) {
        printf("kind %d\n", kind);
        make_pair(kind == 4 ? SOCK_SEQPACKET : SOCK_STREAM, ends);
        if (kind < 4)
            print_text(ends[0], "the last words");
        if (kind == 1)
            print_text(ends[1], "never read");
        if (kind == 2)
            CALL(shutdown(ends[0], SHUT_WR));
        else if (kind == 3)
            CALL(shutdown(ends[1], SHUT_RDWR));
        else
            close(ends[0]);
        give_fds(1, &ends[1]);
        if (kind == 2 || kind == 3) {
            pass();
            await();
            print_rest("rest", ends[0]);
            CALL(write(ends[0], "x", 1));
            close(ends[0]);
        }
        close(ends[1]);
        await();
    }
}

static void take_ended(void) {
    for (int kind = 0; kind < 5; kind++) {
        int fd = receive_one();
        printf("events %x\n", ready(fd, POLLIN | POLLOUT | POLLRDHUP, 0));
        print_rest("rest", fd);
        print_rest("rest", fd);
        print_rest("rest", fd);
        CALL(write(fd, "x", 1));
        if (kind == 2 || kind == 3) {
            await();
            pass();
        }
        close(fd);
        pass();
    }
}

// Socket options and flags are preserved.
static void give_options(void) {
    int ends[2];
    MUST(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0, ends));
    int copy = MUST(fcntl(ends[0], F_DUPFD, 20)), size = 20000, one = 1;
    struct timeval limit = {0, 100000};
    MUST(setsockopt(ends[0], SOL_SOCKET, SO_SNDBUF, &size, sizeof size));
    MUST(setsockopt(ends[0], SOL_SOCKET, SO_RCVTIMEO, &limit, sizeof limit));
    MUST(setsockopt(ends[1], SOL_SOCKET, SO_PASSCRED, &one, sizeof one));
    give_fds(1, &ends[1]);
    printf("%d %d %d\n", fcntl(ends[0], F_GETFD), fcntl(copy, F_GETFD), copy);
    HOLDS(fcntl(copy, F_GETFL) & O_NONBLOCK);
    char byte;
    CALL(read(copy, &byte, 1));
    CALL(fcntl(copy, F_SETFL, 0));
    CALL(recv(ends[0], &byte, 1, 0));
    printf("buffer %d\n", option(ends[0], SO_SNDBUF));
    CALL(fcntl(copy, F_SETFL, O_NONBLOCK));
    size_t total = 0;
    char page[1000] = "";
    for (ssize_t sent; (sent = write(copy, page, sizeof page)) > 0;)
        total += sent;
    printf("room for %zu\n", total);
    pass();
}

static void take_options(void) {
    int fd = receive_one();
    await();
    char buffer[10], space[100];
    struct iovec piece = {buffer, 10};
    struct msghdr message = {.msg_iov = &piece, .msg_iovlen = 1, .msg_control = space, .msg_controllen = sizeof space};
    CALL(recvmsg(fd, &message, 0));
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    HOLDS(header && header->cmsg_type == SCM_CREDENTIALS && ((struct ucred *)CMSG_DATA(header))->pid == peer_of(peer));
    HOLDS(fcntl(fd, F_GETFL) & O_NONBLOCK);
}

// Passes an end while both directions are full and under continuous I/O.
enum { TOTAL = 3000000 };

static void *write_all(void *fd) {
    write_stream(*(int *)fd, TOTAL, 70001);
    shutdown(*(int *)fd, SHUT_WR);
    return NULL;
}

static void give_flowing(void) {
    int ends[2];
    make_pair(SOCK_STREAM, ends);
    pid_t child = CHILD({
        close(ends[1]);
        pthread_t thread;
        pthread_create(&thread, NULL, write_all, &ends[0]);
        printf("child %lld\n", check_stream(ends[0], 5000));
        pthread_join(thread, NULL);
    });
    unsigned char first[100000];
    fill(first, 0, sizeof first);
    MUST(write(ends[1], first, sizeof first));
    let_wait();
    give_fds(1, &ends[1]);
    close(ends[0]);
    close(ends[1]);
    wait_for("child", child);
}

static void *write_rest(void *fd) {
    unsigned char buffer[7000];
    for (uint64_t at = 100000; at < TOTAL; at += sizeof buffer) {
        size_t count = TOTAL - at < sizeof buffer ? TOTAL - at : sizeof buffer;
        fill(buffer, at, count);
        MUST(write(*(int *)fd, buffer, count));
    }
    shutdown(*(int *)fd, SHUT_WR);
    return NULL;
}

static void take_flowing(void) {
    int fd = receive_one();
    pthread_t thread;
    pthread_create(&thread, NULL, write_rest, &fd);
    printf("total %lld\n", check_stream(fd, 12345));
    pthread_join(thread, NULL);
}

// Numbered records flow in both directions. None may be lost, duplicated or reordered, whenever the end is
// passed.
enum { RECORDS = 250, ROUNDS = 12 };

struct sender {
    int fd, from;
    bool writes;
};

static void *send_records(void *sender) {
    struct sender *to = sender;
    for (int i = to->from; i < RECORDS; i++)
        MUST(to->writes ? write(to->fd, &i, sizeof i) : send(to->fd, &i, sizeof i, 0));
    return NULL;
}

// Sends and receives all records, and returns the number of wrong ones received.
static int exchange_records(struct sender sender) {
    pthread_t thread;
    int wrong = 0, record;
    pthread_create(&thread, NULL, send_records, &sender);
    for (int i = 0; i < RECORDS; i++)
        wrong += recv(sender.fd, &record, sizeof record, MSG_WAITALL) != sizeof record || record != i;
    pthread_join(thread, NULL);
    return wrong;
}

static void give_streaming(void) {
    int types[] = {SOCK_STREAM, SOCK_SEQPACKET, SOCK_DGRAM}, ends[2];
    for (int round = 0; round < ROUNDS; round++) {
        make_pair(types[round % 3], ends);
        pid_t child = CHILD({
            close(ends[1]);
            printf("wrong %d\n", exchange_records((struct sender){ends[0], 0, round % 2}));
        });
        int sent = 0;
        while (sent < round * RECORDS / ROUNDS) {
            MUST(send(ends[1], &sent, sizeof sent, 0));
            sent++;
        }
        give_fds(1, &ends[1]);
        MUST(write(peer, &sent, sizeof sent));
        close(ends[0]);
        close(ends[1]);
        wait_for("child", child);
    }
}

static void take_streaming(void) {
    for (int round = 0; round < ROUNDS; round++) {
        struct sender sender = {.fd = receive_one(), .writes = true};
        MUST(recv(peer, &sender.from, sizeof sender.from, MSG_WAITALL));
        printf("wrong %d\n", exchange_records(sender));
        close(sender.fd);
    }
}

// Passes an end of a pair that epoll is already watching.
static void give_watched(void) {
    int ends[2], poller = MUST(epoll_create1(0));
    struct epoll_event wanted = {EPOLLIN | EPOLLRDHUP, {.u64 = 0x123456789abcdef}}, event;
    make_pair(SOCK_STREAM, ends);
    MUST(epoll_ctl(poller, EPOLL_CTL_ADD, ends[0], &wanted));
    pid_t child = CHILD({
        close(ends[1]);
        CALL(epoll_wait(poller, &event, 1, 30000));
        printf("child %x %lx\n", event.events, (unsigned long)event.data.u64);
        print_rest("rest", ends[0]);
        CALL(epoll_wait(poller, &event, 1, 0));
        pass();
        CALL(epoll_wait(poller, &event, 1, 30000));
        printf("child %x\n", event.events);
    });
    let_wait();
    give_fds(1, &ends[1]);
    close(ends[1]);
    wait_for("child", child);
    CALL(epoll_ctl(poller, EPOLL_CTL_DEL, ends[0], NULL));
}

static void take_watched(void) {
    int fd = receive_one();
    print_text(fd, "an event");
    await();
    close(fd);
}

// Passes further private descriptors over a pair whose other end has been passed.
static void give_passing(void) {
    int ends[2], inner[2], pipes[2];
    make_pair(SOCK_STREAM, ends);
    make_pair(SOCK_SEQPACKET, inner);
    MUST(pipe(pipes));
    give_fds(1, &ends[1]);
    close(ends[1]);
    int over_home = peer;
    peer = ends[0];
    print_text(pipes[1], "in a pipe");
    int fds[2] = {pipes[0], inner[1]};
    give_fds(2, fds);
    print_text(inner[0], "in a pair");
    int fd = receive_one();
    print_rest("from the other", fd);
    peer = over_home;
    await();
}

static void take_passing(void) {
    int fd = receive_one(), over_home = peer, pipes[2], fds[2];
    peer = fd;
    receive_fds(2, fds);
    print_rest("pipe", fds[0]);
    print_rest("pair", fds[1]);
    MUST(pipe(pipes));
    print_text(pipes[1], "in another");
    give_fds(1, &pipes[0]);
    peer = over_home;
    pass();
}

// Sockets that a guest cannot pass to a process at home. They must be unaffected by the attempt.
static void give_refused(void) {
    int ends[2], one = 1;
    make_pair(SOCK_STREAM, ends);
    MUST(setsockopt(ends[1], SOL_SOCKET, SO_PASSCRED, &one, sizeof one));
    print_text(ends[0], "by somebody");
    send_fds(1, ends);
    print_rest("stream", ends[1]);
    make_pair(SOCK_SEQPACKET, ends);
    MUST(send(ends[0], "one", 3, 0));
    MUST(send(ends[0], "", 0, 0));
    MUST(send(ends[0], "another", 7, 0));
    close(ends[0]);
    send_fds(1, &ends[1]);
    for (int i = 0; i < 4; i++)
        print_rest("packet", ends[1]);
    make_pair(SOCK_DGRAM, ends);
    close(ends[0]);
    CALL(send(ends[1], "x", 1, 0));
    send_fds(1, &ends[1]);
    CALL(send(ends[1], "x", 1, 0));
    make_pair(SOCK_STREAM, ends);
    int other[2], fd;
    make_pair(SOCK_STREAM, other);
    int over_home = peer;
    peer = other[0];
    give_fds(1, &ends[1]);
    peer = over_home;
    send_fds(1, ends);
    peer = other[1];
    fd = receive_one();
    peer = over_home;
    print_text(ends[0], "through a pair");
    print_rest("pair", fd);
}

static void give_urgent(void) {
    int ends[2];
    make_pair(SOCK_STREAM, ends);
    MUST(send(ends[0], "urgent", 6, MSG_OOB));
    send_fds(1, ends);
    print_rest("stream", ends[1]);
}

static void take_refused(void) {
    char byte;
    while (read(peer, &byte, 1) == 1) {
    }
}

int main(int count, char **arguments) {
    static const struct kind kinds[] = {
        {"stream", give_stream, take_stream},
        {"both", give_both, take_both},
        {"talking", give_talking, take_talking},
        {"child", give_by_child, take_by_child},
        {"messages", give_messages, take_messages},
        {"ended", give_ended, take_ended},
        {"options", give_options, take_options},
        {"flowing", give_flowing, take_flowing},
        {"streaming", give_streaming, take_streaming},
        {"watched", give_watched, take_watched},
        {"passing", give_passing, take_passing},
        {"refused", give_refused, take_refused},
        {"urgent", give_urgent, take_refused},
    };
    setvbuf(stdout, NULL, _IOLBF, 0);
    return hand(count, arguments, kinds, sizeof kinds / sizeof kinds[0]);
}
