//! The agent's table of [life cycles](afield_life). No other lock is taken while its lock is held.

use std::thread::{self, ThreadId};
use std::time::Duration;

use afield_life::drain::{Check, Step};
use afield_life::home::{self, Rejection};
use afield_life::table::{self, Activity, Key, Table};
use afield_link::migration::Refusal;
use afield_linux::Pid;
use afield_proto::messages::FromDeputy;
use afield_sync::{Condvar, Mutex, MutexGuard, rank};

use super::runner::Runner;

pub(crate) type Life = home::Life<FromDeputy>;
pub(crate) type LifeEvent = home::Event<FromDeputy>;
pub(crate) type Effect = home::Effect<FromDeputy>;

/// Maximum time that a move waits for a further process. Two moves of one group could otherwise deadlock.
pub(crate) const YIELD_TIME_MAX: Duration = Duration::from_secs(1);

static TABLE: Mutex<Table<FromDeputy, ThreadId>> = Mutex::new(Table::EMPTY);
static CLAIM_ENDED: Condvar = Condvar::new();

/// A deputy's row in the table.
#[derive(Debug)]
pub(crate) struct LifeHandle {
    key: Key,
    /// Locked from an event to the end of its effects, which keeps those in order.
    runner: Mutex<Option<Runner>, rank::Runner>,
}

impl LifeHandle {
    pub fn new() -> Self {
        Self {
            key: TABLE.lock().new_key(),
            runner: Mutex::default(),
        }
    }

    pub fn get<T>(&self, query: impl FnOnce(&Life) -> T) -> T {
        query(TABLE.lock().life(self.key))
    }

    pub fn handle(&self, event: LifeEvent) -> Result<Vec<Effect>, Rejection> {
        TABLE.lock().life(self.key).handle(event)
    }

    pub fn check_drain(&self, check: Check) -> Option<Step> {
        TABLE.lock().life(self.key).check_drain(check)
    }

    /// Handles an event that has no effects.
    pub fn try_record(&self, event: LifeEvent) -> Result<(), Rejection> {
        let effects = self.handle(event)?;
        debug_assert!(effects.is_empty(), "{effects:?} are not performed");
        Ok(())
    }

    /// Handles an event that has no effects, and is never rejected.
    pub fn record(&self, event: LifeEvent) {
        let recorded = self.try_record(event);
        debug_assert_eq!(recorded, Ok(()));
    }

    /// Excludes other threads' effects. Lock this after the deputy's `incoming`, and before a session's deputies.
    pub fn lock_effects(&self) -> MutexGuard<'_, Option<Runner>> {
        self.runner.lock()
    }
}

impl Drop for LifeHandle {
    fn drop(&mut self) {
        TABLE.lock().remove(self.key);
    }
}

/// Keeps other moves, checkpoints and swaps away from a process until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim(table::Claim);

impl Claim {
    /// Waits up to `timeout` for an earlier claim to end.
    pub fn new(pid: Pid, activity: Activity, timeout: Duration) -> Result<Self, Refusal> {
        let (mut table, _) = CLAIM_ENDED
            .wait_timeout_while(TABLE.lock(), timeout, |table| table.activity(pid.get()).is_some());

        let claim = table.claim(pid.get(), activity, thread::current().id());
        claim.map(Self).map_err(|other| {
            Refusal::temporary(match other {
                Activity::Move => "it is being moved already",
                Activity::Checkpoint => "it is being checkpointed",
                Activity::Swap => "it is being frozen to disk or thawed",
            })
        })
    }

    /// Ends the claims of a thread that may still be waiting for a failed node.
    pub fn revoke_all(holder: ThreadId) {
        TABLE.lock().revoke(&holder);
        CLAIM_ENDED.notify_all();
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        TABLE.lock().release(&self.0);
        CLAIM_ENDED.notify_all();
    }
}
