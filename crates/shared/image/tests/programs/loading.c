// Mimics a dynamic loader in two steps: reserves a range with a mapping longer than its file, then maps
// memory over the end.
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

static void pause_at(const char *step) {
    sigset_t set;
    int signal;
    sigemptyset(&set);
    sigaddset(&set, SIGUSR1);
    sigprocmask(SIG_BLOCK, &set, 0);
    puts(step);
    sigwait(&set, &signal);
}

int main(void) {
    setvbuf(stdout, 0, _IOLBF, 0);
    const size_t room = 16 << 20, page = getpagesize();
    char *library = mmap(0, room, PROT_READ, MAP_PRIVATE, open("/proc/self/exe", O_RDONLY), 0);
    pause_at("reserved");
    char *data = mmap(library + room - page, page, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    strcpy(data, "its data");
    pause_at("loaded");
    puts(data);
    return 0;
}
