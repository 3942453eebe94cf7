//! Tracks the files and directories that guests hold or have created, and the other directories in which home expects a
//! creation to succeed.
//!
//! A job holds the directories that home gives it, what it creates in them, and the older files there that it writes. A build step holds what it creates. A record
//! ends when home reports another process's change to the inode, and all end at a recall.

use std::time::{Duration, Instant};

use afield_abi::fuse::{Attributes, Entries, Opcode, SetAttributesRequest, set_flag};
use afield_fuse_device::kernel_cache::KernelCache;
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_link::deferred::{NAMES_MAX, is_metadata};
use afield_link::invalidation::Change;
use afield_link::post_op::{
    DEFERRABLE, EMPTY, ENTRIES_WATCHED, EXECUTES, HAS_ACLS, HAS_BIRTH_TIME, HELD, MOUNT, NO_XATTRS,
    PostOpAttributes, field,
};
use afield_link::prefetch::ANY_XATTR;
use afield_link::sharing::ALIAS_PREFIX;
use afield_linux::{Limit, Pid, Timer};

use super::own_listings::Listed;
use super::touched::Modifications;
use crate::request::Request;

/// Duration of a lease to use space on a file system without waiting for home. Each creation renews it, as long as home
/// reports ample free space.
const LEASE_DURATION: Timer = Timer::new("space-leases", Duration::from_secs(2), Duration::ZERO);

/// How long after the end of its lease a record is still used, for requests that need no space.
const RECORD_DURATION: Duration = Duration::from_secs(30);

/// Maximum total number of inodes and names. The table is cleared on overflow.
const RECORDS_MAX: Limit = Limit::new(1 << 18, 12);

/// The longest file name that every file system accepts.
const NAME_BYTES_MAX: usize = 143;

/// The number of subdirectories for which a job waits in a directory that it has not made.
const SUBDIRECTORY_WAITS: u8 = 4;

pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";

/// The job or build step that may defer changes to an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// The job with this first process. The inode is in a tree that the user has named.
    Job(Pid),
    /// The build step with this first process, which has created the inode.
    Step(Pid),
    /// A guest has created the inode, which does not make it private. The record is only a cache.
    Nobody,
}

/// The possible holders of what a request creates.
#[derive(Debug, Clone, Copy)]
pub struct Creator {
    pub job: Pid,
    pub step: Option<Pid>,
}

impl Creator {
    /// Returns the creator of something that its job may not hold.
    pub fn without_job(self) -> Self {
        Self {
            job: Pid::NONE,
            ..self
        }
    }
}

/// A file, directory or symbolic link about which the node can predict home's replies.
#[derive(Debug)]
pub struct Record {
    /// `None` for a directory whose entries are unknown.
    pub holder: Option<Holder>,
    /// The nearest directory at or above the inode that no job has created. Inodes with the same one are on the
    /// same mount. Equal device numbers would not show that, because of bind mounts.
    pub origin: u64,
    /// Only the type, the permissions and the owner are current.
    pub attributes: Attributes,
    /// Whether the holder has made the inode.
    pub is_new: bool,
    /// The number of subdirectories that guests have waited for since the record began.
    subdirectory_waits: u8,
    /// Whether the file system stores times to the nanosecond. One that lacks birth times may not.
    pub keeps_dates: bool,
    /// With a `holder`, the names that this directory may have, each with what home has listed if it is unchanged since.
    names: HashMap<Box<[u8]>, Option<Listed>>,
    /// What home has listed as `.` and `..`.
    dots: [Option<Listed>; 2],
    /// Whether no name has changed since home has begun a listing. It buffers the entries.
    expects_listing: bool,
    /// Whether one of those may be absent, since a guest has waited for a change to it.
    has_doubtful_name: bool,
    /// Home's latest flags for this directory, or for the one in which the inode was created.
    flags: u32,
}

impl Record {
    /// Returns whether this directory is known to have no entry `name`.
    pub fn lacks(&self, name: &[u8]) -> bool {
        self.holder.is_some() && !self.names.contains_key(name)
    }

    /// Returns the entries that this directory may have, each with what home has listed.
    pub fn entries(&self) -> impl Iterator<Item = (&[u8], Option<Listed>)> {
        let dots = [&b"."[..], b".."].into_iter().zip(self.dots);
        dots.chain(self.names.iter().map(|(name, listed)| (&**name, *listed)))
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
        self.is_new || self.subdirectory_waits >= SUBDIRECTORY_WAITS
    }

    /// Returns home's [number](MOUNT) for the mount, if it has one.
    pub fn mount(&self) -> Option<u8> {
        Some(field(self.flags, MOUNT)).filter(|mount| *mount != 0)
    }

    /// Returns whether the mode alone decides if this may be executed, or searched.
    pub fn executes_by_mode(&self) -> bool {
        self.kind() == libc::S_IFDIR || self.is_delegated() && self.flags & EXECUTES != 0
    }

    pub fn is_held(&self) -> bool {
        matches!(self.holder, Some(Holder::Job(_) | Holder::Step(_)))
    }

    fn is_delegated(&self) -> bool {
        matches!(self.holder, Some(Holder::Job(_)))
    }

    pub fn kind(&self) -> u32 {
        self.attributes.mode & libc::S_IFMT
    }
}

/// The records, by inode ID.
#[derive(Debug, Default)]
pub struct Holdings {
    inodes: HashMap<u64, Record>,
    /// By origin, the time until which guests may use space without waiting for home.
    leases: HashMap<u64, Instant>,
    /// The pairs of origins between which a link or a rename has succeeded, the lower first.
    joined: HashSet<[u64; 2]>,
    /// Total number of names in the records.
    names: usize,
    /// Whether any record may have a [`Holder::Job`].
    has_delegations: bool,
    /// The logical time of the last recall. Home has taken back what it gives in reply to an earlier request.
    recalled_at: u64,
    /// Whether the last reply has overtaken other frames, which may include the end of a lease.
    pub is_out_of_order: bool,
}

impl Holdings {
    /// Returns the record of `inode`, unless it has expired.
    pub fn recent(&self, inode: u64, now: Instant) -> Option<&Record> {
        let record = self.inodes.get(&inode)?;
        (now < *self.leases.get(&record.origin)? + RECORD_DURATION).then_some(record)
    }

    /// Returns the record of `inode` if guests may use space on its file system.
    pub fn leased(&self, inode: u64, now: Instant) -> Option<&Record> {
        let record = self.inodes.get(&inode)?;
        (now < *self.leases.get(&record.origin)?).then_some(record)
    }

    /// Returns the record of `inode` if `holder` holds it.
    pub fn own(&self, inode: u64, holder: Holder, now: Instant) -> Option<&Record> {
        self.recent(inode, now)
            .filter(|record| record.holder == Some(holder))
    }

    /// Returns the role in which `creator` changes `inode`, or the entries of that directory.
    pub fn role(&self, inode: u64, creator: Creator) -> Holder {
        match self.holds(inode, creator.job) {
            true => Holder::Job(creator.job),
            false => creator.step.map_or(Holder::Nobody, Holder::Step),
        }
    }

    /// Returns whether `job` holds `inode`, however long ago it has used it.
    pub fn holds(&self, inode: u64, job: Pid) -> bool {
        self.inodes
            .get(&inode)
            .is_some_and(|record| record.holder == Some(Holder::Job(job)))
    }

    /// Returns the job that holds `inode`.
    pub fn job_of(&self, inode: u64) -> Option<Pid> {
        match self.inodes.get(&inode)?.holder? {
            Holder::Job(job) => Some(job),
            _ => None,
        }
    }

    /// Returns the [origin](Record::origin) that `directory` has, or gets when a job begins to hold it.
    pub fn origin(&self, directory: u64) -> u64 {
        self.inodes.get(&directory).map_or(directory, |it| it.origin)
    }

    /// Adds the record of an inode that a guest has created in `parent`. A directory must still be empty.
    pub fn insert_new(&mut self, (parent, inode): (u64, u64), holder: Holder, attributes: Attributes) {
        let (origin, flags) = self
            .inodes
            .get(&parent)
            .map_or((parent, 0), |it| (it.origin, it.flags));
        self.insert(inode, (Some(holder), origin), attributes);
        self.set_flags(inode, flags);
        self.set_new(inode);
    }

    /// Adds the record of an older file in `parent`, which `holder` holds. Its extended attributes are unknown.
    pub fn adopt(&mut self, (parent, inode): (u64, u64), holder: Holder, attributes: Attributes) {
        if let Some(&Record {
            origin, keeps_dates, ..
        }) = self.inodes.get(&parent)
        {
            self.insert(inode, (Some(holder), origin), attributes);
            self.inodes
                .entry(inode)
                .and_modify(|record| record.keeps_dates = keeps_dates);
        }
    }

    fn set_new(&mut self, inode: u64) {
        self.inodes.entry(inode).and_modify(|record| record.is_new = true);
    }

    fn set_flags(&mut self, inode: u64, flags: u32) {
        if let Some(record) = self.inodes.get_mut(&inode) {
            record.flags = flags;
            record.keeps_dates = flags & HAS_BIRTH_TIME != 0 && record.mount().is_some();
        }
    }

    /// Returns whether a job has created the file `inode` without the extended attribute `name`. Setting any ends its record.
    pub fn lacks_xattr(&self, inode: u64, name: &[u8]) -> bool {
        let flag = match name {
            ACCESS_ACL => HAS_ACLS,
            _ if name == ANY_XATTR.to_bytes() => NO_XATTRS,
            _ => return false,
        };
        let record = self.inodes.get(&inode);
        record.is_some_and(|record| record.kind() == libc::S_IFREG && record.flags & flag != 0)
    }

    fn insert(&mut self, inode: u64, (holder, origin): (Option<Holder>, u64), attributes: Attributes) {
        self.remove(inode);
        self.limit();
        let record = Record {
            holder,
            origin,
            attributes: Attributes {
                flags: 0,
                ..attributes
            },
            is_new: false,
            subdirectory_waits: 0,
            keeps_dates: false,
            names: HashMap::default(),
            dots: [None; 2],
            expects_listing: false,
            has_doubtful_name: false,
            flags: 0,
        };
        self.has_delegations |= record.is_delegated();
        self.inodes.insert(inode, record);
    }

    fn origins(&self, inodes: [u64; 2]) -> Option<[u64; 2]> {
        let (one, other) = (
            self.inodes.get(&inodes[0])?.origin,
            self.inodes.get(&inodes[1])?.origin,
        );
        Some([one.min(other), one.max(other)])
    }

    /// Returns whether two inodes are known to be on one mount.
    pub fn is_one_mount(&self, inodes: [u64; 2]) -> bool {
        let [one, other] =
            inodes.map(|inode| self.inodes.get(&inode).filter(|it| it.is_delegated())?.mount());
        one.is_some() && one == other
            || (self.origins(inodes)).is_some_and(|pair| pair[0] == pair[1] || self.joined.contains(&pair))
    }

    /// Records that home has linked or moved a file from one of these inodes to the other.
    pub fn join(&mut self, inodes: [u64; 2]) {
        self.limit();
        self.joined
            .extend(self.origins(inodes).filter(|pair| pair[0] != pair[1]));
    }

    /// Edits the attributes in the record of `inode`, if there is one.
    pub fn edit(&mut self, inode: u64, edit: impl FnOnce(&mut Attributes)) {
        if let Some(record) = self.inodes.get_mut(&inode) {
            edit(&mut record.attributes);
        }
    }

    /// Records that a guest is changing `name` in `directory`.
    pub fn set_name(&mut self, directory: u64, name: &[u8], may_exist: bool) {
        self.limit();
        let Some(record) = self.inodes.get_mut(&directory).filter(|it| it.holder.is_some()) else {
            return;
        };

        record.expects_listing = false;
        match may_exist {
            true => self.names += usize::from(record.names.insert(name.into(), None).is_none()),
            false => self.names -= usize::from(record.names.remove(name).is_some()),
        }
        if record.names.len() > NAMES_MAX {
            self.remove(directory);
        }
    }

    /// Records that home is about to list `directory` from its start.
    pub fn expect_listing(&mut self, directory: u64) {
        self.inodes
            .entry(directory)
            .and_modify(|record| record.expects_listing = true);
    }

    /// Records a part of that listing.
    pub fn learn_listing(&mut self, directory: u64, entries: Entries<'_>) {
        let Some(record) = self.inodes.get_mut(&directory).filter(|it| it.expects_listing) else {
            return;
        };

        for entry in entries {
            let known = match entry.name {
                b"." => record.dots.first_mut(),
                b".." => record.dots.last_mut(),
                name => record.names.get_mut(name),
            };
            if let Some(known) = known {
                let (number, kind) = (entry.record.directory.inode, entry.record.directory.kind);
                *known = Some(Listed { number, kind });
            }
        }
    }

    /// Records that `inode` may have another `..`.
    pub fn moved(&mut self, inode: u64) {
        if let Some(record) = self.inodes.get_mut(&inode) {
            (record.dots, record.expects_listing) = ([None; 2], false);
        }
    }

    pub fn remove(&mut self, inode: u64) {
        self.names -= self.inodes.remove(&inode).map_or(0, |record| record.names.len());
    }

    fn clear(&mut self) {
        (
            self.inodes,
            self.leases,
            self.joined,
            self.names,
            self.has_delegations,
        ) = Default::default();
    }

    fn limit(&mut self) {
        if self.inodes.len() + self.leases.len() + self.joined.len() + self.names >= RECORDS_MAX.get() {
            self.clear();
        }
    }

    /// Gives everything up at the logical time `now`.
    pub fn recall(&mut self, now: u64) {
        self.recalled_at = now;
        self.clear();
    }

    /// Returns whether a request may move held directories out of the tree that the user has named.
    fn may_leave_tree(&self, touched: &Modifications) -> bool {
        let is_inside = |(directory, name): &(u64, Box<[u8]>)| {
            self.inodes.get(directory).is_some_and(Record::is_delegated) && !is_metadata(name)
        };
        let is_file = |inode| {
            self.inodes
                .get(&inode)
                .is_some_and(|it| it.kind() != libc::S_IFDIR)
        };
        let is_rename = touched.names().len() == 2;
        self.has_delegations
            && is_rename
            && !touched.names().iter().all(is_inside)
            && !touched.targets().all(is_file)
    }

    /// Drops what a request may change whose outcome the guest waits for. Call when it is sent, at the logical time `now`.
    pub fn sent(&mut self, request: &Request<'_>, touched: &Modifications, now: u64) {
        use Opcode::*;
        if touched.is_all() || self.may_leave_tree(touched) {
            self.recall(now);
        }
        for (directory, name) in touched.names() {
            self.set_name(*directory, name, true);
            self.inodes
                .entry(*directory)
                .and_modify(|it| it.has_doubtful_name = true);
        }

        let rights = set_flag::MODE | set_flag::UID | set_flag::GID;
        // Programs try `rmdir` before they empty a directory, so that counts only if it succeeds. They also try to
        // rename another over it.
        let is_held = |inode| {
            self.inodes
                .get(&inode)
                .is_some_and(|it| it.is_delegated() && it.kind() == libc::S_IFDIR)
        };
        let is_harmless = match request.opcode {
            Rename => touched.inodes().all(is_held),
            SetAttributes => request
                .record()
                .is_ok_and(|set: SetAttributesRequest| set.valid & rights == 0),
            opcode => matches!(
                opcode,
                Open | Write | Allocate | CopyRange | CopyRange64 | Link | RemoveDirectory
            ),
        };
        if !is_harmless {
            touched.targets().for_each(|inode| self.remove(inode));
        }
    }

    /// Handles home's reply to a request in `directory` for which the guest has waited, and which was sent at the logical time
    /// `sent_at`. `fresh` holds those of the attributes in `all` that no concurrent request has made stale.
    pub fn replied(
        &mut self,
        (opcode, directory, creator): (Opcode, u64, Option<Creator>),
        (all, fresh): (&[PostOpAttributes], &[&PostOpAttributes]),
        names: Vec<Box<[u8]>>,
        (sent_at, now): (u64, Instant),
    ) {
        let creator = creator.filter(|_| sent_at >= self.recalled_at);
        let given = fresh.iter().find(|after| after.flags & HELD != 0);
        if let Some((given, Creator { job, .. })) = given.zip(creator.filter(|it| it.job != Pid::NONE)) {
            self.hold(given, &names, job, now);
        }

        use Opcode::{Create, Link, MakeDirectory, SymbolicLink};
        if let Some(parent) = all.iter().find(|after| after.inode == directory)
            && matches!(opcode, Create | MakeDirectory | SymbolicLink | Link)
        {
            self.update_lease(parent, now);
        }

        let holder = creator.map(|creator| self.role(directory, creator));
        let Some((new, holder)) = fresh.iter().find(|after| after.inode != directory).zip(holder) else {
            return;
        };
        if let (MakeDirectory, Some(parent)) = (opcode, self.inodes.get_mut(&directory)) {
            parent.subdirectory_waits = parent.subdirectory_waits.saturating_add(1);
        }
        match opcode {
            // A file that is not empty was there before.
            Create if new.attributes.size == 0 => {
                self.insert_new((directory, new.inode), holder, new.attributes)
            }
            Link => self.join([directory, new.inode]),
            SymbolicLink => self.insert_new((directory, new.inode), holder, new.attributes),
            MakeDirectory if new.flags & HELD != 0 => self.set_new(new.inode),
            MakeDirectory if is_usable(new) => {
                self.insert_new((directory, new.inode), holder, new.attributes);
                self.update_lease(new, now);
            }
            _ => {}
        }
    }

    fn hold(&mut self, given: &PostOpAttributes, names: &[Box<[u8]>], job: Pid, now: Instant) {
        let directory = given.inode;
        let origin = self.origin(directory);
        self.insert(directory, (Some(Holder::Job(job)), origin), given.attributes);
        self.set_flags(directory, given.flags);
        self.leases.insert(origin, now + LEASE_DURATION.get());
        names.iter().for_each(|name| self.set_name(directory, name, true));
    }

    /// Adds a further directory that home gives `job` because of a request that was sent at the logical time `sent_at`.
    pub fn hold_ahead(
        &mut self,
        given: &PostOpAttributes,
        names: &[Box<[u8]>],
        job: Pid,
        (sent_at, now): (u64, Instant),
    ) {
        if sent_at >= self.recalled_at && !self.holds(given.inode, job) {
            self.hold(given, names, job, now);
        }
    }

    /// Renews or ends the lease of a directory in which home has just created an entry.
    pub fn update_lease(&mut self, directory: &PostOpAttributes, now: Instant) {
        const LEASED: u32 = DEFERRABLE | ENTRIES_WATCHED;
        let inode = directory.inode;
        let origin = self.inodes.get(&inode).map(|record| record.origin);
        match directory.flags & LEASED {
            LEASED if self.is_out_of_order => {}
            LEASED => {
                if origin.is_none() {
                    self.insert(inode, (None, inode), directory.attributes);
                }
                self.set_flags(inode, directory.flags);
                self.leases
                    .insert(origin.unwrap_or(inode), now + LEASE_DURATION.get());
            }
            _ => {
                // The file system may be filling up.
                if let Some(until) = origin.and_then(|origin| self.leases.get_mut(&origin)) {
                    *until = now.min(*until);
                }
                self.remove(inode);
            }
        }
    }

    /// Applies another process's change. Call before `cache` reflects it.
    pub fn changed(&mut self, change: &Change<'_>, cache: &KernelCache) {
        match *change {
            Change::Everything => self.clear(),
            Change::Name { directory, name } => {
                // Home reports a directory's removal only as a change to its name.
                cache
                    .cached_entry(directory, name)
                    .inspect(|inode| self.remove(*inode));
                // In any other directory, home checks each name when it creates it, so a busy one keeps its lease.
                if self.inodes.get(&directory).is_some_and(|it| it.holder.is_some()) {
                    self.remove(directory);
                }
            }
            Change::Attributes { inode } | Change::Contents { inode } => self.remove(inode),
        }
    }
}

/// Returns whether home has found a new directory empty, and expects creations there to succeed.
pub fn is_usable(directory: &PostOpAttributes) -> bool {
    directory.flags & (EMPTY | DEFERRABLE) == EMPTY | DEFERRABLE
}

/// Returns whether home is certain to accept `name` for a new file. This excludes overlong names, `.`, `..`
/// and the names that afield reserves for unlinked files.
pub fn is_ordinary(name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX
        && !matches!(name, b"." | b"..")
        && !name.starts_with(ALIAS_PREFIX.as_bytes())
}
