//! Forking on a distant node. Programs must see no difference.

use std::time::Duration;

use afield_e2e::{Arena, Case, Job, Mode, Outcome, check_with, modes, require, script};

modes! {
    shells in shells_far_away [long_remote];
    inheritance in state_inherited_by_children [remote];
    waits in waiting_for_children [remote];
    children in children_in_proc [remote];
    groups in signals_for_groups [remote];
}

/// Job timeout, generous enough for slow machines.
const BOUND: Duration = Duration::from_mins(2);

/// Creates a test fixture whose node has a 10 ms delay in each direction.
fn far(mode: Mode) -> Arena {
    require(&["python3"]);
    let mut arena = Arena::with_node(mode);
    arena.start_delay(Duration::from_millis(10));
    arena
}

/// Runs a command in a fresh directory: on the node if `is_far`, otherwise natively.
fn run(arena: &Arena, is_far: bool, words: &[&str]) -> Outcome {
    let folder = if is_far { "far" } else { "native" };
    arena.prepare(&format!("rm -rf {folder}; mkdir {folder}"));
    let mut job = Job::new(BOUND);
    job.arguments = vec![
        "sh".into(),
        "-c".into(),
        "cd $0; exec \"$@\"".into(),
        folder.into(),
    ];
    if is_far {
        job.arguments.extend(arena.prefix());
        job.arguments.insert(6, "--stay".into());
    }
    job.arguments.extend(words.iter().map(Into::into));
    arena.run(&job)
}

/// Asserts that a program behaves the same natively and on a distant node.
fn compare(mode: Mode, words: &[&str]) {
    let mut arena = far(mode);
    let native = run(&arena, false, words);
    native.expect_exit(0);
    // The second run has warm caches and thus different timing.
    for _ in 0..2 {
        let afield = run(&arena, true, words);
        assert_eq!(
            (afield.output(), afield.message()),
            (native.output(), native.message())
        );
        afield.expect_exit(0);
    }
    arena.expect_clean();
}

const SHELL: &str = script!("forks/shell.sh");

fn shells(mode: Mode) {
    compare(mode, &["bash", "-c", SHELL]);
}

/// A script that changes process attributes between forks. Each child must inherit the new values.
const INHERITANCE: &str = script!("forks/inheritance.py");

fn inheritance(mode: Mode) {
    compare(mode, &["python3", "-c", INHERITANCE]);
}

/// A script whose children have all been reaped has none left, by any way of asking.
const WAITS: &str = r#"
import os
def child(status):
    if not (pid := os.fork()): os._exit(status)
    return pid
for status in range(4):
    print(os.waitpid(child(status), 0)[1])
for options in 0, os.WNOHANG, os.WUNTRACED:
    child(1); print(os.wait()[1])
    try: print(os.waitpid(-1, options))
    except ChildProcessError: print("none")
for kinds in os.WEXITED, os.WEXITED | os.WSTOPPED, os.WSTOPPED | os.WCONTINUED:
    child(2); print(os.wait()[1])
    try: print(os.waitid(os.P_ALL, 0, kinds))
    except ChildProcessError: print("none")
    try: print(os.waitpid(0, 0))
    except ChildProcessError: print("none")
print(repr(open("/proc/thread-self/children").read()))
"#;

fn waits(mode: Mode) {
    compare(mode, &["python3", "-c", WAITS]);
}

fn children(mode: Mode) {
    compare(mode, &["python3", "-c", script!("forks/children.py")]);
}

/// A script that signals its own process group right after each fork. The new child must get the signal, even
/// if home has not yet learned of the fork.
const GROUPS: &str = r#"
import contextlib, os, signal
# It may be the first of a session.
with contextlib.suppress(PermissionError): os.setpgid(0, 0)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
for turn in range(30):
    if not (pid := os.fork()):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        while True: signal.pause()
    if turn % 3 == 0: os.killpg(0, signal.SIGTERM)
    elif turn % 3 == 1: os.kill(0, signal.SIGTERM)
    else: os.kill(pid, signal.SIGTERM); os.kill(os.getpid(), signal.SIGTERM)
    print(os.waitpid(pid, 0)[1], signal.sigwait([signal.SIGTERM]))
if not (pid := os.fork()):
    print("a later child has none of it:", signal.sigpending()); os._exit(0)
os.waitpid(pid, 0)
"#;

fn groups(mode: Mode) {
    compare(mode, &["python3", "-uc", GROUPS]);
}

/// Children stay in a process group that has no ID in the job's pid namespace.
#[test]
fn group_outside_the_pid_namespace() {
    let script = r#"[ $(id -u) = 0 ] || r=-r; unshare $r -pf --mount-proc sh -c '$AF python3 -c "import os
for _ in range(20): print(os.wait()[1]) if os.fork() else os._exit(os.getpgrp() != 0)"
eval $STOP_AGENT > /dev/null 2>&1'"#;
    check_with(
        "group_outside_the_pid_namespace",
        &Case::home(script).tools(&["unshare", "python3"]),
        Mode::TCP,
        |arena| arena.start_delay(Duration::from_millis(3)),
        |_| Vec::new(),
    );
}
