//! The spool: lets writes succeed while home is away.
//!
//! A spooled write is an ordinary asynchronous one that exceeds its lease or credit. It waits in the link's send queue, so it
//! reaches home once, and in order with everything else. A [copy](super::receipts) goes to the node's disk.
//! This module only counts the capacity that is left.
//!
//! Writes to a terminal are spooled only if the user owns it, which is not the case after `su`.
//!
//! Other jobs wait while the spool arrives. So it is [allowed](Spool::allow) to grow only as fast as the link can carry it,
//! and catching up takes about as long as the outage at most.
//!
//! That rate is the link's last estimate, but at least the daemon's `GROWTH_BYTES_PER_SECOND_MIN`. Each write counts
//! about 300 bytes more than its size.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_sync::{Mutex, rank};

/// A connected home is never silent for this long.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);

/// The memory that a write needs apart from its data: headers, and entries in queues and tables.
const OVERHEAD_BYTES: usize = 256;

/// Writes of at most this size may exceed the allowance by [`RESERVE_BYTES`], so that a bulk writer does not stop the logs of others.
const SMALL_BYTES_MAX: usize = 1 << 10;
const RESERVE_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
struct Budget {
    used_bytes: usize,
    allowed_bytes: usize,
    capacity_bytes: usize,
}

impl Budget {
    fn take(&mut self, bytes: usize) -> bool {
        let limit = match bytes {
            // A `close` that is refused waits for the whole outage.
            0 => self.capacity_bytes,
            1..=SMALL_BYTES_MAX => self.capacity_bytes.min(self.allowed_bytes + RESERVE_BYTES),
            _ => self
                .allowed_bytes
                .min(self.capacity_bytes.saturating_sub(RESERVE_BYTES)),
        };

        let used = self.used_bytes + bytes + OVERHEAD_BYTES;
        if used <= limit {
            self.used_bytes = used;
        }
        used <= limit
    }
}

#[derive(Debug, Default)]
pub struct Spool {
    is_open: AtomicBool,
    budget: Mutex<Budget, rank::SpoolBudget>,
    has_refused: AtomicBool,
    /// How much more the disk can keep, and whether a write has needed more since that last grew.
    disk_room: Mutex<(usize, bool)>,
    closed_at: Mutex<Option<Instant>>,
}

impl Spool {
    /// Starts admitting writes, up to `bytes`.
    pub fn open(&self, bytes: usize) {
        debug_assert!(
            !self.is_open(),
            "a second outage would reset the budget of the first"
        );
        *self.budget.lock() = Budget {
            capacity_bytes: bytes,
            ..Budget::default()
        };
        self.is_open.store(true, Ordering::Release);
    }

    pub fn close(&self) {
        debug_assert!(self.is_open(), "there is no outage to end");
        *self.closed_at.lock() = Some(Instant::now());
        self.is_open.store(false, Ordering::Release);
        self.set_disk_room(0);
    }

    /// Returns whether home is away.
    pub fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Lets the spool grow to `bytes`. The link's `queued_bytes` also include earlier frames, and writes that were sent twice.
    pub fn allow(&self, bytes: usize, queued_bytes: usize) {
        let mut budget = self.budget.lock();
        (budget.allowed_bytes, budget.used_bytes) = (bytes, queued_bytes.max(budget.used_bytes));
        self.has_refused.store(false, Ordering::Release);
    }

    pub fn set_disk_room(&self, bytes: usize) {
        let mut room = self.disk_room.lock();
        *room = (bytes, room.1 && bytes <= room.0);
    }

    /// Returns whether writes wait because the disk cannot keep them.
    pub fn lacks_disk(&self) -> bool {
        self.disk_room.lock().1
    }

    /// Returns whether writes wait for an allowance that is still to come.
    pub fn is_pacing(&self) -> bool {
        let budget = self.budget.lock();
        self.is_full() && !self.lacks_disk() && budget.allowed_bytes < budget.capacity_bytes
    }

    /// Claims capacity for a write. Fails unless home is away.
    pub fn reserve(&self, bytes: usize) -> bool {
        if !self.is_open() {
            return false;
        }

        let (mut budget, mut room) = (self.budget.lock(), self.disk_room.lock());
        let cost = if bytes == 0 { 0 } else { bytes + OVERHEAD_BYTES };
        let fits = cost <= room.0 && budget.take(bytes);
        *room = (room.0 - if fits { cost } else { 0 }, room.1 || cost > room.0);
        self.has_refused.fetch_or(!fits, Ordering::AcqRel);
        fits
    }

    /// Records that a descriptor has used up its own share.
    pub fn note_refusal(&self) {
        self.has_refused.store(true, Ordering::Release);
    }

    /// Returns whether a write has found no capacity since the last allowance.
    pub fn is_full(&self) -> bool {
        self.has_refused.load(Ordering::Acquire)
    }

    /// Returns the time since `start` or since the end of the last outage, whichever is less. For timeouts.
    pub fn time_in_contact(&self, start: Instant) -> Duration {
        match self.is_open() {
            true => Duration::ZERO,
            false => self
                .closed_at
                .lock()
                .map_or(start, |closed| closed.max(start))
                .elapsed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bulk_writer_leaves_room_for_lines_and_closes() {
        let mut budget = Budget {
            capacity_bytes: 16 << 20,
            ..Budget::default()
        };
        for (allowed, bytes, mebibytes) in
            [(4, 8192, 4), (4, 80, 5), (16, 8192, 15), (4, 0, 16), (16, 80, 16)]
        {
            budget.allowed_bytes = allowed << 20;
            while budget.take(bytes) {}
            assert_eq!(budget.used_bytes.div_ceil(1 << 20), mebibytes);
        }
    }
}
