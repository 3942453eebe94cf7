//! Home's record of one inode.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use afield_linux::Pid;
use afield_sync::{Mutex, MutexGuard, rank};
use rustix::io::Errno;

use super::{DescriptorBudget, InodeIdentity, Result};
use crate::chain::{self, File, NameMap};
use crate::coherence::{KernelFile, Mark, WatchError};
use crate::files::disclosure::Advance;
use crate::files::lost_names::OtherNames;
use crate::files::open::{ExecutedVersion, OpenFile};
use crate::files::own_changes::OwnChanges;

/// An `O_PATH` descriptor that home's file server holds for an inode. Until dropped, it counts against the
/// limit on cached descriptors.
#[derive(Debug)]
pub struct PathDescriptor {
    pub(crate) file: File,
    pub(super) budget: Arc<DescriptorBudget>,
}

impl PathDescriptor {
    /// Pairs this directory with `name`, as an argument for a file operation. Performs no lookup.
    pub(crate) fn entry<'a>(&'a self, name: &'a CStr) -> chain::Entry<'a> {
        chain::Entry::new(&self.file, name)
    }

    /// Returns the original file at home, if a copy-on-write layer has replaced it with a copy.
    pub(crate) fn copied_from(&self) -> Option<BorrowedFd<'_>> {
        self.file
            .origin()
            .filter(|origin| origin.as_raw_fd() != self.as_fd().as_raw_fd())
    }
}

impl AsFd for PathDescriptor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for PathDescriptor {
    fn drop(&mut self) {
        self.budget.record_close();
    }
}

#[derive(Debug)]
pub(super) struct Location {
    pub(super) parent: u64,
    pub(super) name: CString,
}

/// The IDs of a table's pinned directories.
pub(super) type OpenDirectories = Mutex<BTreeSet<u64>>;

/// How an inode is watched for changes.
#[derive(Default)]
pub struct Watch {
    /// The fanotify mark on this inode's backing file at home.
    pub mark: Option<Arc<Mark>>,
    /// True if the fanotify mark is on a copy-on-write copy of the file rather than on home's original.
    pub is_on_copy: bool,
    /// A second fanotify mark, on the original of a copy-on-write directory. Guests see the entries of both
    /// the original and the copy, so home watches both.
    pub origin: Option<Arc<Mark>>,
    /// Whether this is a file of `/proc` that exists as long as its directory.
    pub has_fixed_name: bool,
    /// The function that translates the file names in this directory's fanotify events into those that guests
    /// see.
    pub names: Option<NameMap>,
    /// Why this directory cannot be watched, if the user should know.
    pub failure: Option<WatchError>,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.mark.fmt(formatter)
    }
}

#[derive(Debug)]
pub struct Inode {
    pub id: u64,
    pub identity: InodeIdentity,
    pub(super) location: Mutex<Option<Location>, rank::InodeLocation>,
    /// Locked after `location`.
    pub other_names: Mutex<OtherNames>,
    pub(super) descriptor: Mutex<Option<Arc<PathDescriptor>>>,
    /// The FUSE lookup count. Modified only while the `by_identity` shard that contains this inode is locked.
    pub(super) lookups: AtomicU64,
    /// Number of users, such as open files, that need this inode's cached `O_PATH` descriptor to stay open.
    pub(super) pins: AtomicU32,
    /// Whether the inode has ever been pinned. The node has none of a file's contents before that.
    was_open: AtomicBool,
    /// Set for a directory.
    open_directories: Option<Arc<OpenDirectories>>,
    /// Whether the inode's last link may have been removed. If so, its descriptor must stay open, because the
    /// inode could not be reopened by name.
    pub(super) nameless: AtomicBool,
    /// The inode table's logical clock when this inode was last used. The least recently used descriptors are
    /// closed first.
    pub(super) touched: AtomicU64,
    watch: Mutex<Watch>,
    pub program: ExecutedVersion,
    pub own_changes: OwnChanges,
    /// The last decision about prefetching the contents.
    pub advance: Mutex<Advance>,
    /// Whether home has guessed that a guest will read this file, and named its chunks. The node's fetches then leave the atime unchanged.
    pub is_guessed: AtomicBool,
    /// The most recent read-only open of this inode.
    pub(super) reader: Mutex<Weak<OpenFile>>,
    /// The open file with which a guest has created this inode.
    creator: Mutex<Weak<OpenFile>>,
    /// Whether the node has been allowed to keep the data of this file because it is unlinked.
    pub is_retainable: AtomicBool,
    /// The pid of the guest for whose request the node has last been given this inode to hold.
    pub held_for: Mutex<Pid>,
    /// Whether this removed file has been [copied](crate::files::link_sources) to a name under which the node may still know it.
    pub is_superseded: AtomicBool,
    /// Whether a deputy has shown the file in `/proc`, through which it can be opened without a name.
    pub is_mirrored: Mutex<bool>,
    /// Whether an attempt to watch the inode with fanotify has failed, so that nodes must not cache it.
    unwatchable: AtomicBool,
    /// Whether the backing file was on a shared file system when it was last opened or watched.
    pub(super) is_shared: AtomicBool,
    /// Whether that file system has a [loose](crate::coherence::mounts::Consistency::Loose) client.
    pub(super) is_loose: AtomicBool,
    /// The errno from a failed write-back of this temporary file from the node to home. It is 0 if no
    /// write-back has failed, or once the error has been reported to the node.
    pub spill_error: AtomicI32,
    /// True if home's copy of this temporary file lacks data. The node held the data, and the last attempt to
    /// write it back to home failed.
    pub is_incomplete: AtomicBool,
}

impl Inode {
    pub(super) fn new(
        id: u64,
        identity: InodeIdentity,
        place: Option<Location>,
        open: &Arc<OpenDirectories>,
    ) -> Self {
        Self {
            id,
            identity,
            location: Mutex::new(place),
            other_names: Mutex::default(),
            descriptor: Mutex::new(None),
            lookups: AtomicU64::new(0),
            pins: AtomicU32::new(0),
            was_open: AtomicBool::new(false),
            open_directories: (identity.kind == libc::S_IFDIR).then(|| Arc::clone(open)),
            is_shared: AtomicBool::new(false),
            is_loose: AtomicBool::new(false),
            nameless: AtomicBool::new(false),
            touched: AtomicU64::new(0),
            watch: Mutex::default(),
            program: ExecutedVersion::default(),
            own_changes: OwnChanges::default(),
            advance: Mutex::default(),
            is_guessed: AtomicBool::new(false),
            reader: Mutex::default(),
            creator: Mutex::default(),
            is_retainable: AtomicBool::new(false),
            held_for: Mutex::new(Pid::NONE),
            is_superseded: AtomicBool::new(false),
            is_mirrored: Mutex::new(false),
            // fanotify reports such a link with the same file handle as the others.
            unwatchable: AtomicBool::new(identity.link != 0),
            spill_error: AtomicI32::new(0),
            is_incomplete: AtomicBool::new(false),
        }
    }

    pub fn parent(&self) -> Option<u64> {
        self.location.lock().as_ref().map(|place| place.parent)
    }

    pub fn name(&self) -> Option<CString> {
        self.location.lock().as_ref().map(|place| place.name.clone())
    }

    /// Returns the inode's fanotify mark, which may no longer be active. Returns `None` if there is no mark,
    /// or if the marked file has since been replaced by a copy-on-write copy.
    pub fn mark(&self) -> Option<Arc<Mark>> {
        let is_copy = self.resident().is_some_and(|file| file.copied_from().is_some());
        let watch = self.watch();
        watch.mark.clone().filter(|_| watch.is_on_copy || !is_copy)
    }

    /// Returns the kind of a file of `/sys` or `/proc` that has been watched.
    pub fn kernel_file(&self) -> Option<KernelFile> {
        self.watch().mark.as_ref()?.kernel_file
    }

    /// Remembers `reader` as the read-only file that was opened or read last. Home can use it to test for writers
    /// without opening the file again.
    pub fn set_reader(&self, reader: &Arc<OpenFile>) {
        *self.reader.lock() = Arc::downgrade(reader);
    }

    pub fn set_creator(&self, creator: &Arc<OpenFile>) {
        self.own_changes.note();
        *self.creator.lock() = Arc::downgrade(creator);
    }

    /// Returns the open file with which a guest has created this inode, unless it has been released.
    pub fn creator(&self) -> Option<Arc<OpenFile>> {
        self.creator.lock().upgrade()
    }

    /// Locks and returns the inode's fanotify state. Take no other lock while holding the guard.
    pub fn watch(&self) -> MutexGuard<'_, Watch> {
        self.watch.lock()
    }

    pub fn is_unwatchable(&self) -> bool {
        self.unwatchable.load(Ordering::Acquire)
    }

    pub fn set_unwatchable(&self) {
        self.unwatchable.store(true, Ordering::Release);
    }

    /// Returns true if this open inode is a temporary file that only one job uses. The node may keep such a
    /// file's data instead of sending it home.
    pub fn is_private(&self) -> bool {
        self.is_retainable.load(Ordering::Acquire)
            || self.resident().is_some_and(|resident| resident.file.is_private())
    }

    /// Fails with `EIO` if home's copy of this file is incomplete. A node may hold a temporary file's data
    /// and write it back to home later, and that write-back can fail.
    pub fn check_complete(&self) -> Result<()> {
        match self.is_incomplete.load(Ordering::Acquire) {
            true => Err(Errno::IO),
            false => Ok(()),
        }
    }

    pub fn is_directory(&self) -> bool {
        self.identity.kind == libc::S_IFDIR
    }

    pub fn lookups(&self) -> u64 {
        self.lookups.load(Ordering::Acquire)
    }

    /// Keeps this inode's cached `O_PATH` descriptor open until the returned guard is dropped.
    pub fn pin(self: &Arc<Self>) -> Pin {
        self.pins.fetch_add(1, Ordering::AcqRel);
        self.was_open.store(true, Ordering::Release);
        self.index_pins();
        Pin(Arc::clone(self))
    }

    fn index_pins(&self) {
        if let Some(mut open) = self.open_directories.as_deref().map(Mutex::lock) {
            match self.is_open() {
                true => open.insert(self.id),
                false => open.remove(&self.id),
            };
        }
    }

    pub fn is_open(&self) -> bool {
        self.pins.load(Ordering::Acquire) > 0
    }

    pub fn was_open(&self) -> bool {
        self.was_open.load(Ordering::Acquire)
    }

    /// Returns the cached `O_PATH` descriptor, if any.
    pub fn resident(&self) -> Option<Arc<PathDescriptor>> {
        self.descriptor.lock().clone()
    }

    pub fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::Acquire)
    }

    pub fn is_loose(&self) -> bool {
        self.is_loose.load(Ordering::Acquire)
    }

    pub fn is_nameless(&self) -> bool {
        self.nameless.load(Ordering::Acquire)
    }

    /// Whether a descriptor would keep the inode in its directory after a removal.
    pub fn is_shared_file(&self) -> bool {
        self.is_shared() && !self.is_directory()
    }

    /// Whether the node has removed this file, but NFS keeps it under another name.
    pub fn awaits_removal(&self) -> bool {
        self.is_shared_file() && self.nameless.load(Ordering::Acquire) && self.resident().is_some()
    }

    /// Takes the cached descriptor, even if the inode is pinned.
    pub fn take_descriptor(&self) -> Option<Arc<PathDescriptor>> {
        self.descriptor.lock().take()
    }

    pub(super) fn is_evictable(&self) -> bool {
        !self.is_open() && (self.is_shared_file() || !self.nameless.load(Ordering::Acquire))
    }

    /// Closes the descriptor if it is still evictable. The close happens outside the inode's lock.
    pub fn close(&self) {
        let taken = self.descriptor.lock().take_if(|_| self.is_evictable());
        drop(taken);
    }
}

/// Guard that keeps an inode's descriptor open.
#[derive(Debug)]
pub struct Pin(pub Arc<Inode>);

impl Clone for Pin {
    fn clone(&self) -> Self {
        self.0.pin()
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        if self.0.pins.fetch_sub(1, Ordering::AcqRel) == 1 && self.0.is_shared_file() {
            self.0.close();
        }
        self.0.index_pins();
    }
}
