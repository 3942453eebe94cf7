//! Keepalive and round-trip time measurement.
//!
//! A ping's number is its sender's wall clock, so that the peer can tell that time even during an outage.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Limits, Time};

/// Number of pings sent in quick succession on a new connection. On a busy machine most samples include
/// scheduling delay, so finding the minimum round-trip time takes many.
const FIRST_PINGS: u64 = 50;

/// Delay between a pong and the next ping on a new connection. The first pings are sent in quick succession
/// to measure the round-trip time.
const FIRST_PAUSE: Duration = Duration::from_millis(20);

/// Number of the peer's pings from which its clock is estimated. A connection that stalls delays fewer than these.
const CLOCK_SAMPLES: usize = 8;

/// Keepalive state of a connection. Any received byte counts as a sign of life; prolonged silence ends the
/// connection.
#[derive(Debug)]
pub struct Keepalive {
    interval: Duration,
    silence: Duration,
    /// The time at which data last arrived from the peer.
    last_received: Time,
    /// When the next ping is due.
    ping_next: Time,
    /// Number and send time of the outstanding ping.
    outstanding_ping: Option<(u64, Time)>,
    pub number_next: u64,
    /// The numbers of the peer's latest pings, and when they arrived.
    peer_pings: VecDeque<(u64, Time)>,
    /// The link's round-trip time, smoothed as in TCP (gain 1/8). After a reconnection, `smoothed` and the
    /// minimum, `least`, keep their old values until the first new measurement.
    smoothed: Option<Duration>,
    least: Option<Duration>,
    /// Number of round-trip samples on this connection.
    count: u64,
}

/// The action that a connection's keepalive timers require: none, sending a ping, or dropping the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// No action is due.
    Nothing,
    /// Send a ping with this number.
    Ping(u64),
    /// The peer has been silent for too long.
    Lost,
}

impl Keepalive {
    pub fn new(limits: &Limits) -> Self {
        Self {
            interval: limits.ping_interval,
            silence: limits.silence_max,
            last_received: Time::ZERO,
            ping_next: Time::ZERO,
            outstanding_ping: None,
            number_next: 1,
            peer_pings: VecDeque::new(),
            smoothed: None,
            least: None,
            count: 0,
        }
    }

    /// Resets the timers for a new connection.
    pub fn start(&mut self, now: Time) {
        self.restart_timers(now);
        // The new connection may take a different route.
        self.count = 0;
    }

    /// Makes a ping due, and forgets the silence so far.
    pub fn restart_timers(&mut self, now: Time) {
        self.last_received = now;
        self.ping_next = now;
        self.outstanding_ping = None;
    }

    /// Records that data arrived from the peer.
    pub fn record_input(&mut self, now: Time) {
        self.last_received = now;
    }

    /// Returns the time since data last arrived.
    pub fn silent(&self, now: Time) -> Duration {
        now.saturating_sub(self.last_received)
    }

    pub fn handle_ping(&mut self, number: u64, now: Time) {
        self.peer_pings.push_front((number, now));
        self.peer_pings.truncate(CLOCK_SAMPLES);
    }

    /// Returns the peer's wall clock, less the delay of its fastest recent ping.
    pub fn peer_wall_ms(&self, now: Time) -> Option<u64> {
        let advanced = |(sent_ms, arrived): &(u64, Time)| {
            sent_ms.saturating_add(now.saturating_sub(*arrived).as_millis() as u64)
        };
        self.peer_pings.iter().map(advanced).max()
    }

    /// Updates the round-trip time estimates when the peer answers a ping. The answer is ignored unless
    /// `number` matches the outstanding ping on the current connection. Returns the sample.
    pub fn handle_pong(&mut self, number: u64, now: Time) -> Option<Duration> {
        let (_, sent) = self.outstanding_ping.take_if(|(waiting, _)| *waiting == number)?;
        let trip = now.saturating_sub(sent);
        let before = self.round_trip().filter(|_| self.count > 0);
        let (smoothed, least) = before.map_or((trip, trip), |(smoothed, least)| {
            ((smoothed * 7 + trip) / 8, least.min(trip))
        });
        (self.smoothed, self.least) = (Some(smoothed), Some(least));
        self.count += 1;
        if self.count < FIRST_PINGS {
            self.ping_next = self.ping_next.min(now + FIRST_PAUSE);
        }
        Some(trip)
    }

    /// Returns the keepalive action that is due at `now`.
    pub fn due(&mut self, now: Time) -> Due {
        if now >= self.last_received + self.silence {
            return Due::Lost;
        }
        if now < self.ping_next {
            return Due::Nothing;
        }
        self.ping_next = now + self.interval;
        let number = self.number_next;
        self.number_next += 1;
        // This abandons any unanswered ping, which only loses a sample.
        self.outstanding_ping = Some((number, now));
        Due::Ping(number)
    }

    /// Returns the time of the next ping or timeout.
    pub fn next(&self) -> Time {
        self.ping_next.min(self.last_received + self.silence)
    }

    /// Returns the link's smoothed and minimum round-trip times, or `None` before the first measurement.
    pub fn round_trip(&self) -> Option<(Duration, Duration)> {
        self.smoothed.zip(self.least)
    }

    /// Returns the number of round-trip samples on this connection.
    pub fn count(&self) -> u64 {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_ping_does_not_set_the_peers_clock_back() {
        let mut pulse = Keepalive::new(&Limits::default());
        pulse.handle_ping(50_000, Duration::from_secs(1));
        pulse.handle_ping(52_000, Duration::from_secs(7));
        assert_eq!(pulse.peer_wall_ms(Duration::from_secs(8)), Some(57_000));
    }

    #[test]
    fn rtt_is_smoothed_and_silence_times_out() {
        let limits = Limits::default();
        let mut pulse = Keepalive::new(&limits);
        let mut now = Duration::from_secs(9);
        pulse.start(now);
        for (number, trip) in [(1, 80), (2, 160)] {
            assert_eq!(pulse.due(now), Due::Ping(number));
            assert_eq!(pulse.due(now), Due::Nothing);
            let answer = now + Duration::from_millis(trip);
            pulse.handle_pong(number + 7, answer);
            pulse.handle_pong(number, answer);
            pulse.record_input(answer);
            now = pulse.next();
        }
        let millis = Duration::from_millis;
        assert_eq!(pulse.round_trip(), Some((millis(90), millis(80))));
        // A new connection may take a different route.
        pulse.start(now);
        assert_eq!(pulse.round_trip(), Some((millis(90), millis(80))));
        assert_eq!(pulse.due(now), Due::Ping(3));
        pulse.handle_pong(3, now + millis(300));
        assert_eq!(pulse.round_trip(), Some((millis(300), millis(300))));
        assert_eq!(pulse.count(), 1);
        now += millis(300);
        pulse.record_input(now);
        now += limits.silence_max;
        assert_eq!(pulse.due(now), Due::Lost);
    }
}
