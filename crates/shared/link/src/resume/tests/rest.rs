//! Tests of a link whose keepalive is suspended.

use std::time::Duration;

use super::super::proof::ConnectionParameters;
use super::super::{Class, Core, Limits, ProtocolError, Time, Timeout};
use crate::frame::Kind;

const HOUR: Duration = Duration::from_hours(1);

fn end(allows_rest: bool) -> Core {
    let limits = Limits {
        allows_rest,
        grace: 100 * HOUR,
        ..Limits::default()
    };
    let agreed = ConnectionParameters {
        epoch: 1,
        received: 0,
        window: limits.window_bytes as u64,
    };
    let mut core = Core::new(limits, Time::ZERO);
    assert!(core.up(Time::ZERO, &agreed).unwrap());
    core
}

/// Runs the timers of `from`, and delivers its output. Returns the number of bytes.
fn pass(from: &mut Core, to: &mut Core, now: Time) -> Result<usize, ProtocolError> {
    assert_eq!(from.handle_timeout(now), Timeout::Nothing);
    let bytes: Vec<u8> = from.transmit().iter().flat_map(|slice| slice.to_vec()).collect();
    from.transmitted(bytes.len());
    to.receive(now, &bytes).map(|()| bytes.len())
}

/// Returns home and a node that rest for ten hours. A ping of the node has crossed home's request.
fn resting() -> (Core, Core) {
    let (mut home, mut node) = (end(false), end(true));
    home.rest(Time::ZERO, 10 * HOUR);
    assert!(pass(&mut node, &mut home, Time::ZERO).unwrap() > 0);
    pass(&mut home, &mut node, Time::ZERO).unwrap();
    assert!(home.is_resting() && node.is_resting());
    (home, node)
}

#[test]
fn a_resting_link_carries_only_frames_until_home_wakes_it() {
    let (mut home, mut node) = resting();
    assert_eq!(pass(&mut home, &mut node, HOUR), Ok(0));
    assert_eq!(pass(&mut node, &mut home, HOUR), Ok(0));
    assert_eq!(
        (node.silent(2 * HOUR), node.next_timeout()),
        (Time::ZERO, Some(10 * HOUR))
    );

    home.send(Class::Ordered, Kind::Call, 7, &[]).unwrap();
    pass(&mut home, &mut node, 2 * HOUR).unwrap();
    assert_eq!(node.next_frame().unwrap().id, 7);
    assert!(node.is_resting());

    let count = home.round_trip_count();
    home.wake(3 * HOUR);
    pass(&mut home, &mut node, 3 * HOUR).unwrap();
    pass(&mut node, &mut home, 3 * HOUR).unwrap();
    assert_eq!(home.round_trip_count(), count + 1);
    assert_eq!(node.handle_timeout(4 * HOUR), Timeout::Lost);
}

#[test]
fn a_rest_that_follows_a_waking_ping_holds() {
    let (mut home, mut node) = resting();
    home.wake(HOUR);
    home.handle_timeout(HOUR);
    home.rest(HOUR, HOUR);
    pass(&mut home, &mut node, HOUR).unwrap();
    assert_eq!(node.next_timeout(), Some(2 * HOUR));
}

#[test]
fn a_rest_ends_the_session_in_time_with_or_without_a_connection() {
    let (mut home, mut node) = resting();
    home.down(HOUR);
    for core in [&mut home, &mut node] {
        assert_eq!(core.next_timeout(), Some(10 * HOUR));
        assert_eq!(core.handle_timeout(10 * HOUR), Timeout::Dead);
    }
}

#[test]
fn a_rest_needs_the_peers_consent() {
    let (mut asking, mut other) = (end(false), end(false));
    asking.rest(Time::ZERO, Duration::MAX);
    assert!(matches!(
        pass(&mut asking, &mut other, Time::ZERO),
        Err(ProtocolError::Record(_))
    ));
}
