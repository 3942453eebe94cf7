//! Counts each home's guests on this node. A home may have several connections, each served by its own
//! process, so the counts are in shared memory.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use afield_link::secure::Fingerprint;

use crate::sys::shared::shared_slots;

/// Maximum number of connections from homes that a node serves at a time.
pub const SESSIONS_MAX: usize = 1024;

/// An entry in the node's shared-memory table of guest counts. Each connection from a home has one entry. In
/// an unused entry, `key` and `guests` are zero.
#[derive(Debug, Default)]
#[repr(C)]
pub struct Slot {
    /// First eight bytes of the fingerprint of the home's key.
    key: AtomicU64,
    /// Number of guests that the home runs over this connection.
    guests: AtomicU32,
    /// Index of the next CPU to assign, round-robin, to a home that may use only some of the node's CPUs. All
    /// homes share one index, so only the first `Slot` of the `QuotaTable` uses this field.
    cpu_next: AtomicU32,
    /// Non-zero if the node accepts no new programs from any home. Only the first `Slot` of the `QuotaTable`
    /// uses this field.
    draining: AtomicU32,
    /// Non-zero once this entry's home has migrated every movable guest off the node. The home does that when
    /// asked to evacuate the node.
    vacated: AtomicU32,
}

/// A shared-memory table of guest counts, with one entry per connection from a home. It must be created
/// before the node daemon forks the processes that serve those connections.
#[derive(Debug, Clone, Copy)]
pub struct QuotaTable {
    slots: &'static [Slot],
}

impl QuotaTable {
    /// Allocates an empty table of guest counts, in memory shared with processes forked later. The memory is
    /// never freed.
    pub fn new() -> std::io::Result<Self> {
        shared_slots(SESSIONS_MAX).map(|slots| Self { slots })
    }

    /// Starts counting the guests of a new connection from a home, in entry `place` of this table. `key`
    /// identifies the home, and `most` is that home's maximum number of guests.
    pub fn open(self, place: usize, key: Fingerprint, most: Option<u32>) -> Quota {
        let mut first = [0; 8];
        first.copy_from_slice(&key.bytes()[..8]);
        let key = u64::from_le_bytes(first);
        self.slots[place].guests.store(0, Ordering::SeqCst);
        self.slots[place].vacated.store(0, Ordering::SeqCst);
        self.slots[place].key.store(key, Ordering::SeqCst);
        Quota {
            ledger: Some((self, place)),
            key,
            limit: most,
        }
    }

    /// Stops counting the guests of a connection from a home. `place` is the connection's index in this
    /// table. Call after the process that served the connection has exited or crashed.
    pub fn close(self, place: usize) {
        self.slots[place].key.store(0, Ordering::SeqCst);
        self.slots[place].guests.store(0, Ordering::SeqCst);
    }

    /// Makes the node refuse new programs from all homes. Running guests continue.
    pub fn drain(self) {
        self.slots[0].draining.store(1, Ordering::SeqCst);
    }

    /// Returns whether the node refuses new programs because [`drain`](Self::drain) has been called.
    pub fn is_draining(self) -> bool {
        self.slots[0].draining.load(Ordering::SeqCst) != 0
    }

    /// Returns whether the node's evacuation is finished. Each home must have no guests left here, or have
    /// migrated all that it can.
    pub fn is_vacated(self) -> bool {
        let mut slots = self.slots.iter();
        slots.all(|slot| slot.guests.load(Ordering::SeqCst) == 0 || slot.vacated.load(Ordering::SeqCst) != 0)
    }

    /// Returns the total number of guests on this node, from all homes.
    pub fn guests(self) -> u32 {
        let slots = self.slots.iter();
        slots.map(|slot| slot.guests.load(Ordering::SeqCst)).sum()
    }

    /// Returns true if a connection from a home has no guests. `place` is the connection's index in the
    /// node's table of guest counts.
    pub fn is_idle(self, place: usize) -> bool {
        self.slots[place].guests.load(Ordering::SeqCst) == 0
    }

    /// Assigns `count` CPUs to a home and returns the index of the first. CPUs are assigned round-robin, so
    /// that homes get disjoint sets while enough are available.
    pub fn next_cpus(self, count: u32) -> u32 {
        self.slots[0].cpu_next.fetch_add(count, Ordering::Relaxed)
    }
}

/// A handle for enforcing a home's limit on the number of guests. The limit covers all of that home's
/// connections to this node.
#[derive(Debug, Clone, Default)]
pub struct Quota {
    ledger: Option<(QuotaTable, usize)>,
    key: u64,
    limit: Option<u32>,
}

/// A guard that counts one guest against its home's limit on guests until dropped.
#[derive(Debug, Default)]
pub struct QuotaPermit {
    quota: Option<(QuotaTable, usize)>,
}

impl Quota {
    /// Returns whether the node refuses new programs.
    pub fn is_draining(&self) -> bool {
        self.ledger.is_some_and(|(ledger, _)| ledger.is_draining())
    }

    /// Records that home has migrated every movable guest off this node.
    pub fn note_vacated(&self) {
        if let Some((ledger, place)) = self.ledger {
            ledger.slots[place].vacated.store(1, Ordering::SeqCst);
        }
    }

    /// Counts one more guest against the home's limit, until the returned guard is dropped.
    ///
    /// # Errors
    /// Returns the maximum number of guests if the home has already reached it.
    pub fn take(&self) -> Result<QuotaPermit, u32> {
        let Some((ledger, place)) = self.ledger else {
            return Ok(QuotaPermit::default());
        };
        ledger.slots[place].guests.fetch_add(1, Ordering::SeqCst);
        let seat = QuotaPermit {
            quota: Some((ledger, place)),
        };
        let Some(most) = self.limit else {
            return Ok(seat);
        };
        let theirs = |slot: &&Slot| slot.key.load(Ordering::SeqCst) == self.key;
        let all: u64 = ledger
            .slots
            .iter()
            .filter(theirs)
            .map(|slot| u64::from(slot.guests.load(Ordering::SeqCst)))
            .sum();
        if all > u64::from(most) {
            Err(most)
        } else {
            Ok(seat)
        }
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        if let Some((ledger, place)) = self.quota {
            ledger.slots[place].guests.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

/// Returns the error message for a home that has reached its limit of `most` guests.
pub fn limit_message(most: u32) -> String {
    let guests = match most {
        1 => "one guest".to_owned(),
        _ => format!("{most} guests"),
    };
    format!("it accepts at most {guests} from this home at a time")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_quota_spans_all_sessions_of_a_home() {
        let ledger = QuotaTable::new().unwrap();
        let (one, other) = (Fingerprint::from_bytes([1; 32]), Fingerprint::from_bytes([2; 32]));
        let first = ledger.open(0, one, Some(3));
        let second = ledger.open(1, one, Some(3));
        let others = ledger.open(2, other, Some(1));
        let free = ledger.open(3, other, None);
        let held = [
            first.take().unwrap(),
            first.take().unwrap(),
            second.take().unwrap(),
        ];
        assert_eq!(first.take().unwrap_err(), 3);
        assert_eq!(second.take().unwrap_err(), 3);
        let _seat = others.take().unwrap();
        assert!(free.take().is_ok());
        drop(held);
        assert!(second.take().is_ok());
        // A killed session does not release its quota.
        std::mem::forget([
            first.take().unwrap(),
            first.take().unwrap(),
            first.take().unwrap(),
        ]);
        assert!(second.take().is_err());
        ledger.close(0);
        assert!(second.take().is_ok());
        assert!(Quota::default().take().is_ok());
        let _seat = free.take().unwrap();
        assert_eq!(ledger.guests(), 2);
        ledger.drain();
        assert!(free.is_draining() && !Quota::default().is_draining());
    }
}
