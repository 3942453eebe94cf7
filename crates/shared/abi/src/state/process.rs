//! Lists which state of processes and threads survives migration, and which prevents it.

use super::Outcome::{Carried, Impossible, Refused, Reset};
use super::{CARRIED, HOME_ONLY, REFUSED};

rows! {
    IDENTITY: CARRIED, "a pid, parent, process group and session", "";
    CHILDREN: CARRIED, "running or exited children", "the move itself causes no `SIGCHLD`";
    REAPING: CARRIED, "the subreaper attribute or a parent-death signal", "";
    STOPPED: CARRIED, "been stopped (Ctrl-Z, `SIGSTOP`)",
        "it stays stopped until `SIGCONT`. The move needs permission to trace it at home; without that, continue it first";
    THREADS: CARRIED, "threads, with their names, thread-local storage and robust futex lists",
        "on the way home, threads get new ids unless theirs are free and you have `CAP_CHECKPOINT_RESTORE`";
    EXITED_MAIN_THREAD: REFUSED, "a main thread that has exited", "";
    REGISTERS: CARRIED, "general, floating-point and vector registers", "";
    RSEQ: CARRIED, "registered for restartable sequences or `membarrier`", "";
    LDT: REFUSED, "a local descriptor table (`modify_ldt`)", "";
    INSTRUCTION_TRAPS: REFUSED, "disabled an instruction (`PR_SET_TSC`, `ARCH_SET_CPUID`)", "";

    SIGNAL_ACTIONS: CARRIED, "signal handlers, masks and alternate stacks", "";
    PENDING_SIGNALS: CARRIED, "signals pending for the process or a thread", "";
    MANY_PENDING_SIGNALS: REFUSED, "more than 1024 signals in one queue", "";
    TIMERS: CARRIED, "interval timers and POSIX timers", "overrun counts start again";
    THREAD_CPU_TIMER: REFUSED, "several threads and a `CLOCK_THREAD_CPUTIME_ID` timer without `SIGEV_THREAD_ID`", "";
    SLEEP: CARRIED, "a thread in a timed wait", "the wait may end later, but never earlier";
    AFFINITY: CARRIED, "a CPU affinity", "as a number of CPUs";
    CLOCKS: CARRIED, "read `CLOCK_MONOTONIC` or `CLOCK_BOOTTIME`", "they never go backwards";
    CPU_CLOCKS: CARRIED, "read a CPU-time clock (`clock`, `clock_gettime`)",
        "for the process and its 168 busiest threads, until `execve`. Raw system calls, absolute timers on these clocks \
         and processes that may not create code (`PR_SET_MDWE`) use the current machine's count";
    USAGE: [Carried, Carried, Reset], "CPU time, peak memory and page faults in `getrusage`, `times` or `/proc/PID/stat`",
        "the CPU time also counts against `RLIMIT_CPU`";
    KERNEL_STATISTICS: [Carried, Carried, Reset], "counters and peak sizes in `/proc/PID/io` and `/proc/PID/status`",
        "until `execve`. `sched`, `schedstat` and the files under `task` describe the current machine";

    IDS: CARRIED, "real, effective, saved and file-system ids, and supplementary groups",
        "more than one user or group needs a node that runs as root or has subordinate ids";
    CAPABILITIES: CARRIED, "capability sets, a bounding set and securebits", "";
    PRIVILEGES_LOST_ON_EXEC: [Refused, Carried, Refused], "capabilities or ids that `execve` would remove permanently",
        "it can move from or to home once it has dropped them";
    THREAD_CREDENTIALS: REFUSED, "threads with different credentials", "";
    NO_NEW_PRIVILEGES: CARRIED, "`PR_SET_NO_NEW_PRIVS` or `PR_SET_KEEPCAPS`", "";
    NOT_DUMPABLE: CARRIED, "cleared `PR_SET_DUMPABLE`", "only root can inspect and move such a process";
    KEYRING: HOME_ONLY, "a process or thread keyring", "";

    SECCOMP: REFUSED, "a system-call filter (seccomp)", "";
    USER_DISPATCH: REFUSED, "enabled syscall user dispatch", "";
    ACCESS_RULES: HOME_ONLY, "Landlock rules or an enforced AppArmor profile", "a node would not enforce them";
    NAMESPACE: HOME_ONLY, "its own mount, pid, user, IPC or network namespace", "run afield inside the container";
    UTS_NAMESPACE: [Carried, Impossible, Impossible], "created a UTS namespace", "";
    TRACER: REFUSED, "a tracer (a debugger or strace)", "detach it first";
    DENY_WRITE_EXECUTE: CARRIED, "`PR_SET_MDWE`", "";

    DIRECTORY: CARRIED, "a working directory and a umask", "";
    ROOT_DIRECTORY: REFUSED, "another root directory (chroot)", "";
    EXITED_DIRECTORY: [Refused, Refused, Carried], "a working directory in the `/proc/PID` of a process that has exited", "";
    THREAD_DIRECTORY: REFUSED, "a thread with its own working directory", "";
    SHARED_DIRECTORY: REFUSED, "one working directory and umask with another process (`CLONE_FS`)", "";

    LIMITS: CARRIED, "soft and hard resource limits", "they are reduced to the target's hard limits";
    PERSONALITY: CARRIED, "a personality", "";
    NICE: CARRIED, "nice values and I/O priorities", "never a higher priority than the target grants";
    POLICY: CARRIED, "the policy `SCHED_BATCH` or `SCHED_IDLE`, or `SCHED_RESET_ON_FORK`",
        "a node with `priority=idle` imposes `SCHED_IDLE` until the process leaves";
    REAL_TIME: HOME_ONLY, "a real-time scheduling policy", "change it with `chrt --other`";
    CORE_SCHEDULING: REFUSED, "a core-scheduling cookie (`PR_SCHED_CORE`)", "another machine would not enforce it";
    OOM_SCORE: CARRIED, "an `oom_score_adj`", "while on a node, at least that of the node daemon";
    TUNING: CARRIED,
        "a timer slack, `coredump_filter`, `PR_SET_THP_DISABLE`, `PR_SET_MEMORY_MERGE`, `PR_MCE_KILL` or speculation controls",
        "as far as the target's kernel has them";
}
