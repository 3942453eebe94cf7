//! Ends a job's speculation when another process changes a file or name that the job has changed. Does no I/O.
//!
//! Home could not undo the job's change without destroying the other's, so the job could not run again.

use std::collections::HashMap;
use std::sync::Arc;

use afield_guests::speculation::Speculation;
use afield_link::invalidation::Change;

use crate::fs::coherent::touched::Modifications;

/// Number of claims from which those of finished jobs are removed.
const SWEEP_MIN: usize = 1024;

/// Maximum number of claims. A job that would make another stops predicting.
const CLAIMS_MAX: usize = 1 << 19;

/// A directory with the name of an entry, or an inode with an empty name.
type Key = (u64, Box<[u8]>);

/// The job that has last changed each file and name.
#[derive(Debug, Default)]
pub(super) struct Claims {
    jobs: HashMap<Key, Arc<Speculation>>,
    /// The number of claims after the last sweep.
    swept: usize,
}

impl Claims {
    /// Records a guest's change. `job` is `None` unless the guest's job speculates.
    pub(super) fn note(&mut self, touched: &Modifications, job: Option<&Arc<Speculation>>) {
        let inodes = touched.targets().map(|inode| (inode, Box::default()));
        for key in touched.names().iter().cloned().chain(inodes) {
            self.transfer(key, job);
        }
    }

    /// Records that `job` has created `inode`.
    pub(super) fn created(&mut self, inode: u64, job: &Arc<Speculation>) {
        self.transfer((inode, Box::default()), Some(job));
    }

    /// Applies a change at home or on another node.
    pub(super) fn changed(&mut self, change: &Change<'_>) {
        match *change {
            Change::Everything => self.jobs.drain().for_each(|(_, job)| job.end()),
            Change::Name { directory, name } => self.transfer((directory, name.into()), None),
            Change::Attributes { inode } | Change::Contents { inode } => {
                self.transfer((inode, Box::default()), None);
            }
        }
    }

    fn transfer(&mut self, key: Key, job: Option<&Arc<Speculation>>) {
        if let Some(former) = self.jobs.remove(&key)
            && job.is_none_or(|job| !Arc::ptr_eq(job, &former))
        {
            former.end();
        }
        let Some(job) = job else { return };

        if self.jobs.len() >= (2 * self.swept).clamp(SWEEP_MIN, CLAIMS_MAX) {
            self.jobs.retain(|_, job| !job.is_over());
            self.swept = self.jobs.len();
        }
        match self.jobs.len() < CLAIMS_MAX {
            true => drop(self.jobs.insert(key, Arc::clone(job))),
            false => job.end(),
        }
    }
}
