//! Tests a guest's socket whose peer has stopped reading. The send buffer is full, so home must buffer
//! further writes itself.

use std::time::Duration;

use afield_abi::syscalls::nr;
use afield_link::frame::Kind;
use afield_link::wire::CallHeader;
use afield_linux::Errno;
use rustix::net::sockopt;

use super::*;

fn full() -> (TcpStream, TcpStream, Streams, usize) {
    let (guest, peer) = pair();
    rustix::net::sockopt::set_socket_send_buffer_size(&guest, 4096).unwrap();
    let streams = Streams::new().unwrap();
    begin(&streams, &guest);
    stream_updates(&streams);
    let written = fill(&streams, &guest);
    (guest, peer, streams, written)
}

fn call(streams: &Streams, id: u64, number: u32, argument: i32) -> Disposition {
    let header = CallHeader {
        pid: PID.into(),
        tid: PID.into(),
        number: number.into(),
        buffers: 0.into(),
        arguments: [HANDLE, argument as u64, 0, 0, 0, 0].map(Into::into),
        result: 0.into(),
        context: Default::default(),
    };
    streams.pass_call(&header, id, header.as_bytes())
}

/// Reads from `peer` until EOF and returns the byte count.
fn read(mut peer: TcpStream, streams: &Streams) -> usize {
    let reader = std::thread::spawn(move || peer.read_to_end(&mut Vec::new()));
    while !reader.is_finished() {
        stream_updates(streams);
    }
    reader.join().unwrap().unwrap()
}

#[test]
fn input_is_delivered_while_output_is_full() {
    let (guest, mut peer, streams, _) = full();
    stream_updates(&streams);
    peer.write_all(b"read me first").unwrap();
    let payload = stream_updates(&streams);
    let news = only(&payload);
    assert_eq!(news.data, b"read me first");
    assert_eq!(news.head.flags.get() & UNKNOWN, 0);
    assert_eq!(news.head.ready.get(), IN);
    for (id, op) in [HandleOp::Read, HandleOp::Receive, HandleOp::Poll, HandleOp::Ioctl]
        .into_iter()
        .enumerate()
    {
        assert_eq!(ask(&streams, op, 60 + id as u64), Disposition::Forward);
    }
    assert_eq!(
        call(&streams, 70, nr::GETSOCKOPT, libc::SOL_SOCKET),
        Disposition::Forward
    );
    assert_eq!(
        call(&streams, 71, nr::SETSOCKOPT, libc::SOL_TCP),
        Disposition::Forward
    );
    assert_eq!(
        call(&streams, 72, nr::SHUTDOWN, libc::SHUT_RD),
        Disposition::Forward
    );
    drop(guest);
}

#[test]
fn nonblocking_write_writes_nothing() {
    let (_guest, _peer, streams, _) = full();
    let mut header = operation(HandleOp::Write, libc::O_NONBLOCK);
    let write = streams.pass_operation(HandleOp::Write, &header, 60, header.as_bytes());
    assert_eq!(write, Disposition::Failed(Errno::EAGAIN));
    header = operation(HandleOp::Send, 0);
    header.argument = (libc::MSG_DONTWAIT as u64).into();
    let send = streams.pass_operation(HandleOp::Send, &header, 61, header.as_bytes());
    assert_eq!(send, Disposition::Failed(Errno::EAGAIN));
}

#[test]
fn interrupt_ends_a_blocked_write() {
    let (_guest, _peer, streams, _) = full();
    for id in [60, 61] {
        assert_eq!(ask(&streams, HandleOp::Write, id), Disposition::Kept);
    }
    assert_eq!(streams.cancel(60), Some(Cancelled::Deferred(Kind::Handle)));
    assert_eq!(streams.cancel(60), None);
    assert_eq!(streams.cancel(61), Some(Cancelled::Deferred(Kind::Handle)));
}

#[test]
fn eof_follows_buffered_data() {
    let (guest, peer, streams, written) = full();
    assert_eq!(ask(&streams, HandleOp::Write, 60), Disposition::Kept);
    let Disposition::Ended(writers) = call(&streams, 61, nr::SHUTDOWN, libc::SHUT_WR) else {
        panic!("it waits");
    };
    assert_eq!(writers.iter().map(|writer| writer.id).collect::<Vec<_>>(), [60]);
    assert_eq!(
        ask(&streams, HandleOp::Write, 62),
        Disposition::Failed(Errno::EPIPE)
    );
    assert!(streams.pass_close(HANDLE, PID, b"close"));
    drop(guest);
    assert_eq!(read(peer, &streams), written);
}

#[test]
fn stalled_peer_times_out() {
    let (guest, _peer, streams, _) = full();
    assert!(streams.pass_close(HANDLE, PID, b"close"));
    assert_ne!(sockopt::tcp_user_timeout(&guest), Ok(0));
}

#[test]
fn abort_discards_buffered_data() {
    let (guest, mut peer, streams, written) = full();
    sockopt::set_socket_linger(&guest, Some(Duration::ZERO)).unwrap();
    assert!(!streams.pass_close(HANDLE, PID, b"close"));
    drop(guest);
    let mut come = Vec::new();
    let error = peer.read_to_end(&mut come).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    assert!(come.len() < written);
}
