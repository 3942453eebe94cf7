//! Tests with misbehaving nodes and deputies, and with links that close.

use afield_linux::Pid;
use afield_rpc::CallError;
use afield_rpc::endpoint::Connection;
use afield_rpc::envelope::Envelope;

use super::*;
use crate::session::parts::WeakPart;
use crate::session::{SessionError, start};

#[test]
fn stalled_deputy_does_not_block_others() {
    let mut node = Node::new();
    let stuck = node.start_job(Pid::new(4_000_009));
    let mut other = node.start_job(Pid::new(4_000_010));
    let data = vec![1u8; 1 << 20];
    for id in 0..10 {
        node.operate(id | FILE_ID, stuck.pid, HandleOp::Write, &data);
    }
    node.call(100, other.pid);
    assert_eq!(other.frame().unwrap().id, 100);
    other.answer(Kind::CallReply, 100, 0);
    assert_eq!(node.result(Kind::CallReply, 100), 0);
    // The deputy receives everything once it reads again.
    let mut stuck = stuck;
    for id in 0..10 {
        let frame = stuck.frame().unwrap();
        assert_eq!(frame.id, id | FILE_ID);
        assert_eq!(frame.payload.len(), size_of::<HandleHeader>() + (1 << 20));
    }
}

#[test]
fn a_hostile_node_loses_its_session() {
    let flood = |mut node: Node, stuck: MockDeputy| {
        let data = vec![1u8; 4 << 20];
        let header = [0u8; size_of::<HandleHeader>()];
        for id in 0..200u64 {
            let mut head = header;
            head[..4].copy_from_slice(&stuck.pid.get().to_le_bytes());
            head[4] = HandleOp::Write as u8;
            if node
                .writer
                .write_frame(Kind::Handle, id, &[&head, &data])
                .is_err()
            {
                break;
            }
        }
        let start = Instant::now();
        while !node.session.guests.is_over() {
            assert!(start.elapsed() < Duration::from_secs(20));
            std::thread::sleep(Duration::from_millis(1));
        }
        while node.reader.read_frame().is_ok() {}
    };
    let mut node = Node::new();
    let stuck = node.start_job(Pid::new(4_000_020));
    flood(node, stuck);

    type Attack = fn(&Node, Pid);
    let attacks: [(Attack, &str); 16] = [
        (
            |node, _| node.writer.write_frame(Kind::Welcome, 0, &[]).unwrap(),
            "Welcome",
        ),
        (
            |node, _| node.writer.write_frame(Kind::CallReply, 0, &[]).unwrap(),
            "CallReply",
        ),
        (
            |node, _| node.writer.write_frame(Kind::Call, 0, &[b"short"]).unwrap(),
            "malformed",
        ),
        (
            |node, _| node.writer.write_frame(Kind::Handle, 0, &[b"short"]).unwrap(),
            "malformed",
        ),
        (
            |node, _| node.writer.write_frame(Kind::Control, 0, &[&[0xff; 9]]).unwrap(),
            "unreadable",
        ),
        (
            |node, _| node.writer.write_frame(Kind::File, 1, &[&[0; 40]]).unwrap(),
            "id",
        ),
        (
            |node, pid| {
                node.home.unfork(Pid::new(1), pid).unwrap();
            },
            "not created by",
        ),
        (
            |node, pid| node.home.name(pid, vec![b'x'; 16]).unwrap(),
            "name of 16 bytes",
        ),
        (
            |node, pid| node.home.title(pid, vec![b'x'; (128 << 10) + 1]).unwrap(),
            "arguments of 131073 bytes",
        ),
        (
            |node, pid| {
                let now = Some(afield_link::wire::Inherited::inode(1));
                let change = |number| afield_link::control::DescriptorChange {
                    number,
                    target: now.clone(),
                };
                node.home
                    .descriptors(pid, vec![change(4095), change(4097)])
                    .unwrap();
            },
            "descriptors beyond 4096",
        ),
        (
            |node, pid| {
                let target = Some(afield_link::wire::Inherited::Device {
                    name: "other".into(),
                    flags: 0,
                });
                let change = afield_link::control::DescriptorChange { number: 3, target };
                node.home.descriptors(pid, vec![change]).unwrap();
            },
            "a malformed report of descriptors",
        ),
        (
            |node, pid| node.home.stop(pid, libc::SIGKILL as u32, false).unwrap(),
            "signal 9 is not a stop signal",
        ),
        (
            |node, pid| node.home.ignores(pid, libc::SIGKILL as u32, true).unwrap(),
            "signal 9 is not a terminal stop signal",
        ),
        (
            // Replay a message, as an eavesdropper would.
            |node, pid| {
                let operations = afield_link::control::HOME_INTERFACE.operations;
                let unsupported = operations.iter().position(|row| row.name == "unsupported");
                let message = Envelope::Notification {
                    binding: 0,
                    number: 77,
                    operation: unsupported.unwrap() as u16,
                    arguments: &wire::encode(&(pid, 101u32, 1i32)).unwrap(),
                };
                for _ in 0..2 {
                    node.writer.send(&message.encode()).unwrap();
                }
            },
            "duplicate request",
        ),
        (
            |node, _| {
                let message = Envelope::Request {
                    binding: 5,
                    number: 1,
                    floor: 1,
                    operation: 0,
                    arguments: &[],
                };
                node.writer.send(&message.encode()).unwrap();
            },
            "wrong interface",
        ),
        (
            |node, pid| {
                let message = Envelope::Request {
                    binding: 0,
                    number: 1,
                    floor: 1,
                    operation: 0,
                    arguments: &wire::encode(&pid).unwrap(),
                };
                node.writer.send(&message.encode()).unwrap();
            },
            "unreadable arguments",
        ),
    ];
    for (index, (attack, why)) in attacks.into_iter().enumerate() {
        let mut node = Node::new();
        let deputy = node.start_job(Pid::new(4_000_030 + index as u32));
        attack(&node, deputy.pid);
        node.expect_refusal(deputy, why);
    }
    // Use the same request id twice.
    let mut node = Node::new();
    let mut deputy = node.start_job(Pid::new(4_000_050));
    node.call(1, deputy.pid);
    node.call(1, deputy.pid);
    assert_eq!(deputy.frame().unwrap().kind, Kind::Call);
    node.expect_refusal(deputy, "reused while outstanding");
}

/// An exiting node reports its guests' exits and then closes the link. A send failure must not discard those
/// unread reports.
#[test]
fn messages_before_disconnect_are_processed() {
    let mut node = Node::new();
    let mut deputy = node.start_job(Pid::new(4_000_070));
    for error in [
        SessionError::Link(LinkError::Unsendable),
        SessionError::Call(CallError::Connection("the link is closed".to_owned())),
    ] {
        node.session.guests.ending().end(&error);
        assert!(!node.session.guests.is_over());
    }
    node.home
        .exit(deputy.pid, libc::SIGKILL, Usage::default())
        .unwrap();
    node.writer.shutdown();
    let message = deputy.next_message().1;
    assert!(
        matches!(
            message,
            ToDeputy::Exit {
                status: libc::SIGKILL
            }
        ),
        "{message:?}"
    );
    // A deputy gets only one exit.
    assert!(matches!(deputy.frame(), Err(ChannelError::Closed)));
    assert!(node.session.guests.is_over());
}

#[test]
fn link_closure_is_reported() {
    let mut node = Node::new();
    let mut deputy = node.start_job(Pid::new(4_000_060));
    let Node {
        session,
        reader,
        writer,
        ..
    } = node;
    writer.shutdown();
    drop((reader, writer));
    let (_, message) = deputy.next_message();
    let ToDeputy::SessionEnded(lost) = message else {
        panic!("{message:?}");
    };
    assert_eq!(lost.why, "node test is gone: the other side closed the link");
    assert!(session.guests.is_over());
    assert!(matches!(deputy.frame(), Err(ChannelError::Closed)));
}

/// Guests without a deputy are killed, and other guests are left alone.
#[test]
fn guests_without_deputies_are_ended() {
    let mut node = Node::new();
    let mut deputy = node.start_job(Pid::new(4_000_070));
    node.heard.1.lock().extend([4_000_070, 4_000_071].map(Pid::new));
    node.session
        .deaths
        .kill_orphans(&WeakPart::new(&node.session))
        .unwrap();
    assert!(matches!(node.control(), RecordedCall::Kill(pid) if pid.get() == 4_000_071));
    node.ping();
    node.call(1, deputy.pid);
    assert_eq!(deputy.frame().unwrap().id, 1);
}

/// A job submitted after its node has closed the connection is notified of the failure.
#[test]
fn late_client_is_notified() {
    let coherence = Coherence::start().unwrap();
    let budget = PrefetchBudget {
        answers_max: 100,
        disabled: Default::default(),
        bytes_max: 100_000,
    };
    let Node { session, .. } = Node::with((Some(&coherence), budget));
    let (ours, theirs) = UnixStream::pair().unwrap();
    ours.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let pid = 4_000_080;
    // The first write to the link is the prefetch for this program.
    let request = request("/bin/sh");
    session.guests.end_on_error(start::start_job(
        &session,
        Job::new(Pid::new(pid), None),
        request,
        None,
        theirs.into(),
        Incoming::default(),
        (),
    ));
    let mut deputy = MockDeputy::new(Pid::new(pid), ours);
    loop {
        match deputy.next_message().1 {
            ToDeputy::SessionEnded(_) => break,
            ToDeputy::Accepted { .. } | ToDeputy::Notice(_) => {}
            other => panic!("{other:?}"),
        }
    }
}
