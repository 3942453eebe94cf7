//! Sends the replies to the requests in a program's [trace](super::traces).
//!
//! An interpreter's trace covers all scripts that it has run, so only the beginning is sent when the program starts.
//! A miss on a later path sends a window of what followed it. The window doubles while the misses follow the trace.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Instant;

use afield_link::contents::CHUNK_BYTES;
use afield_link::shortcuts::Shortcut;
use afield_loader::startup;
use tracing::debug;

use super::round::{Round, merge_adjacent};
use super::traces::{Program, TraceEntry, TracedOperation};
use super::{DEPTH_MAX, PAYLOAD_BYTES, PrefetchBatch, Prefetcher, TRACES, evict_expired, imports, is_due};

/// The bounds of the number of requests that are replayed at once. The budget does not bound home's work, because
/// what the node has already costs no reply.
const WINDOW_MIN: usize = 128;
const WINDOW_MAX: usize = 4096;

/// Number of bytes prefetched from the start of a new program and of each file that it depends on.
const WANTED_BYTES: u64 = 2 << 20;

/// Maximum number of programs whose traces have been sent in part.
const REPLAYS_MAX: usize = 64;

/// The requests of a trace that have not been replayed since the program was last prefetched.
#[derive(Debug)]
pub(super) struct Replay {
    asks: Vec<Arc<TraceEntry>>,
    /// The index of the request after the last window.
    position: usize,
    window: usize,
    /// See [`Round::shared_mount`].
    shared_mount: Option<u64>,
}

impl Prefetcher {
    /// Prefetches replies to a program's first requests and passes them to `send`, unless that was done recently.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn prefetch_program<E>(
        &self,
        program: &Program,
        send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.is_off() || !is_due(&self.recent_programs, Arc::clone(program)) {
            return Ok(());
        }

        let mut asks = TRACES.lock().of(program);
        if asks.is_empty() {
            // Record the predictions now: requests satisfied by prefetch never reach home.
            let needed = predict_trace(program);
            let mut traces = TRACES.lock();
            needed.into_iter().for_each(|ask| traces.add(program, ask));
            asks = traces.of(program);
        }

        let replay = Replay {
            asks,
            position: 0,
            window: WINDOW_MAX,
            shared_mount: None,
        };
        self.replay(program, replay, send)
    }

    /// Replays the trace of `program` when it first misses on a shared file system in a job, since an open there is used
    /// only once. The replay at its start leaves that file system out, whose server might be down.
    pub(super) fn replay_shared<E>(
        &self,
        program: &Program,
        missed: u64,
        send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let missed = self.files.tree.inodes.get(missed).ok();
        let Some(missed) = missed.filter(|inode| inode.is_shared()) else {
            return Ok(());
        };

        let job_start = self.files.cache.poller.job_start();
        let mut replayed = self.shared_programs.lock();
        if replayed.get(program).is_some_and(|when| Some(*when) >= job_start) {
            return Ok(());
        }
        evict_expired(&mut replayed);
        replayed.insert(Arc::clone(program), Instant::now());
        drop(replayed);

        let replay = Replay {
            asks: TRACES.lock().of(program),
            position: 0,
            window: WINDOW_MAX,
            shared_mount: Some(missed.identity.mount),
        };
        self.replay(program, replay, send)
    }

    /// Continues the replay for `program` at its request for the path `missed`, if that has not been sent.
    pub(super) fn resume_replay<E>(
        &self,
        program: &Program,
        missed: &[u8],
        send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let take = || {
            let mut replays = self.replays.lock();
            let position = replays
                .get(program)?
                .asks
                .iter()
                .position(|ask| *ask.path == *missed)?;
            Some((replays.remove(program)?, position))
        };
        let Some((mut replay, position)) = take() else {
            return Ok(());
        };

        replay.window = match position.abs_diff(replay.position) <= WINDOW_MIN {
            true => 2 * replay.window,
            false => replay.window / 4,
        }
        .clamp(WINDOW_MIN, WINDOW_MAX);
        replay.position = position;
        self.replay(program, replay, send)
    }

    /// Sends the next window, and keeps the rest.
    fn replay<E>(
        &self,
        program: &Program,
        mut replay: Replay,
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let window = replay.asks.iter().skip(replay.position).take(replay.window);
        let (mut asks, mut count) = (window.cloned().peekable(), 0);
        let mut round = Round::new(self, Shortcut::Programs);
        if let Some(round) = &mut round {
            round.shared_mount = replay.shared_mount;
        }
        while let Some(round) = round.as_mut().filter(|round| !round.is_exhausted())
            && let Some(mut ask) = asks.next()
        {
            if *ask.path == **program {
                round.program = round.resolve(program, DEPTH_MAX);
            }
            count += 1;
            while let Some(both) = asks.peek().and_then(|next| merge_adjacent(&ask, next)) {
                (ask, count) = (Arc::new(both), count + 1);
                asks.next();
            }
            round.answer(&ask);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }

        let sent = replay.asks.drain(replay.position..replay.position + count);
        TRACES.lock().touch(program, sent);
        replay.window = count;
        let mut replays = self.replays.lock();
        replays.retain(|_, other| !other.asks.is_empty());
        if replays.len() >= REPLAYS_MAX {
            replays.clear();
        }
        replays.insert(Arc::clone(program), replay);
        drop(replays);

        let Some(round) = round else { return Ok(()) };
        let name = String::from_utf8_lossy(program);
        debug!(
            "{} prefetched replies of {} bytes for {name}",
            round.count, round.bytes
        );
        // A file that layers hide may still exist for other sessions.
        if self.files.tree.inodes.chain.is_transparent() {
            TRACES.lock().remove(program, &round.obsolete);
        }
        round.finish(send)
    }
}

/// Predicts the trace of a program that has not run before.
fn predict_trace(program: &[u8]) -> Vec<TraceEntry> {
    let mut trace = Vec::new();
    let loaded = startup::predict_requests(program);
    let read = loaded
        .iter()
        .filter(|it| it.operation == startup::Operation::Read);
    let following = imports::predict_start(program, read.map(|it| &it.path[..]));
    for startup::Access { path, operation } in loaded.into_iter().chain(following) {
        let mut add = |operation| {
            trace.push(TraceEntry {
                path: path.as_slice().into(),
                operation,
            })
        };

        match operation {
            startup::Operation::Name => add(TracedOperation::Name),
            startup::Operation::Link => add(TracedOperation::Link),
            startup::Operation::Open { executes } => add(TracedOperation::Open { executes }),
            startup::Operation::Read => {
                let bytes = std::fs::metadata(OsStr::from_bytes(&path)).map_or(0, |found| found.len());
                let pieces = bytes.min(WANTED_BYTES).div_ceil(CHUNK_BYTES as u64) as u32;
                (0..pieces).for_each(|piece| add(TracedOperation::Pieces(piece, piece + 1)));
            }
        }
    }
    trace
}
