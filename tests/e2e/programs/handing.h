// Harness for two programs that pass descriptors over a UNIX socket: `PROGRAM give KIND PATH` and `PROGRAM
// take KIND PATH`.
#ifndef HANDING_H
#define HANDING_H

#include "sockets.h"

static int peer;

static void pass(void) { MUST(write(peer, "x", 1)); }

static void await(void) {
    char byte;
    if (read(peer, &byte, 1) != 1) {
        printf("the other is gone\n");
        exit(1);
    }
}

static void send_fds(int count, const int *fds) {
    char space[CMSG_SPACE(sizeof(int) * 8)] = {0};
    struct iovec vector = {"f", 1};
    struct msghdr message = {.msg_iov = &vector, .msg_iovlen = 1, .msg_control = space, .msg_controllen = CMSG_SPACE(sizeof(int) * count)};
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    *header = (struct cmsghdr){CMSG_LEN(sizeof(int) * count), SOL_SOCKET, SCM_RIGHTS};
    memcpy(CMSG_DATA(header), fds, sizeof(int) * count);
    CALL(sendmsg(peer, &message, 0));
}

static void receive_fds(int count, int *fds) {
    char space[CMSG_SPACE(sizeof(int) * 8)] = {0}, byte;
    struct iovec vector = {&byte, 1};
    struct msghdr message = {.msg_iov = &vector, .msg_iovlen = 1, .msg_control = space, .msg_controllen = sizeof space};
    CALL(recvmsg(peer, &message, MSG_CMSG_CLOEXEC));
    printf("flags %x\n", message.msg_flags & ~MSG_CMSG_CLOEXEC);
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    if (!header || header->cmsg_type != SCM_RIGHTS || header->cmsg_len != CMSG_LEN(sizeof(int) * count)) {
        printf("no descriptors\n");
        exit(1);
    }
    memcpy(fds, CMSG_DATA(header), sizeof(int) * count);
}

// Sends descriptors without printing, since other processes may be printing concurrently.
static inline void give_fds(int count, const int *fds) {
    char space[CMSG_SPACE(sizeof(int) * 8)] = {0};
    struct iovec vector = {"f", 1};
    struct msghdr message = {.msg_iov = &vector, .msg_iovlen = 1, .msg_control = space, .msg_controllen = CMSG_SPACE(sizeof(int) * count)};
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    *header = (struct cmsghdr){CMSG_LEN(sizeof(int) * count), SOL_SOCKET, SCM_RIGHTS};
    memcpy(CMSG_DATA(header), fds, sizeof(int) * count);
    MUST(sendmsg(peer, &message, 0));
}

static inline int receive_one(void) {
    int fd;
    receive_fds(1, &fd);
    return fd;
}

// Gives other threads and processes time to block. The output is the same even if they have not.
static inline void let_wait(void) { usleep(50000); }

static inline void print_text(int fd, const char *text) { CALL(write(fd, text, strlen(text))); }

static void show(int fd, int count) {
    char buffer[100];
    ssize_t got = read(fd, buffer, count);
    printf("read %zd \"%.*s\"\n", got, got < 0 ? 0 : (int)got, buffer);
}

struct kind {
    const char *name;
    void (*give)(void), (*take)(void);
};

static int hand(int count, char **arguments, const struct kind *kinds, size_t kinds_count) {
    if (count != 4)
        return 2;
    bool gives = !strcmp(arguments[1], "give");
    const char *kind = arguments[2], *path = arguments[3];
    union address address;
    signal(SIGPIPE, SIG_IGN);
    if (gives) {
        int listener = MUST(socket(AF_UNIX, SOCK_STREAM, 0));
        MUST(bind(listener, &address.any, unix_path(&address, path)));
        MUST(listen(listener, 5));
        peer = MUST(accept(listener, NULL, NULL));
        close(listener);
        unlink(path);
    } else {
        peer = -1;
        for (int i = 0; i < 10000 && peer < 0; i++) {
            usleep(1000);
            peer = MUST(socket(AF_UNIX, SOCK_STREAM, 0));
            if (connect(peer, &address.any, unix_path(&address, path))) {
                close(peer);
                peer = -1;
            }
        }
    }
    for (size_t i = 0; i < kinds_count; i++)
        if (!strcmp(kind, kinds[i].name))
            (gives ? kinds[i].give : kinds[i].take)();
    // Neither side exits before the other has finished.
    shutdown(peer, SHUT_WR);
    print_rest("end", peer);
    return 0;
}

#endif
