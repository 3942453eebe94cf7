// thread_ids LAYOUT: two threads hold locks until the file `go` exists, and then use the ids that the C library has stored.
//
// With `join-state`, the word that the kernel clears at a thread's exit is not its id, as since glibc 2.43. With `unknown`,
// the id is nowhere in the thread's control block.
#include "check.h"
#include <sys/prctl.h>

static const char *layout;
static pthread_barrier_t barrier;

static void *run(void *is_main) {
    pthread_mutex_t mutex = PTHREAD_ERRORCHECK_MUTEX_INITIALIZER_NP;
    pthread_rwlock_t rwlock = PTHREAD_RWLOCK_INITIALIZER;
    pthread_mutex_lock(&mutex);
    pthread_rwlock_wrlock(&rwlock);

    int *cleared, state = 2, *stored = (int *)pthread_self();
    bool hides = !strcmp(layout, "unknown");
    MUST(prctl(PR_GET_TID_ADDRESS, &cleared));
    while (*stored != gettid())
        stored++;
    if (!strcmp(layout, "join-state"))
        syscall(SYS_set_tid_address, &state);
    if (hides)
        *stored = 1;

    pthread_barrier_wait(&barrier);
    if (is_main) {
        write_file("ready", "");
        while (access("go", F_OK))
            usleep(10000);
    }
    pthread_barrier_wait(&barrier);

    if (hides)
        *stored = gettid();
    syscall(SYS_set_tid_address, cleared);
    printf("id %d, state %d, mutex %d, rwlock %d\n", *stored == gettid(), state, pthread_mutex_unlock(&mutex),
           pthread_rwlock_unlock(&rwlock) ?: pthread_rwlock_trywrlock(&rwlock));
    return NULL;
}

int main(int argc, char **argv) {
    pthread_t thread;
    layout = argv[argc - 1];
    pthread_barrier_init(&barrier, NULL, 2);
    pthread_create(&thread, NULL, run, NULL);
    run(&thread);
    return pthread_join(thread, NULL);
}
