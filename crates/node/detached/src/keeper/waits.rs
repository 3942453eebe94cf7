//! Keeps the FUSE requests that have missed, publishes their misses for home, and repeats them when the store changes.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use afield_abi::fuse::RequestHeader;
use afield_guests::sys::signals;
use afield_link::wall_clock::now_ms;
use afield_linux::proc::{self, Fields};
use afield_linux::{Errno, Pid};
use afield_snapshot::jobs::Wait;
use afield_snapshot::{Hash, Id, Miss, Stamp};
use serde::{Deserialize, Serialize};
use zerocopy::FromBytes;

use super::files::Files;
use crate::bell::{self, Bell};
use crate::store::{Event, open_plain};
use crate::{About, Result, job, log, spawn};

/// Maximum number of waits that are published at once, and the space that they need.
const PUBLISHED_MAX: usize = 64;
const PUBLISHED_BYTES: u64 = 256 << 10;

/// How often the callers of parked requests are checked. The kernel lets even a killed one wait for the reply.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const QUIET_INTERVAL: Duration = Duration::from_mins(1);

/// The shortest wait that the user hears of.
const NOTABLE_MS: i64 = 1000;

/// The contents of a snapshot's file `waits`.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Waits {
    pub waits: Vec<Wait>,
    pub misses: u64,
}

struct Parked {
    header: RequestHeader,
    request: Vec<u8>,
    shown: Option<Stamp>,
    miss: Miss,
    since_ms: i64,
    /// The runner of the caller's job.
    runner: Option<Pid>,
}

#[derive(Default)]
pub struct Parking {
    /// The kernel bounds their number.
    new: Vec<Parked>,
    misses: u64,
    /// The job of each runner, and why it was ended.
    pub runners: HashMap<Pid, (Id, Option<String>)>,
}

pub(super) fn park(files: &Files, request: &[u8], shown: Option<Stamp>, miss: Miss) {
    let Ok((header, _)) = RequestHeader::read_from_prefix(request) else {
        return;
    };
    // Unlike `stat`, this file does not wait for a process that is in `execve`.
    let parent = |pid: &Pid| Fields::read(&format!("{pid}/status")).ok()?.number::<Pid>("PPid");
    let ancestors = Vec::from_iter(std::iter::successors(Some(header.pid), parent).take(1024));

    let mut parking = files.parking.lock();
    let runner = ancestors
        .into_iter()
        .find(|pid| parking.runners.contains_key(pid));
    parking.misses += 1;
    parking.new.push(Parked {
        header,
        request: request.to_vec(),
        shown,
        miss,
        since_ms: now_ms(),
        runner,
    });
    drop(parking);
    bell::ring(files.snapshot.directory());
}

pub(super) fn start(files: Arc<Files>) -> Result<()> {
    let path = files.snapshot.path("waits");
    let file = open_plain(&path)?;
    log::overwrite(&file, &Waits::default()).at(&path)?;
    log::reserve(
        &file,
        PUBLISHED_BYTES.saturating_sub(file.metadata().at(&path)?.len()),
    );

    let bell = Bell::of(files.snapshot.directory());
    let mut attendant = Attendant {
        files,
        file,
        parked: Vec::new(),
        published: Waits::default(),
    };
    spawn("waits", move || {
        loop {
            attendant.step().unwrap_or_else(|error| tracing::warn!("{error}"));
            bell.wait(
                if attendant.parked.is_empty() {
                    QUIET_INTERVAL
                } else {
                    CHECK_INTERVAL
                },
                None,
            );
        }
    })
}

struct Attendant {
    files: Arc<Files>,
    file: File,
    parked: Vec<Parked>,
    published: Waits,
}

impl Attendant {
    fn step(&mut self) -> Result<()> {
        self.parked.append(&mut self.files.parking.lock().new);
        let lost = self.files.state.lock().tree.refresh()?;
        self.parked
            .retain_mut(|parked| is_still_waiting(&self.files, parked, &lost));

        let parking = self.files.parking.lock();
        let mut seen = HashSet::new();
        let waits = self.parked.iter().map(|parked| Wait {
            miss: parked.miss.clone(),
            job: parked
                .runner
                .and_then(|pid| parking.runners.get(&pid))
                .map(|(job, _)| *job),
            since_ms: parked.since_ms,
        });
        let waits = Waits {
            waits: waits
                .filter(|it| seen.insert((it.miss.clone(), it.job)))
                .take(PUBLISHED_MAX)
                .collect(),
            misses: parking.misses,
        };
        drop(parking);

        if waits != self.published {
            log::overwrite(&self.file, &waits).about("publishing misses")?;
            self.published = waits;
            self.files.snapshot.store.ring();
        }
        Ok(())
    }
}

/// Repeats a request, and returns whether it has missed again.
fn is_still_waiting(files: &Files, parked: &mut Parked, lost: &HashSet<Hash>) -> bool {
    match files.attempt(&parked.request, &mut parked.shown) {
        None => {}
        Some(Miss::Chunks(wanted))
            if wanted
                .chunks
                .first()
                .is_some_and(|(_, chunk)| lost.contains(chunk)) =>
        {
            let why = format!(
                "it has needed more of {}, which has changed at home before the node had all of it",
                wanted.path.display()
            );
            end_job(files, parked, why);
            files.reply(&parked.header, Errno::EIO, &[]);
        }
        // Read-ahead may have outlasted its caller. Another reader of those pages then asks again.
        Some(_) if is_dying(parked.header.pid) => files.reply(&parked.header, Errno::EINTR, &[]),
        Some(miss) => {
            parked.miss = miss;
            return true;
        }
    }

    let time = now_ms() - parked.since_ms;
    let job = parked
        .runner
        .and_then(|pid| files.parking.lock().runners.get(&pid).map(|(job, _)| *job));
    if let Some(job) = job.filter(|_| time >= NOTABLE_MS) {
        files.note(Event::Waited(job, parked.miss.path().clone(), time));
    }
    false
}

/// A program could take an error for the end of the file, and continue with a wrong result.
fn end_job(files: &Files, parked: &Parked, why: String) {
    if let Some(runner) = parked.runner
        && let Some((_, failure)) = files.parking.lock().runners.get_mut(&runner)
    {
        failure.get_or_insert(why);
    }

    let victims = [
        (Some(parked.header.pid), libc::SIGKILL),
        (parked.runner, job::KILL_SIGNAL),
    ];
    for (pid, signal) in victims
        .into_iter()
        .filter_map(|(pid, signal)| Some((pid.filter(|it| *it != Pid::NONE)?, signal)))
    {
        signals::kill(pid, signal).unwrap_or_else(|error| tracing::debug!("process {pid}: {error}"));
    }
}

/// Any fatal signal shows as a pending `SIGKILL` in each thread.
fn is_dying(thread: Pid) -> bool {
    let status = proc::Fields::read(&format!("{thread}/status"));
    let is_killed = |it: Fields| {
        it.mask("SigPnd")
            .is_some_and(|mask| mask & signals::bit(libc::SIGKILL) != 0)
    };
    thread != Pid::NONE && status.map_or_else(|error| error.kind() == std::io::ErrorKind::NotFound, is_killed)
}
