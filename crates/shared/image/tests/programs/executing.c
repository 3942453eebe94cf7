/* executing main|other: executes itself until it is removed, from the main thread or another, beside an idle thread. */
#include <pthread.h>
#include <string.h>
#include <unistd.h>

static void *idle(void *unused) {
    for (;;) pause();
}

static void *execute(void *arguments) {
    _exit(execv(*(char **)arguments, arguments));
}

int main(int argc, char **argv) {
    pthread_t thread;
    write(1, "ready\n", 6);
    pthread_create(&thread, NULL, idle, NULL);
    if (!strcmp(argv[1], "main")) execute(argv);
    pthread_create(&thread, NULL, execute, argv);
    idle(NULL);
}
