//! Watches the deputies that owe an unlock, a setting, a child's exit or a write-back of mapped pages.
//!
//! Other requests wait for those, at home and on the node. A deputy that does not answer loses its job, which also ends the
//! waits. A stopped deputy is run until it has answered, unless it owes only an exit.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Instant;

use afield_life::home::DEBT_TIME_MAX;

use super::Deaths;
use crate::files::unlocks::Debt;
use crate::process::lives::LifeEvent;
use crate::session::error::SessionError;

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

impl Deaths {
    /// Call periodically, with everything that deputies owe.
    pub(crate) fn watch_debts(&self, mut debts: Vec<Debt>) -> Result<(), SessionError> {
        debts.sort_unstable();
        let oldest: HashMap<_, _> = debts.iter().rev().map(|debt| (debt.deputy, debt.id)).collect();

        // A request may have been registered just after its deputy left.
        for &pid in oldest.keys().filter(|pid| self.guests.deputy(**pid).is_none()) {
            self.guests.unlocks().forget(pid);
        }

        for deputy in self.guests.all_deputies() {
            let (pid, oldest) = (deputy.pid, oldest.get(&deputy.pid).copied());
            if oldest.is_none() && !deputy.may_owe.swap(false, Ordering::AcqRel) {
                continue;
            }

            let now = EPOCH.elapsed();
            let handled = self
                .guests
                .life_cycle()
                .handle(&deputy, LifeEvent::Owes { oldest, now });
            deputy.may_owe.fetch_or(oldest.is_some(), Ordering::AcqRel);
            if handled?.fails_job {
                let why = format!(
                    "process {pid} has not completed an unlock, a setting or a store to a mapped file at home for {} s, \
                     and was ended because other processes wait for it; check for a debugger or a stalled file system",
                    DEBT_TIME_MAX.as_secs()
                );
                self.end_job_of(pid, &why);
            }
        }
        Ok(())
    }

    /// Waits until home's process tree matches the node's.
    pub(crate) fn await_children(&self) {
        for overdue in self.guests.exiting().settle() {
            let why =
                format!("{overdue}, so its job was ended; check for a debugger or a stalled file system");
            tracing::warn!("{why}");
            self.end_job_of(overdue.0, &why);
        }
    }
}
