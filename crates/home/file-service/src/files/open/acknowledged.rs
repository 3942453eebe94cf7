//! Executes the opens that a node has already reported as successful.
//!
//! The failure of a deferred one ends its job, so home resolves these races with other processes as the kernel could have:
//!
//! * A process is in the `execve` of a script, which cannot be written until its interpreter is loaded. The open comes after that.
//! * A process has deleted the file. The open comes before that, and the job writes to a file without a name. If home has no descriptor
//!   of the former file, an empty one takes its place, with another inode number and mode. That is right only for an open that truncates,
//!   and only if the kernel has reported the deletion: a file that was renamed must get the job's data.
//!
//! But if the node has not seen that the name is free, an open that truncates or appends comes after that, and makes a new file. An open for
//! appending also finds a log that a process has rotated within its directory.

use std::sync::Arc;
use std::time::Duration;

use afield_abi::fuse::{OpenReply, OpenRequest, RequestHeader};
use afield_link::deferred::is_deferred;
use afield_link::invalidation::Change;
use afield_link::lock_leases::OPEN_LEASE;
use afield_linux::Pid;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::{Inode, OpenFiles, Result};
use crate::coherence::ForeignChange;
use crate::files::bytecode;
use crate::files::credentials::with_umask;

/// The pause between attempts to open a file that is being executed, and their number.
const EXECUTION_PAUSE: Duration = Duration::from_millis(1);
const EXECUTION_PAUSES_MAX: u32 = 2000;

impl OpenFiles {
    /// Executes an `OPEN` that the node has already acknowledged. Later requests are queued behind it.
    pub(super) fn open_in_order(
        &self,
        header: &RequestHeader,
        inode: &Arc<Inode>,
        record: OpenRequest,
    ) -> Result<OpenReply> {
        let open = || self.open_past_own_lease(header, inode, record);
        if is_deferred(header) && record.flags & (libc::O_TRUNC | libc::O_APPEND) as u32 != 0 {
            self.make_again(header.pid, inode)?;
        }
        let mut result = open();
        if !is_deferred(header) {
            return result;
        }

        for _ in 0..EXECUTION_PAUSES_MAX {
            if !matches!(result, Err(Errno::TXTBSY)) {
                break;
            }
            std::thread::sleep(EXECUTION_PAUSE);
            result = open();
        }

        let truncates = record.flags & libc::O_TRUNC as u32 != 0;
        match result {
            Err(Errno::STALE) if truncates && self.is_deleted(inode) => {
                self.replace_deleted(header.pid, inode)?;
                open()
            }
            Err(Errno::STALE) if record.flags & libc::O_APPEND as u32 != 0 => {
                self.find_rotated(inode)?;
                open()
            }
            result => result,
        }
    }

    /// Makes a new file stand for `inode`, if another process has freed its name unknown to the node. FUSE does not tell whether the guest
    /// has asked for that, but nearly every such open does.
    fn make_again(&self, pid: Pid, inode: &Arc<Inode>) -> Result<()> {
        let (Some(session), Some(parent), Some(name)) =
            (self.cache.coherence(), inode.parent(), inode.name())
        else {
            return Ok(());
        };
        let change = ForeignChange::Name(parent, name.to_bytes().into());
        if !session.has_missed(true)
            || session.missed(&change).is_none()
            || bytecode::is_cache(&self.tree, parent)
        {
            return Ok(());
        }

        let (layers, directory) = (self.tree.layers_for(pid), self.tree.descriptor(parent)?);
        let like = self.tree.stat(inode).map(|it| it.stx_mode & 0o777);
        let mode = like.or_else(|_| layers.stat(&directory.file).map(|it| it.stx_mode & 0o644))?;
        let mode = Mode::from_raw_mode(mode.into());
        let file = match with_umask(0, || layers.create(&directory.entry(&name), OFlags::WRONLY, mode)) {
            Err(Errno::EXIST) => return Ok(()),
            made => made?.0,
        };

        drop(inode.take_descriptor());
        self.tree.inodes.substitute(inode, file);
        self.cache.invalidate(inode.id);
        let (directory, name) = (parent, name.to_bytes());
        session.notify_other(&*self.tree.inodes, Change::Name { directory, name });
        Ok(())
    }

    /// Records the name that `inode` now has in its former directory.
    fn find_rotated(&self, inode: &Inode) -> Result<()> {
        let (layers, parent) = (self.tree.layers(), inode.parent().ok_or(Errno::STALE)?);
        let directory = self.tree.descriptor(parent)?;
        let is_log = |name| {
            layers
                .stat_entry(&directory.entry(name))
                .is_ok_and(|it| inode.identity.matches(&it))
        };

        let entries = layers.entries(&directory.file)?;
        let log = entries
            .iter()
            .find(|entry| !self.tree.is_mount_point(entry.name.to_bytes()) && is_log(&entry.name));
        self.tree
            .inodes
            .set_location(inode, Some((parent, &log.ok_or(Errno::STALE)?.name)));
        Ok(())
    }

    /// Opens a file, and blocks only for another node's lease.
    fn open_past_own_lease(
        &self,
        header: &RequestHeader,
        inode: &Arc<Inode>,
        record: OpenRequest,
    ) -> Result<OpenReply> {
        let (layers, at_once) = (
            self.tree.layers_for(header.pid),
            record.flags | libc::O_NONBLOCK as u32,
        );
        let reuses = is_deferred(header) && record.open_flags & OPEN_LEASE != 0;
        let flags = OFlags::from_bits_retain(record.flags);
        let description = reuses.then(|| self.lock_leases.reuse(inode.id, flags)).flatten();

        match self.open_inode(layers.sharing(description.as_deref()), inode, at_once) {
            Err(Errno::AGAIN) if header.pid != Pid::NONE => {
                // A node returns its lease before such an open, or does not use the one that is on its way.
                self.lock_leases.end(inode.id);
                let flags = if self.is_leased(inode) {
                    record.flags
                } else {
                    at_once
                };
                self.open_inode(layers, inode, flags)
            }
            result => result,
        }
    }

    fn is_deleted(&self, inode: &Inode) -> bool {
        let watch = self.cache.coherence().zip(inode.mark());
        watch.is_some_and(|(session, mark)| session.is_deleted(&mark))
    }

    /// Makes an empty file stand for `inode`. Like the deleted one, it cannot be linked.
    fn replace_deleted(&self, pid: Pid, inode: &Arc<Inode>) -> Result<()> {
        let directory = self.tree.descriptor(inode.parent().ok_or(Errno::STALE)?)?;
        let (flags, mode) = (OFlags::WRONLY | OFlags::EXCL, Mode::RUSR | Mode::WUSR);
        let layers = self.tree.layers_for(pid);
        let (file, _) = with_umask(0, || layers.create_unnamed(&directory.file, flags, mode))?;
        self.tree.inodes.substitute(inode, file);
        Ok(())
    }
}
