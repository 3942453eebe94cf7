//! Reports to home the messages that guests have read from afield mailboxes on the node, and counts the
//! frames exchanged with home.
//!
//! Home needs the reports because it logs every message that is read. Guests do not wait for the logging:
//! reports are piggybacked on the next frame to home, so they precede anything the guest does afterwards. If
//! no frame follows, the reports are sent after a short delay.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use afield_link::frame::Kind;
use afield_link::piggyback::{Piggyback, PiggybackFrames};
use afield_link::stream::{LinkError, Writer};
use afield_link::wire::DirectMessage;
use zerocopy::IntoBytes;

/// Maximum delay before the node tells home that a guest has read a message from an afield mailbox.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(100);

/// Maximum total size of the buffered reports that tell home what guests have read from afield mailboxes.
/// Further reports are sent immediately.
const REPORT_BYTES_MAX: usize = 4096 * size_of::<DirectMessage>();

thread_local! {
    /// True while this thread sends home frames that only manage mailbox connections. Messages sent
    /// directly between nodes may overtake such frames, so they are left out of the traffic count.
    static IS_UNCOUNTED: Cell<bool> = const { Cell::new(false) };
}

/// Counts the frames exchanged with home, and buffers the reports that tell home what guests have read from
/// afield mailboxes.
#[derive(Debug, Default)]
pub struct Traffic {
    count: AtomicU64,
    reports: Mutex<PendingReports>,
}

/// Buffered reports that tell home which messages guests have received directly from other guests, bypassing
/// home's mailboxes.
#[derive(Debug, Default)]
struct PendingReports {
    /// Reports of mailbox messages that guests have read, encoded as [`DirectMessage`] records and not yet
    /// sent to home.
    passed: Vec<u8>,
    /// The time by which home must be told which messages guests have read from mailboxes. Sending the
    /// reports earlier does not clear this deadline.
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

    /// Subtracts one frame from the count of traffic with home, which direct node-to-node messages must not
    /// overtake. Used for frames that only manage mailbox connections and have no effect visible to
    /// guests.
    pub fn discount(&self) {
        self.count.fetch_sub(1, Ordering::SeqCst);
    }

    /// Queues a report to home that a guest has read a message of size `bytes` on mailbox connection
    /// `end`. Returns when to call [`flush_reports`](Self::flush_reports), or `None` if no further call needs
    /// scheduling.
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

    /// Sends home the buffered reports of guests' mailbox reads, if their deadline has passed. Returns the
    /// time at which to call this function again.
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

/// Runs `write` without adding its frames to the count of traffic with home, so that node-to-node messages do
/// not wait for those frames.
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
