// Forks three workers with a common heap, which sleep until they are killed. The file `started.PID` contains a worker's number.
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

// A node shares only a heap of at least 16 MiB between siblings.
enum { WORDS = 6 << 20 };
static volatile int heap[WORDS];

static void work(int number) {
    char draft[32], name[32];
    snprintf(draft, sizeof draft, "number.%d", getpid());
    snprintf(name, sizeof name, "started.%d", getpid());
    FILE *file = fopen(draft, "w");
    if (!file || fprintf(file, "%d\n", number) < 0 || fclose(file) || rename(draft, name)) exit(1);

    for (;;) pause();
}

int main(void) {
    for (int word = 0; word < WORDS; word++) heap[word] = rand();

    for (int number = 0; number < 3; number++)
        if (fork() == 0) work(number);
    while (wait(NULL) > 0) continue;
}
