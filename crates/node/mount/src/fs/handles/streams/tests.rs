//! Tests the node's read-ahead buffering and write flow control for sockets and pipes at home, using
//! simulated messages from home.

use std::sync::atomic::Ordering;

use afield_link::streams::{DIRECT, EVENT, FULL_STATE, WINDOW_BYTES};

use super::flow::*;
use super::*;

const OUT: u32 = libc::POLLOUT as u32;

fn news(after: u64, flags: u32, ready: i16, data: &[u8]) -> Vec<u8> {
    let head = streams::Head {
        handle: 1.into(),
        after: after.into(),
        limit: 20_000.into(),
        ready: (ready as u32).into(),
        flags: flags.into(),
        length: 0.into(),
    };
    let mut payload = Vec::new();
    streams::encode(&mut payload, head, data);
    payload
}

#[test]
fn input_is_read_directly_from_the_connection() {
    use std::io::Write;
    let streams = Streams::default();
    streams.opened(1);
    let flow = streams.flow(1).unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut peer = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (guest, _) = listener.accept().unwrap();
    let ready = libc::POLLIN | libc::POLLOUT;
    let come = |count: u64, flags| news(0, DIRECT | flags, ready, &count.to_le_bytes());
    // Without the socket, reads must go to home.
    assert!(hear(&mut lock(&flow.state), &come(5, FULL_STATE)));
    assert!(!lock(&flow.state).is_valid);
    let copy = || std::os::fd::OwnedFd::from(guest.try_clone().unwrap());
    streams.take_over(vec![(1, copy()), (2, copy())]);
    assert!(hear(&mut lock(&flow.state), &come(0, FULL_STATE)));
    peer.write_all(b"hello").unwrap();
    guest.peek(&mut [0; 5]).unwrap();
    // Only bytes that home has announced are read.
    assert_eq!(lock(&flow.state).available(), 0);
    assert!(hear(&mut lock(&flow.state), &come(4, EVENT)));
    let take = |count, how: ReadOptions, wanted: &[u8], result| {
        let connection = lock(&flow.state)
            .direct
            .as_ref()
            .map(|here| Arc::clone(&here.connection));
        streams.take(&flow, &connection.unwrap(), (count, how), |bytes| {
            assert_eq!(bytes, wanted);
            result
        })
    };
    let how = ReadOptions::default();
    let (stays, all) = (
        ReadOptions { peek: true, ..how },
        ReadOptions { all: true, ..how },
    );
    assert_eq!(take(3, stays, b"hel", Ok(())), Read::Some(3));
    assert_eq!(take(3, all, b"hel", Ok(())), Read::Some(3));
    assert_eq!(lock(&flow.state).available(), 1);
    assert_eq!(take(1, how, b"l", Ok(())), Read::Some(1));
    let (there, left) = {
        let state = lock(&flow.state);
        (state.available(), state.ready)
    };
    assert_eq!((there, left), (0, OUT));
    // Data stays in the socket if copying it to the reader fails.
    assert!(hear(&mut lock(&flow.state), &come(5, EVENT)));
    assert_eq!(take(1, how, b"o", Err(libc::EFAULT)), Read::Forward);
    assert!(!lock(&flow.state).is_valid);
    assert_eq!(guest.peek(&mut [0; 5]).unwrap(), 1);
    // End of file counts as one byte.
    drop(peer);
    hear(&mut lock(&flow.state), &come(2, FULL_STATE));
    assert_eq!(take(2, all, b"", Ok(())), Read::Forward);
    assert!(!lock(&flow.state).is_valid);
    hear(&mut lock(&flow.state), &come(2, FULL_STATE));
    assert_eq!(take(2, how, b"o", Ok(())), Read::Some(1));
    assert!(lock(&flow.state).is_valid);
    assert_eq!(take(1, how, b"", Ok(())), Read::Forward);
    assert!(!lock(&flow.state).is_valid);
    // Inline data is rejected while the session holds the socket.
    assert!(hear(&mut lock(&flow.state), &news(0, FULL_STATE, ready, b"o")));
    assert!(!lock(&flow.state).is_valid);
}

fn hear(state: &mut State, payload: &[u8]) -> bool {
    streams::decode(payload)
        .unwrap()
        .iter()
        .any(|news| state.apply_update(news))
}

#[test]
fn request_invalidates_cached_state() {
    let streams = Streams::default();
    streams.opened(1);
    let flow = streams.flow(1).unwrap();
    let ask = |id| lock(&flow.state).begin(id);
    ask(5);
    // These updates crossed the request in flight.
    assert!(!hear(
        &mut lock(&flow.state),
        &news(4, FULL_STATE, libc::POLLOUT, b"")
    ));
    assert!(!hear(
        &mut lock(&flow.state),
        &news(4, FULL_STATE, libc::POLLOUT, b"")
    ));
    assert!(!hear(&mut lock(&flow.state), &news(5, 0, libc::POLLOUT, b"")));
    assert!(hear(
        &mut lock(&flow.state),
        &news(5, FULL_STATE, libc::POLLOUT, b"")
    ));
    assert!(streams.may_write(1, 1000));
    assert!(hear(
        &mut lock(&flow.state),
        &news(5, 0, libc::POLLIN | libc::POLLOUT, b"abc")
    ));
    assert_eq!(lock(&flow.state).ahead.take(3, true), b"abc");
    ask(6);
    assert!(!streams.may_write(1, 1));
    assert_eq!(lock(&flow.state).ahead.length, 0);
    ask(7);
    assert!(!hear(
        &mut lock(&flow.state),
        &news(6, FULL_STATE, libc::POLLOUT, b"")
    ));
    // Pollers already know this readiness, so only a new event wakes them.
    assert!(!hear(
        &mut lock(&flow.state),
        &news(7, FULL_STATE, libc::POLLOUT, b"")
    ));
    assert!(hear(&mut lock(&flow.state), &news(7, EVENT, libc::POLLOUT, b"")));
}

#[test]
fn an_edge_that_crosses_a_request_wakes_pollers() {
    let mut state = State::default();
    hear(&mut state, &news(4, FULL_STATE, libc::POLLOUT, b""));
    state.begin(5);
    let arrival = news(4, EVENT, libc::POLLIN | libc::POLLOUT, b"abc");
    assert!(hear(&mut state, &arrival));
    assert!(!state.is_valid && state.ahead.length == 0);
}

#[test]
fn credit_is_not_spent_twice() {
    let mut state = State::default();
    assert!(!state.has_capacity(1));
    assert!(hear(&mut state, &news(0, FULL_STATE, libc::POLLOUT, b"")));
    for _ in 0..2 {
        assert!(state.has_capacity(1000));
        state.spent += state.cost(1000);
    }
    assert!(!state.has_capacity(10_000));
    // The credit limit is absolute, not incremental.
    hear(&mut state, &news(0, 0, libc::POLLOUT, b""));
    assert!(!state.has_capacity(10_000));
    hear(&mut state, &news(0, 0, libc::POLLOUT | libc::POLLRDHUP, b""));
    assert!(!state.has_capacity(1));
}

#[test]
fn window_is_the_upper_bound() {
    let mut state = State::default();
    let much = vec![0; WINDOW_BYTES];
    assert!(hear(&mut state, &news(0, FULL_STATE, libc::POLLIN, &much)));
    assert!(state.is_valid);
    assert!(hear(&mut state, &news(0, 0, libc::POLLIN, b"1")));
    assert!(!state.is_valid && state.ahead.length == 0);
}

#[test]
fn total_buffered_data_is_bounded() {
    let streams = Streams::default();
    let waiting = |streams: &Streams| streams.waiting.load(Ordering::Relaxed);
    let much = vec![0; WINDOW_BYTES];
    let most = (AHEAD_BYTES_MAX / WINDOW_BYTES) as u64;
    for handle in 0..=most {
        streams.opened(handle);
        let flow = streams.flow(handle).unwrap();
        let mut state = lock(&flow.state);
        assert!(hear(&mut state, &news(0, FULL_STATE, libc::POLLIN, &much)));
        assert_eq!(state.is_valid, handle < most);
    }
    assert_eq!(waiting(&streams), AHEAD_BYTES_MAX);
    lock(&streams.flow(0).unwrap().state).ahead.take(10, true);
    assert_eq!(waiting(&streams), AHEAD_BYTES_MAX);
    lock(&streams.flow(0).unwrap().state).ahead.take(10, false);
    assert_eq!(waiting(&streams), AHEAD_BYTES_MAX - 10);
    for handle in 0..=most {
        streams.closed(handle);
    }
    assert_eq!(waiting(&streams), 0);
}

#[test]
fn pieces_are_one_stream() {
    let mut come = ReadaheadBuffer::default();
    for piece in [&b"abc"[..], b"", b"de", b"fghij"] {
        come.push(piece);
    }
    assert_eq!((come.take(4, true), come.length), (b"abcd".to_vec(), 10));
    assert_eq!((come.take(4, false), come.length), (b"abcd".to_vec(), 6));
    assert_eq!(come.take(1, false), b"e");
    assert_eq!(come.take(2, true), b"fg");
    assert_eq!((come.take(5, false), come.length), (b"fghij".to_vec(), 0));
    assert_eq!(come.take(0, false), b"");
}
