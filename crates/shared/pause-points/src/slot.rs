//! The state of one point, in a word that all processes share.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use thiserror::Error;

/// The waits poll, because a sleep is a call that no filter of afield intercepts.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The states, which take the word's lowest bits.
const FREE: u32 = 0;
const ARMED: u32 = 1;
const REACHED: u32 = 2;
const EXPIRED: u32 = 3;
/// The other bits count the releases, so that a thread notices its own even if the point is held again at once.
const STATES: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum SlotError {
    #[error("it is held already; release it first")]
    Held,
    #[error("it is not held; hold it before the step that reaches it")]
    NotHeld,
    #[error("no process has reached it in time")]
    NotReached,
    #[error("it was not released in time, so the process has continued")]
    Expired,
}

#[derive(Debug, Default)]
#[repr(transparent)]
pub(crate) struct Slot(AtomicU32);

impl Slot {
    pub fn hold(&self) -> Result<(), SlotError> {
        self.change(FREE, ARMED).map(drop).ok_or(SlotError::Held)
    }

    pub fn reach(&self, limit: Duration) {
        let Some(held) = self.change(ARMED, REACHED) else {
            return;
        };
        if self.wait_while(limit, |word| word == held) == held {
            // It fails if the release has come just now.
            let _ = self
                .0
                .compare_exchange(held, held - REACHED + EXPIRED, SeqCst, SeqCst);
        }
    }

    pub fn await_arrival(&self, limit: Duration) -> Result<(), SlotError> {
        match self.wait_while(limit, |word| word % STATES == ARMED) % STATES {
            FREE => Err(SlotError::NotHeld),
            ARMED => Err(SlotError::NotReached),
            REACHED => Ok(()),
            _ => Err(SlotError::Expired),
        }
    }

    pub fn release(&self) -> Result<(), SlotError> {
        let next = |word: u32| (word % STATES != FREE).then(|| (word - word % STATES).wrapping_add(STATES));
        match self.0.try_update(SeqCst, SeqCst, next) {
            Ok(word) if word % STATES == EXPIRED => Err(SlotError::Expired),
            Ok(_) => Ok(()),
            Err(_) => Err(SlotError::NotHeld),
        }
    }

    /// Returns the new word, or `None` if the state is not `from`.
    fn change(&self, from: u32, to: u32) -> Option<u32> {
        let next = |word: u32| (word % STATES == from).then(|| word - from + to);
        self.0.try_update(SeqCst, SeqCst, next).ok().and_then(next)
    }

    /// Returns the last word that it has seen.
    fn wait_while(&self, limit: Duration, condition: impl Fn(u32) -> bool) -> u32 {
        let deadline = Instant::now() + limit;
        loop {
            let word = self.0.load(SeqCst);
            if !condition(word) || Instant::now() >= deadline {
                return word;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_mins(10);

    #[test]
    fn only_the_first_thread_is_held() {
        let slot = Slot::default();
        slot.reach(LONG);
        slot.hold().unwrap();

        std::thread::scope(|scope| {
            let first = scope.spawn(|| slot.reach(LONG));
            slot.await_arrival(LONG).unwrap();
            slot.reach(LONG);
            assert!(!first.is_finished());

            // The first thread may not look before the second has taken its place.
            slot.release().unwrap();
            slot.hold().unwrap();
            scope.spawn(|| slot.reach(LONG));
            slot.await_arrival(LONG).unwrap();
            first.join().unwrap();
            slot.release().unwrap();
        });
    }

    #[test]
    fn waits_end_with_an_error() {
        let slot = Slot::default();
        slot.hold().unwrap();
        assert_eq!(slot.await_arrival(POLL_INTERVAL), Err(SlotError::NotReached));

        slot.reach(POLL_INTERVAL);
        assert_eq!(slot.await_arrival(LONG), Err(SlotError::Expired));
        assert_eq!(slot.release(), Err(SlotError::Expired));
        assert_eq!(slot.hold(), Ok(()));
    }

    #[test]
    fn steps_in_the_wrong_order_fail() {
        let slot = Slot::default();
        assert_eq!(slot.await_arrival(LONG), Err(SlotError::NotHeld));
        assert_eq!(slot.release(), Err(SlotError::NotHeld));

        slot.hold().unwrap();
        assert_eq!(slot.hold(), Err(SlotError::Held));
        slot.release().unwrap();
        slot.reach(LONG);
    }
}
