// deny_proc listen|trace NAME COMMAND...: runs a command for which `open` and `readlink` fail with EACCES on the paths in /proc
// that have the component NAME, as under a security module.
//
// A process can have only one seccomp listener and one tracer, and afield uses both. `listen` suits a home that does not spread.
// `trace` suits a node, and lets go of the processes in its sandboxes.
#include "check.h"
#include "arch.h"
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/user.h>

static char component[NAME_MAX];

static bool is_denied(pid_t tid, long call, uint64_t first, uint64_t second) {
    bool has_directory = call == SYS_openat || call == SYS_openat2 || call == SYS_readlinkat;
    if (!has_directory && call != SYS_open && call != SYS_readlink)
        return false;

    char name[256] = "", link[64], directory[256] = "", path[520];
    struct iovec local = {name, sizeof name - 1}, remote = {(void *)(has_directory ? second : first), sizeof name - 1};
    if (process_vm_readv(tid, &local, 1, &remote, 1, 0) < 0)
        return false;
    sprintf(link, "/proc/%d/fd/%d", tid, (int)first);
    if (*name != '/' && (!has_directory || readlink(link, directory, sizeof directory - 1) < 0))
        return false;

    sprintf(path, "%s%s%s/", directory, *directory ? "/" : "", name);
    return strncmp(path, "/proc/", 6) == 0 && strstr(path, component);
}

// Forks a process that the command does not see as its child, and that holds none of its streams.
static bool fork_helper(void) {
    pid_t child = MUST(fork());
    if (child) {
        MUST(waitpid(child, NULL, 0));
        return false;
    }
    if (MUST(fork()))
        _exit(0);
    setsid();
    close_range(0, 2, 0);
    return true;
}

static void answer_calls(int listener) {
    for (struct pollfd ready = {listener, POLLIN, 0}; poll(&ready, 1, -1) > 0 && !(ready.revents & POLLHUP);) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) < 0)
            continue;
        bool denies = is_denied(call.pid, call.data.nr, call.data.args[0], call.data.args[1]);
        struct seccomp_notif_resp reply = {call.id, 0, denies ? -EACCES : 0, denies ? 0 : SECCOMP_USER_NOTIF_FLAG_CONTINUE};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &reply);
    }
}

static int install_listener(void) {
    struct sock_filter code[] = {
        BPF_STMT(BPF_LD | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_open, 5, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_openat, 4, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_openat2, 3, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_readlink, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_readlinkat, 1, 0),
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof code / sizeof *code, code};
    MUST(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0));
    return MUST(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter));
}

static void trace_calls(void) {
    int status;
    for (pid_t tid; (tid = waitpid(-1, &status, __WALL)) > 0;) {
        struct user_regs_struct r = {0};
        bool is_call = WSTOPSIG(status) == (SIGTRAP | 0x80) && get_registers(tid, &r) == 0;
        if (is_call && is_call_entry(&r) && is_denied(tid, r.CALL_NUMBER, r.FIRST_ARGUMENT, r.SECOND_ARGUMENT))
            fail_call(tid, r, EACCES);
        bool is_sandbox = r.CALL_NUMBER == SYS_pivot_root || r.CALL_NUMBER == SYS_chroot;
        ptrace(is_sandbox ? PTRACE_DETACH : PTRACE_SYSCALL, tid, 0, is_call || status >> 16 ? 0 : WSTOPSIG(status));
    }
}

int main(int argc, char **argv) {
    if (argc < 4)
        return 2;
    snprintf(component, sizeof component, "/%s/", argv[2]);
    bool listens = strcmp(argv[1], "listen") == 0;
    pid_t command = getpid();
    struct gate installed = gate_new(), attached = gate_new();
    int listener = -1;

    // This fails without Yama, where it is not needed.
    prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY);
    if (fork_helper()) {
        MUST(read(installed.ends[0], &listener, sizeof listener));
        long options = PTRACE_O_TRACESYSGOOD | PTRACE_O_TRACEEXEC | PTRACE_O_TRACEFORK | PTRACE_O_TRACEVFORK | PTRACE_O_TRACECLONE;
        if (listens)
            listener = MUST(syscall(SYS_pidfd_getfd, syscall(SYS_pidfd_open, command, 0), listener, 0));
        else
            MUST(ptrace(PTRACE_SEIZE, command, 0, options));
        gate_open(&attached);
        listens ? answer_calls(listener) : trace_calls();
        return 0;
    }

    if (listens)
        listener = install_listener();
    MUST(write(installed.ends[1], &listener, sizeof listener));
    gate_wait(&attached);
    MUST(execvp(argv[3], argv + 3));
}
