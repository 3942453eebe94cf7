// deny RULES COMMAND...: runs a command below a seccomp filter, as in a container.
// RULES is a list of NUMBER:ERRNO:VALUE:MASK. A call fails if its second argument, masked, has that value.
#include "check.h"
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <sys/prctl.h>

static struct sock_filter code[BPF_MAXINSNS];
static unsigned short length;

static void add(unsigned short operation, unsigned value, unsigned char skip_if_false) {
    code[length++] = (struct sock_filter){operation, 0, skip_if_false, value};
}

int main(int argc, char **argv) {
    if (argc < 3)
        return 2;

    unsigned number, error, value, mask;
    for (int used; sscanf(argv[1], "%u:%u:%u:%u%n", &number, &error, &value, &mask, &used) == 4; argv[1] += used) {
        add(BPF_LD | BPF_ABS, offsetof(struct seccomp_data, nr), 0);
        add(BPF_JMP | BPF_JEQ, number, 4);
        add(BPF_LD | BPF_ABS, offsetof(struct seccomp_data, args[1]), 0);
        add(BPF_ALU | BPF_AND, mask, 0);
        add(BPF_JMP | BPF_JEQ, value, 1);
        add(BPF_RET, SECCOMP_RET_ERRNO | error, 0);
    }
    add(BPF_RET, SECCOMP_RET_ALLOW, 0);
    struct sock_fprog filter = {length, code};

    MUST(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    MUST(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter));
    MUST(execvp(argv[2], argv + 2));
}
