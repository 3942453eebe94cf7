//! Tests of forwarded calls, blocking and cancellation.

use afield_abi::syscalls::nr;
use afield_link::wire::Usage;
use afield_linux::{Errno, Pid};

use super::*;

const EINTR: i64 = Errno::EINTR.negated();

#[test]
fn calls_are_made_in_the_deputy() {
    let mut deputy = FakeAgent::start(&[]);
    assert_eq!(deputy.simple(nr::GETPPID, [0; 6]), i64::from(Pid::current()));
    let id = deputy.call(nr::UNAME, [0; 6], &[output(0, 390)]);
    let (result, bytes) = deputy.call_answer(id);
    assert_eq!((result, bytes.len()), (0, 390));
    assert!(bytes.starts_with(b"Linux\0"));
    // A non-forwardable call, a wrong buffer size and an unknown number each fail and are logged.
    for (number, buffers, errno) in [
        (nr::OPENAT, vec![], Errno::EINVAL),
        (nr::UNAME, vec![output(0, 391)], Errno::EFAULT),
        (99_999, vec![], Errno::EINVAL),
    ] {
        let id = deputy.call(number, [0; 6], &buffers);
        assert!(matches!(deputy.message(), (_, FromDeputy::Log(_))));
        assert_eq!(deputy.call_answer(id), (errno.negated(), vec![]));
    }
}

#[test]
fn wait_reports_guest_resource_usage() {
    let mut parent = FakeAgent::start(&[]);
    let mut child = parent.fork();
    let usage = Usage {
        user_us: 1_500_000,
        system_us: 250_000,
        resident_kib_max: 777,
        faults: (5, 6),
        switches: (7, 8),
    };
    let any = -1i64 as u64;
    // `WNOHANG` while no child has exited.
    let id = parent.call(
        nr::WAIT4,
        [any, 1, libc::WNOHANG as u64, 0, 0, 0],
        &[in_out(1, &[9; 4])],
    );
    assert_eq!(parent.call_answer(id), (0, vec![9; 4]));
    let id = parent.call(
        nr::WAIT4,
        [any, 1, 0, 1, 0, 0],
        &[in_out(1, &[0; 4]), in_out(3, &[0; 144])],
    );
    // Other calls proceed while that one blocks.
    assert_eq!(parent.simple(nr::GETPPID, [0; 6]), i64::from(Pid::current()));
    parent.send_message(
        &ToDeputy::ChildUsage {
            pid: child.pid,
            usage,
        },
        None,
    );
    child.send_message(&ToDeputy::Exit { status: 7 << 8 }, None);
    let mut signalled = false;
    let (result, bytes) = loop {
        match parent.receive() {
            DeputyFrame::Call {
                id: answered,
                result,
                output,
            } => {
                assert_eq!(answered, id);
                break (result, output);
            }
            DeputyFrame::Message {
                message: FromDeputy::Signal(_),
                ..
            } => signalled = true,
            DeputyFrame::Message {
                message: FromDeputy::Reaped { pid },
                ..
            } => assert_eq!(pid, child.pid),
            other => panic!("{other:?}"),
        }
    };
    assert!(signalled, "SIGCHLD comes before the answer");
    assert_eq!(result, i64::from(child.pid));
    assert_eq!(bytes[..4], (7i32 << 8).to_le_bytes());
    let word = |at: usize| u64::from_le_bytes(bytes[4 + at..12 + at].try_into().unwrap());
    assert_eq!(
        [word(0), word(8), word(16), word(24), word(32)],
        [1, 500_000, 0, 250_000, 777]
    );
    let children = libc::RUSAGE_CHILDREN as u32 as u64;
    let id = parent.call(nr::GETRUSAGE, [children, 1, 0, 0, 0, 0], &[output(1, 144)]);
    let (_, sum) = parent.call_answer(id);
    assert_eq!(sum[..], bytes[4..]);
    let id = parent.call(nr::TIMES, [1, 0, 0, 0, 0, 0], &[output(0, 32)]);
    let (_, times) = parent.call_answer(id);
    assert_eq!(times[16..24], 150u64.to_le_bytes());
}

#[test]
fn waitid_reports_without_reaping() {
    let mut parent = FakeAgent::start(&[]);
    let mut child = parent.fork();
    parent.end_child(&mut child, 3 << 8);
    assert_eq!(parent.signal().0, libc::SIGCHLD);
    let all = libc::P_ALL as u64;
    let options = (libc::WEXITED | libc::WNOWAIT) as u64;
    let id = parent.call(nr::WAITID, [all, 0, 1, options, 0, 0], &[in_out(2, &[0; 128])]);
    let (result, info) = parent.call_answer(id);
    assert_eq!(result, 0);
    assert_eq!(info[16..20], child.pid.get().to_le_bytes());
    assert_eq!(info[24..28], 3i32.to_le_bytes());
    let options = libc::WEXITED as u64;
    let id = parent.call(nr::WAITID, [all, 0, 0, options, 0, 0], &[]);
    assert!(matches!(parent.message(), (_, FromDeputy::Reaped { .. })));
    assert_eq!(parent.call_answer(id), (0, vec![]));
    let id = parent.call(nr::WAITID, [all, 0, 0, options, 0, 0], &[]);
    assert_eq!(parent.call_answer(id).0, Errno::ECHILD.negated());
}

/// A call gets exactly one reply, however the cancellation races with its start and end.
#[test]
fn cancelled_calls_are_answered_once() {
    let mut deputy = FakeAgent::start(&[]);
    let child = deputy.fork();
    for round in 0..4000u64 {
        let id = deputy.call(
            nr::WAIT4,
            [u64::from(child.pid), 1, 0, 0, 0, 0],
            &[in_out(1, &[0; 4])],
        );
        for _ in 0..(round % 50) * 40 {
            std::hint::spin_loop();
        }
        if round % 3 == 0 {
            // Cancelling an unknown id has no effect.
            deputy.cancel(id + 1000);
        }
        deputy.cancel(id);
        assert_eq!(deputy.call_answer(id), (EINTR, vec![]));
        // Cancelling after the reply has no effect.
        deputy.cancel(id);
    }
    assert_eq!(deputy.simple(nr::GETPPID, [0; 6]), i64::from(Pid::current()));
}

#[test]
fn many_calls_wait_at_once() {
    let mut deputy = FakeAgent::start(&[]);
    let child = deputy.fork();
    let arguments = [u64::from(child.pid), 0, 0, 0, 0, 0];
    let mut waiting: Vec<u64> = (0..100).map(|_| deputy.call(nr::WAIT4, arguments, &[])).collect();
    for id in waiting.iter().rev().step_by(2) {
        deputy.cancel(*id);
    }
    for _ in 0..50 {
        match deputy.receive() {
            DeputyFrame::Call { id, result, .. } => {
                assert_eq!(result, EINTR);
                let at = waiting.iter().position(|&wanted| wanted == id).unwrap();
                waiting.remove(at);
            }
            other => panic!("{other:?}"),
        }
    }
    deputy.kill_child(child.pid);
    let mut reaped = 0;
    while !waiting.is_empty() {
        if let DeputyFrame::Call { id, result, .. } = deputy.receive() {
            let at = waiting.iter().position(|&wanted| wanted == id).unwrap();
            waiting.remove(at);
            if result == i64::from(child.pid) {
                reaped += 1;
            } else {
                assert_eq!(result, Errno::ECHILD.negated());
            }
        }
    }
    assert_eq!(reaped, 1);
}

#[test]
fn groups_and_limits_are_the_deputys() {
    let mut deputy = FakeAgent::start(&[]);
    assert_eq!(deputy.simple(nr::SETPGID, [0; 6]), 0);
    assert_eq!(deputy.simple(nr::GETPGID, [0; 6]), i64::from(deputy.pid));
    let limit: Vec<u8> = [5000u64, 6000].iter().flat_map(|n| n.to_le_bytes()).collect();
    let processes = libc::RLIMIT_NPROC as u64;
    let id = deputy.call(nr::PRLIMIT64, [0, processes, 1, 0, 0, 0], &[input(2, &limit)]);
    assert_eq!(deputy.call_answer(id).0, 0);
    let id = deputy.call(nr::GETRLIMIT, [processes, 1, 0, 0, 0, 0], &[output(1, 16)]);
    assert_eq!(deputy.call_answer(id), (0, limit));
    assert_eq!(deputy.simple(nr::SETSID, [0; 6]), Errno::EPERM.negated());
}

#[test]
fn a_resolved_path_is_closed_when_its_call_is_answered() {
    let mut deputy = FakeAgent::start(&[]);
    let file = rustix::fs::memfd_create("resolved", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    let (second_id, message) = (deputy.id_next + 2, ToDeputy::Resolved { name: None });
    channel::send_control(deputy.channel.as_fd(), second_id, &message, Some(file.as_fd())).unwrap();

    for is_held in [true, false] {
        deputy.simple(nr::GETPPID, [0; 6]);
        let links = deputy.descriptors();
        assert_eq!(
            links.values().any(|link| link.contains("memfd:resolved")),
            is_held
        );
    }
}

#[test]
fn a_wait_lasts_until_the_agent_rules_out_the_usage() {
    let mut parent = FakeAgent::start(&[]);
    let mut child = parent.fork();
    child.send_message(&ToDeputy::Exit { status: 0 }, None);
    assert_eq!(parent.signal().0, libc::SIGCHLD);

    parent.call(nr::WAIT4, [-1i64 as u64, 0, 0, 0, 0, 0], &[]);
    assert!(matches!(parent.message().1, FromDeputy::AwaitsUsage(pid) if pid == child.pid));
    parent.send_message(&ToDeputy::NoUsage(child.pid), None);
    let mut later =
        std::iter::repeat_with(|| parent.message().1).filter(|it| !matches!(it, FromDeputy::AwaitsUsage(_)));
    assert!(matches!(later.next(), Some(FromDeputy::Notice(text)) if text.contains("CPU time")));
    assert!(matches!(later.next(), Some(FromDeputy::Reaped { .. })));
}
