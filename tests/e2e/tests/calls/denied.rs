//! Denies system calls and files of `/proc`, as containers do. Each step of `steps.sh` must then give the native result, or be
//! refused in words that name the cause.
//!
//! The tests leave out the calls that the program itself needs. Files are not denied to the supervisor of a
//! spread job, or inside a finished sandbox. A spread job must run its program on the node, or say why it
//! does not.

use std::time::Duration;

use afield_abi::syscalls::{nr, rows};
use afield_e2e::{Arena, Job, Mode, Process, require, script};
use afield_linux::Errno;
use afield_runner::register;

/// The calls that Docker's default profile denies even with `SYS_PTRACE`, apart from the flags of `clone`.
const DOCKER: &str = "clone3 unshare setns mount umount2 pivot_root open_tree move_mount fsopen mount_setattr \
    quotactl_fd fanotify_init open_by_handle_at userfaultfd keyctl get_mempolicy set_mempolicy mbind";

/// The calls and files that afield uses in these steps, apart from those that cannot fail, and those that the program itself needs.
const AT_HOME: &str = "\
    accept4 bind capget capset chdir clone clone3 close_range connect dup2 dup3 epoll_create1 epoll_ctl \
    epoll_pwait eventfd2 faccessat2 fallocate fanotify_init fanotify_mark fcntl fdatasync fgetxattr \
    flock fstat fstatfs fsync get_mempolicy get_robust_list getcwd getdents64 getgroups getitimer \
    getpeername getpgid getpriority getrandom getresgid getresuid getrusage getsockname getsockopt \
    getxattr ioctl ioprio_get kcmp keyctl kill linkat listen listxattr madvise membarrier memfd_create \
    mkdir modify_ldt mount mount_setattr mremap msgctl msync name_to_handle_at open open_tree openat2 \
    personality pidfd_getfd pidfd_open pidfd_send_signal pkey_mprotect poll ppoll prctl prlimit64 \
    process_vm_readv process_vm_writev ptrace pwrite64 pwritev2 quotactl_fd readlink readlinkat recvfrom \
    recvmsg rename renameat2 rseq rt_sigpending rt_sigtimedwait sched_getaffinity sched_getscheduler \
    sched_setaffinity seccomp semctl sendmsg sendto set_mempolicy set_robust_list setfsgid setfsuid \
    sethostname setitimer setns setpgid setresgid setresuid setsid setsockopt shmctl shutdown \
    sigaltstack signalfd4 socket socketpair splice statx tee tgkill uname unlink unshare userfaultfd \
    wait4 waitid /proc/attr /proc/auxv /proc/cgroup /proc/children /proc/cmdline /proc/comm \
    /proc/coredump_filter /proc/cpuinfo /proc/cwd /proc/driver /proc/environ /proc/exe /proc/fd \
    /proc/fdinfo /proc/gid_map /proc/io /proc/limits /proc/loadavg /proc/locks /proc/maps /proc/mem \
    /proc/meminfo /proc/mountinfo /proc/ns /proc/oom_score_adj /proc/pagemap /proc/root /proc/sched \
    /proc/schedstat /proc/setgroups /proc/smaps /proc/stat /proc/status /proc/sys /proc/sysvipc \
    /proc/task /proc/timens_offsets /proc/timers /proc/uid_map /proc/uptime /proc/vmstat";
const ON_NODE: &str = "\
    accept4 bind capget chdir clone clone3 close_range dup2 epoll_create1 epoll_ctl epoll_pwait eventfd2 \
    faccessat2 fanotify_init fanotify_mark fchmod fcntl flock fsconfig fsmount fsopen fstat fstatfs \
    get_mempolicy get_robust_list getdents64 getpeername getpriority getrandom getsockname ioctl kcmp \
    kill listen madvise memfd_create mkdir mount move_mount name_to_handle_at open open_tree openat2 \
    pidfd_getfd pidfd_open pidfd_send_signal pivot_root poll ppoll prctl prlimit64 process_vm_readv \
    process_vm_writev ptrace pwrite64 readlink readlinkat recvfrom recvmsg rename rseq rt_sigqueueinfo \
    sched_getaffinity sched_getscheduler seccomp sendmsg sendto set_robust_list setdomainname setfsgid \
    setfsuid sethostname setpgid setsid setsockopt shutdown signalfd4 socket socketpair statx tee \
    timerfd_create timerfd_settime uname unlink unshare userfaultfd wait4 waitid writev /proc/attr \
    /proc/auxv /proc/cgroup /proc/cmdline /proc/comm /proc/coredump_filter /proc/driver /proc/environ \
    /proc/exe /proc/fd /proc/fdinfo /proc/gid_map /proc/io /proc/limits /proc/maps /proc/meminfo \
    /proc/mountinfo /proc/oom_score_adj /proc/pagemap /proc/sched /proc/schedstat /proc/setgroups \
    /proc/smaps /proc/stat /proc/statm /proc/status /proc/sys /proc/syscall /proc/task \
    /proc/timens_offsets /proc/timers /proc/uid_map";

fn rules(names: &str) -> String {
    if names.starts_with("/proc/") {
        return names.to_owned();
    }

    let rule = |name| {
        let number = rows().find(|row| row.name == name).expect(name).number;
        // After any other error, the C library cannot create threads.
        let errno = if number == nr::CLONE3 {
            Errno::ENOSYS
        } else {
            Errno::EPERM
        };
        format!(" {number}:{}:0:0", errno.as_raw())
    };
    names.split_whitespace().map(rule).collect()
}

/// Returns the steps that were refused. The refusals and `afield doctor` must name `cause`.
fn refused_steps(at_home: &str, on_node: &str, cause: &str) -> Vec<String> {
    require(&["cc"]);
    let mut arena = Arena::new(Mode::EMBEDDED);
    arena.install_program("deny");
    arena.install_program("deny_proc");
    arena.install_program("two_logs");

    let mut job = Job::new(Duration::from_mins(2));
    let path = format!("PATH={}:/usr/bin:/bin", arena.bin().display());
    let (at_home, on_node) = (format!("AT_HOME={at_home}"), format!("ON_NODE={on_node}"));
    job.arguments = [
        "env",
        &path,
        &at_home,
        &on_node,
        "bash",
        "-c",
        script!("denied/steps.sh"),
    ]
    .map(Into::into)
    .into();
    let outcome = arena.run(&job);
    outcome.expect_exit(0);
    arena.expect_clean();

    let output = outcome.output();
    let (steps, doctor) = output.split_once("\ndoctor ").expect(&output);
    let mut refused = Vec::new();
    for (step, verdict) in steps.lines().filter_map(|line| line.split_once(' ')) {
        if !verdict.starts_with("right") {
            let is_explained =
                verdict.starts_with("refused") && verdict.contains(cause) && doctor.contains(cause);
            assert!(is_explained, "{step} without {cause}:\n{output}");
            refused.push(step.to_owned());
        }
    }
    refused
}

#[test]
fn docker_runs_and_restores_jobs() {
    let refused = refused_steps(&(rules(DOCKER) + &rules("kcmp pidfd_getfd")), "", "SYS_PTRACE");
    assert_eq!(refused, ["leave", "restore"]);
}

#[test]
fn docker_with_sys_ptrace_refuses_nothing() {
    assert_eq!(refused_steps(&rules(DOCKER), "", ""), [""; 0]);
}

#[test]
fn new_files_get_their_modes_in_docker() {
    require(&["cc", "setfacl"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.install_program("deny");
    arena.start_node();

    let modes = |prefix: &str| {
        let create = "for umask in 0 027; do umask $umask; for d in . acl; do \
            touch $d/f$umask; mkdir $d/d$umask; mkfifo $d/p$umask; done; done";
        arena.output(&format!(
            "set -e; afield agent stop --force >&2; cd $(mktemp -dp .); mkdir acl; setfacl -dm g::rwx acl
            {prefix} sh -ec '{create}'; stat -c '%n %a' * acl/*"
        ))
    };
    assert_eq!(
        modes(&format!("deny '{}' afield run --on node", rules(DOCKER))),
        modes("")
    );
    arena.expect_clean();
}

#[test]
fn shared_offsets_are_not_guessed() {
    // Before Linux 6.10, there is no `F_DUPFD_QUERY`.
    let old_kernel = format!(" {}:{}:1027:{}", nr::FCNTL, Errno::EINVAL.as_raw(), u32::MAX);
    let refused = refused_steps(&(rules("kcmp") + &old_kernel), "", "kcmp");
    assert_eq!(refused, ["leave", "restore", "restore_guest"]);
}

/// Runs a script at home, with a node and with the programs that deny calls and files.
fn with_node(script: impl FnOnce(&Arena) -> String) -> String {
    require(&["cc", "python3", "prlimit"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.install_program("deny");
    arena.install_program("deny_proc");
    arena.start_node();
    // The agent must not inherit the script's filters.
    arena.output("afield run --on node true");

    let output = arena.output(&script(&arena));
    arena.expect_clean();
    output
}

#[test]
fn unreadable_locks_are_kept() {
    let script = script!("denied/inherited_lock.sh");
    assert_eq!(with_node(|_| script.to_owned()), "held\n");
}

#[test]
fn a_locked_file_does_not_come_home_with_a_wrong_offset() {
    let rule = format!("{}:{}:77:{}", nr::LSEEK, Errno::EIO.as_raw(), u32::MAX);
    let script = |_: &Arena| format!("rule={rule}\n{}", script!("denied/locked_offset.sh"));
    assert_eq!(with_node(script), "refused\n77\n");
}

#[test]
fn a_node_without_descriptors_overwrites_nothing() {
    let script = |arena: &Arena| {
        let init = arena.watch().all().into_iter().find(Process::is_init).unwrap();
        format!("session={}\n{}", init.parent, script!("denied/full_session.sh"))
    };
    assert_eq!(with_node(script), "failed\nfirst\nhome\nthird\n");
}

fn sweep(at_home: &str, on_node: &str) {
    // x86-64 has every call in the lists.
    let exists = |name: &&str| {
        std::env::consts::ARCH == "x86_64"
            || name.starts_with("/proc/")
            || rows().any(|row| row.name == *name)
    };
    for call in at_home.split_whitespace().filter(exists) {
        refused_steps(&rules(call), "", call.trim_start_matches("/proc/"));
    }
    for call in on_node.split_whitespace().filter(exists) {
        refused_steps("", &rules(call), call.trim_start_matches("/proc/"));
    }
}

#[test]
fn some_calls_in_turn() {
    sweep(
        "ptrace connect faccessat2 tee setitimer /proc/pagemap",
        "kcmp /proc/syscall",
    );
}

register!(all_at_home_in_turn, Some("long run"), || sweep(AT_HOME, ""));
register!(all_on_a_node_in_turn, Some("long run"), || sweep("", ON_NODE));
