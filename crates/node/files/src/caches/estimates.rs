//! The attributes that held files and directories will have once home has executed their [dated](crate::clock) changes.
//!
//! Home sets the times to match, except for the ctime, which only its kernel can set. Programs such as tar take a new ctime or
//! a larger size for a change. So once a job has seen an estimate, it gets the same ctime and size until the inode does change.

use std::time::Duration;

use afield_abi::fuse::{Attributes, SetAttributesRequest, Statx, set_flag};
use afield_fuse::tables::HashMap;
use afield_linux::Pid;

use super::births::basic_status;
use super::eviction::make_room;

const INODES_MAX: usize = 1 << 18;

/// The only block size for which the number of blocks is estimated.
pub const BLOCK_BYTES: u32 = 4096;

/// Every file system stores times up to this one.
const SECONDS_MAX: u64 = i32::MAX as u64;

#[derive(Debug, Clone, Copy, Default)]
pub struct Estimate {
    /// Only the times, the size, the blocks and a directory's links are kept current.
    pub attributes: Attributes,
    /// The job that has made the last change, and the logical time of that.
    pub job: Option<Pid>,
    pub changed_at: u64,
    /// Whether home is expected to execute that change within the second of its date.
    pub is_punctual: bool,
    /// Set once the job has seen the estimate.
    pub shown_size: Option<u64>,
    /// Home's attributes, if they have arrived since the estimate was shown.
    pub real: Option<Attributes>,
    /// Whether home must be asked if the inode has changed since.
    pub is_doubtful: bool,
}

impl Estimate {
    pub fn is_directory(&self) -> bool {
        self.attributes.mode & libc::S_IFMT == libc::S_IFDIR
    }

    pub fn set_atime(&mut self, date: Duration) {
        (self.attributes.atime, self.attributes.atime_nanoseconds) = (date.as_secs(), date.subsec_nanos());
    }

    pub fn set_mtime(&mut self, date: Duration) {
        (self.attributes.mtime, self.attributes.mtime_nanoseconds) = (date.as_secs(), date.subsec_nanos());
    }

    pub fn set_ctime(&mut self, date: Duration) {
        (self.attributes.ctime, self.attributes.ctime_nanoseconds) = (date.as_secs(), date.subsec_nanos());
    }

    /// Applies a write. Returns `None` if the file has a hole, whose blocks only home knows.
    pub fn write(&mut self, offset: u64, length: u32) -> Option<()> {
        let Attributes { size, blocks, .. } = self.attributes;
        (offset <= size && blocks >= size.div_ceil(512)).then_some(())?;

        let size = size.max(offset.checked_add(length.into())?);
        self.attributes.size = size;
        self.attributes.blocks = blocks.max(size.checked_next_multiple_of(BLOCK_BYTES.into())? / 512);
        Some(())
    }

    pub fn truncate(&mut self) {
        (self.attributes.size, self.attributes.blocks) = (0, 0);
    }

    /// Applies a request whose times are explicit. Returns `None` if the result depends on the file system.
    pub fn set(&mut self, set: &SetAttributesRequest) -> Option<()> {
        let time =
            |seconds, nanoseconds| (seconds <= SECONDS_MAX).then(|| Duration::new(seconds, nanoseconds));
        if set.valid & set_flag::ACCESS_TIME != 0 {
            self.set_atime(time(set.atime, set.atime_nanoseconds)?);
        }
        if set.valid & set_flag::MODIFY_TIME != 0 {
            self.set_mtime(time(set.mtime, set.mtime_nanoseconds)?);
        }
        if set.valid & set_flag::SIZE != 0 {
            (set.size == 0).then(|| self.truncate())?;
        }
        Some(())
    }

    /// Applies the gain or loss of a subdirectory. Some file systems always report one link.
    pub fn add_links(&mut self, count: i32) {
        if self.attributes.links > 1 {
            self.attributes.links = self.attributes.links.saturating_add_signed(count);
        }
    }
}

/// The estimates, by inode.
#[derive(Debug, Default)]
pub struct Estimates {
    of: HashMap<u64, Estimate>,
    /// The earlier attributes of the inodes that the current request changes.
    superseded: Vec<(u64, Estimate)>,
    /// The logical time up to which home has executed all changes.
    pub confirmed: u64,
}

impl Estimates {
    pub fn get_mut(&mut self, inode: u64) -> Option<&mut Estimate> {
        self.of.get_mut(&inode)
    }

    pub fn is_shown(&self, inode: u64) -> bool {
        self.of
            .get(&inode)
            .is_some_and(|estimate| estimate.shown_size.is_some())
    }

    pub fn insert(&mut self, inode: u64, estimate: Estimate) {
        make_room(&mut self.of, inode, INODES_MAX);
        self.of.insert(inode, estimate);
    }

    /// Outdates the estimates of the inodes that a request may change, each of which comes with home's attributes if those
    /// are cached. If it `is_open`, the request changes nothing, or else the mtime.
    pub fn supersede(&mut self, inodes: impl Iterator<Item = (u64, Option<Attributes>)>, is_open: bool) {
        self.superseded.clear();
        for (inode, real) in inodes {
            let real = real.map(|attributes| Estimate {
                attributes,
                ..Estimate::default()
            });
            let estimate = self.of.get(&inode).copied().filter(|it| !it.is_doubtful);
            self.superseded
                .extend(real.or(estimate).map(|before| (inode, before)));

            // Without home's ctime, a change to nothing else could not be recognized.
            match self.of.get(&inode).is_some_and(|it| it.real.is_some()) || is_open {
                true => self.doubt(inode),
                false => self.forget(inode),
            }
        }
    }

    /// Returns what was known before the last call of [`supersede`](Self::supersede).
    pub fn take_superseded(&mut self) -> Vec<(u64, Estimate)> {
        std::mem::take(&mut self.superseded)
    }

    /// Returns the estimate that a job has seen, if home's attributes show no change since. Otherwise drops it.
    pub fn review(&mut self, inode: u64, real: &Statx) -> Option<&mut Estimate> {
        let shown = self.of.get(&inode)?;
        let state = |it: &Statx| (it.mtime, it.mode, it.uid, it.gid, it.links);
        let is_same = shown
            .shown_size
            .is_some_and(|size| shown.is_directory() || size == real.size)
            && state(&basic_status(&shown.attributes)) == state(real)
            && shown
                .real
                .is_none_or(|earlier| basic_status(&earlier).ctime == real.ctime);
        if !is_same {
            self.forget(inode);
        }
        self.of.get_mut(&inode)
    }

    /// Replaces an estimate with home's current attributes. Returns false if it has been shown, and so stays in their place.
    pub fn settle(&mut self, inode: u64, real: &Attributes) -> bool {
        let Some(shown) = self.review(inode, &basic_status(real)) else {
            return true;
        };

        (shown.real, shown.is_doubtful) = (Some(*real), false);
        shown.attributes = Attributes {
            ctime: shown.attributes.ctime,
            ctime_nanoseconds: shown.attributes.ctime_nanoseconds,
            ..*real
        };
        false
    }

    /// Takes from outdated attributes of a directory what the node cannot predict.
    pub fn refine(&mut self, inode: u64, earlier: &Attributes) {
        if let Some(estimate) = self.of.get_mut(&inode).filter(|it| it.is_directory()) {
            (estimate.attributes.size, estimate.attributes.blocks) = (earlier.size, earlier.blocks);
            if earlier.links == 1 {
                estimate.attributes.links = 1;
            }
        }
    }

    /// Records that the attributes may have changed. Home also reports files that others have only opened or read.
    pub fn doubt(&mut self, inode: u64) {
        match self.of.get_mut(&inode) {
            Some(estimate) if estimate.shown_size.is_some() => estimate.is_doubtful = true,
            _ => self.forget(inode),
        }
    }

    pub fn forget(&mut self, inode: u64) {
        self.of.remove(&inode);
    }

    pub fn doubt_all(&mut self) {
        self.of.retain(|_, estimate| {
            estimate.is_doubtful = true;
            estimate.shown_size.is_some()
        });
    }
}
