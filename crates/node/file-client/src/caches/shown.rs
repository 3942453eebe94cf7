//! The predicted attributes that jobs have seen.
//!
//! Two of them may turn out differently at home: the ctime, which only its kernel can set, and a directory's size. Programs such as
//! tar take either for a change. So a job gets the same ones again until the inode does change. Other jobs get home's, which is why the
//! kernel must cache neither.

use std::time::Duration;

use afield_abi::fuse::{Statx, StatxTime};
use afield_fuse_device::tables::HashMap;
use afield_linux::{Limit, Pid, Timer};

use super::eviction::make_room;

const INODES_MAX: Limit = Limit::new(1 << 16, 4);

/// The most by which a change's ctime follows its date. Home does not use a date that is older.
const DELAY_MAX: Timer = Timer::new("late-changes", Duration::from_secs(2), Duration::ZERO);

#[derive(Debug, Clone, Copy)]
pub struct Shown {
    pub job: Pid,
    pub status: Statx,
    /// Set once home has reported it.
    real_ctime: Option<StatxTime>,
}

impl Shown {
    fn describes(&self, other: &Statx) -> bool {
        let state = |it: &Statx| {
            let is_directory = u32::from(it.mode) & libc::S_IFMT == libc::S_IFDIR;
            let size = (!is_directory).then_some(it.size);
            (it.inode, it.mtime, it.mode, it.uid, it.gid, it.links, size)
        };
        let is_near = other.ctime.seconds.abs_diff(self.status.ctime.seconds) <= DELAY_MAX.get().as_secs();
        let is_real = self.real_ctime.map_or(is_near, |real| real == other.ctime);
        state(&self.status) == state(other) && (is_real || other.ctime == self.status.ctime)
    }
}

#[derive(Debug, Default)]
pub struct ShownAttributes(HashMap<u64, Shown>);

impl ShownAttributes {
    pub fn has(&self, inode: u64) -> bool {
        self.0.contains_key(&inode)
    }

    pub fn insert(&mut self, inode: u64, job: Pid, status: Statx) {
        make_room(&mut self.0, inode, INODES_MAX.get());
        let real_ctime = None;
        self.0.insert(
            inode,
            Shown {
                job,
                status,
                real_ctime,
            },
        );
    }

    /// Returns what a job has seen of an inode, unless that differs from `status` by a change.
    pub fn get(&self, inode: u64, status: &Statx) -> Option<Shown> {
        self.0
            .get(&inode)
            .filter(|shown| shown.describes(status))
            .copied()
    }

    /// Like [`get`](Self::get) for the inode's current `status`, by which it recognizes later changes.
    pub fn review(&mut self, inode: u64, status: &Statx) -> Option<Shown> {
        let shown = self.0.get_mut(&inode)?;
        if !shown.describes(status) {
            self.forget(inode);
            return None;
        }

        if status.ctime != shown.status.ctime {
            shown.real_ctime = Some(status.ctime);
        }
        Some(*shown)
    }

    /// Records that another process has changed an inode. If its real ctime is unknown, a later one could pass for that.
    pub fn note_foreign_change(&mut self, inode: u64) {
        if self.0.get(&inode).is_some_and(|shown| shown.real_ctime.is_none()) {
            self.forget(inode);
        }
    }

    pub fn forget(&mut self, inode: u64) {
        self.0.remove(&inode);
    }

    pub fn forget_all(&mut self) {
        self.0.clear();
    }
}
