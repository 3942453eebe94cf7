//! Makes [spare inodes](afield_link::deferred::Spares), so that a node knows the numbers of the files that it creates.
//!
//! Watchers of a directory get events for the unnamed files in it, under names like `#1234`. Spares are therefore made in a
//! directory of afield's own. A directory gets none if it is on another mount than that, or if its new files would inherit anything else.

use std::collections::HashMap;
use std::ffi::CStr;
use std::fs::DirBuilder;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::OnceLock;

use afield_link::deferred::SPARES_MAX;
use afield_sync::{Mutex, rank};
use rustix::fs::{AtFlags, Mode, OFlags, Statx, StatxFlags};
use rustix::io::Errno;

use super::{Result, Tree, proc_path};
use crate::chain::{File, Next, host_file};

/// The inode flags that describe a directory itself: `FS_INDEX_FL`, `FS_TOPDIR_FL`, `FS_EXTENT_FL` and `FS_INLINE_DATA_FL`.
const OWN_FLAGS: u32 = 0x1000 | 0x2_0000 | 0x8_0000 | 0x1000_0000;

/// `FS_ENCRYPT_FL` and `FS_PROJINHERIT_FL`. A link into such a directory fails unless the key or the project is the same too.
const BINDING_FLAGS: u32 = 0x800 | 0x2000_0000;

/// The extended attributes from which those of a new file are derived.
const INHERITED_ATTRIBUTES: [&CStr; 4] = [
    c"system.posix_acl_default",
    c"security.selinux",
    c"security.SMACK64TRANSMUTE",
    c"btrfs.compression",
];

/// The attributes that new files inherit from a directory.
#[derive(Debug, PartialEq, Eq)]
struct Inheritance {
    /// The mount and the device, which differs between subvolumes.
    place: (u64, u32, u32),
    /// `None` for the agent's group.
    group: Option<u32>,
    flags: u32,
    attributes: Vec<Result<Vec<u8>>>,
}

impl Inheritance {
    fn of(directory: BorrowedFd<'_>) -> Result<Self> {
        let wanted = StatxFlags::MNT_ID | StatxFlags::MODE | StatxFlags::GID;
        let stat = rustix::fs::statx(directory, c"", AtFlags::EMPTY_PATH, wanted)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let open = rustix::fs::open(&*proc_path(directory), flags, Mode::empty())?;

        let flags = match rustix::fs::ioctl_getflags(&open) {
            Err(Errno::NOTTY | Errno::OPNOTSUPP) => 0,
            flags => flags?.bits() & !OWN_FLAGS,
        };
        let attribute = |name: &CStr| {
            let mut value = [0; 512];
            let length = rustix::fs::fgetxattr(&open, name, &mut value)?;
            Ok(value[..length].to_vec())
        };
        let is_own_group = stat.stx_gid == rustix::process::getegid().as_raw();
        Ok(Self {
            place: (stat.stx_mnt_id, stat.stx_dev_major, stat.stx_dev_minor),
            group: (u32::from(stat.stx_mode) & libc::S_ISGID != 0 && !is_own_group).then_some(stat.stx_gid),
            flags,
            attributes: INHERITED_ATTRIBUTES.map(attribute).into(),
        })
    }
}

/// A node's spares.
#[derive(Debug, Default)]
pub struct SpareInodes {
    /// The directory in which they are made.
    origin: OnceLock<PathBuf>,
    /// By the inode numbers that the node sees.
    unused: Mutex<HashMap<u64, File>, rank::FileTable>,
}

impl SpareInodes {
    /// Names the directory in which spares are made. It is created when it is needed, and stays empty.
    pub fn make_in(&self, origin: PathBuf) {
        self.origin.get_or_init(|| origin);
    }

    /// Makes up to `count` spares that have what a new file in `directory` would inherit.
    pub(super) fn make(&self, tree: &Tree, directory: u64, count: u64) -> Vec<Statx> {
        let mut made = Vec::new();
        let mut make = || {
            let origin = self.open_origin(tree, directory)?;
            // An eighth of the descriptors that cached inodes may use.
            let limit = SPARES_MAX.min(tree.inodes.budget.limit() / 8);
            while (made.len() as u64) < count && self.unused.lock().len() < limit {
                let (file, _) =
                    Next::HOST.create_unnamed(&origin, OFlags::WRONLY, Mode::RUSR | Mode::WUSR)?;
                let stat = Next::HOST.stat(&file)?;
                self.unused.lock().insert(tree.shown_inode(&stat), file);
                made.push(stat);
            }
            Ok::<_, Errno>(())
        };

        if count > 0
            && let Err(errno) = make()
        {
            tracing::debug!(directory, "no spare inode: {errno}");
        }
        made
    }

    /// Fails with `EXDEV` if files from there do not suit `directory`.
    fn open_origin(&self, tree: &Tree, directory: u64) -> Result<File> {
        let path = self.origin.get().filter(|_| !tree.inodes.chain.redirects());
        let path = path.ok_or(Errno::XDEV)?;
        let open = || {
            rustix::fs::open(
                path,
                OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
                Mode::empty(),
            )
        };
        let origin = open().or_else(|_| {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
            made.map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
            open()
        })?;

        let needed = Inheritance::of(tree.descriptor(directory)?.as_fd())?;
        match needed.flags & BINDING_FLAGS == 0 && needed == Inheritance::of(origin.as_fd())? {
            true => Ok(host_file(origin)),
            false => Err(Errno::XDEV),
        }
    }

    pub(super) fn take(&self, number: u64) -> Result<File> {
        self.unused.lock().remove(&number).ok_or(Errno::STALE)
    }

    pub(super) fn clear(&self) {
        let unused = std::mem::take(&mut *self.unused.lock());
        drop(unused);
    }
}
