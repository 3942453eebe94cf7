// The program in the sample checkpoints, which has most kinds of stored state. It was linked statically, started on a
// terminal with an empty environment, and saved with `afield checkpoint --tree`.
#define _GNU_SOURCE
#include <fcntl.h>
#include <netinet/in.h>
#include <pthread.h>
#include <signal.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/signalfd.h>
#include <sys/stat.h>
#include <sys/timerfd.h>
#include <termios.h>
#include <unistd.h>

static void handle(int number) { sleep(1000 * number); }
static void *run(void *unused) { return raise(SIGUSR2), unused; }

int main(void) {
    int ends[2], access = PROT_READ | PROT_WRITE;
    umask(027);
    write(open(".", O_TMPFILE | O_RDWR, 0600), "hello", 5);
    lockf(3, F_LOCK, 0);
    *(int *)mmap((void *)0x10000000, 4096, access, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) = 0xc0ffee;
    for (int i = 0; i < 2; i++) {
        int file = i ? memfd_create("memory", 0) : open("mapped", O_CREAT | O_RDWR, 0600);
        write(file, "shared", 6);
        mmap(0, 6, access, MAP_SHARED, file, 0);
    }
    socketpair(AF_UNIX, SOCK_STREAM, 0, ends);
    write(ends[0], "pair", 4);
    if (!fork())
        return 7;
    if (!fork())
        pause();
    pipe(ends);
    write(dup(ends[1]), "pipe", 4);
    int server = socket(AF_INET, SOCK_STREAM, 0);
    bind(server, (void *)&(struct sockaddr_in){AF_INET, 0, {htonl(INADDR_LOOPBACK)}}, 16);
    listen(server, 1);
    sigset_t set = {0};
    sigaddset(&set, SIGUSR1);
    sigprocmask(SIG_BLOCK, &set, 0);
    raise(SIGUSR1);
    epoll_ctl(epoll_create1(0), EPOLL_CTL_ADD, signalfd(-1, &set, 0), &(struct epoll_event){EPOLLIN});
    eventfd(3, 0), timerfd_create(CLOCK_MONOTONIC, 0), inotify_init(), socket(AF_NETLINK, SOCK_RAW, 0);
    open("/", O_RDONLY), open("/dev/zero", O_RDONLY), dup(open("/proc/self/maps", O_RDONLY));
    timer_create(CLOCK_MONOTONIC, 0, &(timer_t){0});
    struct termios modes;
    tcgetattr(0, &modes);
    cfmakeraw(&modes);
    tcsetattr(0, TCSANOW, &modes);
    signal(SIGUSR2, handle);
    pthread_create(&(pthread_t){0}, 0, run, 0);
    pause();
}
