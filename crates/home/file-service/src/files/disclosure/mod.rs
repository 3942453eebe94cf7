//! Decides which files' contents may reach a node before a guest opens them, and which stay off its disk.
//!
//! Every predictor sends contents and hashes through a prefetched `OPEN`, which [`Disclosure::advance`] must allow. Names and
//! attributes are not restricted, so a withheld file costs one wait. A file goes in advance if it is
//!
//! * [`installed`] software, apart from its configuration;
//! * tracked by one of the jobs' [`checkouts`], or a program source of theirs that lies in no repository;
//! * compiled code outside other checkouts, or the bytecode of a source that may go;
//! * the rest of one of the [`data_sets`] that guests are reading.
//!
//! Of any other file that the node has already received in this version, only the hashes go. They tell the node nothing new, and
//! spare a later session the wait. The node does not fetch the data until a guest reads it, so it stays away once the cache is cleared.
//!
//! A file is judged by the path of its descriptor, so a symbolic link lends its target nothing. The other names of a hard link cannot
//! be found, so such a file counts neither as tracked nor as a source. Installers link most of their files, so those do count.

mod checkouts;
mod data_sets;
mod installed;
mod markers;
mod names;

use std::collections::HashSet;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_link::contents::{PRIVATE_BYTES_MAX, is_private_mode};
use afield_sync::Mutex;
use rustix::fs::{Mode, OFlags, Statx};

use self::checkouts::Checkouts;
pub use self::checkouts::{Index, ReadIndex};
use self::data_sets::{DataSets, Likeness};
pub use self::installed::is_public_setting;
use self::markers::Markers;
pub use self::names::{is_sensitive, is_source};
use super::contents::{Stamp, is_toolchain_file, table};
use super::inodes::{Inode, PathDescriptor, stat_descriptor};
use super::{Options, Tree, quiet};

/// Maximum number of file versions that a session remembers by itself.
const RECEIVED_MAX: usize = 1 << 16;

/// The information about a file's contents that a prefetched `OPEN` may carry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Advance {
    #[default]
    Contents,
    Hashes,
    Nothing,
}

/// Why a file is plainly no secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Installed,
    Tracked,
    Source,
    Compiled,
}

/// A regular file that has a name.
struct Subject {
    descriptor: Arc<PathDescriptor>,
    path: PathBuf,
    stat: Statx,
}

impl Subject {
    /// Returns whether the file is private although its directory is not. A umask of 077 makes both so.
    fn is_singled_out(&self) -> bool {
        let is_private_directory = |path| rustix::fs::stat(path).is_ok_and(|it| is_private_mode(it.st_mode));
        is_private(&self.stat) && !self.path.parent().is_some_and(is_private_directory)
    }

    fn is_small_and_private(&self) -> bool {
        is_private(&self.stat) && self.stat.stx_size <= PRIVATE_BYTES_MAX
    }

    fn is_compiled(&self) -> bool {
        names::is_compiled(&self.path) || is_program(self.descriptor.as_fd(), &self.stat)
    }
}

/// An executable that is no such program may be a script, with a token in it.
fn is_program(file: BorrowedFd<'_>, stat: &Statx) -> bool {
    u32::from(stat.stx_mode) & (libc::S_IFMT | libc::S_IXUSR) == libc::S_IFREG | libc::S_IXUSR
        && quiet::reopen(file).is_some_and(|it| is_toolchain_file(it.as_fd()))
}

/// Returns whether the file at `path` is the output of a compiler or a linker.
pub fn is_compiled(path: &Path) -> bool {
    let file = || rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    names::is_compiled(path)
        || file().is_ok_and(|file| stat_descriptor(&file).is_ok_and(|it| is_program(file.as_fd(), &it)))
}

/// Returns whether only its owner may read a file.
pub(super) fn is_private(stat: &Statx) -> bool {
    is_private_mode(stat.stx_mode.into())
}

/// One session's record of the files that its jobs use.
#[derive(Debug)]
pub struct Disclosure {
    tree: Arc<Tree>,
    options: Options,
    markers: Markers,
    checkouts: Checkouts,
    data_sets: Mutex<DataSets>,
    /// The versions of other files that the node has got in this session.
    received: Mutex<HashSet<Stamp>>,
}

impl Disclosure {
    pub(super) fn new(tree: &Arc<Tree>, options: &Options) -> Self {
        let home = std::env::home_dir().map(|home| home.canonicalize().unwrap_or(home));
        Self {
            tree: Arc::clone(tree),
            options: options.clone(),
            markers: Markers::default(),
            checkouts: Checkouts::new(home.unwrap_or_default(), options.read_index),
            data_sets: Mutex::default(),
            received: Mutex::default(),
        }
    }

    /// Without a content cache, an `OPEN` tells nothing about the contents.
    fn applies(&self) -> bool {
        self.options.content_cache && !self.options.has_no_secrets
    }

    /// Records that a job starts in `directory`, whose path has no symbolic links.
    pub(super) fn note_job(&self, directory: &Path) {
        if self.applies() {
            self.markers.expire();
            self.checkouts.note_job(directory, &self.markers);
        }
    }

    /// Records that a guest has opened `inode` for reading, and that home describes its contents.
    pub(super) fn note_open(&self, inode: &Arc<Inode>) {
        if let Some(file) = self.note_use(inode) {
            self.remember(&file);
        }
    }

    /// Records that a guest has used a prefetched `OPEN` of `inode`. The file may have changed since.
    pub(super) fn note_hit(&self, inode: &Arc<Inode>) {
        if *inode.advance.lock() == Advance::Hashes {
            self.note_use(inode);
        }
    }

    /// Learns from a file that a guest reads. Returns it unless it is plainly no secret.
    fn note_use(&self, inode: &Arc<Inode>) -> Option<Subject> {
        let is_judged = self.applies() && self.options.speculates && inode.kernel_file().is_none();
        let file = is_judged.then(|| self.describe(inode))??;
        if self.kind(&file).is_some() {
            return None;
        }

        self.checkouts.note_open(&file.path, &self.markers);
        if let Some(likeness) = self.likeness(&file) {
            self.data_sets.lock().note_open(&file.path, likeness, inode.id);
        }
        Some(file)
    }

    /// Decides what may be sent of `inode` although no guest has opened it, and records that in the inode. [`Advance::Hashes`]
    /// holds only for the version that is returned with it.
    pub(super) fn advance(&self, inode: &Arc<Inode>) -> (Advance, Option<Stamp>) {
        if !self.applies() || inode.kernel_file().is_some() {
            return (Advance::Contents, None);
        }

        let file = self.describe(inode);
        let advance = file.as_ref().map_or(Advance::Nothing, |file| self.judge(file));
        *inode.advance.lock() = advance;
        if advance == Advance::Nothing && inode.is_shared_file() {
            // The descriptor would delay the file's removal.
            inode.close();
        }
        let version = file.filter(|_| advance == Advance::Hashes);
        (advance, version.map(|file| Stamp::of(&file.stat)))
    }

    fn judge(&self, file: &Subject) -> Advance {
        if self.kind(file).is_some() {
            return Advance::Contents;
        }

        let is_in_data_set = |likeness| self.data_sets.lock().includes(&file.path, &likeness);
        if self.likeness(file).is_some_and(is_in_data_set) {
            self.remember(file);
            Advance::Contents
        } else if file.stat.stx_size == 0 || self.has_received(&Stamp::of(&file.stat)) {
            Advance::Hashes
        } else {
            Advance::Nothing
        }
    }

    /// Returns whether the node must keep the contents of `inode`, which has the attributes `stat`, off its disk.
    pub(super) fn stays_off_disk(&self, inode: &Arc<Inode>, stat: &Statx) -> bool {
        let kind = || self.kind(&self.describe(inode)?);
        self.applies()
            && is_private(stat)
            && stat.stx_size <= PRIVATE_BYTES_MAX
            && !matches!(kind(), Some(Kind::Installed | Kind::Tracked))
    }

    /// Returns whether `inode` is tracked, or has the name of a program's source.
    pub(super) fn is_source(&self, inode: &Arc<Inode>) -> bool {
        let is_source =
            |it: Subject| names::is_source(&it.path) || self.checkouts.is_tracked(&it.path, &self.markers);
        self.describe(inode).is_some_and(is_source)
    }

    fn describe(&self, inode: &Arc<Inode>) -> Option<Subject> {
        let is_file = inode.identity.kind == libc::S_IFREG;
        let descriptor = is_file.then(|| self.tree.descriptor_of(inode))?.ok()?;
        let stat = stat_descriptor(&*descriptor).ok().filter(|it| it.stx_nlink > 0)?;
        let path = self.tree.layers().path(&descriptor.file).ok()?;
        Some(Subject {
            descriptor,
            path,
            stat,
        })
    }

    fn kind(&self, file: &Subject) -> Option<Kind> {
        let (path, markers) = (&*file.path, &self.markers);
        let is_public = u32::from(file.stat.stx_mode) & libc::S_IROTH != 0;
        if installed::includes(path, is_public, markers) && !file.is_singled_out() {
            return Some(Kind::Installed);
        }

        let source = names::source_of_bytecode(path);
        let judged = source.as_deref().unwrap_or(path);
        let kind = match self.checkouts.kind(judged, is_private(&file.stat), markers) {
            Some(kind) if file.stat.stx_nlink == 1 => source.map_or(kind, |_| Kind::Compiled),
            _ if self.checkouts.admits_outputs(path, markers) && file.is_compiled() => Kind::Compiled,
            _ => return None,
        };
        (kind == Kind::Tracked || !file.is_singled_out()).then_some(kind)
    }

    /// Returns `None` if `file` belongs to no data set.
    fn likeness(&self, file: &Subject) -> Option<Likeness> {
        let may_be_data = !names::is_sensitive(&file.path) && !file.path.starts_with("/etc");
        may_be_data.then(|| Likeness {
            suffix: file.path.extension().map(Into::into),
            is_private: is_private(&file.stat),
            is_linked: file.stat.stx_nlink > 1,
            is_tracked: self.checkouts.is_tracked(&file.path, &self.markers),
        })
    }

    /// Records that the node gets this version of `file`. Nothing is gained for one that it does not store.
    fn remember(&self, file: &Subject) {
        let stamp = Stamp::of(&file.stat);
        if file.is_small_and_private() || !stamp.is_settled() {
            return;
        }

        table().was_sent(&stamp.on_node(&self.options.node));
        let mut received = self.received.lock();
        if received.len() >= RECEIVED_MAX {
            received.clear();
        }
        received.insert(stamp);
    }

    fn has_received(&self, stamp: &Stamp) -> bool {
        let is_from_session = self.received.lock().contains(stamp);
        // A node with an empty cache may be another machine with the same names.
        is_from_session
            || self.options.is_cache_warm && table().was_ever_sent(&stamp.on_node(&self.options.node))
    }
}
