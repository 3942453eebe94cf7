//! Bookkeeping for guest-to-guest messages that bypass home.
//!
//! These messages must not overtake traffic that goes through home. To enforce that order, the node counts
//! the frames that it exchanges with home.
//!
//! When a guest reads a message, the node sends home a report for the event log, without blocking the guest.
//! The report may be delayed briefly, but always reaches home before the guest's later requests.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use afield_link::frame::Kind;
use afield_link::piggyback::{Piggyback, PiggybackFrames};
use afield_link::stream::{LinkError, Writer};
use afield_link::wire::DirectMessage;
use zerocopy::IntoBytes;

/// Maximum delay before the node reports a guest's message-queue read to home.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(100);

/// Size limit for the buffered reports that tell home of guests' message-queue reads. Once the buffer is
/// full, each further report is sent to home immediately.
const REPORT_BYTES_MAX: usize = 4096 * size_of::<DirectMessage>();

thread_local! {
    /// True while the current thread sends frames to home that only manage guests' message-queue connections.
    /// Direct node-to-node messages may overtake such frames, so the frames are left out of the count that
    /// enforces message order.
    static IS_UNCOUNTED: Cell<bool> = const { Cell::new(false) };
}

/// The node's state for guest-to-guest messages that bypass home.
///
/// `count` counts the frames exchanged with home, so that such a message cannot overtake an earlier frame.
/// `reports` buffers read receipts until they are sent to home for logging.
#[derive(Debug, Default)]
pub struct Traffic {
    count: AtomicU64,
    reports: Mutex<PendingReports>,
}

/// Unsent reports of guests' reads from afield mailboxes (message queues). The messages went directly from
/// guest to guest, so home learns of them only from these reports.
#[derive(Debug, Default)]
struct PendingReports {
    /// Reports of guests' message-queue reads, not yet sent to home. They are encoded as [`DirectMessage`]
    /// records.
    passed: Vec<u8>,
    /// The deadline for reporting guests' message-queue reads to home. It stays set even if the reports are
    /// sent early.
    due: Option<Instant>,
}

impl Traffic {
    pub(super) fn frame_count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// Counts a frame sent to or received from home.
    pub fn count(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    /// Excludes one frame from the count of frames exchanged with home.
    ///
    /// Messages sent directly to another node must not overtake any counted frame. Call this for a control
    /// frame that guests cannot observe, and that may therefore be overtaken.
    pub fn discount(&self) {
        self.count.fetch_sub(1, Ordering::SeqCst);
    }

    /// Buffers a report telling home that a guest has read from an afield mailbox (message queue). `end`
    /// identifies the guest's connection to the queue, and `bytes` is the message's size.
    ///
    /// Returns the time at which to call [`flush_reports`](Self::flush_reports). Returns `None` if a flush is
    /// already scheduled, or if the report was sent at once.
    pub(super) fn record_read(
        &self,
        writer: &Writer,
        end: u64,
        bytes: u32,
    ) -> Result<Option<Instant>, LinkError> {
        let message = DirectMessage {
            end: end.into(),
            bytes: bytes.into(),
        };
        let mut reports = self.reports();
        if reports.passed.len() >= REPORT_BYTES_MAX {
            drop(reports);
            let write = || writer.write_frame(Kind::DirectMessages, 0, &[message.as_bytes()]);
            return uncounted(write).map(|()| None);
        }
        reports.passed.extend_from_slice(message.as_bytes());
        if reports.due.is_some() {
            return Ok(None);
        }
        reports.due = Some(Instant::now() + REPORT_DELAY_MAX);
        Ok(reports.due)
    }

    /// Sends home the buffered reports of guests' message-queue reads, if their deadline has passed. Returns
    /// the time at which to call this function again.
    pub(super) fn flush_reports(&self, writer: &Writer, now: Instant) -> Option<Instant> {
        let mut reports = self.reports();
        if reports.due.is_some_and(|due| due <= now) {
            reports.due = None;
            if !reports.passed.is_empty() {
                drop(reports);
                // Errors do not matter: either the link has closed, or it is full and the next frame carries
                // the reports.
                let _ = uncounted(|| writer.try_flush_piggyback());
                reports = self.reports();
            }
            if !reports.passed.is_empty() {
                reports.due.get_or_insert(now + REPORT_DELAY_MAX);
            }
        }
        reports.due
    }

    fn reports(&self) -> std::sync::MutexGuard<'_, PendingReports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs `write`, and allows direct node-to-node messages to overtake the frames that `write` sends to home.
/// Normally, such messages must not overtake any earlier frame to home.
pub(super) fn uncounted<T>(write: impl FnOnce() -> T) -> T {
    IS_UNCOUNTED.set(true);
    let written = write();
    IS_UNCOUNTED.set(false);
    written
}

impl Piggyback for Traffic {
    fn piggyback(&self, _about: Option<u64>, news: &mut PiggybackFrames) {
        if !IS_UNCOUNTED.get() {
            self.count();
        }
        news.passed = std::mem::take(&mut self.reports().passed);
    }
}
