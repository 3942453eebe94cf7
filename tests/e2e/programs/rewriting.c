// Threads randomly write, map, remap, protect, discard and unmap memory, and verify each page's contents.
// Takes a seed.
#define _GNU_SOURCE
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { THREADS = 3, AREAS = 24, PAGES_MAX = 512 };
#define PAGE getpagesize()
struct area { char *start; int pages; uint64_t holds[PAGES_MAX]; };
struct worker { pthread_t thread; uint64_t state; int wrong; struct area areas[AREAS]; };
static struct worker workers[THREADS];
static pthread_barrier_t busy;

static volatile int stop;
static void on_signal(int signal) { stop = signal; }
static uint64_t number(struct worker *me) {
    return me->state ^= me->state << 13, me->state ^= me->state >> 7, me->state ^= me->state << 17;
}
static uint64_t *word(struct area *area, int page) { return (uint64_t *)(area->start + (size_t)page * PAGE + 1024); }

static int check(struct area *area) {
    for (int page = 0; page < area->pages; page++)
        if (*word(area, page) != area->holds[page]) {
            printf("page %d of %d at %p has %lx, not %lx\n", page, area->pages, area->start, *word(area, page), area->holds[page]);
            return 1;
        }
    return 0;
}

static void renew(struct worker *me, struct area *area) {
    if (area->start) munmap(area->start, (size_t)area->pages * PAGE);
    area->pages = 1 + number(me) % PAGES_MAX;
    area->start = mmap(0, (size_t)area->pages * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    memset(area->holds, 0, sizeof area->holds);
}

static void *work(void *data) {
    struct worker *me = data;
    for (int i = 0; i < AREAS; i++) renew(me, &me->areas[i]);
    for (long round = 0; !stop && !me->wrong; round++) {
        struct area *area = &me->areas[number(me) % AREAS];
        int page = number(me) % area->pages;
        char *place = area->start + (size_t)page * PAGE;
        switch (number(me) % 2000) {
        case 0: me->wrong = check(area); renew(me, area); break;
        case 1: // It becomes empty.
            madvise(place, PAGE, MADV_DONTNEED);
            area->holds[page] = 0;
            break;
        case 2: { // It grows or shrinks, and moves if it has to.
            int pages = 1 + number(me) % PAGES_MAX;
            area->start = mremap(area->start, (size_t)area->pages * PAGE, (size_t)pages * PAGE, MREMAP_MAYMOVE);
            if (area->start == MAP_FAILED) printf("mremap: %m\n"), _exit(1);
            for (int gone = pages; gone < area->pages; gone++) area->holds[gone] = 0;
            area->pages = pages;
            break;
        }
        case 3: // For reading alone, which splits the mapping, and back.
            mprotect(place, PAGE, PROT_READ);
            me->wrong = *word(area, page) != area->holds[page];
            if (me->wrong) puts("a protected page has changed");
            mprotect(place, PAGE, PROT_READ | PROT_WRITE);
            break;
        default: *word(area, page) = area->holds[page] = number(me);
        }
        if (round == 100000) pthread_barrier_wait(&busy);
    }
    for (int i = 0; i < AREAS; i++) me->wrong |= check(&me->areas[i]);
    return 0;
}

int main(int count, char **arguments) {
    setvbuf(stdout, 0, _IOLBF, 0);
    signal(SIGUSR1, on_signal);
    uint64_t seed = count > 1 ? strtoull(arguments[1], 0, 0) : 1;
    pthread_barrier_init(&busy, 0, THREADS + 1);
    for (int i = 0; i < THREADS; i++) {
        workers[i].state = 88172645463325252ull ^ (seed * THREADS + i) << 20;
        pthread_create(&workers[i].thread, 0, work, &workers[i]);
    }
    pthread_barrier_wait(&busy);
    puts("ready");
    int wrong = 0;
    for (int i = 0; i < THREADS; i++) pthread_join(workers[i].thread, 0), wrong |= workers[i].wrong;
    if (wrong) printf("with seed %lu something is wrong\n", seed);
    else puts("all is as it was written");
    return wrong;
}
