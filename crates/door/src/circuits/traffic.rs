//! Tells home which messages were read, and counts the frames on the link to home.
//!
//! Home's log has every message that is read. Nobody waits for that, so home hears of it with whatever goes there next, and so before anything that the message's reader does then; or after a
//! moment if nothing does.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use afield_link::frame::Kind;
use afield_link::piggyback::{News, Piggyback};
use afield_link::stream::{LinkError, Writer};
use afield_link::wire::PassedMessage;
use zerocopy::IntoBytes;

/// Longest time until home hears of a message that was read.
const UNTOLD_TIME_MAX: Duration = Duration::from_millis(100);

/// Most messages of which it has not heard. Of further ones it is told at once.
const UNTOLD_BYTES_MAX: usize = 4096 * size_of::<PassedMessage>();

thread_local! {
    /// This thread writes what belongs to circuits.
    static IS_OWN: Cell<bool> = const { Cell::new(false) };
}

/// Counts what goes to home and comes from there.
#[derive(Debug, Default)]
pub struct Traffic {
    count: AtomicU64,
    untold: Mutex<Untold>,
}

/// Messages that were read, of which home has not heard.
#[derive(Debug, Default)]
struct Untold {
    /// [`PassedMessage`]s.
    passed: Vec<u8>,
    /// When it hears of them at the latest; set until then, whether there are any left or not.
    due: Option<Instant>,
}

impl Traffic {
    pub(super) fn now(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// A frame has come from home, or goes there.
    pub fn count(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
    }

    /// The frame that was counted last was about circuits: no guest sees anything of it.
    pub fn discount(&self) {
        self.count.fetch_sub(1, Ordering::SeqCst);
    }

    /// A message was read from an end. Gives when [`tell`](Self::tell) is to be called, if nobody knows that yet.
    pub(super) fn pass(&self, writer: &Writer, end: u64, bytes: u32) -> Result<Option<Instant>, LinkError> {
        let message = PassedMessage {
            end: end.into(),
            bytes: bytes.into(),
        };
        let mut untold = self.untold();
        if untold.passed.len() >= UNTOLD_BYTES_MAX {
            drop(untold);
            let write = || writer.write_frame(Kind::Passed, 0, &[message.as_bytes()]);
            return uncounted(write).map(|()| None);
        }
        untold.passed.extend_from_slice(message.as_bytes());
        if untold.due.is_some() {
            return Ok(None);
        }
        untold.due = Some(Instant::now() + UNTOLD_TIME_MAX);
        Ok(untold.due)
    }

    /// Tells home if that is due. Gives when this is to be called again.
    pub(super) fn tell(&self, writer: &Writer, now: Instant) -> Option<Instant> {
        let mut untold = self.untold();
        if untold.due.is_some_and(|due| due <= now) {
            untold.due = None;
            if !untold.passed.is_empty() {
                drop(untold);
                // If the link has ended, nobody wants to know. If it has no room, what goes next takes them along.
                let _ = uncounted(|| writer.write_ahead());
                untold = self.untold();
            }
            if !untold.passed.is_empty() {
                untold.due.get_or_insert(now + UNTOLD_TIME_MAX);
            }
        }
        untold.due
    }

    fn untold(&self) -> std::sync::MutexGuard<'_, Untold> {
        self.untold.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What `write` writes to the link is not counted.
pub(super) fn uncounted<T>(write: impl FnOnce() -> T) -> T {
    IS_OWN.set(true);
    let written = write();
    IS_OWN.set(false);
    written
}

impl Piggyback for Traffic {
    fn piggyback(&self, _about: Option<u64>, news: &mut News) {
        if !IS_OWN.get() {
            self.count();
        }
        news.passed = std::mem::take(&mut self.untold().passed);
    }
}
