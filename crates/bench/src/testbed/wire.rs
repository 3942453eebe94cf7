//! A simulated network link that delays, paces and counts the IP packets between two TUN devices.
//!
//! Unlike a TCP relay, it also serves programs that choose their own addresses and ports, such as icecream.
//! Unlike netem, it is available on every kernel.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_proto::print_notice;
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags};

use super::sys::{self, PACKET_HEADER_BYTES};
use crate::delay::{DelayLine, LinkProfile, poll_until};

/// A packet that would wait longer than this for its transmission is dropped, as by a router.
const BACKLOG_MAX: Duration = Duration::from_millis(50);

/// The rate of a fading link is divided by each of these in turn, for `FADE_SECONDS`.
const FADES: [u64; 4] = [1, 2, 4, 2];
const FADE_SECONDS: u64 = 2;

/// The behaviour of a link.
#[derive(Debug, Clone, Copy, Default)]
pub struct Conditions {
    /// From home, and to home.
    pub lines: [LinkProfile; 2],
    /// The fraction of packets that is lost.
    pub loss: f64,
    /// Whether the rate keeps changing.
    pub fades: bool,
}

impl Conditions {
    fn line(&self, from: usize, seconds: u64) -> LinkProfile {
        let divisor = if self.fades {
            FADES[(seconds / FADE_SECONDS) as usize % FADES.len()]
        } else {
            1
        };
        let rate = self.lines[from]
            .rate
            .and_then(|rate| NonZeroU64::new(rate.get() / divisor));
        LinkProfile {
            rate,
            ..self.lines[from]
        }
    }

    /// Returns the average rate of one of the `lines`, in bytes per second.
    pub fn mean_rate(&self, from: usize) -> f64 {
        let rate = |step| {
            self.line(from, step * FADE_SECONDS)
                .rate
                .map_or(f64::INFINITY, |rate| rate.get() as f64)
        };
        (0..FADES.len() as u64).map(rate).sum::<f64>() / FADES.len() as f64
    }
}

#[derive(Default)]
struct State {
    conditions: Conditions,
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

    pub fn set_conditions(&self, conditions: Conditions) {
        self.state.lock().conditions = conditions;
    }

    /// Returns the number of bytes that the simulated link has carried from each of its two TUN devices.
    pub fn bytes(&self) -> [u64; 2] {
        self.state.lock().bytes
    }
}

fn forward(devices: &[File; 2], state: &Mutex<State>, ended: &PipeReader) {
    // A real network does not wait for a CPU while compilers occupy all of them.
    if let Err(error) = sys::set_real_time() {
        print_notice(format!(
            "the simulated link will lag under load: cannot get real-time priority: {error}"
        ));
    }

    let began = Instant::now();
    let mut directions: [DelayLine; 2] = Default::default();
    let mut packet = vec![0; PACKET_HEADER_BYTES + (64 << 10)];
    loop {
        let due = directions.iter().filter_map(DelayLine::next_arrival).min();
        let mut polls = [
            PollFd::new(&devices[0], PollFlags::IN),
            PollFd::new(&devices[1], PollFlags::IN),
            PollFd::new(ended, PollFlags::IN),
        ];
        if poll_until(&mut polls, due).is_err()
            || polls
                .iter()
                .any(|poll| poll.revents().intersects(PollFlags::HUP | PollFlags::ERR))
        {
            return;
        }

        for (from, direction) in directions.iter_mut().enumerate() {
            if polls[from].revents().contains(PollFlags::IN)
                && let Ok(length) = rustix::io::read(&devices[from], &mut packet[..])
            {
                let mut state = state.lock();
                let now = Instant::now();
                let line = state.conditions.line(from, (now - began).as_secs());
                if direction.has_room(line, BACKLOG_MAX, now) && fastrand::f64() >= state.conditions.loss {
                    direction.push(&packet[..length], line, now);
                    state.bytes[from] += length.saturating_sub(PACKET_HEADER_BYTES) as u64;
                }
            }

            while let Some(arrived) = direction.pop(Instant::now()) {
                // TCP repeats a lost packet.
                let _ = rustix::io::write(&devices[1 - from], &arrived);
            }
        }
    }
}
