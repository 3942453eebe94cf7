//! Tracks the files and directories that jobs have created, and the other directories in which home
//! expects a creation to succeed.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use afield_abi::fuse::Attributes;
use afield_link::invalidation::Change;
use afield_linux::Pid;

/// Duration of a lease to create files in a directory without waiting for home. Each creation there renews it,
/// as long as home reports ample free space.
const LEASE_DURATION: Duration = Duration::from_secs(2);
/// How long after the end of its lease a record is still used, for requests that need no space.
const RECORD_DURATION: Duration = Duration::from_secs(30);
/// Maximum total number of inodes and names. The table is cleared on overflow.
const RECORDS_MAX: usize = 1 << 17;
/// Maximum number of entries that the node tracks in one new directory. The value is below every supported file
/// system's limit on subdirectories.
const NAMES_MAX: usize = 30_000;

/// A file, directory or symbolic link about which the node can predict home's replies.
#[derive(Debug)]
pub struct Record {
    /// The job that has created the inode. `None` for a directory that anyone may be using.
    pub creator: Option<Pid>,
    /// The nearest directory at or above the inode that no job has created. Inodes with the same one are on the
    /// same mount. Equal device numbers would not show that, because of bind mounts.
    pub origin: u64,
    /// Predicted, so the kernel must not cache them.
    pub attributes: Attributes,
    /// The time until which guests may create entries in this directory without waiting for home.
    pub lease_until: Instant,
    /// With a `creator`, every name that this directory has ever had, and whether it may still exist.
    pub names: HashMap<Box<[u8]>, bool>,
}

impl Record {
    /// Returns whether this directory is known to have no entry `name`.
    pub fn lacks(&self, name: &[u8]) -> bool {
        self.creator.is_some() && self.names.get(name) != Some(&true)
    }
}

/// The records, by inode ID.
#[derive(Debug, Default)]
pub struct NewTree {
    inodes: HashMap<u64, Record>,
    /// Total number of names in the records.
    names: usize,
}

impl NewTree {
    /// Returns the record of `inode`, unless it has expired.
    pub fn recent(&mut self, inode: u64, now: Instant) -> Option<&mut Record> {
        self.inodes
            .get_mut(&inode)
            .filter(|record| now < record.lease_until + RECORD_DURATION)
    }

    /// Returns the record of `inode` if `job` has created it.
    pub fn own(&mut self, inode: u64, job: Pid, now: Instant) -> Option<&mut Record> {
        self.recent(inode, now)
            .filter(|record| record.creator == Some(job))
    }

    /// Adds the record of an inode that `job` has created in `parent`. A directory must still be empty.
    pub fn insert_new(
        &mut self,
        (parent, inode): (u64, u64),
        job: Pid,
        attributes: Attributes,
        lease_until: Instant,
    ) {
        let origin = self.inodes.get(&parent).map_or(parent, |record| record.origin);
        self.insert(inode, (Some(job), origin), attributes, lease_until);
    }

    fn insert(
        &mut self,
        inode: u64,
        (creator, origin): (Option<Pid>, u64),
        attributes: Attributes,
        lease_until: Instant,
    ) {
        self.remove(inode);
        self.limit();
        let record = Record {
            creator,
            origin,
            attributes: Attributes {
                flags: 0,
                ..attributes
            },
            lease_until,
            names: HashMap::new(),
        };
        self.inodes.insert(inode, record);
    }

    /// Records that a guest is changing `name` in `directory`.
    pub fn set_name(&mut self, directory: u64, name: &[u8], may_exist: bool) {
        self.limit();
        if let Some(record) = self.inodes.get_mut(&directory)
            && record.creator.is_some()
        {
            self.names += usize::from(record.names.insert(name.into(), may_exist).is_none());
            if record.names.len() > NAMES_MAX {
                self.remove(directory);
            }
        }
    }

    /// Begins or renews the lease of `inode`.
    pub fn lease(&mut self, inode: u64, attributes: Attributes, now: Instant) {
        match self.recent(inode, now) {
            Some(record) => record.lease_until = now + LEASE_DURATION,
            None => self.insert(inode, (None, inode), attributes, now + LEASE_DURATION),
        }
    }

    pub fn remove(&mut self, inode: u64) -> Option<Record> {
        let record = self.inodes.remove(&inode)?;
        self.names -= record.names.len();
        Some(record)
    }

    /// Applies another process's change.
    pub fn changed(&mut self, change: &Change<'_>) {
        let inode = match *change {
            Change::Everything => return *self = Self::default(),
            // Home checks each name when it creates it, so a busy directory keeps its lease.
            Change::Name { directory, .. }
                if self.inodes.get(&directory).is_none_or(|it| it.creator.is_none()) =>
            {
                return;
            }
            Change::Name { directory: inode, .. }
            | Change::Attributes { inode }
            | Change::Contents { inode } => inode,
        };
        self.remove(inode);
    }

    fn limit(&mut self) {
        if self.inodes.len() + self.names >= RECORDS_MAX {
            *self = Self::default();
        }
    }
}
