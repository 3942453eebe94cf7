//! Tests of signals, stops and exits.

use afield_abi::syscalls::nr;
use afield_linux::{Errno, Pid};

use super::*;

#[test]
fn signals_precede_later_messages() {
    let mut deputy = FakeAgent::start(&[]);
    // Wait until the deputy has blocked all signals.
    deputy.simple(nr::GETPPID, [0; 6]);
    for round in 0..500 {
        let signal = [libc::SIGUSR1, libc::SIGTERM, libc::SIGINT, libc::SIGRTMIN() + 4][round % 4];
        process::kill(deputy.pid, signal).unwrap();
        let id = deputy.call(nr::GETPPID, [0; 6], &[]);
        // `SI_USER`, sent by the test.
        assert_eq!(deputy.signal(), (signal, 0, Pid::current()));
        assert_eq!(deputy.call_answer(id).0, i64::from(Pid::current()));
    }
}

#[test]
fn a_signal_to_oneself_is_there_when_the_call_returns() {
    let mut deputy = FakeAgent::start(&[]);
    let pid = u64::from(deputy.pid);
    for _ in 0..200 {
        let id = deputy.call(nr::KILL, [pid, libc::SIGHUP as u64, 0, 0, 0, 0], &[]);
        assert_eq!(deputy.signal(), (libc::SIGHUP, 0, deputy.pid));
        assert_eq!(deputy.call_answer(id).0, 0);
        let id = deputy.call(nr::TGKILL, [pid, pid, libc::SIGUSR2 as u64, 0, 0, 0], &[]);
        assert_eq!(deputy.signal(), (libc::SIGUSR2, -6, deputy.pid));
        assert_eq!(deputy.call_answer(id).0, 0);
    }
}

#[test]
fn deputy_mirrors_guest_exit_status() {
    for status in [
        0,
        42 << 8,
        libc::SIGKILL,
        libc::SIGTERM,
        libc::SIGSEGV,
        libc::SIGABRT,
        libc::SIGPIPE,
        libc::SIGRTMIN() + 1,
    ] {
        let deputy = FakeAgent::start(&[]);
        assert_eq!(deputy.exit(status), status);
    }
}

#[test]
fn deputy_stops_and_continues() {
    let mut deputy = FakeAgent::start(&[]);
    // Leave the test's process group, which may be orphaned, for one with a parent in the same session.
    assert_eq!(deputy.simple(nr::SETPGID, [0; 6]), 0);
    for signal in [libc::SIGTSTP, libc::SIGSTOP, libc::SIGTTIN, libc::SIGTTOU] {
        deputy.send_message(
            &ToDeputy::Stop {
                agent: Pid::current(),
                signal: signal as u32,
                is_relayed: false,
            },
            None,
        );
        let mut status = 0;
        eventually("it stops", || {
            status = stopped_status(deputy.pid);
            status != 0
        });
        assert_eq!((libc::WIFSTOPPED(status), libc::WSTOPSIG(status)), (true, signal));
        process::kill(deputy.pid, libc::SIGCONT).unwrap();
        let mut continued = false;
        let mut released = false;
        while !(continued && released) {
            match deputy.message() {
                (_, FromDeputy::Signal(info)) => {
                    assert_eq!(info[..4], libc::SIGCONT.to_le_bytes());
                    continued = true;
                }
                (_, FromDeputy::Continued) => released = true,
                other => panic!("{other:?}"),
            }
        }
    }
    // A stop that home's kernel discards is released immediately.
    let mut orphan = deputy.fork();
    assert!(orphan.simple(nr::SETSID, [0; 6]) > 0);
    orphan.send_message(
        &ToDeputy::Stop {
            agent: Pid::current(),
            signal: libc::SIGTSTP as u32,
            is_relayed: false,
        },
        None,
    );
    assert!(matches!(orphan.message(), (_, FromDeputy::Continued)));
}

/// The guest receives the stop signal a round trip before the deputy is asked to stop.
#[test]
fn sigcont_cancels_a_stop_that_is_on_its_way() {
    let mut deputy = FakeAgent::start(&[]);
    assert_eq!(deputy.simple(nr::SETPGID, [0; 6]), 0);
    for signal in [libc::SIGTSTP, libc::SIGCONT] {
        process::kill(deputy.pid, signal).unwrap();
        assert!(matches!(deputy.message(), (_, FromDeputy::Signal(info)) if i32::from(info[0]) == signal));
    }

    let stop = ToDeputy::Stop {
        agent: Pid::current(),
        signal: libc::SIGTSTP as u32,
        is_relayed: true,
    };
    deputy.send_message(&stop, None);
    assert!(matches!(deputy.message(), (_, FromDeputy::Continued)));
}

#[test]
fn sigcont_is_not_lost_while_the_stop_takes_effect() {
    let mut deputy = FakeAgent::start(&[]);
    assert_eq!(deputy.simple(nr::SETPGID, [0; 6]), 0);
    let stop = ToDeputy::Stop {
        agent: Pid::current(),
        signal: libc::SIGTSTP as u32,
        is_relayed: true,
    };

    for round in 0..2000 {
        process::kill(deputy.pid, libc::SIGTSTP).unwrap();
        assert!(matches!(deputy.message(), (_, FromDeputy::Signal(_))));
        deputy.send_message(&stop, None);
        if round == 0 {
            eventually("it stops", || {
                libc::WSTOPSIG(stopped_status(deputy.pid)) == libc::SIGTSTP
            });
        }

        // The delay sweeps over the deputy's handling of the order.
        let begun = std::time::Instant::now();
        while begun.elapsed().as_nanos() < round * 50 {}
        process::kill(deputy.pid, libc::SIGCONT).unwrap();
        let messages = [deputy.message().1, deputy.message().1];
        assert!(
            messages
                .iter()
                .any(|message| matches!(message, FromDeputy::Continued))
        );
        assert!(
            messages
                .iter()
                .any(|message| matches!(message, FromDeputy::Signal(_)))
        );
    }
}

fn stopped_status(pid: Pid) -> i32 {
    rustix::process::waitpid(
        pid.to_rustix(),
        rustix::process::WaitOptions::UNTRACED | rustix::process::WaitOptions::NOHANG,
    )
    .unwrap()
    .map_or(0, |(_, status)| status.as_raw())
}

#[test]
fn ignored_children_leave_no_zombies() {
    let mut deputy = FakeAgent::start(&[]);
    let mut action = [0u8; 32];
    action[0] = libc::SIG_IGN as u8;
    let child_signal = libc::SIGCHLD as u64;
    let id = deputy.call(
        nr::RT_SIGACTION,
        [child_signal, 1, 0, 8, 0, 0],
        &[input(1, &action)],
    );
    assert_eq!(deputy.call_answer(id).0, 0);
    let mut child = deputy.fork();
    child.send_message(&ToDeputy::Exit { status: 0 }, None);
    let id = deputy.call(nr::WAIT4, [-1i64 as u64, 0, 0, 0, 0, 0], &[]);
    assert_eq!(deputy.call_answer(id).0, Errno::ECHILD.negated());
    // A handler with SA_NOCLDWAIT: a signal, but no zombie.
    let mut action = [0u8; 32];
    action[..8].copy_from_slice(&0x1234_5678u64.to_le_bytes());
    action[8..16].copy_from_slice(&(libc::SA_NOCLDWAIT as u64).to_le_bytes());
    let id = deputy.call(
        nr::RT_SIGACTION,
        [child_signal, 1, 0, 8, 0, 0],
        &[input(1, &action)],
    );
    assert_eq!(deputy.call_answer(id).0, 0);
    let mut child = deputy.fork();
    child.send_message(&ToDeputy::Exit { status: 0 }, None);
    assert_eq!(deputy.signal().0, libc::SIGCHLD);
    let id = deputy.call(nr::WAIT4, [-1i64 as u64, 0, 0, 0, 0, 0], &[]);
    assert_eq!(deputy.call_answer(id).0, Errno::ECHILD.negated());
}
