//! Gives new files the SELinux label that their creator has asked for.
//!
//! A program writes that label to `/proc/thread-self/attr/fscreate`, which the node resolves to the deputy's file. Only a thread
//! itself may write there, so the service records the label, and sets it on its own thread for each of the guest's creations.
//!
//! A job whose `/proc` is the node's or read-only cannot do that, and files of the node have no label. Such a job sees
//! selinuxfs as read-only, which is how containers tell libselinux to leave labels alone.

use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{Opcode, OpenRequest, ReadRequest, WriteReply, WriteRequest};
use afield_linux::Pid;
use afield_linux::file_systems::SELINUXFS;
use afield_sync::Mutex;
use rustix::fs::{Mode, OFlags, XattrFlags};
use rustix::io::Errno;

use super::decode::{Reply, RequestCursor};
use super::devices::SizeReliability;
use super::{Result, Tree, file_system_of, proc_path};

/// The kernel ignores the rest of a write.
const LABEL_BYTES_MAX: u32 = 4096;

/// The labels that a session's guests have chosen for new files.
#[derive(Debug)]
pub struct Labels {
    has_selinux: bool,
    is_hidden: AtomicBool,
    chosen: Mutex<HashMap<Pid, Vec<u8>>>,
}

/// While this exists, the thread creates files with a guest's label.
pub(super) struct ThreadLabel(OwnedFd);

impl ThreadLabel {
    fn set(label: &[u8]) -> Result<Self> {
        let file = rustix::fs::open(
            "/proc/thread-self/attr/fscreate",
            OFlags::WRONLY | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        rustix::io::pwrite(&file, label, 0)?;
        Ok(Self(file))
    }
}

impl Drop for ThreadLabel {
    fn drop(&mut self) {
        if let Err(errno) = rustix::io::pwrite(&self.0, b"", 0) {
            tracing::warn!("cannot reset the SELinux label for new files: {errno}");
        }
    }
}

impl Labels {
    pub(super) fn new() -> Self {
        Self {
            has_selinux: Path::new("/sys/fs/selinux/enforce").exists(),
            is_hidden: AtomicBool::new(false),
            chosen: Mutex::default(),
        }
    }

    /// Makes SELinux appear disabled to the session's guests.
    pub fn hide(&self) {
        self.is_hidden.store(true, Ordering::Release);
    }

    pub fn inherit(&self, parent: Pid, child: Pid) {
        if let Some(label) = self.of(parent) {
            self.chosen.lock().insert(child, label);
        }
    }

    /// Call when a guest executes a program or leaves.
    pub fn forget(&self, pid: Pid) {
        self.chosen.lock().remove(&pid);
    }

    /// Returns the label that guest `pid` has chosen, if any.
    pub fn of(&self, pid: Pid) -> Option<Vec<u8>> {
        self.has_selinux.then(|| self.chosen.lock().get(&pid).cloned())?
    }

    /// Adopts the label of guest `pid`, if `opcode` creates a file.
    pub(super) fn assume(&self, opcode: Opcode, pid: Pid) -> Result<Option<ThreadLabel>> {
        use Opcode::{Create, MakeDirectory, MakeNode, SymbolicLink, TemporaryFile};
        match opcode {
            Create | MakeDirectory | MakeNode | SymbolicLink | TemporaryFile => {
                self.of(pid).as_deref().map(ThreadLabel::set).transpose()
            }
            _ => Ok(None),
        }
    }

    /// Labels a file that was made before guest `pid` asked for it.
    pub(super) fn relabel(&self, pid: Pid, file: impl AsFd) -> Result<()> {
        let set = |label: Vec<u8>| {
            rustix::fs::setxattr(
                &*proc_path(file.as_fd()),
                c"security.selinux",
                &label,
                XattrFlags::empty(),
            )
        };
        match self.of(pid).map(set) {
            // A file system with one label for all files also ignores `fscreate`.
            None | Some(Err(Errno::OPNOTSUPP)) => Ok(()),
            Some(result) => result,
        }
    }

    /// Answers the requests that concern SELinux itself. Returns false for all others.
    pub(super) fn answer(
        &self,
        tree: &Tree,
        opcode: Opcode,
        mut request: RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<bool> {
        let (inode, pid) = (request.header.inode, request.header.pid);
        let is_hidden = self.is_hidden.load(Ordering::Acquire);
        let is_setting = || !is_hidden && is_fscreate(tree, inode, pid) == Ok(true);

        match opcode {
            _ if !self.has_selinux => return Ok(false),
            Opcode::FileSystem if is_hidden => {
                let mut figures = file_system_of(&*tree.descriptor(inode)?)?;
                if figures.kind == SELINUXFS {
                    figures.mount_flags |= libc::ST_RDONLY as u32;
                }
                reply.record(&figures);
            }
            // A write of no bytes restores the default, but never reaches a FUSE server.
            Opcode::Open if is_setting() => {
                if request.record::<OpenRequest>()?.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY {
                    self.forget(pid);
                }
                return Ok(false);
            }
            Opcode::Write if is_setting() => {
                let size = request.record::<WriteRequest>()?.size.min(LABEL_BYTES_MAX);
                // The kernel checks the label, and returns its canonical form.
                let _checked = ThreadLabel::set(request.data(size)?)?;
                match afield_linux::proc::bytes("thread-self/attr/fscreate") {
                    Ok(label) if label.is_empty() => self.forget(pid),
                    Ok(label) => _ = self.chosen.lock().insert(pid, label),
                    Err(error) => return Err(Errno::from_io_error(&error).unwrap_or(Errno::IO)),
                }
                reply.record(&WriteReply {
                    size,
                    ..WriteReply::default()
                });
            }
            Opcode::Read if is_setting() => {
                let (record, label) = (request.record::<ReadRequest>()?, self.of(pid).unwrap_or_default());
                let rest = label.get(record.offset as usize..).unwrap_or_default();
                reply.bytes(&rest[..rest.len().min(record.size as usize)]);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn is_fscreate(tree: &Tree, inode: u64, pid: Pid) -> Result<bool> {
    let inode = tree.inodes.get(inode)?;
    let reached = tree.descriptor_of(&inode)?;
    Ok(
        tree.devices.class(inode.identity.device, &*reached) == SizeReliability::Pseudo
            && tree.layers().path(&reached.file)? == Path::new(&format!("/proc/{pid}/attr/fscreate")),
    )
}
