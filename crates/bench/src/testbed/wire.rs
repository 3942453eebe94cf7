//! A simulated network link that delays, paces and counts the IP packets between two TUN devices.
//!
//! Unlike a TCP relay, it also serves programs that choose their own addresses and ports, such as icecream.
//! Unlike netem, it is available on every kernel.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use afield_home_sys::thread::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::sys::{self, PACKET_HEADER_BYTES};
use crate::LinkProfile;

/// A packet that would wait longer than this for its transmission is dropped, as by a router.
const BACKLOG_MAX: Duration = Duration::from_millis(50);

/// Maximum number of packets in flight in one direction.
const PACKETS_MAX: usize = 1 << 14;

#[derive(Default)]
struct State {
    line: LinkProfile,
    bytes: [u64; 2],
}

/// A simulated network link between two TUN devices. Dropping it stops the forwarding of packets.
pub struct Wire {
    state: Arc<Mutex<State>>,
    /// Closing this pipe ends the forwarding thread.
    _alive: PipeWriter,
}

impl Wire {
    /// Connects two TUN devices, initially without a delay or a rate limit.
    pub fn new(devices: [File; 2]) -> io::Result<Self> {
        let (ended, alive) = io::pipe()?;
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        std::thread::Builder::new().spawn(move || forward(&devices, &shared, &ended))?;
        Ok(Self { state, _alive: alive })
    }

    pub fn set_profile(&self, line: LinkProfile) {
        lock(&self.state).line = line;
    }

    /// Returns the number of bytes that the simulated link has carried from each of its two TUN devices.
    pub fn bytes(&self) -> [u64; 2] {
        lock(&self.state).bytes
    }
}

/// The packets in flight in one direction, with their arrival times.
#[derive(Default)]
struct Direction(VecDeque<(Instant, Vec<u8>)>);

impl Direction {
    /// Queues a packet behind the others. Returns `false` if it is dropped instead.
    fn push(&mut self, packet: &[u8], line: LinkProfile, now: Instant) -> bool {
        let earliest = now + line.delay;
        let start = self.0.back().map_or(earliest, |(due, _)| earliest.max(*due));
        let fits = start - earliest <= BACKLOG_MAX && self.0.len() < PACKETS_MAX;
        if fits {
            self.0
                .push_back((start + line.transmit_time(packet.len()), packet.to_vec()));
        }
        fits
    }
}

fn forward(devices: &[File; 2], state: &Mutex<State>, ended: &PipeReader) {
    // A real network does not wait for a CPU while compilers occupy all of them.
    if let Err(error) = sys::set_real_time() {
        eprintln!("afield: the simulated link will lag under load: cannot get real-time priority: {error}");
    }
    let mut directions: [Direction; 2] = Default::default();
    let mut packet = vec![0; PACKET_HEADER_BYTES + (64 << 10)];
    loop {
        let due = directions
            .iter()
            .filter_map(|direction| Some(direction.0.front()?.0))
            .min();
        let timeout =
            due.and_then(|due| Timespec::try_from(due.saturating_duration_since(Instant::now())).ok());
        let mut polls = [
            PollFd::new(&devices[0], PollFlags::IN),
            PollFd::new(&devices[1], PollFlags::IN),
            PollFd::new(ended, PollFlags::IN),
        ];
        let _ = poll(&mut polls, timeout.as_ref());
        if polls
            .iter()
            .any(|poll| poll.revents().intersects(PollFlags::HUP | PollFlags::ERR))
        {
            return;
        }
        for (from, direction) in directions.iter_mut().enumerate() {
            if polls[from].revents().contains(PollFlags::IN)
                && let Ok(length) = rustix::io::read(&devices[from], &mut packet[..])
            {
                let mut state = lock(state);
                if direction.push(&packet[..length], state.line, Instant::now()) {
                    state.bytes[from] += length.saturating_sub(PACKET_HEADER_BYTES) as u64;
                }
            }
            while let Some((_, arrived)) = direction.0.front().filter(|(due, _)| *due <= Instant::now()) {
                // TCP repeats a lost packet.
                let _ = rustix::io::write(&devices[1 - from], arrived);
                direction.0.pop_front();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_delayed_paced_and_cut_off() {
        let line = LinkProfile {
            delay: Duration::from_millis(10),
            rate: std::num::NonZeroU64::new(50_000),
        };
        let (mut direction, now) = (Direction::default(), Instant::now());
        while direction.push(&[0; 1000], line, now) {}
        let arrivals: Vec<_> = direction
            .0
            .iter()
            .map(|(due, _)| (*due - now).as_millis())
            .collect();
        assert_eq!(arrivals, [30, 50, 70]);
    }
}
