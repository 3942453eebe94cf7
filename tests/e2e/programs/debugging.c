// A minimal debugger: a non-main thread starts a program, traces it and runs it to completion.
#include "check.h"
#include "arch.h"

static bool shares_memory;

static pid_t start(void) {
    pid_t pid = shares_memory ? vfork() : fork();
    if (pid == 0) {
        if (ptrace(PTRACE_TRACEME, 0, NULL, NULL))
            _exit(99);
        execl("/bin/sh", "sh", "-c", "kill -USR1 $$; exit 5", NULL);
        _exit(98);
    }
    return pid;
}

static void *debug(void *nothing) {
    pid_t pid = start();
    int status = wait_for("executed", pid);
    struct user_regs_struct registers;
    CALL(get_registers(pid, &registers));
    HOLDS(ptrace(PTRACE_PEEKTEXT, pid, registers.PC, NULL) != -1);
    CALL(ptrace(PTRACE_SETOPTIONS, pid, NULL, PTRACE_O_EXITKILL | PTRACE_O_TRACESYSGOOD));
    CALL(ptrace(PTRACE_SYSCALL, pid, NULL, NULL));
    status = wait_for("in a call", pid);
    for (int signal = 0; WIFSTOPPED(status); signal = WSTOPSIG(status) == SIGUSR1 ? 0 : WSTOPSIG(status)) {
        CALL(ptrace(PTRACE_CONT, pid, NULL, signal == (SIGTRAP | 0x80) ? 0 : signal));
        status = wait_for("goes on", pid);
    }
    return nothing;
}

int main(int count, char **arguments) {
    shares_memory = count > 1 && !strcmp(arguments[1], "vfork");
    pthread_t thread;
    pthread_create(&thread, NULL, debug, NULL);
    pthread_join(thread, NULL);
}
