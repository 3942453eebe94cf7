//! The part of a record by which the node can predict home's replies. [`holdings`](crate::caches::holdings) decides which inodes have one.

use std::ops::Deref;

use afield_abi::fuse::{Attributes, Entries};
use afield_fuse_device::tables::HashMap;
use afield_link::areas::Area;
use afield_link::deferred::NAMES_MAX;
use afield_link::post_op::{EXECUTES, HAS_ACLS, HAS_BIRTH_TIME, MOUNT, NO_XATTRS, field};
use afield_link::prefetch::ANY_XATTR;
use afield_linux::Pid;

use super::listing::Listed;

/// The number of subdirectories for which a job waits in a directory that it has not made.
const SUBDIRECTORY_WAITS: u8 = 4;

/// The number of entries from which it waits for each subdirectory. It is below every supported file system's limit on those.
const SUBDIRECTORIES_MAX: usize = 30_000;

pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

/// The job or build step that may defer changes to an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// The job with this first process. The inode is in a tree that the user has named.
    Job(Pid),
    /// The build step with this first process, which has created the inode.
    Step(Pid),
    /// A guest has created the inode, which does not make it private. The holding is only a cache.
    Nobody,
}

#[derive(Debug, Clone, Default)]
pub struct Holding {
    /// `None` for a directory whose entries are unknown.
    pub holder: Option<Holder>,
    /// The nearest directory at or above the inode that no job has created. Inodes with the same one are on the
    /// same mount. Equal device numbers would not show that, because of bind mounts.
    pub origin: u64,
    /// For a file, that of its directory.
    pub area: Area,
    /// See [`AWAITS_INDEX`](afield_link::post_op::AWAITS_INDEX).
    pub awaits_index: bool,
    /// Whether the holder has made the inode.
    pub is_new: bool,
    /// The number of subdirectories that guests have waited for since the holding began.
    subdirectory_waits: u8,
    /// Whether the file system stores times to the nanosecond. One that lacks birth times may not.
    pub keeps_dates: bool,
    /// With a `holder`, the names that this directory may have, each with what home has listed if it is unchanged since.
    names: HashMap<Box<[u8]>, Option<Listed>>,
    /// Home's entries for `.` and `..`.
    dots: [Option<Listed>; 2],
    /// Whether no name has changed since home has begun a listing. It buffers the entries.
    expects_listing: bool,
    /// Whether one of those may be absent, since a guest has waited for a change to it.
    has_doubtful_name: bool,
    /// Home's latest flags for this directory, or for the one in which the inode was created.
    pub flags: u32,
}

#[derive(Debug, Clone, Copy)]
pub enum HoldingEvent<'a> {
    /// Home has sent these flags for the directory.
    Flags(u32),
    /// Home has made the directory for its holder.
    Made,
    /// A guest has waited for a new subdirectory.
    Subdirectory,
    /// A guest adds this name, waits for a change to it, or has removed it.
    Added(&'a [u8]),
    Doubted(&'a [u8]),
    Removed(&'a [u8]),
    /// Home is about to list the directory from its start.
    ListingExpected,
    /// A part of that listing, and whether it has attributes.
    Listed(&'a [u8], bool),
    /// The directory may have another `..`.
    Moved,
}

impl Holding {
    pub fn new(holder: Option<Holder>, origin: u64) -> Box<Self> {
        Box::new(Self {
            holder,
            origin,
            ..Self::default()
        })
    }

    pub(super) fn name_count(&self) -> usize {
        self.names.len()
    }

    /// Returns false if the holding ends, because it has too many names.
    pub(super) fn apply(&mut self, event: HoldingEvent<'_>) -> bool {
        use HoldingEvent::{Added, Doubted, Removed};
        match event {
            HoldingEvent::Flags(flags) => {
                self.flags = flags;
                self.keeps_dates = flags & HAS_BIRTH_TIME != 0 && field(flags, MOUNT) != 0;
            }
            HoldingEvent::Made => self.is_new = true,
            HoldingEvent::Subdirectory => self.subdirectory_waits = self.subdirectory_waits.saturating_add(1),
            Added(_) | Doubted(_) | Removed(_) if self.holder.is_none() => {}
            Added(name) | Doubted(name) => {
                self.names.insert(name.into(), None);
                self.expects_listing = false;
                self.has_doubtful_name |= matches!(event, Doubted(_));
            }
            Removed(name) => {
                self.names.remove(name);
                self.expects_listing = false;
            }
            HoldingEvent::ListingExpected => self.expects_listing = true,
            HoldingEvent::Listed(body, is_plus) => self.learn_listing(Entries::new(body, is_plus)),
            HoldingEvent::Moved => (self.dots, self.expects_listing) = ([None; 2], false),
        }
        self.names.len() <= NAMES_MAX
    }

    fn learn_listing(&mut self, entries: Entries<'_>) {
        for entry in entries.take_while(|_| self.expects_listing) {
            let known = match entry.name {
                b"." => self.dots.first_mut(),
                b".." => self.dots.last_mut(),
                name => self.names.get_mut(name),
            };
            if let Some(known) = known {
                let (number, kind) = (entry.record.directory.inode, entry.record.directory.kind);
                *known = Some(Listed { number, kind });
            }
        }
    }
}

/// A holding with the attributes of its inode.
#[derive(Debug, Clone, Copy)]
pub struct Held<'a> {
    holding: &'a Holding,
    /// Only the number, the type, the permissions and the owner are certain to be current.
    pub attributes: Attributes,
}

impl Deref for Held<'_> {
    type Target = Holding;

    fn deref(&self) -> &Holding {
        self.holding
    }
}

impl<'a> Held<'a> {
    pub(super) fn new(holding: &'a Holding, attributes: &Attributes) -> Self {
        let attributes = Attributes {
            flags: 0,
            ..*attributes
        };
        Self { holding, attributes }
    }

    /// Returns whether this directory is known to have no entry `name`.
    pub fn lacks(&self, name: &[u8]) -> bool {
        self.holder.is_some() && !self.names.contains_key(name)
    }

    /// Returns the entries that this directory may have, each with what home has listed.
    pub fn entries(self) -> impl Iterator<Item = (&'a [u8], Option<Listed>)> {
        let dots = [&b"."[..], b".."].into_iter().zip(self.dots);
        dots.chain(self.holding.names.iter().map(|(name, listed)| (&**name, *listed)))
    }

    /// Returns whether this is no directory, or a directory that is known to be empty.
    pub fn is_empty(&self) -> bool {
        self.holder.is_some() && self.names.is_empty()
    }

    /// Returns whether this is a directory that is known to have an entry.
    pub fn has_entries(&self) -> bool {
        !self.names.is_empty() && !self.has_doubtful_name
    }

    /// Returns whether other processes are unlikely to make the same subdirectories here as the holder. Two runs of a tool
    /// both make its few cache directories, but only one installer fills a directory with packages.
    pub fn is_being_filled(&self) -> bool {
        (self.is_new || self.subdirectory_waits >= SUBDIRECTORY_WAITS)
            && self.names.len() < SUBDIRECTORIES_MAX
    }

    /// Returns home's [number](MOUNT) for the mount, if it has one.
    pub fn mount(&self) -> Option<u8> {
        Some(field(self.flags, MOUNT)).filter(|mount| *mount != 0)
    }

    /// Returns whether a job has created this file or directory without the extended attribute `name`. Setting any ends the holding.
    pub fn lacks_xattr(&self, name: &[u8]) -> bool {
        let flag = match (self.kind(), name) {
            (libc::S_IFREG, ACCESS_ACL) => HAS_ACLS,
            (libc::S_IFREG, _) if name == ANY_XATTR.to_bytes() => NO_XATTRS,
            (libc::S_IFDIR, ACCESS_ACL | DEFAULT_ACL) if self.is_new && self.is_delegated() => HAS_ACLS,
            _ => return false,
        };
        self.flags & flag != 0
    }

    /// Returns whether the mode alone decides if this may be executed, or searched.
    pub fn executes_by_mode(&self) -> bool {
        self.kind() == libc::S_IFDIR || self.is_delegated() && self.flags & EXECUTES != 0
    }

    pub fn is_held(&self) -> bool {
        matches!(self.holder, Some(Holder::Job(_) | Holder::Step(_)))
    }

    pub fn is_delegated(&self) -> bool {
        matches!(self.holder, Some(Holder::Job(_)))
    }

    pub fn kind(&self) -> u32 {
        self.attributes.mode & libc::S_IFMT
    }
}
