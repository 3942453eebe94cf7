//! Denies system calls, as containers do. Each step of `steps.sh` must then give the native result, or be refused in
//! words that name the call.

use std::time::Duration;

use afield_abi::syscalls::{nr, rows};
use afield_e2e::{Arena, Job, Mode, require, script};
use afield_linux::Errno;
use afield_runner::register;

/// The calls that Docker's default profile denies even with `SYS_PTRACE`, apart from the flags of `clone`.
const DOCKER: &str = "clone3 unshare setns mount umount2 pivot_root open_tree move_mount fsopen mount_setattr \
    quotactl_fd fanotify_init open_by_handle_at userfaultfd keyctl get_mempolicy set_mempolicy mbind";

/// The calls that are denied one at a time.
const AT_HOME: &str = "kcmp pidfd_getfd ptrace process_vm_readv process_vm_writev close_range pidfd_send_signal \
    statx faccessat2 memfd_create prctl personality get_robust_list membarrier name_to_handle_at renameat2 tee \
    splice fallocate flock fstatfs prlimit64";
const ON_NODE: &str = "kcmp userfaultfd statx tee get_robust_list";

fn rules(names: &str) -> String {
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
    arena.install_program("two_logs");

    let mut job = Job::new(Duration::from_secs(120));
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
fn shared_offsets_are_not_guessed() {
    // Before Linux 6.10, there is no `F_DUPFD_QUERY`.
    let old_kernel = format!(" {}:{}:1027:{}", nr::FCNTL, Errno::EINVAL.as_raw(), u32::MAX);
    let refused = refused_steps(&(rules("kcmp") + &old_kernel), "", "kcmp");
    assert_eq!(refused, ["leave", "restore", "restore_guest"]);
}

fn sweep(at_home: &str, on_node: &str) {
    for call in at_home.split_whitespace() {
        refused_steps(&rules(call), "", call);
    }
    for call in on_node.split_whitespace() {
        refused_steps("", &rules(call), call);
    }
}

#[test]
fn some_calls_in_turn() {
    sweep("ptrace faccessat2 tee", "kcmp");
}

register!(all_calls_in_turn, Some("long run"), || sweep(AT_HOME, ON_NODE));
