//! Tests of pipes and files that a job inherits from home.

use std::io::{PipeReader, PipeWriter, pipe};

use afield_link::streams::{OUTPUT, SPOOL};
use afield_link::wire::Usage;

use super::*;
use crate::readers::OtherReaders;

/// Sets up `file` as a descriptor that the test's guest has inherited. Also simulates one write, because home
/// reports a file's state to the node only after its first use.
fn begin(streams: &Streams, file: OwnedFd) {
    streams.inherited(PID, HANDLE);
    assert_eq!(ask(streams, HandleOp::Write, 1), Disposition::Begin);
    streams.answered(1);
    let course = snapshot_of(file.as_fd());
    streams.begin(HANDLE, file, course);
}

fn output(streams: &Streams) -> (PipeReader, PipeWriter) {
    let (reader, writer) = pipe().unwrap();
    begin(streams, writer.try_clone().unwrap().into());
    (reader, writer)
}

fn exit() -> Exit {
    Exit {
        pid: PID,
        status: 0,
        usage: Usage::default(),
    }
}

#[test]
fn output_is_delivered_and_counted() {
    let streams = Streams::new().unwrap();
    let (mut reader, writer) = output(&streams);
    let payload = stream_updates(&streams);
    let first = only(&payload).head;
    assert_eq!((first.flags.get(), first.ready.get()), (FULL_STATE | OUTPUT, OUT));
    let credit = first.limit.get() as usize;
    assert!(streams.append(HANDLE, Some(PID), 0, &vec![b'x'; credit]).unwrap());
    assert!(is_clear(&streams));
    // The pipe has not been read, so there is no new credit and further writes go through the deputy.
    assert_eq!(stream_updates(&streams), []);
    assert!(!streams.defer_exit(exit()));
    reader.read_exact(&mut vec![0; credit]).unwrap();
    streams.append(HANDLE, Some(PID), 0, b"more").unwrap();
    assert_eq!(
        only(&stream_updates(&streams)).head.flags.get(),
        FULL_STATE | OUTPUT
    );
    drop(reader);
    await_hang_up(&writer);
    assert_eq!(
        only(&stream_updates(&streams)).head.flags.get() & UNKNOWN,
        UNKNOWN
    );
}

#[test]
fn spooling_survives_requests_but_not_the_reader() {
    let streams = Streams::new().unwrap();
    let (reader, writer) = output(&streams);
    let may_spool = || {
        let mut payload = Vec::new();
        streams.write_updates(&mut payload, None);
        let mut heads = decode(&payload).unwrap().into_iter().map(|update| update.head);
        heads
            .find(|head| head.flags.get() == SPOOL)
            .map(|head| head.limit.get() > 0)
    };
    assert_eq!(may_spool(), Some(true));

    assert_eq!(ask(&streams, HandleOp::Write, 2), Disposition::Forward);
    assert_eq!(streams.unwritten(HANDLE, 2, b"abcde"), None);
    streams.note_written(2, 3);
    streams.answered(2);
    assert_eq!(streams.unwritten(HANDLE, 2, b"abcde"), Some(&b"de"[..]));
    assert_eq!(may_spool(), None);

    drop(reader);
    await_hang_up(&writer);
    assert_eq!(may_spool(), Some(false));
}

#[test]
fn backlogged_lines_stay_whole_and_delay_writer_exit() {
    const LINE: usize = 100;
    let streams = Streams::new().unwrap();
    let (mut reader, mut writer) = output(&streams);
    stream_updates(&streams);
    let mut lines = 0;
    while is_clear(&streams) {
        streams.append(HANDLE, Some(PID), 0, &[b'a'; LINE]).unwrap();
        lines += 1;
    }
    for _ in 0..50 {
        streams.append(HANDLE, Some(PID), 0, &[b'a'; LINE]).unwrap();
        lines += 1;
    }
    let others = [
        Exit {
            pid: OTHER_PID,
            ..exit()
        },
        Exit {
            status: libc::SIGKILL,
            ..exit()
        },
    ];
    assert!(others.iter().all(|other| !streams.defer_exit(*other)));
    assert!(streams.defer_exit(exit()));
    // Another writer's lines may interleave, but must not split any line.
    let other = std::thread::spawn(move || {
        for _ in 0..50 {
            writer.write_all(&[b'b'; LINE]).unwrap();
        }
    });
    let mut line = [0; LINE];
    for _ in 0..lines + 50 {
        reader.read_exact(&mut line).unwrap();
        assert_eq!(line, [line[0]; LINE]);
        stream_updates(&streams);
    }
    other.join().unwrap();
    assert!(is_clear(&streams));
    assert_eq!(streams.free_exits().len(), 1);
}

/// Home delays a guest's pipe output until the deputy has executed the guest's earlier requests. The guest's
/// exit must release the output too. Otherwise the buffered output would keep the pipe open, and the reader
/// would never see EOF.
#[test]
fn output_waits_for_pending_deputy_operations() {
    let streams = Streams::new().unwrap();
    let (mut reader, writer) = output(&streams);
    drop(writer);
    stream_updates(&streams);
    assert_eq!(streams.awaits(HANDLE, PID, || None), None);
    for (order, text) in (1..).zip(["first ", "second ", "last"]) {
        assert_eq!(streams.awaits(HANDLE, PID, || Some(order)), Some(order));
        streams.append(HANDLE, Some(PID), 0, text.as_bytes()).unwrap();
        stream_updates(&streams);
        assert!(!is_clear(&streams));
        if text == "first " {
            // `fstat` depends on the pending write, but a read does not.
            assert_eq!(ask(&streams, HandleOp::Stat, 70), Disposition::Kept);
            assert_eq!(ask(&streams, HandleOp::Read, 71), Disposition::Forward);
            streams.answered(71);
        }
        match text {
            "first " => streams.confirm(PID, Some(order)),
            // The deputy may itself be waiting for this exit.
            "second " => assert!(!streams.defer_exit(exit())),
            _ => streams.left(PID),
        }
        stream_updates(&streams);
        let free = streams.next_free().map(|waiting| waiting.id);
        assert_eq!(free, (text == "first ").then_some(70));
    }
    assert!(streams.next_free().is_none() && streams.table.lock().entries.is_empty());
    let mut all = String::new();
    reader.read_to_string(&mut all).unwrap();
    assert_eq!(all, "first second last");
}

#[test]
fn write_behind_continues_after_another_holder_leaves() {
    let streams = Streams::new().unwrap();
    streams.inherited(PID, HANDLE);
    streams.forking(PID, 1);
    streams.forked(1, Some(OTHER_PID));
    assert_eq!(streams.leaves(OTHER_PID), [HANDLE]);
    assert_eq!(ask(&streams, HandleOp::Write, 1), Disposition::Begin);
}

#[test]
fn file_writes_use_the_shared_offset() {
    let streams = Streams::new().unwrap();
    let flags = rustix::fs::OFlags::TMPFILE | rustix::fs::OFlags::RDWR | rustix::fs::OFlags::CLOEXEC;
    let file = rustix::fs::open(std::env::temp_dir(), flags, 0o600.into()).unwrap();
    let file = std::fs::File::from(file);
    begin(&streams, file.try_clone().unwrap().into());
    let payload = stream_updates(&streams);
    if payload.is_empty() {
        afield_runner::skip("the disk is nearly full");
    }
    (&file).write_all(b"before ").unwrap();
    streams.append(HANDLE, Some(PID), 0, b"between").unwrap();
    (&file).write_all(b" after").unwrap();
    let mut text = [0; 20];
    std::os::unix::fs::FileExt::read_exact_at(&file, &mut text, 0).unwrap();
    assert_eq!(&text, b"before between after");
}

#[test]
fn a_pipe_is_read_ahead_up_to_its_end() {
    let streams = Streams::new().unwrap();
    let (reader, mut writer) = pipe().unwrap();
    writer.write_all(b"first ").unwrap();
    begin(&streams, reader.try_clone().unwrap().into());
    // No read-ahead while other processes may read the pipe.
    assert_eq!(stream_updates(&streams), []);
    streams.set_other_readers(HANDLE, OtherReaders::default());
    let payload = stream_updates(&streams);
    let news = only(&payload);
    assert_eq!((news.data, news.head.ready.get()), (&b"first "[..], IN));
    writer.write_all(b"second").unwrap();
    drop(writer);
    await_hang_up(&reader);
    let payload = stream_updates(&streams);
    let news = only(&payload);
    let end = libc::POLLHUP as u32;
    assert_eq!((news.data, news.head.ready.get()), (&b"second"[..], IN | end));
    // Data that the guest has not read remains for the next reader.
    streams.consume(HANDLE, 6);
    let mut rest = String::new();
    (&reader).read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "second");
}

#[test]
fn returning_guest_has_no_stale_credit() {
    let streams = Streams::new().unwrap();
    let _ends = output(&streams);
    assert_eq!(
        only(&stream_updates(&streams)).head.flags.get(),
        FULL_STATE | OUTPUT
    );
    streams.left(PID);
    streams.inherited(PID, HANDLE);
    let head = only(&stream_updates(&streams)).head;
    assert_eq!((head.flags.get(), head.after.get()), (UNKNOWN, 1));
    assert_eq!(stream_updates(&streams), []);
    assert_eq!(streams.flows.load(Ordering::Acquire), 0);
}
