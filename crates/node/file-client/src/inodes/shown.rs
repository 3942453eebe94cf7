//! The predicted attributes that a job has seen.
//!
//! Two of them may turn out differently at home: the ctime, which only its kernel can set, and a directory's size. Programs such as
//! tar take either for a change. So a job gets the same ones again until the inode does change. Other jobs get home's, which is why the
//! kernel must cache neither.

use std::time::Duration;

use afield_abi::fuse::{Attributes, Statx, StatxTime};
use afield_linux::{Pid, Timer};

/// The most by which a change's ctime follows its date. Home does not use a date that is older.
const DELAY_MAX: Timer = Timer::new("late-changes", Duration::from_secs(2), Duration::ZERO);

#[derive(Debug)]
pub struct Shown {
    pub job: Pid,
    pub status: Statx,
    /// Set once home has reported it.
    real_ctime: Option<StatxTime>,
}

impl Shown {
    pub(super) fn new(job: Pid, status: Statx) -> Self {
        Self {
            job,
            status,
            real_ctime: None,
        }
    }

    pub(super) fn has_real_ctime(&self) -> bool {
        self.real_ctime.is_some()
    }

    /// Returns false if `other` differs from what the job has seen by a change.
    pub fn describes(&self, other: &Statx) -> bool {
        let state = |it: &Statx| {
            let is_directory = u32::from(it.mode) & libc::S_IFMT == libc::S_IFDIR;
            let size = (!is_directory).then_some(it.size);
            (it.inode, it.mtime, it.mode, it.uid, it.gid, it.links, size)
        };
        let is_near = other.ctime.seconds.abs_diff(self.status.ctime.seconds) <= DELAY_MAX.get().as_secs();
        let is_real = self.real_ctime.map_or(is_near, |real| real == other.ctime);
        state(&self.status) == state(other) && (is_real || other.ctime == self.status.ctime)
    }

    /// Like [`describes`](Self::describes) for the inode's current `status`, by which it recognizes later changes.
    pub(super) fn review(&mut self, status: &Statx) -> bool {
        let is_unchanged = self.describes(status);
        if status.ctime != self.status.ctime {
            self.real_ctime = Some(status.ctime);
        }
        is_unchanged
    }

    /// Makes `attributes` agree with what `job` has seen, unless the inode has changed since.
    pub fn uphold(&self, job: Pid, attributes: &mut Attributes) {
        if job == self.job && self.describes(&crate::basic_status(attributes)) {
            let Statx { size, ctime, .. } = self.status;
            (attributes.size, attributes.ctime) = (size, ctime.seconds as u64);
            attributes.ctime_nanoseconds = ctime.nanoseconds;
        }
    }
}
