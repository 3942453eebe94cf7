// Registers repeatedly for POSIX message queue notification with SIGEV_THREAD.
#include "check.h"

#include <mqueue.h>
#include <semaphore.h>

static sem_t heard;
static volatile int value;

static void hear(union sigval what) {
    value = what.sival_int;
    sem_post(&heard);
}

int main(void) {
    struct mq_attr attributes = {.mq_maxmsg = 4, .mq_msgsize = 8};
    // Queue names are shared by all tests on the machine.
    char name[64];
    snprintf(name, sizeof name, "/afield-queues-%d", getpid());
    mq_unlink(name);
    mqd_t queue = mq_open(name, O_RDWR | O_CREAT, 0600, &attributes);
    char message[8];
    sem_init(&heard, 0, 0);
    for (int round = 1; round <= 3; round++) {
        struct sigevent event = {.sigev_notify = SIGEV_THREAD, .sigev_notify_function = hear, .sigev_value.sival_int = round};
        CALL(mq_notify(queue, &event));
        CALL(mq_notify(queue, &event));
        CALL(mq_send(queue, "x", 1, 0));
        sem_wait(&heard);
        printf("heard %d\n", value);
        CALL(mq_receive(queue, message, sizeof message, 0));
    }
    mq_unlink(name);
}
