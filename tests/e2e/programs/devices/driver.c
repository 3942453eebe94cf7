// Stands in for libcuda: makes the kinds of system calls that it makes at startup.
// On the test's node, /dev/nvidiactl is a random device and /dev/nvidia-uvm a zero device.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/random.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? (void)0 : err(1, "%s", #condition))

static struct sockaddr_un address = {AF_UNIX};
static int control, listener, bits;

const char *initialize(void) {
    struct stat status;
    CHECK((control = open("/dev/nvidiactl", O_RDWR)) >= 0);
    CHECK(fstat(control, &status) == 0 && S_ISCHR(status.st_mode));
    CHECK(ioctl(control, RNDGETENTCNT, &bits) == 0);
    CHECK(poll(&(struct pollfd){control, POLLIN}, 1, -1) == 1);
    char *memory = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, open("/dev/nvidia-uvm", O_RDWR), 0);
    CHECK(memory != MAP_FAILED);
    sprintf(memory, "/proc/self/task/%d/comm", gettid());
    CHECK(write(open(memory, O_WRONLY | O_CREAT | O_TRUNC, 0666), "cuda", 4) == 4);
    CHECK(access("/proc/driver/nvidia/params", R_OK) == 0);
    sprintf(address.sun_path + 1, "cuda-uvmfd-1-%d", getpid());
    listener = socket(AF_UNIX, SOCK_SEQPACKET, 0);
    CHECK(bind(listener, (void *)&address, sizeof address) == 0 && listen(listener, 1) == 0);
    return strcpy(memory, VERSION);
}

// Passes the control device to another process through the abstract socket.
void share(void) {
    union { struct cmsghdr header; char bytes[CMSG_SPACE(sizeof(int))]; } rights = {{CMSG_LEN(sizeof(int)), SOL_SOCKET, SCM_RIGHTS}};
    struct msghdr message = {NULL, 0, &(struct iovec){&bits, 1}, 1, &rights, sizeof rights};
    int *descriptor = (int *)CMSG_DATA(&rights.header), status;
    if (fork() == 0) {
        int peer = socket(AF_UNIX, SOCK_SEQPACKET, 0);
        CHECK(connect(peer, (void *)&address, sizeof address) == 0 && recvmsg(peer, &message, 0) == 1);
        CHECK(ioctl(*descriptor, RNDGETENTCNT, &bits) == 0);
        _exit(0);
    }
    *descriptor = control;
    CHECK(sendmsg(accept(listener, NULL, NULL), &message, 0) == 1);
    CHECK(wait(&status) > 0 && status == 0);
}
