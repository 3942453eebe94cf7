// Runs a command, and kills any process that installs a filter which would turn on mitigations before Linux 5.16.
#include "check.h"
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <sys/prctl.h>
#include <sys/syscall.h>

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))

int main(int argc, char **argv) {
    struct sock_filter code[] = {
        LOAD(nr),      BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_seccomp, 0, 7),
        LOAD(args[0]), BPF_JUMP(BPF_JMP | BPF_JEQ, SECCOMP_SET_MODE_FILTER, 0, 5),
        LOAD(args[1]), BPF_JUMP(BPF_JMP | BPF_JSET, SECCOMP_FILTER_FLAG_SPEC_ALLOW, 3, 0),
        // A call without a program only probes for flags.
        LOAD(args[2]), BPF_JUMP(BPF_JMP | BPF_JEQ, 0, 1, 0),
        BPF_STMT(BPF_RET, SECCOMP_RET_KILL_PROCESS),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
    };
    (void)argc;
    MUST(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    MUST(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){sizeof code / sizeof *code, code}));
    MUST(execvp(argv[1], argv + 1));
}
