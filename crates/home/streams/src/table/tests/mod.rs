//! Tests of the read-ahead data, readiness and write credit that home sends to a node for a guest's socket.
//! The test acts as the socket's peer.

mod full;
mod inherited;
mod local;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;

use afield_linux::{Errno, Pid};

use crate::backlog::Disposition;
use afield_home_sys::stream::{ready_for, snapshot_of};
use afield_link::piggyback::PiggybackFrames;
use afield_link::streams::{
    EVENT, FULL_STATE, LOW_WATER_BYTES, MORE, SPOOL, StreamUpdate, UNKNOWN, WINDOW_BYTES, cost, decode,
};
use afield_link::wire::{HandleHeader, HandleOp};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use zerocopy::IntoBytes;

use super::updates::AHEAD_BYTES;
use super::*;
use crate::flow::{Guests, UpdateBuffer};

const HANDLE: u64 = 7;
/// This process must exist, because credit for a file depends on the limits of its writer.
const PID: Pid = Pid::INIT;
const OTHER_PID: Pid = Pid::new(43);
const IN: u32 = libc::POLLIN as u32;
const OUT: u32 = libc::POLLOUT as u32;

/// Returns a TCP connection's guest end, as the deputy would hold it, and its peer end.
fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (guest, _) = listener.accept().unwrap();
    for socket in [&guest, &peer] {
        socket.set_nodelay(true).unwrap();
    }
    (guest, peer)
}

/// Waits until the peer of `end` has hung up. Closing the peer may not take effect at once, because children
/// forked by other tests briefly hold copies of all descriptors.
fn await_hang_up(end: impl AsFd) {
    let over = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    while !ready_for(end.as_fd(), PollFlags::RDHUP).intersects(over) {
        std::thread::yield_now();
    }
}

fn operation(op: HandleOp, flags: i32) -> HandleHeader {
    HandleHeader {
        op: (op as u32).into(),
        handle: HANDLE.into(),
        flags: (flags as u32).into(),
        ..HandleHeader::default()
    }
}

fn ask(streams: &Streams, op: HandleOp, id: u64) -> Disposition {
    let header = operation(op, 0);
    streams.pass_operation(op, &header, id, header.as_bytes())
}

fn is_clear(streams: &Streams) -> bool {
    let known = streams.table.lock();
    let flow = known.entries[&HANDLE].flow.as_ref();
    flow.is_some_and(|flow| flow.is_drained())
}

/// Writes to a socket until it is full and afield has to buffer the excess. The peer must not be reading.
/// Returns the number of bytes written.
fn fill(streams: &Streams, guest: &TcpStream) -> usize {
    let mut written = 0;
    loop {
        while is_clear(streams) {
            streams.append(HANDLE, Some(PID), 0, &[3; 60_000]).unwrap();
            written += 60_000;
        }
        let mut polls = [PollFd::new(guest, PollFlags::OUT)];
        let soon = Timespec {
            tv_sec: 0,
            tv_nsec: 100_000_000,
        };
        if poll(&mut polls, Some(&soon)) == Ok(0) {
            return written;
        }
        stream_updates(streams);
    }
}

fn begin(streams: &Streams, guest: &TcpStream) {
    streams.connected(PID, HANDLE, guest.local_addr().ok(), true);
    for id in 1..TRANSFERS_MIN.into() {
        assert_eq!(ask(streams, HandleOp::Read, id), Disposition::Forward);
        streams.answered(id);
    }
    let last = TRANSFERS_MIN.into();
    assert_eq!(ask(streams, HandleOp::Write, last), Disposition::Begin);
    streams.answered(last);
    let copy = OwnedFd::from(guest.try_clone().unwrap());
    let course = snapshot_of(copy.as_fd());
    streams.begin(HANDLE, copy, course);
}

fn stream_updates(streams: &Streams) -> Vec<u8> {
    let mut payload = Vec::new();
    streams.write_updates(&mut payload, None);

    // The permission to spool has tests of its own.
    let mut states = Vec::new();
    for update in decode(&payload).unwrap() {
        if update.head.flags.get() & SPOOL == 0 {
            afield_link::streams::encode(&mut states, update.head, update.data);
        }
    }
    states
}

fn only(payload: &[u8]) -> StreamUpdate<'_> {
    let news = decode(payload).unwrap();
    assert_eq!(news.len(), 1, "{news:?}");
    news[0]
}

#[test]
fn input_is_reported_once_and_retained_until_read() {
    let (guest, mut peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    let payload = stream_updates(&streams);
    let first = only(&payload).head;
    assert_eq!(
        (first.flags.get(), first.after.get()),
        (FULL_STATE, TRANSFERS_MIN.into())
    );
    assert_eq!(first.ready.get(), OUT);
    assert!(first.limit.get() > cost(1000));
    assert_eq!(stream_updates(&streams), []);
    peer.write_all(b"hello").unwrap();
    let payload = stream_updates(&streams);
    let news = only(&payload);
    assert_eq!((news.data, news.head.flags.get()), (&b"hello"[..], EVENT));
    assert_eq!(news.head.ready.get(), IN | OUT);
    peer.write_all(b" there").unwrap();
    assert_eq!(only(&stream_updates(&streams)).data, b" there");
    assert_eq!(guest.peek(&mut [0; 100]).unwrap(), 11);
    assert!(!streams.consume(HANDLE, 6));
    let mut rest = [0; 100];
    assert_eq!(guest.peek(&mut rest).unwrap(), 5);
    assert_eq!(&rest[..5], b"there");
    // A request invalidates the node's state, so a full update follows.
    assert_eq!(ask(&streams, HandleOp::Ioctl, 99), Disposition::Forward);
    assert_eq!(stream_updates(&streams), []);
    streams.answered(99);
    let payload = stream_updates(&streams);
    let news = only(&payload);
    assert_eq!((news.data, news.head.flags.get()), (&b"there"[..], FULL_STATE));
    assert_eq!(news.head.after.get(), 99);
    // The node claims to have read more than exists.
    assert!(streams.consume(HANDLE, 1 << 40));
    assert_eq!(only(&stream_updates(&streams)).head.flags.get(), UNKNOWN);
}

#[test]
fn large_input_is_sent_in_parts() {
    let (guest, mut peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    stream_updates(&streams);
    let bytes: Vec<u8> = (0..2 * WINDOW_BYTES).map(|i| (i * 7 + (i >> 9)) as u8).collect();
    let given = bytes.clone();
    let writer = std::thread::spawn(move || peer.write_all(&given).map(|()| peer));
    let mut come: Vec<u8> = Vec::new();
    while come.len() < bytes.len() {
        let payload = stream_updates(&streams);
        let mut count = 0;
        for news in decode(&payload).unwrap() {
            assert!(news.head.flags.get() & UNKNOWN == 0);
            if news.head.flags.get() & MORE == 0 {
                assert!(payload.len() <= AHEAD_BYTES + size_of::<afield_link::streams::Head>());
            }
            come.extend(news.data);
            count += news.data.len();
        }
        if count > 0 {
            streams.consume(HANDLE, count as u64);
        }
    }
    assert_eq!(come, bytes);
    drop(writer.join().unwrap().unwrap());
    await_hang_up(&guest);
    let payload = stream_updates(&streams);
    assert_eq!(
        only(&payload).head.ready.get() & libc::POLLRDHUP as u32,
        libc::POLLRDHUP as u32
    );
}

#[test]
fn credit_is_revoked_only_after_a_connection_moves() {
    for moves in [false, true] {
        let (guest, _peer) = pair();
        let streams = Streams::new().unwrap();
        begin(&streams, &guest);
        assert_ne!(only(&stream_updates(&streams)).head.limit.get(), 0);
        if moves {
            streams.leaves(PID);
        }
        streams.left(PID);
        match moves {
            true => assert_eq!(
                only(&stream_updates(&streams)).head.flags.get(),
                afield_link::streams::UNKNOWN
            ),
            false => assert_eq!(stream_updates(&streams), []),
        }
        assert_eq!(streams.flows.load(Ordering::Acquire), 0);
    }
}

#[test]
fn writes_are_delivered_and_counted() {
    let (guest, mut peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    let before = only(&stream_updates(&streams)).head.limit.get();
    streams.append(HANDLE, Some(PID), 0, b"answer").unwrap();
    let mut bytes = [0; 6];
    peer.read_exact(&mut bytes).unwrap();
    assert_eq!(&bytes, b"answer");
    assert_eq!(ask(&streams, HandleOp::Poll, 50), Disposition::Forward);
    streams.answered(50);
    // The same credit is granted on top of what was written.
    assert_eq!(only(&stream_updates(&streams)).head.limit.get(), before + cost(6));
}

#[test]
fn backlog_precedes_later_operations() {
    let (guest, mut peer) = pair();
    rustix::net::sockopt::set_socket_send_buffer_size(&guest, 4096).unwrap();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    stream_updates(&streams);
    let written = fill(&streams, &guest);
    for id in [60, 61] {
        assert_eq!(ask(&streams, HandleOp::Write, id), Disposition::Kept);
    }
    assert!(streams.pass_close(HANDLE, PID, b"close"));
    assert!(streams.next_free().is_none());
    let mut come = vec![0; written];
    let reader = std::thread::spawn(move || peer.read_exact(&mut come).map(|()| (come, peer)));
    let mut passed = Vec::new();
    while passed.len() < 4 {
        stream_updates(&streams);
        let Some(waiting) = streams.next_free() else {
            continue;
        };
        passed.push(waiting.id);
        if waiting.payload == b"close" {
            assert!(!streams.pass_close(HANDLE, PID, &waiting.payload));
            break;
        }
        assert_eq!(ask(&streams, HandleOp::Write, waiting.id), Disposition::Forward);
        if passed.len() == 1 {
            // New requests queue behind the deferred ones.
            assert_eq!(ask(&streams, HandleOp::Write, 62), Disposition::Kept);
        }
    }
    assert_eq!(passed, [60, 61, 0]);
    let (come, _peer) = reader.join().unwrap().unwrap();
    assert!(come.iter().all(|&byte| byte == 3));
}

#[test]
fn next_call_reports_the_connection_error() {
    let (guest, peer) = pair();
    rustix::net::sockopt::set_socket_send_buffer_size(&guest, 4096).unwrap();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    stream_updates(&streams);
    fill(&streams, &guest);
    assert_eq!(ask(&streams, HandleOp::Write, 60), Disposition::Kept);
    // Reset the connection with data in flight.
    rustix::net::sockopt::set_socket_linger(&peer, Some(std::time::Duration::ZERO)).unwrap();
    drop(peer);
    while !is_clear(&streams) {
        stream_updates(&streams);
    }
    assert_eq!(streams.next_free().map(|waiting| waiting.id), Some(60));
    let errno = match ask(&streams, HandleOp::Write, 60) {
        Disposition::Failed(errno) => Some(errno),
        _ => guest.take_error().unwrap().and_then(|error| Errno::of(&error)),
    };
    assert_eq!(errno, Some(Errno::ECONNRESET));
}

#[test]
fn no_write_behind_to_a_guest_without_read_ahead() {
    let (guest, peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    assert!(only(&stream_updates(&streams)).head.limit.get() > 0);
    // Another guest acquires the other end, under a different handle.
    streams.connected(OTHER_PID, HANDLE + 1, peer.local_addr().ok(), false);
    assert_eq!(only(&stream_updates(&streams)).head.limit.get(), 0);
    drop(peer);
}

#[test]
fn connection_closes_with_its_last_holder() {
    let (guest, mut peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    drop(guest);
    peer.set_read_timeout(Some(std::time::Duration::from_millis(20)))
        .unwrap();
    let is_open = |peer: &mut TcpStream| peer.read(&mut [0]).is_err();
    streams.forking(PID, 5);
    streams.left(PID);
    assert!(is_open(&mut peer));
    streams.forked(5, Some(OTHER_PID));
    streams.hold(HANDLE, Holder::Agent);
    assert!(!streams.pass_close(HANDLE, OTHER_PID, b""));
    assert!(is_open(&mut peer) && !streams.is_empty());
    streams.remove_holder(HANDLE, Holder::Agent);
    // Another test's child also holds the socket until it calls `execve`.
    peer.set_read_timeout(Some(std::time::Duration::from_secs(20)))
        .unwrap();
    assert!(!is_open(&mut peer) && streams.is_empty());
    assert_eq!(stream_updates(&streams), []);
}

#[test]
fn lingering_connection_does_not_block_others() {
    let (guest, peer) = pair();
    let time = std::time::Duration::from_secs(100);
    rustix::net::sockopt::set_socket_linger(&guest, Some(time)).unwrap();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    // Write more than the peer, which is not reading, can buffer.
    guest.set_nonblocking(true).unwrap();
    while (&guest).write(&[0; 65536]).is_ok() {}
    drop(guest);
    let start = std::time::Instant::now();
    streams.left(PID);
    assert!(start.elapsed() < time / 2);
    assert!(streams.is_empty());
    // Closing the peer is not enough: another test's child could hold both ends and linger in `execve`.
    std::io::copy(&mut &peer, &mut std::io::sink()).unwrap();
}

#[test]
fn input_seen_before_its_event_is_reported_once() {
    let (guest, mut peer) = pair();
    let mut flow = Flow::new(guest.try_clone().unwrap().into(), guest.peer_addr().ok(), true);
    let mut stream_updates = |happened| {
        let (mut payload, mut scratch) = (Vec::new(), Vec::new());
        let mut notes = UpdateBuffer {
            payload: &mut payload,
            budget: 1000,
            scratch: &mut scratch,
        };
        let guests = Guests {
            has_pending_events: &|| false,
            is_limited: &|| false,
        };
        flow.write_update(HANDLE, 0, happened, &guests, &mut notes);
        let news = decode(&payload).unwrap();
        let stream_updates = news
            .iter()
            .map(|news| (news.head.flags.get(), news.data.to_vec()));
        stream_updates.collect::<Vec<_>>()
    };
    let arrive = |peer: &mut TcpStream, total| {
        peer.write_all(b"abc").unwrap();
        while guest.peek(&mut [0; 99]).unwrap() < total {}
    };
    assert_eq!(stream_updates(false), [(FULL_STATE, Vec::new())]);
    arrive(&mut peer, 3);
    assert_eq!(stream_updates(false), [(EVENT, b"abc".to_vec())]);
    assert_eq!(stream_updates(true), []);
    // This also holds if unread data is already present.
    arrive(&mut peer, 6);
    assert_eq!(stream_updates(false), [(EVENT, b"abc".to_vec())]);
    assert_eq!(stream_updates(true), []);
    arrive(&mut peer, 9);
    assert_eq!(stream_updates(true), [(EVENT, b"abc".to_vec())]);
    peer.shutdown(std::net::Shutdown::Write).unwrap();
    await_hang_up(&guest);
    assert_eq!(stream_updates(true).len(), 1);
    assert_eq!(stream_updates(true), []);
}

#[test]
fn lingering_close_does_not_block() {
    let (guest, _peer) = pair();
    let linger = std::time::Duration::from_secs(100);
    rustix::net::sockopt::set_socket_linger(&guest, Some(linger)).unwrap();
    guest.set_nonblocking(true).unwrap();
    while (&guest).write(&[0; 65536]).is_ok() {}

    let start = std::time::Instant::now();
    Box::new(Flow::new(guest.into(), None, true)).close();
    assert!(start.elapsed() < linger / 2);
}

#[test]
fn reads_that_race_an_invalidation_are_consumed() {
    let (guest, mut peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    peer.write_all(b"abcdef").unwrap();
    assert_eq!(only(&stream_updates(&streams)).data, b"abcdef");
    drop(peer);
    await_hang_up(&guest);
    guest.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(only(&stream_updates(&streams)).head.flags.get(), UNKNOWN);
    // This report was in flight when the invalidation was sent.
    assert!(!streams.consume(HANDLE, 2));
    assert_eq!(ask(&streams, HandleOp::Read, 90), Disposition::Forward);
    let mut rest = [0; 10];
    assert_eq!((&guest).read(&mut rest).unwrap(), 4);
    assert_eq!(&rest[..4], b"cdef");
}

#[test]
fn unused_readahead_is_eventually_withheld() {
    use afield_link::streams::WITHHELD;
    let (guest, mut peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    peer.write_all(&[1; 50_000]).unwrap();
    let mut bytes = 0;
    for id in 100..400 {
        let payload = stream_updates(&streams);
        let news = only(&payload);
        bytes += news.data.len();
        assert_eq!(
            news.data.is_empty(),
            news.head.flags.get() & (WITHHELD | MORE) == WITHHELD | MORE
        );
        assert_eq!(news.head.ready.get(), IN | OUT);
        assert_eq!(ask(&streams, HandleOp::Poll, id), Disposition::Forward);
        streams.answered(id);
    }
    assert!((WINDOW_BYTES / 2..WINDOW_BYTES).contains(&bytes), "{bytes}");
}

#[test]
fn deferred_updates_are_not_lost() {
    let (guest, mut peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    // Another thread is writing to the link.
    let busy = || Ok::<_, ()>(false);
    assert_eq!(streams.send_updates(busy), Ok(true));
    let mut payload = Vec::new();
    let mut tell = || {
        streams.write_updates(&mut payload, None);
        Ok::<_, ()>(true)
    };
    assert_eq!(streams.send_updates(&mut tell), Ok(false));
    let count = 3 * LOW_WATER_BYTES;
    let writer = std::thread::spawn(move || peer.write_all(&vec![1; count]).map(|()| peer));
    let mut come = 0;
    let start = std::time::Instant::now();
    while come < count {
        // In each round, only the second attempt finds the link free.
        assert_eq!(streams.send_updates(busy), Ok(true));
        assert!(streams.is_unfinished());
        let mut payload = Vec::new();
        streams.write_updates(&mut payload, None);
        let news: usize = decode(&payload).unwrap().iter().map(|news| news.data.len()).sum();
        come += news;
        if news > 0 {
            let tells = streams.consume(HANDLE, news as u64);
            assert!(streams.is_unfinished() >= tells);
        }
        assert!(start.elapsed().as_secs() < 20, "{come}");
    }
    drop(writer.join().unwrap().unwrap());
}

#[test]
fn passing_a_stream_invalidates_it() {
    let (guest, mut peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    stream_updates(&streams);
    streams.give_away(HANDLE);
    assert_eq!(only(&stream_updates(&streams)).head.flags.get(), UNKNOWN);
    peer.write_all(b"x").unwrap();
    assert_eq!(only(&stream_updates(&streams)).head.flags.get(), UNKNOWN);
    assert_eq!(stream_updates(&streams), []);
}

#[test]
fn urgent_data_disables_updates() {
    let (guest, peer) = pair();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    stream_updates(&streams);
    rustix::net::send(&peer, b"!", rustix::net::SendFlags::OOB).unwrap();
    assert_eq!(only(&stream_updates(&streams)).head.flags.get(), UNKNOWN);
    // The urgent mark remains after the byte is read, and the kernel's count of readable bytes stops there.
    rustix::net::recv(&guest, &mut [0; 1][..], rustix::net::RecvFlags::OOB).unwrap();
    (&peer).write_all(b"behind it").unwrap();
    assert_eq!(ask(&streams, HandleOp::Poll, 60), Disposition::Forward);
    streams.answered(60);
    assert_eq!(only(&stream_updates(&streams)).head.flags.get(), UNKNOWN);
}

/// Checks that socket data cannot overtake the cache invalidation for an earlier file change. A peer may
/// change a file and then send data, just as home is collecting invalidations for the node. Home must leave
/// that data for its next message.
#[test]
fn update_precedes_change_notification() {
    let (guest, peer) = pair();
    let streams = Arc::new(Streams::new().unwrap());
    begin(&streams, &guest);
    stream_updates(&streams);
    let mut news = PiggybackFrames::default();
    streams.piggyback(&mut news, |_| {
        (&peer).write_all(b"changed").unwrap();
        while guest.peek(&mut [0; 7]).unwrap() < 7 {}
    });
    assert!(news.streams.is_empty());
    let payload = stream_updates(&streams);
    assert_eq!(only(&payload).data, b"changed");
}
