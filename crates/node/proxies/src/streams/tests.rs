//! Tests the node's read-ahead buffering and write flow control for sockets and pipes at home, using
//! simulated messages from home.

use std::sync::atomic::Ordering;

use afield_link::streams::{EVENT, FULL_STATE, LOOPBACK, WINDOW_BYTES};

use super::flow::*;
use super::*;

fn news(after: u64, flags: u32, ready: i16, data: &[u8]) -> Vec<u8> {
    let head = streams::Head {
        handle: 1.into(),
        after: after.into(),
        limit: 20_000.into(),
        ready: (ready as u32).into(),
        flags: flags.into(),
        ..streams::Head::default()
    };
    let mut payload = Vec::new();
    streams::encode(&mut payload, head, data);
    payload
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
    let ask = |id| flow.state.lock().begin(id);
    ask(5);
    // These updates crossed the request in flight.
    assert!(!hear(
        &mut flow.state.lock(),
        &news(4, FULL_STATE, libc::POLLOUT, b"")
    ));
    assert!(!hear(
        &mut flow.state.lock(),
        &news(4, FULL_STATE, libc::POLLOUT, b"")
    ));
    assert!(!hear(&mut flow.state.lock(), &news(5, 0, libc::POLLOUT, b"")));
    assert!(hear(
        &mut flow.state.lock(),
        &news(5, FULL_STATE, libc::POLLOUT, b"")
    ));
    assert!(streams.may_write(1, 1000));
    assert!(hear(
        &mut flow.state.lock(),
        &news(5, 0, libc::POLLIN | libc::POLLOUT, b"abc")
    ));
    assert_eq!(flow.state.lock().ahead.take(3, true), b"abc");
    ask(6);
    assert!(!streams.may_write(1, 1));
    assert_eq!(flow.state.lock().ahead.length, 0);
    ask(7);
    assert!(!hear(
        &mut flow.state.lock(),
        &news(6, FULL_STATE, libc::POLLOUT, b"")
    ));
    // Pollers already know this readiness, so only a new event wakes them.
    assert!(!hear(
        &mut flow.state.lock(),
        &news(7, FULL_STATE, libc::POLLOUT, b"")
    ));
    assert!(hear(&mut flow.state.lock(), &news(7, EVENT, libc::POLLOUT, b"")));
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
fn an_update_that_crosses_the_peers_close_does_not_hide_it() {
    let streams = Streams::default();
    streams.opened(1);
    let flow = streams.flow(1).unwrap();
    let update = |after, flags, ready| hear(&mut flow.state.lock(), &news(after, flags, ready, b""));
    let ready = || streams.ready(1, IN | OUT, None);
    update(0, FULL_STATE | LOOPBACK, libc::POLLOUT);
    flow.state.lock().note_peer_closed();

    // Home no longer names the peer, but the deputy has yet to close it.
    update(0, 0, libc::POLLOUT);
    assert_eq!(ready(), None);

    // Another process has kept it open.
    flow.state.lock().begin(5);
    update(5, FULL_STATE, libc::POLLOUT);
    assert_eq!(ready(), Some(OUT));

    // An end that has arrived needs no request.
    flow.state.lock().note_peer_closed();
    update(5, EVENT, libc::POLLIN | libc::POLLOUT | libc::POLLRDHUP);
    assert_eq!(ready(), Some(IN | OUT | libc::POLLRDHUP as u32));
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
    let most = (AHEAD_BYTES_MAX.get() / WINDOW_BYTES) as u64;
    for handle in 0..=most {
        streams.opened(handle);
        let flow = streams.flow(handle).unwrap();
        let mut state = flow.state.lock();
        assert!(hear(&mut state, &news(0, FULL_STATE, libc::POLLIN, &much)));
        assert_eq!(state.is_valid, handle < most);
    }
    assert_eq!(waiting(&streams), AHEAD_BYTES_MAX.get());
    streams.flow(0).unwrap().state.lock().ahead.take(10, true);
    assert_eq!(waiting(&streams), AHEAD_BYTES_MAX.get());
    streams.flow(0).unwrap().state.lock().ahead.take(10, false);
    assert_eq!(waiting(&streams), AHEAD_BYTES_MAX.get() - 10);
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
