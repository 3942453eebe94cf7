//! Tests of forks, process names and descriptors.

use std::collections::BTreeMap;
use std::io::Read as _;

use afield_abi::syscalls::nr;
use afield_link::wire::Usage;
use afield_linux::{Errno, Pid};

use super::*;

#[test]
fn a_fork_is_a_child_with_the_same_objects() {
    let (reader, writer) = rustix::pipe::pipe().unwrap();
    let mut parent = FakeAgent::start(&[&reader, &writer]);
    let mut child = parent.fork();
    assert_ne!(child.pid, parent.pid);
    assert_eq!(child.simple(nr::GETPPID, [0; 6]), i64::from(parent.pid));
    let id = parent.operate(HandleOp::Write, 2, (-1, 0, 0), 0, b"to the child");
    assert_eq!(parent.operation_answer(id).0, 12);
    let id = child.operate(HandleOp::Read, 1, (-1, 0, 100), 0, &[]);
    assert_eq!(child.operation_answer(id), (12, b"to the child".to_vec()));
    // Closing a handle in the child leaves the parent's open.
    child.operate(HandleOp::Close, 1, (0, 0, 0), 0, &[]);
    let id = child.operate(HandleOp::Read, 1, (-1, 0, 100), 0, &[]);
    assert_eq!(child.operation_answer(id).0, Errno::EBADF.negated());
    let id = parent.operate(HandleOp::Read, 1, (-1, 0, 100), libc::O_NONBLOCK, &[]);
    assert_eq!(parent.operation_answer(id).0, Errno::EAGAIN.negated());
}

#[test]
fn generations_and_descriptors_do_not_pile_up() {
    let (reader, writer) = rustix::pipe::pipe().unwrap();
    let mut deputy = FakeAgent::start(&[&reader, &writer]);
    // Wait until the deputy has closed its unneeded descriptors.
    deputy.simple(nr::GETPPID, [0; 6]);
    let first = deputy.descriptors();
    assert_eq!(
        first.len(),
        5,
        "two objects, channel, signals and their announcement: {first:?}"
    );
    let mut line = Vec::new();
    for _ in 0..60 {
        // Keep a read blocked in the parent during the fork.
        deputy.operate(HandleOp::Read, 1, (-1, 0, 10), 0, &[]);
        let child = deputy.fork();
        let parent = std::mem::replace(&mut deputy, child);
        assert_eq!(deputy.simple(nr::GETPPID, [0; 6]), i64::from(parent.pid));
        line.push(parent);
    }
    let last = deputy.descriptors();
    assert_eq!(last.len(), 5, "{last:?}");
    // Handles keep their descriptor numbers. Internal descriptors are new and above the guest's range.
    let apart = |of: BTreeMap<i32, String>| -> (BTreeMap<_, _>, BTreeMap<_, _>) {
        of.into_iter().partition(|(_, what)| what.starts_with("pipe:"))
    };
    let ((objects, _), (same, own)) = (apart(first), apart(last));
    assert_eq!(objects.len(), 2, "{objects:?}");
    assert_eq!(objects, same);
    assert!(own.keys().all(|&number| number >= 220), "{own:?}");
    let process = format!("/proc/{}/smaps_rollup", deputy.pid);
    let memory = std::fs::read_to_string(process).unwrap();
    let private = memory
        .lines()
        .find_map(|line| line.strip_prefix("Private_Dirty:"))
        .unwrap();
    let kib: u64 = private.trim().trim_end_matches(" kB").parse().unwrap();
    assert!(kib < 1536, "{kib} KiB");
    for member in &line {
        let _ = process::kill(member.pid, libc::SIGKILL);
    }
    let _ = process::kill(deputy.pid, libc::SIGKILL);
}

#[test]
fn forks_of_other_kinds() {
    let mut parent = FakeAgent::start(&[]);
    // A child without an exit signal is found only with `__WALL` or `__WCLONE`.
    let mut child = parent.fork_as(0, false);
    assert_eq!(child.simple(nr::GETPPID, [0; 6]), i64::from(parent.pid));
    // The child works like any other deputy, with its own workers and children.
    let grandchild = child.fork();
    let id = child.call(nr::WAIT4, [-1i64 as u64, 0, 0, 0, 0, 0], &[]);
    child.kill_child(grandchild.pid);
    loop {
        if let DeputyFrame::Call {
            id: answered, result, ..
        } = child.receive()
        {
            assert_eq!((answered, result), (id, i64::from(grandchild.pid)));
            break;
        }
    }
    parent.end_child(&mut child, 0);
    let all = libc::__WALL as u32 as u64;
    let id = parent.call(nr::WAIT4, [-1i64 as u64, 0, all, 0, 0, 0], &[]);
    assert!(matches!(parent.message(), (_, FromDeputy::Reaped { .. })));
    assert_eq!(parent.call_answer(id).0, i64::from(child.pid));
    // A sibling is the test's child.
    let mut sibling = parent.fork_as(libc::SIGCHLD as u32, true);
    assert_eq!(sibling.simple(nr::GETPPID, [0; 6]), i64::from(Pid::current()));
    assert_eq!(sibling.exit(5 << 8), 5 << 8);
}

/// A dump in the working directory would overwrite the guest's.
#[test]
fn no_core_is_dumped_without_a_directory_for_it() {
    let agent = FakeAgent::start(&[]);
    let obstacle = afield_proto::runtime::RuntimeDir::at("/tmp").dump_of(agent.pid);
    std::fs::File::create(&obstacle).unwrap();

    let status = agent.exit(libc::SIGSEGV | 0x80);
    std::fs::remove_file(obstacle).unwrap();
    assert_eq!(status, libc::SIGSEGV);
}

/// When a deputy undoes a fork by killing the child, the guest must not notice. There is no `SIGCHLD` and no
/// zombie, and a pending `wait4` stays blocked.
#[test]
fn an_unfork_is_not_seen() {
    let mut parent = FakeAgent::start(&[]);
    let mut kept = parent.fork();
    let any = -1i64 as u64;
    let waiting = parent.call(nr::WAIT4, [any, 0, 0, 0, 0, 0], &[]);
    // Keep the channels open, since closing one also terminates its deputy.
    let mut channels = Vec::new();
    for _ in 0..200 {
        let child = parent.fork();
        parent.send_message(&ToDeputy::Unfork { pid: child.pid }, None);
        channels.push(child);
    }
    // No other message precedes this reply.
    assert_eq!(parent.simple(nr::GETPPID, [0; 6]), i64::from(Pid::current()));
    parent.end_child(&mut kept, 0);
    loop {
        match parent.receive() {
            DeputyFrame::Call { id, result, .. } => {
                assert_eq!((id, result), (waiting, i64::from(kept.pid)));
                break;
            }
            DeputyFrame::Message {
                message: FromDeputy::Signal(info),
                ..
            } => assert_eq!(info[16..20], kept.pid.get().to_le_bytes()),
            DeputyFrame::Message {
                message: FromDeputy::Reaped { pid },
                ..
            } => assert_eq!(pid, kept.pid),
            other => panic!("{other:?}"),
        }
    }
}

/// Once the guest has been notified of a child's exit, the child's deputy is reaped, even if it was stopped.
#[test]
fn children_reported_to_the_guest_are_reaped() {
    let mut parent = FakeAgent::start(&[]);
    for is_stopped in [false, true] {
        let mut child = parent.fork();
        if is_stopped {
            process::kill(child.pid, libc::SIGSTOP).unwrap();
            assert_eq!(parent.signal().1, libc::CLD_STOPPED);
        }
        child.send_message(&ToDeputy::Exit { status: 0 }, None);
        let usage = Usage {
            user_us: 20_000,
            ..Usage::default()
        };
        parent.send_message(
            &ToDeputy::ChildUsage {
                pid: child.pid,
                usage,
            },
            None,
        );
        // The parent would also kill a child that is merely slow to exit.
        eventually("the child exits", || is_stopped || has_state(child.pid, "Z"));
        parent.send_message(&ToDeputy::Reap { pid: child.pid }, None);
        assert_eq!(
            parent.signal(),
            (
                libc::SIGCHLD,
                if is_stopped {
                    libc::CLD_KILLED
                } else {
                    libc::CLD_EXITED
                },
                child.pid
            )
        );
        assert!(matches!(parent.message(), (_, FromDeputy::Reaped { pid }) if pid == child.pid));
        assert!(process::kill(child.pid, 0).is_err());
    }
    let id = parent.call(nr::TIMES, [1, 0, 0, 0, 0, 0], &[output(0, 32)]);
    assert_eq!(parent.call_answer(id).1[16..24], 4u64.to_le_bytes());
    // Pid 1 is not a child.
    parent.send_message(&ToDeputy::Reap { pid: Pid::new(1) }, None);
    assert!(matches!(
        parent.message(),
        (_, FromDeputy::Reaped { pid: Pid::INIT })
    ));
}

#[test]
fn forks_race_with_waiting_and_cancelling() {
    let mut deputy = FakeAgent::start(&[]);
    let keep = deputy.fork();
    let arguments = [u64::from(keep.pid), 0, 0, 0, 0, 0];
    let mut channels = Vec::new();
    for round in 0..300u32 {
        let waiting = deputy.call(nr::WAIT4, arguments, &[]);
        let signal = if round % 2 == 0 { libc::SIGCHLD as u32 } else { 0 };
        let mut child = deputy.fork_as(signal, false);
        // The child does not inherit the parent's pending calls.
        let own = child.call(nr::WAIT4, arguments, &[]);
        assert_eq!(child.call_answer(own).0, Errno::ECHILD.negated());
        deputy.cancel(waiting);
        assert_eq!(deputy.call_answer(waiting).0, Errno::EINTR.negated());
        deputy.send_message(&ToDeputy::Unfork { pid: child.pid }, None);
        channels.push(child);
    }
}

#[test]
fn deputy_takes_the_guest_name() {
    let mut deputy = FakeAgent::start(&[]);
    let long = [b"a-long-program-name\0".as_slice(), &[b'x'; 9000], b"\0"].concat();
    for (name, arguments) in [
        (&b"cc1"[..], &b"/usr/lib/cc1\0-O2\0x.c\0"[..]),
        (b"a-long-program-", &long),
        (b"sh", b"sh\0"),
    ] {
        deputy.send_message(
            &ToDeputy::Exec {
                name: name.to_vec(),
                arguments: arguments.to_vec(),
                capabilities: None,
            },
            None,
        );
        deputy.simple(nr::GETPPID, [0; 6]);
        let read = |file: &str| std::fs::read(format!("/proc/{}/{file}", deputy.pid)).unwrap();
        assert_eq!(read("comm").trim_ascii_end(), name);
        assert_eq!(read("cmdline"), arguments);
    }
    let mut child = deputy.fork();
    child.send_message(&ToDeputy::Name(b"thread".to_vec()), None);
    child.simple(nr::GETPPID, [0; 6]);
    let read = |pid: Pid, file: &str| std::fs::read(format!("/proc/{pid}/{file}")).unwrap();
    assert_eq!(read(child.pid, "comm").trim_ascii_end(), b"thread");
    assert_eq!(read(child.pid, "cmdline"), b"sh\0");
    assert_eq!(read(deputy.pid, "comm").trim_ascii_end(), b"sh");
}

#[test]
fn deputy_exits_with_its_agent() {
    let mut deputy = FakeAgent::start(&[]);
    let (other, _) = UnixStream::pair().unwrap();
    let pid = deputy.pid;
    deputy.channel = other.into();
    deputy.is_child = false;
    assert_eq!(process::reap(pid), Some(125 << 8));
}

/// When a node fails, the deputy prints the reason on the guest's standard error. This must work although the
/// dying guest closes standard error before the reason arrives.
#[test]
fn job_end_reason_is_shown_after_guest_death() {
    for is_gone in [true, false] {
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        let mut deputy = FakeAgent::start_with(&[&writer], Some(1));
        drop(writer);
        // The deputy waits only briefly for the reason, so queue both messages while it is stopped.
        deputy.simple(nr::GETPPID, [0; 6]);
        process::kill(deputy.pid, libc::SIGSTOP).unwrap();
        eventually("the deputy stops", || has_state(deputy.pid, "T"));
        deputy.operate(HandleOp::Close, 1, (0, 0, 0), 0, &[]);
        if is_gone {
            let lost = afield_proto::messages::LossCause::Node.with("the node is gone");
            deputy.send_message(&ToDeputy::SessionEnded(lost), None);
        }
        process::kill(deputy.pid, libc::SIGCONT).unwrap();
        // Standard error reaches end of file even if the guest keeps running.
        let mut message = String::new();
        std::fs::File::from(reader).read_to_string(&mut message).unwrap();
        assert_eq!(message, if is_gone { "afield: the node is gone\n" } else { "" });
    }
}
