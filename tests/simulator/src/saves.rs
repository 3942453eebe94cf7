//! Runs in which the user saves files while the link is down, and a formatter in the job rewrites them.
//!
//! No request that is over a second late may destroy a save that was made after it. Home judges that by its clock, so in
//! these runs it sees a clock that also advances by the simulated time.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_file_client::request::{encode, header_of};
use afield_file_service::files::FileService;
use afield_link::deferred::Delegation;
use afield_link::invalidation;
use fastrand::Rng;
use libc::{O_CREAT, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};
use zerocopy::{FromBytes, IntoBytes};

use crate::home::Upward;
use crate::script::Call::{self, *};

/// The user fills pages with numbers from this one on, each of them once.
pub const TAG_MIN: u32 = 1 << 20;

const SOURCES: [&str; 3] = ["a", "d/a", "d/b"];

/// The age from which home must refuse a request, with a margin.
const LATE: Duration = Duration::from_millis(1100);

/// The interval at which home sends its clock.
const READING_INTERVAL: Duration = Duration::from_secs(1);

fn rewrite(random: &mut Rng, path: &str, temporary: &str, tag: u32) -> Vec<Call> {
    let (write, create) = (Write(0, 1, tag), O_WRONLY | O_CREAT | O_TRUNC);
    let temporary = format!("{path}-{temporary}");
    match random.u8(..4) {
        0 => vec![Open(path.into(), create), write, Close],
        1 => vec![Open(path.into(), O_RDWR), write, Close],
        2 => vec![Unlink(path.into()), Open(path.into(), create), write, Close],
        _ => vec![
            Open(temporary.clone(), create),
            write,
            Close,
            Rename(temporary, path.into()),
        ],
    }
}

pub fn formatter(random: &mut Rng) -> Vec<Call> {
    let episode = |tag| {
        let path = SOURCES[random.usize(..SOURCES.len())];
        let read = vec![Open(path.into(), O_RDONLY), Read(0, 1), Close];
        [
            read,
            rewrite(random, path, "formatted", tag),
            vec![Stat(path.into())],
        ]
        .concat()
    };
    (100..116).flat_map(episode).collect()
}

pub fn user(random: &mut Rng) -> Vec<Call> {
    let save = |tag| {
        let path = SOURCES[random.usize(..SOURCES.len())];
        Section(rewrite(random, path, "saved", tag))
    };
    (TAG_MIN..TAG_MIN + 24).map(save).collect()
}

/// Returns whether a frame may be a change by the formatter.
pub fn is_change(frame: &Upward) -> bool {
    let Upward::File(request, _) = frame else {
        return false;
    };
    let opcode = header_of(request).and_then(|header| Opcode::from_wire(header.opcode));
    opcode.is_some_and(|it| it.changes_names() || matches!(it, Opcode::Open | Opcode::Write))
}

/// One session's simulated clock, and the requests that are late by it.
#[derive(Debug, Default)]
pub struct Lateness {
    /// The simulated time since the start of the run.
    pub elapsed: Duration,
    /// That and home's time when the node has made each request.
    made: HashMap<u64, (Duration, usize)>,
    /// For each late request, the times of the changes that it must not destroy.
    unknown: HashMap<u64, RangeInclusive<usize>>,
    /// Whether a guest has opened a file. A real job has opened its program, and so reported the clock, before any outage.
    pub has_opened: bool,
    read_at: Option<Duration>,
    /// The node's last report of the clock.
    report: Option<(RequestHeader, Duration)>,
}

impl Lateness {
    pub fn note_made(&mut self, request: &[u8], now: usize) {
        let header = header_of(request).expect("a request");
        self.has_opened |= header.opcode == Opcode::Open as u32;
        self.made.insert(header.unique, (self.elapsed, now));
    }

    /// Adds the clock to a list of changes, if that is due.
    pub fn append_reading(&mut self, payload: &mut Vec<u8>) {
        if self
            .read_at
            .is_none_or(|at| self.elapsed >= at + READING_INTERVAL)
        {
            let time = SystemTime::UNIX_EPOCH.elapsed().expect("a time after 1970") + self.elapsed;
            invalidation::append_recall(payload, Delegation::Clock(time.as_nanos() as u64)).expect("room");
            self.read_at = Some(self.elapsed);
        }
    }

    /// Records that `request` arrives at time `now`, and gives `files` the node's last report in terms of the real clock.
    pub fn arrive(&mut self, request: &[u8], now: usize, files: &FileService) {
        let (header, body) = RequestHeader::read_from_prefix(request).expect("a request");
        if header.opcode == Opcode::NotifyReply as u32
            && let Ok(record) = FromBytes::read_from_bytes(body)
            && let Some(Delegation::Clock(time_ns)) = Delegation::from_wire(record)
        {
            self.report = Some((header, Duration::from_nanos(time_ns)));
        } else if let Some((header, time)) = self.report {
            let clock = Delegation::Clock(time.saturating_sub(self.elapsed).as_nanos() as u64);
            files.handle(&encode(header, &[clock.to_wire().as_bytes()]), &mut Vec::new());
        }

        if let Some((made_at, then)) = self.made.remove(&header.unique)
            && self.elapsed > made_at + LATE
        {
            self.unknown.insert(header.unique, then + 1..=now);
        }
    }

    /// If a request has arrived late, returns the times of the changes that it has been overtaken by.
    pub fn unknown_to(&mut self, unique: u64) -> Option<RangeInclusive<usize>> {
        self.unknown.remove(&unique)
    }
}
