//! Ends a job's speculation when another process changes a file or name that the job has changed. Does no I/O.
//!
//! Home could not undo the job's change without destroying the other's, so the job could not run again. The
//! same holds if another process moves a directory above the change, because the undo log names files by path.

use std::collections::HashMap;
use std::sync::Arc;

use afield_guests::speculation::Speculation;
use afield_link::invalidation::Change;

use crate::fs::coherent::kernel_cache::KernelCache;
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
    /// The jobs that rely on the path of each directory.
    directories: HashMap<u64, Vec<Arc<Speculation>>>,
    /// The number of claims after the last sweep.
    swept: usize,
}

impl Claims {
    /// Records a guest's change. `job` is `None` unless the guest's job speculates.
    pub(super) fn note(
        &mut self,
        touched: &Modifications,
        job: Option<&Arc<Speculation>>,
        cache: &KernelCache,
    ) {
        for (directory, name) in touched.names() {
            self.rebind(*directory, name, job, cache);
        }
        for inode in touched.targets() {
            self.transfer((inode, Box::default()), job);
        }

        let Some(job) = job else { return };
        let parents = touched
            .targets()
            .filter_map(|inode| cache.parents(inode).first().copied());
        for directory in touched
            .names()
            .iter()
            .map(|(directory, _)| *directory)
            .chain(parents)
        {
            self.rely_on(directory, job, cache);
        }
    }

    /// Records that `job` has created `inode`.
    pub(super) fn created(&mut self, inode: u64, job: &Arc<Speculation>) {
        self.transfer((inode, Box::default()), Some(job));
    }

    /// Returns whether `job` has made the last change to `inode`.
    pub(super) fn holds(&self, job: &Arc<Speculation>, inode: u64) -> bool {
        self.jobs
            .get(&(inode, Box::default()))
            .is_some_and(|last| Arc::ptr_eq(last, job))
    }

    /// Records that `job` relies on the path of `directory`.
    pub(super) fn rely_on(&mut self, directory: u64, job: &Arc<Speculation>, cache: &KernelCache) {
        self.sweep();
        for directory in
            std::iter::successors(Some(directory), |inode| cache.parents(*inode).first().copied())
        {
            let jobs = self.directories.entry(directory).or_default();
            if jobs.iter().any(|other| Arc::ptr_eq(other, job)) {
                break;
            }
            jobs.retain(|other| !other.is_over());
            jobs.push(Arc::clone(job));
        }
    }

    /// Applies a change at home or on another node. Call before `cache` reflects it.
    pub(super) fn changed(&mut self, change: &Change<'_>, cache: &KernelCache) {
        match *change {
            Change::Everything => self.jobs.drain().for_each(|(_, job)| job.end()),
            Change::Name { directory, name } => self.rebind(directory, name, None, cache),
            Change::Attributes { inode } | Change::Contents { inode } => {
                self.transfer((inode, Box::default()), None);
            }
        }
    }

    /// Records that `name` is given to another file, or to none.
    fn rebind(&mut self, directory: u64, name: &[u8], job: Option<&Arc<Speculation>>, cache: &KernelCache) {
        let former = cache.cached_entry(directory, name);
        let reliant = former.and_then(|inode| self.directories.get(&inode));
        reliant
            .into_iter()
            .flatten()
            .for_each(|other| end_unless(other, job));
        self.transfer((directory, name.into()), job);
    }

    fn transfer(&mut self, key: Key, job: Option<&Arc<Speculation>>) {
        if let Some(former) = self.jobs.remove(&key) {
            end_unless(&former, job);
        }
        let Some(job) = job else { return };

        self.sweep();
        match self.count() < CLAIMS_MAX {
            true => drop(self.jobs.insert(key, Arc::clone(job))),
            false => job.end(),
        }
    }

    fn count(&self) -> usize {
        self.jobs.len() + self.directories.len()
    }

    /// Removes the claims of finished jobs, if enough have been added since the last time.
    fn sweep(&mut self) {
        if self.count() >= (2 * self.swept).clamp(SWEEP_MIN, CLAIMS_MAX) {
            self.jobs.retain(|_, job| !job.is_over());
            self.directories
                .retain(|_, jobs| !jobs.iter().all(|job| job.is_over()));
            self.swept = self.count();
        }
    }
}

/// Ends the speculation of `job`, unless that job is the `author` of the change.
fn end_unless(job: &Arc<Speculation>, author: Option<&Arc<Speculation>>) {
    if author.is_none_or(|author| !Arc::ptr_eq(author, job)) {
        job.end();
    }
}
