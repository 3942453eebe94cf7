//! Keeps the files to which a node may defer hard links, although its jobs do not hold them ([`LinkSource`]).
//!
//! Installers copy a file if they cannot link it, and a deferred link gives them no such chance. So a file becomes a source only if
//! none of the kernel's reasons to refuse applies:
//!
//! | error | excluded by |
//! |---|---|
//! | `EXDEV` | equal [numbers](LinkSources::mount_of) for the mounts of file and directory; no project, no encryption |
//! | `EPERM`, `EOVERFLOW` | a regular file of the user's own that is neither immutable nor append-only; a link has succeeded on that mount |
//! | `EMLINK` | fewer than [`LINKS_MAX`] links |
//! | `ENOENT`, `ESTALE` | a descriptor of the file |
//!
//! The user has promised nothing about a source, so another process may remove its last name while the link is on its way. The kernel then
//! refuses the link. Had it come first, the job would be left with the only name of that file, and so home gives it a copy.
//! That is impossible while the removed file is still open for writing, so the job then fails.

use std::collections::{HashMap, HashSet};
use std::ffi::CStr;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use afield_link::deferred::{LINKS_MAX, LinkSource, SOURCES_MAX};
use afield_linux::Limit;
use afield_linux::file_systems::{FileSystemType, Property};
use afield_sync::Mutex;
use rustix::fs::{self, IFlags, Mode, OFlags, Statx, StatxAttributes, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use super::inodes::{Inode, InodeIdentity, PathDescriptor};
use super::{CachePolicy, EXTENDED_BYTES_MAX, Result, Tree};
use crate::chain::{self, Entry, Next};
use crate::coherence;

const FILES_MAX: Limit = Limit::new(SOURCES_MAX, 3);

/// Maximum number of files that are remembered as linked.
const LINKED_MAX: Limit = Limit::new(1 << 20, 4);

/// A node that returns its sources sooner than this after a link is making room for others.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The attributes with which a file cannot be linked, or a directory cannot take every link.
const RESTRICTIONS: StatxAttributes = StatxAttributes::IMMUTABLE
    .union(StatxAttributes::APPEND)
    .union(StatxAttributes::ENCRYPTED);

/// A mount. The device tells btrfs subvolumes apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Mount {
    id: u64,
    device: u64,
}

impl Mount {
    fn of(identity: InodeIdentity) -> Self {
        Self {
            id: identity.mount,
            device: identity.device,
        }
    }
}

#[derive(Debug)]
struct Source {
    number: u64,
    descriptor: Arc<PathDescriptor>,
    /// The file that stands in for it since it has lost its last name.
    copy: Option<chain::File>,
}

#[derive(Debug, Default)]
struct State {
    /// The mounts that have a number, which is the index plus one.
    mounts: Vec<Mount>,
    /// By inode ID.
    files: HashMap<u64, Source>,
    /// The number of the latest source.
    latest: u64,
    /// The mount of the latest link for which a guest has waited, and how many of those there were since the last pause.
    demand: Option<(Mount, u32)>,
    /// The files that guests have linked since then, and when they have last done so. An installer needs most files once.
    linked: HashSet<u64>,
    linked_at: Option<Instant>,
}

impl State {
    fn note_link(&mut self, inode: u64) {
        if self.linked.len() >= LINKED_MAX.get() {
            self.linked.clear();
        }
        self.linked.insert(inode);
        self.linked_at = Some(Instant::now());
    }

    fn number_of(&self, mount: Mount) -> Option<u8> {
        let index = self.mounts.iter().position(|known| *known == mount)?;
        u8::try_from(index + 1).ok()
    }
}

/// One node's link sources.
#[derive(Debug)]
pub(super) struct LinkSources {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    state: Mutex<State>,
}

impl LinkSources {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            state: Mutex::default(),
        }
    }

    /// Returns the [number](afield_link::post_op::MOUNT) of an open directory's mount, unless it may refuse a file from that mount.
    pub(super) fn mount_of(&self, directory: BorrowedFd<'_>, stat: &Statx) -> Option<u8> {
        let has_no_project = match fs::ioctl_getflags(directory) {
            Ok(flags) => !flags.contains(IFlags::PROJECT_INHERIT),
            Err(errno) => errno == Errno::NOTTY,
        };
        let is_plain = has_no_project
            && stat.stx_mnt_id != 0
            && !stat.stx_attributes.intersects(RESTRICTIONS)
            && self.tree.inodes.chain.is_transparent()
            && FileSystemType::of(directory).is_ok_and(|kind| kind.has(Property::PlainLinks));
        if !is_plain {
            return None;
        }

        let (mount, mut state) = (Mount::of(InodeIdentity::of(stat)), self.state.lock());
        if state.number_of(mount).is_none() && state.mounts.len() < u8::MAX.into() {
            state.mounts.push(mount);
        }
        state.number_of(mount)
    }

    /// Records that a guest has waited for a successful link to `file`. Returns the new [`demand`](Self::demand).
    pub(super) fn note_wait(&self, file: &Inode) -> u32 {
        let (mount, mut state) = (Mount::of(file.identity), self.state.lock());
        let earlier = state.demand.filter(|(of, _)| *of == mount);
        let waits = earlier.map_or(1, |(_, waits)| waits.saturating_add(1));
        state.demand = Some((mount, waits));
        state.note_link(file.id);
        waits
    }

    /// Returns for how many links guests have waited since they have last paused.
    pub(super) fn demand(&self) -> u32 {
        self.state.lock().demand.map_or(0, |(_, waits)| waits)
    }

    pub(super) fn count(&self) -> usize {
        self.state.lock().files.len()
    }

    pub(super) fn contains(&self, inode: u64) -> bool {
        self.state.lock().files.contains_key(&inode)
    }

    pub(super) fn was_linked(&self, inode: u64) -> bool {
        self.state.lock().linked.contains(&inode)
    }

    pub(super) fn is_full(&self) -> bool {
        self.count() >= self.capacity()
    }

    fn capacity(&self) -> usize {
        FILES_MAX.get().min(self.tree.inodes.budget.limit() / 4 * 3)
    }

    /// Makes `file` a source, if it is on the mount for which there is demand and can be linked.
    pub(super) fn grant(&self, file: &Arc<Inode>) -> Option<LinkSource> {
        let files_max = self.capacity();
        let mount = {
            let state = self.state.lock();
            let (mount, _) = state.demand?;
            let has_room = state.files.len() < files_max || state.files.contains_key(&file.id);
            state
                .number_of(mount)
                .filter(|_| has_room && mount == Mount::of(file.identity))?
        };
        let descriptor = self.open_linkable(file)?;

        let mut state = self.state.lock();
        state.latest += 1;
        let number = state.latest;
        let source = Source {
            number,
            descriptor,
            copy: None,
        };
        state.files.entry(file.id).or_insert(source).number = number;
        Some(LinkSource {
            inode: file.id,
            number,
            mount,
            is_last: state.files.len() >= files_max,
        })
    }

    fn open_linkable(&self, file: &Arc<Inode>) -> Option<Arc<PathDescriptor>> {
        if file.identity.kind != libc::S_IFREG {
            return None;
        }

        // From here on, any change to the file makes the node drop the source.
        let descriptor = self.tree.descriptor_of(file).ok()?;
        let is_watched = self
            .cache
            .cacheability(file, Some(descriptor.as_fd()))
            .is_cacheable();
        let stat = self.tree.layers().stat(&descriptor.file).ok()?;

        // A deferred request cannot wait for a recall.
        let holder = &self.cache.coherence()?.holder;
        let is_held_elsewhere =
            (file.mark()?.file_grant()).is_some_and(|it| !it.is_of(holder) && it.is_held());
        let is_linkable = (stat.stx_uid, stat.stx_gid) == self.tree.credentials.own()
            && stat.stx_mode & 0o7400 == 0o400
            && (1..LINKS_MAX).contains(&stat.stx_nlink)
            && !stat.stx_attributes.intersects(RESTRICTIONS);
        (is_watched && is_linkable && !is_held_elsewhere).then_some(descriptor)
    }

    /// Closes the sources up to the one with the number `latest`.
    pub(super) fn take_back(&self, latest: u64) {
        let mut state = self.state.lock();
        if state.linked_at.is_none_or(|time| time.elapsed() >= PAUSE_MIN) {
            (state.demand, state.linked) = Default::default();
        }
        let files = std::mem::take(&mut state.files).into_iter();
        let (returned, kept): (HashMap<_, _>, _) = files.partition(|(_, source)| source.number <= latest);
        state.files = kept;

        // Closing a removed file frees its blocks, which can be slow.
        drop(state);
        drop(returned);
    }

    /// Links the source `file` as `entry`.
    pub(super) fn link(&self, layers: Next<'_>, file: &Inode, entry: &Entry<'_>) -> Result<()> {
        let source = {
            let mut state = self.state.lock();
            state.note_link(file.id);
            let source = state.files.get(&file.id).ok_or(Errno::STALE)?;
            Arc::clone(source.copy.as_ref().unwrap_or(&source.descriptor.file))
        };
        match layers.link(&source, entry) {
            Err(Errno::NOENT) if layers.stat(&source)?.stx_nlink == 0 => {}
            result => return result,
        }

        // A copy would miss what is written later.
        if coherence::has_writer(self.cache.coherence(), source.as_fd()) != Some(false) {
            return Err(Errno::TXTBSY);
        }
        let copy = copy_unnamed(layers, &source, &entry.directory)?;
        layers.link(&copy, entry)?;
        file.is_superseded.store(true, Ordering::Release);
        file.close();
        if let Some(source) = self.state.lock().files.get_mut(&file.id) {
            source.copy = Some(copy);
        }
        Ok(())
    }
}

/// Copies a file with its mode, times and extended attributes to the file system of `directory`.
fn copy_unnamed(layers: Next<'_>, source: &chain::File, directory: &chain::File) -> Result<chain::File> {
    let stat = layers.stat(source)?;
    let reader = layers.open(source, OFlags::RDONLY)?;
    let (copy, writer) = layers.create_unnamed(directory, OFlags::WRONLY, Mode::RUSR | Mode::WUSR)?;

    let copy_data = || {
        let mut from = File::from(reader.as_fd().try_clone_to_owned()?);
        std::io::copy(&mut from, &mut File::from(writer.as_fd().try_clone_to_owned()?))
    };
    copy_data().map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;

    let (mut names, mut value) = (vec![0; EXTENDED_BYTES_MAX], vec![0; EXTENDED_BYTES_MAX]);
    let length = match layers.list_xattrs(source, &mut names) {
        Err(Errno::OPNOTSUPP) => 0,
        length => length?,
    };
    for name in names[..length].split_inclusive(|byte| *byte == 0) {
        let name = CStr::from_bytes_with_nul(name).map_err(|_| Errno::IO)?;
        let length = layers.get_xattr(source, name, &mut value)?;
        layers.set_xattr(&copy, name, &value[..length], XattrFlags::empty())?;
    }

    let time = |time: fs::StatxTimestamp| Timespec {
        tv_sec: time.tv_sec,
        tv_nsec: time.tv_nsec.into(),
    };
    let times = Timestamps {
        last_access: time(stat.stx_atime),
        last_modification: time(stat.stx_mtime),
    };
    fs::fchmod(writer.as_fd(), Mode::from_raw_mode(stat.stx_mode.into()))?;
    fs::futimens(writer.as_fd(), &times)?;
    Ok(copy)
}
