// System V objects with mode 0: root can use them until it changes its uid or drops its capabilities.
#include "check.h"

#include <linux/capability.h>
#include <sys/prctl.h>
#include <sys/sem.h>
#include <sys/shm.h>

static int semaphores, memory;

static void use(const char *who) {
    struct sembuf up = {0, 1, 0};
    title(who);
    CALL(semop(semaphores, &up, 1));
    void *place = shmat(memory, NULL, 0);
    printf("shmat: %s\n", place == (void *)-1 ? error_name(errno) : "works");
}

int main(void) {
    semaphores = MUST(semget(IPC_PRIVATE, 1, 0));
    memory = MUST(shmget(IPC_PRIVATE, 4096, 0));
    use("as started");
    wait_for("another user", CHILD({
        CALL(setresuid(65534, 65534, 65534));
        use("another user");
    }));
    wait_for("no capabilities", CHILD({
        struct __user_cap_header_struct head = {_LINUX_CAPABILITY_VERSION_3, 0};
        struct __user_cap_data_struct none[2] = {0};
        CALL(syscall(SYS_capset, &head, none));
        use("no capabilities");
    }));
    use("still");
    wait_for("no change", CHILD({
        CALL(setresuid(-1, -1, -1));
        use("no change");
    }));
    CALL(semctl(semaphores, 0, IPC_RMID));
    CALL(shmctl(memory, IPC_RMID, NULL));
}
