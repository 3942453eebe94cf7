//! Tests of reads, writes and other operations on the files that a deputy holds open.

use std::io::{Read, Seek, SeekFrom, Write};

use afield_home_sys::stream::ready_for;
use afield_linux::{Errno, Pid};
use afield_proto::messages::{LockRecord, LockRequest};
use rustix::event::PollFlags;
use rustix::pipe::PipeFlags;

use super::*;

/// Creates an unnamed regular file with the given contents.
fn file(contents: &[u8]) -> std::fs::File {
    let flags = rustix::fs::OFlags::TMPFILE | rustix::fs::OFlags::RDWR | rustix::fs::OFlags::CLOEXEC;
    let file = rustix::fs::open("/tmp", flags, rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR).unwrap();
    let mut file = std::fs::File::from(file);
    file.write_all(contents).unwrap();
    file.rewind().unwrap();
    file
}

fn shared(file: &std::fs::File) -> OwnedFd {
    file.as_fd().try_clone_to_owned().unwrap()
}

#[test]
fn the_offset_of_a_file_is_shared() {
    let mut ours = file(b"0123456789abcdef");
    let mut deputy = FakeAgent::start(&[&shared(&ours)]);
    let mut four = [0; 4];
    ours.read_exact(&mut four).unwrap();
    let id = deputy.operate(HandleOp::Read, 1, (-1, 0, 4), 0, &[]);
    assert_eq!(deputy.operation_answer(id), (4, b"4567".to_vec()));
    ours.read_exact(&mut four).unwrap();
    assert_eq!(&four, b"89ab");
    let id = deputy.operate(HandleOp::Read, 1, (2, 0, 3), 0, &[]);
    assert_eq!(deputy.operation_answer(id), (3, b"234".to_vec()));
    let id = deputy.operate(HandleOp::Write, 1, (-1, 0, 0), 0, b"XY");
    assert_eq!(deputy.operation_answer(id).0, 2);
    assert_eq!(ours.stream_position().unwrap(), 14);
    let id = deputy.operate(HandleOp::Seek, 1, (-3, libc::SEEK_END as u64, 0), 0, &[]);
    assert_eq!(deputy.operation_answer(id).0, 13);
    assert_eq!(ours.stream_position().unwrap(), 13);
    let id = deputy.operate(HandleOp::Read, 1, (-1, 0, 100), 0, &[]);
    assert_eq!(deputy.operation_answer(id), (3, b"Yef".to_vec()));
    let id = deputy.operate(HandleOp::Read, 1, (-1, 0, 100), 0, &[]);
    assert_eq!(deputy.operation_answer(id), (0, vec![]));
    let id = deputy.operate(HandleOp::Stat, 1, (0, 0, 0), 0, &[]);
    let (result, status) = deputy.operation_answer(id);
    assert_eq!((result, status.len()), (0, size_of::<libc::stat>()));
    assert_eq!(status[48..56], 16u64.to_le_bytes());
    let length = 64u64.to_le_bytes();
    let id = deputy.operate(HandleOp::Allocate, 1, (0, 0, 0), 0, &length);
    assert_eq!(deputy.operation_answer(id).0, 0);
    assert_eq!(ours.metadata().unwrap().len(), 64);
    let id = deputy.operate((HandleOp::Sync, Variant::DataOnly), 1, (0, 0, 0), 0, &[]);
    assert_eq!(deputy.operation_answer(id).0, 0);
}

#[test]
fn large_files_come_whole() {
    let contents: Vec<u8> = (0..3_000_000u32).map(|n| (n / 7) as u8).collect();
    let ours = file(&contents);
    let mut deputy = FakeAgent::start(&[&shared(&ours)]);
    let mut seen = Vec::new();
    loop {
        let id = deputy.operate(HandleOp::Read, 1, (-1, 0, 1 << 20), 0, &[]);
        let (count, data) = deputy.operation_answer(id);
        if count == 0 {
            break;
        }
        assert!(count == 1 << 20 || seen.len() + data.len() == contents.len());
        seen.extend(data);
    }
    assert_eq!(seen, contents);
}

#[test]
fn reading_a_pipe_waits_without_holding_up_others() {
    let (reader, writer) = rustix::pipe::pipe().unwrap();
    let mut deputy = FakeAgent::start(&[&reader]);
    drop(reader);
    let id = deputy.operate(HandleOp::Read, 1, (-1, 0, 100), libc::O_NONBLOCK, &[]);
    assert_eq!(deputy.operation_answer(id).0, Errno::EAGAIN.negated());
    let reading = deputy.operate(HandleOp::Read, 1, (-1, 0, 100), 0, &[]);
    let stat = deputy.operate(HandleOp::Stat, 1, (0, 0, 0), 0, &[]);
    assert_eq!(deputy.operation_answer(stat).0, 0);
    rustix::io::write(&writer, b"late").unwrap();
    assert_eq!(deputy.operation_answer(reading), (4, b"late".to_vec()));
    drop(writer);
    let id = deputy.operate(HandleOp::Read, 1, (-1, 0, 100), 0, &[]);
    assert_eq!(deputy.operation_answer(id), (0, vec![]));
}

/// Every byte is delivered exactly once, even when reads are cancelled.
#[test]
fn cancelled_reads_lose_nothing() {
    let (reader, writer) = rustix::pipe::pipe().unwrap();
    let mut deputy = FakeAgent::start(&[&reader]);
    let rounds = 3000u32;
    let feeder = std::thread::spawn(move || {
        for round in 0..rounds {
            rustix::io::write(&writer, &round.to_le_bytes()).unwrap();
            for _ in 0..(round % 90) * 20 {
                std::hint::spin_loop();
            }
        }
    });
    let (mut seen, mut interrupted, mut round) = (Vec::new(), 0, 0u32);
    while seen.len() < rounds as usize * 4 {
        let id = deputy.operate(HandleOp::Read, 1, (-1, 0, 4), 0, &[]);
        for _ in 0..(round % 70) * 30 {
            std::hint::spin_loop();
        }
        deputy.cancel(id);
        match deputy.operation_answer(id) {
            (4, data) => seen.extend(data),
            (result, _) => {
                assert_eq!(result, Errno::EINTR.negated());
                interrupted += 1;
            }
        }
        round += 1;
    }
    feeder.join().unwrap();
    let wanted: Vec<u8> = (0..rounds).flat_map(u32::to_le_bytes).collect();
    assert_eq!(seen, wanted);
    // Both outcomes nearly always occur, but that depends on timing and is not asserted.
    let _ = interrupted;
}

#[test]
fn writing_is_complete_or_interrupted() {
    let (reader, writer) = rustix::pipe::pipe().unwrap();
    let mut deputy = FakeAgent::start(&[&writer]);
    let big = vec![3u8; 1 << 20];
    let writing = deputy.operate(HandleOp::Write, 1, (-1, 0, 0), 0, &big);
    let drain = std::thread::spawn({
        let reader = reader.try_clone().unwrap();
        move || {
            let mut left = 1 << 20;
            let mut bytes = vec![0; 70_000];
            while left > 0 {
                left -= rustix::io::read(&reader, &mut bytes).unwrap();
            }
        }
    });
    assert_eq!(deputy.operation_answer(writing).0, 1 << 20);
    drain.join().unwrap();
    // A non-blocking write transfers as much as fits.
    let id = deputy.operate(HandleOp::Write, 1, (-1, 0, 0), libc::O_NONBLOCK, &big);
    let (capacity, _) = deputy.operation_answer(id);
    assert!(capacity > 0 && capacity < 1 << 20);
    let id = deputy.operate(HandleOp::Write, 1, (-1, 0, 0), libc::O_NONBLOCK, b"x");
    assert_eq!(deputy.operation_answer(id).0, Errno::EAGAIN.negated());
    // Interrupted before and after the first byte.
    let id = deputy.operate(HandleOp::Write, 1, (-1, 0, 0), 0, &big);
    deputy.cancel(id);
    assert_eq!(deputy.operation_answer(id).0, Errno::EINTR.negated());
    let id = deputy.operate(HandleOp::Write, 1, (-1, 0, 0), 0, &big);
    let mut page = vec![0u8; afield_linux::arch::page_bytes() as usize];
    rustix::io::read(&reader, &mut page[..]).unwrap();
    eventually("it fills the room again", || {
        let pipe = rustix::io::ioctl_fionread(&reader).unwrap();
        pipe >= capacity as u64
    });
    deputy.cancel(id);
    assert_eq!(deputy.operation_answer(id).0, page.len() as i64);
}

#[test]
fn broken_pipe_is_reported_without_sigpipe() {
    let (reader, writer) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC).unwrap();
    let mut deputy = FakeAgent::start(&[&writer]);
    drop(reader);
    eventually("no child of another test has the other end", || {
        ready_for(writer.as_fd(), PollFlags::OUT).contains(PollFlags::ERR)
    });
    for _ in 0..10 {
        let id = deputy.operate(HandleOp::Write, 1, (-1, 0, 0), 0, b"x");
        assert_eq!(deputy.operation_answer(id).0, Errno::EPIPE.negated());
    }
}

#[test]
fn readiness_is_reported_once() {
    let (reader, writer) = rustix::pipe::pipe().unwrap();
    let mut deputy = FakeAgent::start(&[&reader]);
    let readable = libc::POLLIN as u64;
    let id = deputy.operate((HandleOp::Poll, Variant::NotifyOnce), 1, (0, readable, 0), 0, &[]);
    assert_eq!(deputy.operation_answer(id).0, 0);
    rustix::io::write(&writer, b"x").unwrap();
    assert!(matches!(
        deputy.message(),
        (_, FromDeputy::Ready { handle: 1, .. })
    ));
    let id = deputy.operate((HandleOp::Poll, Variant::NotifyOnce), 1, (0, readable, 0), 0, &[]);
    assert_eq!(deputy.operation_answer(id).0, i64::from(libc::POLLIN));
    let id = deputy.operate(HandleOp::GetFlags, 1, (0, 0, 0), 0, &[]);
    assert_eq!(deputy.operation_answer(id).0, i64::from(libc::O_RDONLY));
}

#[test]
fn a_fifo_is_opened_at_home() {
    let temporary = tempfile::tempdir().unwrap();
    let path = format!("{}/fifo", temporary.path().display());
    rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::from_raw_mode(0o600)).unwrap();
    let at = rustix::fs::open(
        &path,
        rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC,
        rustix::fs::Mode::empty(),
    )
    .unwrap();
    let mut deputy = FakeAgent::start(&[]);
    let open = |deputy: &mut FakeAgent| {
        let message = ToDeputy::Open {
            handle: 70,
            flags: libc::O_RDONLY as u32,
            offset: -1,
            is_open: false,
        };
        deputy.send_message(&message, Some(&at))
    };
    for _ in 0..200 {
        let id = open(&mut deputy);
        deputy.cancel(id);
        assert_eq!(deputy.operation_answer(id).0, Errno::EINTR.negated());
    }
    let id = open(&mut deputy);
    let mut writer = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
    assert!(matches!(
        deputy.message().1,
        FromDeputy::Connected {
            handle: 70,
            own: false,
            receives: Some(_),
            ..
        }
    ));
    assert_eq!(deputy.operation_answer(id).0, 70);
    writer.write_all(b"hello").unwrap();
    let id = deputy.operate(HandleOp::Read, 70, (-1, 0, 10), 0, &[]);
    assert_eq!(deputy.operation_answer(id), (5, b"hello".to_vec()));
}

#[test]
fn record_locks_are_the_deputys() {
    let mut ours = file(b"0123456789");
    ours.seek(SeekFrom::Start(0)).unwrap();
    // The test keeps its own descriptor of the inode, as the file service does.
    let mut deputy = FakeAgent::start(&[]);
    let mut other = FakeAgent::start(&[]);
    let request = |kind: i32, descriptor: bool, test: bool, wait: bool| {
        ToDeputy::Lock(LockRequest {
            node: 9,
            access: libc::O_RDWR as u32,
            descriptor,
            test,
            wait,
            record: LockRecord {
                kind: kind as i16,
                start: 2,
                length: 4,
                pid: Pid::NONE,
            },
        })
    };
    let shared = shared(&ours);
    let answer = |deputy: &mut FakeAgent, id: u64| match deputy.message() {
        (answered, FromDeputy::Locked(result)) if answered == id => result,
        other => panic!("{other:?}"),
    };
    let id = deputy.send_message(&request(libc::F_WRLCK, true, false, false), Some(&shared));
    assert!(answer(&mut deputy, id).is_ok());
    let id = other.send_message(&request(libc::F_WRLCK, true, true, false), Some(&shared));
    let found = answer(&mut other, id).unwrap();
    assert_eq!((found.pid, found.kind), (deputy.pid, libc::F_WRLCK as i16));
    let id = other.send_message(&request(libc::F_RDLCK, false, false, false), None);
    assert_eq!(answer(&mut other, id), Err(Errno::EAGAIN));
    // Cancel the request while it is blocked.
    for _ in 0..100 {
        let id = other.send_message(&request(libc::F_RDLCK, false, false, true), None);
        other.cancel(id);
        assert_eq!(answer(&mut other, id), Err(Errno::EINTR));
    }
    let id = other.send_message(&request(libc::F_RDLCK, false, false, true), None);
    // Closing the file releases the lock.
    let unlocked = deputy.send_message(&ToDeputy::Unlock { node: 9 }, None);
    assert!(matches!(deputy.message(), (id, FromDeputy::Unlocked) if id == unlocked));
    assert!(answer(&mut other, id).is_ok());
}

#[test]
fn a_background_process_is_stopped_by_its_terminal() {
    use afield_abi::syscalls::nr;
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    grantpt(&master).unwrap();
    unlockpt(&master).unwrap();
    let name = ptsname(&master, Vec::new()).unwrap();
    let terminal = rustix::fs::open(
        &*name,
        rustix::fs::OFlags::RDWR | rustix::fs::OFlags::NOCTTY | rustix::fs::OFlags::CLOEXEC,
        rustix::fs::Mode::empty(),
    )
    .unwrap();
    let mut leader = FakeAgent::start(&[&terminal]);
    assert!(leader.simple(nr::SETPGID, [0; 6]) == 0);
    let mut shell = leader.fork();
    assert!(shell.simple(nr::SETSID, [0; 6]) > 0);
    let id = shell.operate(HandleOp::Ioctl, 1, (0, libc::TIOCSCTTY, 0), 0, &[]);
    assert_eq!(shell.operation_answer(id).0, 0);
    let mut job = shell.fork();
    assert_eq!(job.simple(nr::SETPGID, [0; 6]), 0);
    // A background read raises a signal and is interrupted.
    let id = job.operate(HandleOp::Read, 1, (-1, 0, 100), 0, &[]);
    assert_eq!(job.signal().0, libc::SIGTTIN);
    assert_eq!(job.operation_answer(id).0, -i64::from(wire::RESTART));
    // So does changing the terminal's settings from the background.
    let get = job.operate(HandleOp::Ioctl, 1, (0, libc::TCGETS, 36), 0, &[]);
    let (_, settings) = job.operation_answer(get);
    let id = job.operate(HandleOp::Ioctl, 1, (0, libc::TCSETSW, 36), 0, &settings);
    assert_eq!(job.signal().0, libc::SIGTTOU);
    assert_eq!(job.operation_answer(id).0, -i64::from(wire::RESTART));
    // A caller that blocks or ignores the signals may change settings, but its reads fail.
    let deaf = (wire::tty_signals::SIGTTIN_MASKED | wire::tty_signals::SIGTTOU_MASKED) as i32;
    let id = job.operate(HandleOp::Ioctl, 1, (0, libc::TCSETSW, 36), deaf, &settings);
    assert_eq!(job.operation_answer(id).0, 0);
    let id = job.operate(HandleOp::Read, 1, (-1, 0, 100), deaf, &[]);
    assert_eq!(job.operation_answer(id).0, Errno::EIO.negated());
    let group = job.pid.get().to_le_bytes();
    let id = job.operate(HandleOp::Ioctl, 1, (0, libc::TIOCSPGRP, 4), deaf, &group);
    assert_eq!(job.operation_answer(id).0, 0);
    // Reading succeeds in the foreground.
    let id = job.operate(HandleOp::Read, 1, (-1, 0, 100), 0, &[]);
    rustix::io::write(&master, b"line\n").unwrap();
    assert_eq!(job.operation_answer(id), (5, b"line\n".to_vec()));
    let id = job.operate(HandleOp::Ioctl, 1, (0, libc::TIOCGWINSZ, 8), 0, &[]);
    assert_eq!(job.operation_answer(id), (0, vec![0; 8]));
    let id = job.operate(HandleOp::Ioctl, 1, (0, 0xdead, 8), 0, &[]);
    assert!(matches!(job.message(), (_, FromDeputy::Log(_))));
    assert_eq!(job.operation_answer(id).0, Errno::ENOTTY.negated());
    for deputy in [&job, &shell] {
        let _ = process::kill(deputy.pid, libc::SIGKILL);
    }
}

/// The kernel reports a connection error only once. After a partial write, the next write must return it.
#[test]
fn reset_is_reported_after_earlier_data() {
    use rustix::net::sockopt::{set_socket_linger, set_socket_recv_buffer_size, set_socket_send_buffer_size};
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    set_socket_recv_buffer_size(&listener, 4096).unwrap();
    let guest = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    set_socket_send_buffer_size(&guest, 4096).unwrap();
    let (peer, _) = listener.accept().unwrap();
    let mut deputy = FakeAgent::start(&[&OwnedFd::from(guest)]);
    let data = vec![7; 512 << 10];
    let first = deputy.operate(HandleOp::Write, 1, (-1, 0, 0), 0, &data);
    // Wait until part of the data has arrived. The rest of the write blocks.
    peer.peek(&mut [0]).unwrap();
    set_socket_linger(&peer, Some(std::time::Duration::ZERO)).unwrap();
    drop(peer);
    let written = deputy.operation_answer(first).0;
    assert!((1..data.len() as i64).contains(&written), "{written}");
    let results = [(); 2].map(|()| {
        let id = deputy.operate(HandleOp::Write, 1, (-1, 0, 0), 0, b"x");
        deputy.operation_answer(id).0
    });
    assert_eq!(results, [Errno::ECONNRESET, Errno::EPIPE].map(Errno::negated));
}
