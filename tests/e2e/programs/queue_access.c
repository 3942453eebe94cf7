// Owners and modes of POSIX message queues. Root also tries them as another user.
#include "check.h"
#include <mqueue.h>

static void try_all(const char *name) {
    WORKS(mq_open(name, O_RDONLY));
    WORKS(mq_open(name, O_WRONLY));
    WORKS(mq_open(name, O_RDWR | O_CREAT, 0666, NULL));
    WORKS(mq_open(name, O_RDWR | O_CREAT | O_EXCL, 0666, NULL));
    WORKS(mq_open(name, O_ACCMODE));
    CALL(mq_unlink(name));
}

int main(void) {
    static const mode_t modes[] = {0, 0400, 0600, 0644, 0622, 0666};
    struct mq_attr small = {.mq_maxmsg = 1, .mq_msgsize = 8};
    uid_t self = geteuid(), users[] = {self, self ? self : 65534};
    char name[64];
    snprintf(name, sizeof name, "/afield-access-%d", getpid());
    umask(0);
    for (size_t i = 0; i < sizeof modes / sizeof *modes; i++)
        for (int owner = 0; owner < 2; owner++)
            for (int caller = 0; caller < 2; caller++) {
                printf("== mode %o, owner %d, caller %d\n", modes[i], owner, caller);
                MUST(seteuid(users[owner]));
                MUST(mq_open(name, O_RDWR | O_CREAT | O_EXCL, modes[i], &small));
                MUST(seteuid(self));
                MUST(seteuid(users[caller]));
                try_all(name);
                MUST(seteuid(self));
                CALL(mq_unlink(name));
            }
    CALL(mq_unlink("/a/b"));
    CALL(syscall(SYS_mq_unlink, NULL));
}
