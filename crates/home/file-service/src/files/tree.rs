//! A session's view of home's tree: its inodes, reached through the chain of layers. Several sessions may
//! share one chain.

use std::collections::HashMap;
use std::ffi::{CStr, OsStr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use afield_abi::fuse::ROOT_INODE;
use afield_link::deferred::ASSIGNED;
use afield_linux::proc::mountinfo::MountNames;
use afield_linux::{Errno, Pid};
use afield_sync::RwLock;
use rustix::fs::{Mode, OFlags, Statx};

use super::Result;
use super::credentials::Credentials;
use super::decode::RequestCursor;
use super::devices::{Devices, Separation};
use super::inodes::{Inode, InodeIdentity, InodeTable, PathDescriptor, device_of, stat_descriptor};
use super::places::Places;
use crate::chain::{Chain, File, Level, Next};
use crate::coherence::InodeAccess;

/// The inode tables of the file servers that share a job's file-system layers, such as its private `/tmp`.
/// Home runs one file server for each of the job's nodes.
#[derive(Debug, Default)]
pub(crate) struct Peers(RwLock<Vec<Weak<InodeTable>>>);

impl Peers {
    pub(super) fn add(&self, table: &Arc<InodeTable>) {
        let mut tables = self.0.write();
        tables.retain(|table| table.strong_count() > 0);
        tables.push(Arc::downgrade(table));
    }

    pub(super) fn all(&self) -> Vec<Arc<InodeTable>> {
        let tables = self.0.read();
        tables.iter().filter_map(Weak::upgrade).collect()
    }
}

/// Lets home's file server ask about the guests that run on the node that it serves.
pub trait Occupancy: Send + Sync {
    /// Returns true if any guest is running on the node being served.
    fn has_guests(&self) -> bool;

    /// Returns whether the user has named `directory`, or one above it, for the job of guest `pid` to hold.
    fn owns(&self, pid: Pid, directory: &dyn Fn() -> Option<PathBuf>) -> bool;

    /// Returns whether the user has named `file` itself, or its database, for the node to grant its locks to the job of guest `pid`.
    fn names_file(&self, pid: Pid, file: &dyn Fn() -> Option<PathBuf>) -> bool;

    /// Returns whether the job of guest `pid` has volumes in which git may check out files.
    fn awaits_index(&self, _pid: Pid) -> bool {
        false
    }

    /// Returns whether a repository tracks `file`. This can take milliseconds.
    fn is_tracked(&self, file: &Path) -> bool;
}

/// Home's file tree as one session sees it.
#[derive(Debug)]
pub struct Tree {
    pub(super) inodes: Arc<InodeTable>,
    pub(super) devices: Arc<Devices>,
    pub(super) credentials: Credentials,
    pub(super) places: Places,
    /// Last path components of home's mount points.
    mount_names: RwLock<MountNames>,
}

impl Tree {
    /// Opens `root` through `chain`. About `budget` inode descriptors are cached.
    pub(super) fn new(root: &Path, budget: usize, chain: Chain) -> Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = chain.top().root(rustix::fs::open(root, flags, Mode::empty())?)?;
        let identity = InodeIdentity::of(&chain.top().stat(&root)?);

        let redirected_user = chain.redirects().then(|| rustix::process::geteuid().as_raw());
        let devices = Arc::new(Devices::new(identity.device, redirected_user));
        let inodes = Arc::new(InodeTable::new(
            root,
            identity,
            budget,
            Arc::clone(&devices),
            chain,
        ));
        inodes.chain.peers.add(&inodes);
        Ok(Self {
            inodes,
            devices,
            credentials: Credentials::of_this_thread()?,
            places: Places::default(),
            mount_names: RwLock::default(),
        })
    }

    pub(super) fn descriptor_of(&self, inode: &Arc<Inode>) -> Result<Arc<PathDescriptor>> {
        self.inodes.descriptor(inode, &self.credentials)
    }

    pub(super) fn stat(&self, inode: &Arc<Inode>) -> Result<Statx> {
        self.inodes.stat(inode, &self.credentials)
    }

    /// Updates the file server after home's mount table has changed. `devices` and `mounts` are those of a `Separation`.
    /// `names` holds the last path component of each mount point.
    pub fn update_mounts(&self, devices: Vec<u64>, mounts: HashMap<u64, usize>, names: &MountNames) {
        self.devices.set_separate(Separation { devices, mounts });
        *self.mount_names.write() = names.clone();
    }

    /// Translates a device and inode number at home to the inode number that guests see.
    pub fn inode_shown(&self, device: u64, inode: u64) -> u64 {
        let [major, minor] = [rustix::fs::major(device), rustix::fs::minor(device)].map(u64::from);
        self.devices.inode(major << 32 | minor, inode)
    }

    /// Corrects an inode number from the node's `/proc`. After a deferred creation, that shows the inode's ID until the
    /// first `stat`.
    pub fn resolve_placeholder(&self, number: u64) -> u64 {
        match self.inodes.get(number) {
            Ok(inode) if number & ASSIGNED != 0 => {
                self.devices.inode(inode.identity.device, inode.identity.inode)
            }
            _ => number,
        }
    }

    /// Returns true if `name` is the last path component of any mount point at home. Directory entries with
    /// such a name are not examined speculatively, because a mounted network or FUSE file system may hang.
    pub(super) fn is_mount_point(&self, name: &[u8]) -> bool {
        let mounts = self.mount_names.read();
        mounts.contains_key(name)
    }

    /// Returns true if a network or FUSE file system's mount point has the name `name`. Only the last path
    /// component is compared. Accessing such a mount point may hang.
    pub(super) fn may_hang(&self, name: &[u8]) -> bool {
        let mounts = self.mount_names.read();
        mounts.get(name).is_some_and(|may_hang| *may_hang)
    }

    /// Returns an `O_PATH` descriptor for an inode ID.
    pub(super) fn descriptor(&self, inode: u64) -> Result<Arc<PathDescriptor>> {
        self.descriptor_of(&self.inodes.get(inode)?)
    }

    /// Returns an `O_PATH` descriptor of an inode's backing file at home, bypassing access rules and all
    /// other file-system layers. To read or change the file for a guest, use [`expose`](super::OpenFiles::expose)
    /// instead.
    pub fn path_descriptor(&self, inode: u64) -> std::result::Result<OwnedFd, Errno> {
        let copy = || rustix::io::fcntl_dupfd_cloexec(&*self.descriptor(inode)?, 0);
        copy().map_err(Errno::from)
    }

    /// Duplicates an inode's cached `O_PATH` descriptor without opening anything. Every open inode has one.
    pub fn cached_path_descriptor(&self, inode: u64) -> Option<OwnedFd> {
        let descriptor = self.inodes.get(inode).ok()?.resident()?;
        rustix::io::fcntl_dupfd_cloexec(&*descriptor, 0).ok()
    }

    /// Returns the descriptor that a deputy shows in `/proc`. A file whose data may be on the node would read as zeros.
    pub fn mirrored_descriptor(&self, inode: u64) -> Option<OwnedFd> {
        let known = self.inodes.get(inode).ok()?;
        *known.is_mirrored.lock() = true;
        if known.is_private() {
            return None;
        }
        self.cached_path_descriptor(inode)
    }

    /// Returns the FUSE inode ID of `file`, if the node's kernel has looked it up.
    pub fn inode_id_of(&self, file: impl AsFd) -> Option<u64> {
        let status = match self.stored_in(&file) {
            Some(file) => self.layers().stat(&file).ok()?,
            None => stat_descriptor(&file).ok()?,
        };
        Some(self.inode_of(&InodeIdentity::of(&status), file.as_fd())?.id)
    }

    /// Returns true if the node's kernel knew this inode before the latest lookup. That is the case if the
    /// FUSE lookup count exceeds one.
    pub fn was_already_known(&self, inode: u64) -> bool {
        self.inodes.get(inode).is_ok_and(|inode| inode.lookups() > 1)
    }

    /// Closes descriptors that have not been used recently. Call every few seconds, so that an idle node does
    /// not keep home's mounts busy or deleted files allocated.
    pub fn trim(&self) {
        self.inodes.trim();
    }

    /// Lets this file server query which guests run on the node that it serves. The queries go to `session`,
    /// home's connection to that node.
    pub fn set_owner(&self, session: Weak<dyn Occupancy>) {
        self.inodes.owner.get_or_init(|| session);
    }

    /// Returns true if this node shares no file-system layers, such as a job's private `/tmp`, with guests on
    /// other nodes.
    pub(super) fn is_alone(&self) -> bool {
        let peers = self.inodes.chain.peers.all();
        let others = peers.iter().filter(|table| !Arc::ptr_eq(table, &self.inodes));
        !others
            .filter_map(|table| table.owner.get()?.upgrade())
            .any(|session| session.has_guests())
    }

    /// Finds a file that a guest has mapped, and returns an `O_PATH` descriptor at home. `inode` is the inode
    /// number as the guest sees it, and `path` is the file's current or last path. Only files that the node
    /// has looked up can be found.
    pub fn find_mapped(&self, path: &Path, inode: u64) -> Option<OwnedFd> {
        path.ancestors()
            .find_map(|path| {
                let stat = self
                    .layers()
                    .stat(&self.resolve(Pid::NONE, path.as_os_str().as_bytes(), false).ok()?)
                    .ok()?;
                Some(rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor))
            })
            .and_then(|device| self.find_in_use(device, inode))
    }

    /// Returns an `O_PATH` descriptor of a regular file that the node is using. `device` is the device number
    /// at home, and `inode_shown` is the inode number as guests see it.
    pub fn find_in_use(&self, device: u64, inode_shown: u64) -> Option<OwnedFd> {
        // The translation is its own inverse.
        let inode = self.inode_shown(device, inode_shown);
        let device = u64::from(rustix::fs::major(device)) << 32 | u64::from(rustix::fs::minor(device));
        let inodes = self.inodes.with_number(device, inode);
        inodes.into_iter().find_map(|id| self.cached_path_descriptor(id))
    }

    /// Returns the entry point for file operations on behalf of guest `pid`. They pass through all
    /// file-system layers, such as access rules and encryption.
    pub fn layers_for(&self, pid: Pid) -> Next<'_> {
        self.inodes.chain.enter(pid, &self.credentials)
    }

    /// Returns the top of the stack of file-system layers, for the file server's own operations. These
    /// operations are not attributed to any guest.
    pub(super) fn layers(&self) -> Next<'_> {
        self.layers_for(Pid::NONE)
    }

    /// Resolves an absolute path as guest `pid` sees it. `follow` applies to a symbolic link at its end.
    pub fn resolve(&self, pid: Pid, path: &[u8], follow: bool) -> Result<File> {
        self.layers_for(pid)
            .resolve(&self.descriptor(ROOT_INODE)?.file, path, follow)
    }

    /// Returns whether the absolute `path` is a name of `inode`.
    pub fn is_linked(&self, inode: u64, path: &[u8]) -> Result<bool> {
        let (layers, descriptor) = (self.layers(), self.descriptor(inode)?);
        let stat = layers.stat(&descriptor.file)?;
        match self.resolve(Pid::NONE, path, false) {
            // A name outlasts the permission to search its directory.
            Err(rustix::io::Errno::ACCESS) => {
                Ok(stat.stx_nlink > 0 && layers.path(&descriptor.file)?.as_os_str().as_bytes() == path)
            }
            named => Ok(InodeIdentity::of(&layers.stat(&named?)?) == InodeIdentity::of(&stat)),
        }
    }

    /// Returns the path by which guests can reach the directory `inode`, if there is one.
    pub fn visible_path(&self, inode: u64) -> Option<Vec<u8>> {
        self.inodes.get(inode).ok().filter(|inode| inode.is_directory())?;

        let (layers, descriptor) = (self.layers(), self.descriptor(inode).ok()?);
        let path = layers
            .path(&descriptor.file)
            .ok()?
            .into_os_string()
            .into_encoded_bytes();
        let identity = |file: &File| layers.stat(file).ok().map(|stat| InodeIdentity::of(&stat));
        let named = self.resolve(Pid::NONE, &path, false).ok()?;
        (identity(&named)? == identity(&descriptor.file)?).then_some(path)
    }

    /// Returns true if options such as `--hide` would conceal the entry `name` of `directory` from guests.
    /// The entry need not exist. If such options are in use and `directory` is an unknown inode ID, every
    /// name counts as hidden.
    ///
    /// fanotify must be watching the directory, because the rules for hiding its entries are stored with the
    /// watch.
    pub(super) fn is_hidden(&self, directory: u64, name: &[u8]) -> bool {
        self.inodes
            .name_map(directory)
            .is_some_and(|map| map(name).is_none())
    }

    /// Returns true if options such as `--hide` conceal any entry of `directory` from guests. The directory
    /// must be watched by fanotify. One that cannot be listed is assumed to have hidden entries.
    pub(super) fn hides_entries(&self, directory: u64) -> bool {
        let stored = || Next::HOST.entries(&self.descriptor(directory)?.file);
        self.inodes.chain.has(Level::Visibility)
            && stored().map_or(true, |entries| {
                entries
                    .iter()
                    .any(|entry| self.is_hidden(directory, entry.name.to_bytes()))
            })
    }

    /// Finds the guest-visible file whose data is stored in the on-disk file `backing`. For example,
    /// `backing` may hold an encrypted file's ciphertext. Only files that nodes are currently using are
    /// searched.
    pub(super) fn stored_in(&self, backing: impl AsFd) -> Option<File> {
        let chain = &self.inodes.chain;
        if !chain.redirects() {
            return None;
        }
        let wanted = InodeIdentity::of(&stat_descriptor(backing).ok()?);
        chain.peers.all().iter().find_map(|table| {
            let same = table.find(&wanted).and_then(|inode| inode.resident());
            let found = same.or_else(|| {
                let mut files = table.residents(wanted.kind).into_iter();
                files.find(|file| stat_descriptor(file).is_ok_and(|stat| InodeIdentity::of(&stat) == wanted))
            });
            found.map(|found| found.file.clone())
        })
    }

    /// Returns the path and inode number under which guests see the file `backing`. `backing` is what home
    /// really stores, such as a ciphertext or a copy-on-write copy. Returns `None` if no file-system layer
    /// maps a file to it.
    pub fn shown_as(&self, backing: impl AsFd) -> Option<ShownFile> {
        let (layers, file) = (self.layers(), self.stored_in(backing)?);
        let (path, stat) = (layers.path(&file).ok()?, layers.stat(&file).ok()?);
        let named = self
            .resolve(Pid::NONE, path.as_os_str().as_bytes(), false)
            .and_then(|file| layers.stat(&file));
        Some(ShownFile {
            is_linked: named.is_ok_and(|named| InodeIdentity::of(&named) == InodeIdentity::of(&stat)),
            inode: self.shown_inode(&stat),
            path,
        })
    }

    /// Returns the inode number shown to guests. Devices keep home's number, so that `fstat` on a device
    /// (such as a terminal) matches `stat` on its path.
    pub(super) fn shown_inode(&self, stat: &Statx) -> u64 {
        match u32::from(stat.stx_mode) & libc::S_IFMT {
            libc::S_IFCHR | libc::S_IFBLK => stat.stx_ino,
            _ => self.devices.inode(device_of(stat), stat.stx_ino),
        }
    }

    /// Returns an inode's path for display, with `name` appended if given. If the inode's path is unknown,
    /// the result is just `name`.
    pub fn shown_path(&self, inode: u64, name: Option<&CStr>) -> PathBuf {
        let path = self
            .descriptor(inode)
            .and_then(|descriptor| self.layers().path(&descriptor.file));
        let mut path = path.unwrap_or_default();
        path.extend(name.map(|name| OsStr::from_bytes(name.to_bytes())));
        path
    }

    /// Returns the last known path of the file or directory entry that a FUSE request concerns, for statistics.
    pub fn path_of_request(&self, request: &[u8]) -> PathBuf {
        let Ok(request) = RequestCursor::new(request) else {
            return PathBuf::new();
        };
        self.last_path(request.header.inode, request.entry_name())
    }

    /// Returns the last known path of an inode, with `name` appended if given. Opens nothing. The path starts with `...` if an
    /// ancestor's name is unknown.
    pub fn last_path(&self, mut id: u64, name: Option<&CStr>) -> PathBuf {
        const DEPTH_MAX: usize = 64;

        let mut names = Vec::from_iter(name.map(CStr::to_owned));
        while id != ROOT_INODE
            && names.len() < DEPTH_MAX
            && let Ok(inode) = self.inodes.get(id)
            && let (Some(parent), Some(name)) = (inode.parent(), inode.name())
        {
            names.push(name);
            id = parent;
        }

        let mut path = PathBuf::from(if id == ROOT_INODE { "/" } else { "..." });
        path.extend(names.iter().rev().map(|name| OsStr::from_bytes(name.to_bytes())));
        path
    }

    /// Returns the target of a `/proc/PID/cwd` link as guests should see it. With features such as
    /// copy-on-write, home stores the directory under another path. Returns `None` for other links, or if no
    /// such translation applies.
    pub(super) fn shown_working_directory(&self, link: &Inode) -> Option<PathBuf> {
        if !self.inodes.chain.redirects() || link.name()?.as_c_str() != c"cwd" {
            return None;
        }
        let process = self.descriptor(link.parent()?).ok()?;
        if rustix::fs::fstatfs(&process).ok()?.f_type != rustix::fs::PROC_SUPER_MAGIC {
            return None;
        }
        let directory =
            rustix::fs::openat(&process, c"cwd", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
        let mut shown = self.shown_as(directory)?;
        if !shown.is_linked {
            shown.path.as_mut_os_string().push(" (deleted)");
        }
        Some(shown.path)
    }
}

/// A file's path and inode number as guests see them. With encryption or copy-on-write, home stores the file
/// under another name.
#[derive(Debug)]
pub struct ShownFile {
    /// The file's current or last path.
    pub path: PathBuf,
    /// Whether `path` still leads to the file.
    pub is_linked: bool,
    /// The inode number that `stat` reports on the node.
    pub inode: u64,
}
