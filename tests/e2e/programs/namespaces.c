// Creates a child in new namespaces with `clone` or `clone3`, as browsers and bubblewrap do.
#include "check.h"

#include <linux/sched.h>

static const char *call;

static void *create(void *unused) {
    struct clone_args arguments = {.flags = CLONE_NEWUSER | CLONE_NEWPID | CLONE_NEWUTS, .exit_signal = SIGCHLD};
    pid_t child = MUST(strcmp(call, "clone") ? syscall(SYS_clone3, &arguments, sizeof arguments)
                                             : syscall(SYS_clone, arguments.flags | SIGCHLD, 0, 0, 0, 0));
    if (child == 0)
        _exit(getpid() == 1 && sethostname("inside", 6) == 0 ? 7 : 1);

    wait_for("child", child);
    return unused;
}

int main(int count, char **arguments) {
    call = arguments[1];
    if (count == 2) {
        create(NULL);
    } else {
        pthread_t thread;
        pthread_create(&thread, NULL, create, NULL);
        pthread_join(thread, NULL);
    }
}
