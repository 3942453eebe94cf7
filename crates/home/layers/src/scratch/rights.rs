//! Enforces the permissions of home's original files on their copy-on-write copies, where the kernel cannot.
//!
//! Without privilege, the copy of another user's file belongs to the user who runs afield, who could do
//! anything with it. A copy is also not protected by the original's read-only mount or immutable flag.

use afield_file_service::chain::{Next, Result};
use afield_linux::proc;
use rustix::fs::{Access, Mode, StatxAttributes};
use rustix::io::Errno;

use super::Scratch;
use super::inode::Inode;

/// The bit of `CAP_FOWNER` in a capability set.
const CAP_FOWNER: u64 = 1 << 3;

/// Returns whether the calling thread has `CAP_FOWNER` or its file-system uid is one of `owners`. Returns
/// `None` if its credentials cannot be read from `/proc`.
fn acts_as(owners: [u32; 2]) -> Option<bool> {
    let status = proc::Status::of("thread-self").ok()?;
    let [.., user] = status.ids("Uid")?;
    Some(status.mask("CapEff")? & CAP_FOWNER != 0 || owners.contains(&user))
}

impl Scratch {
    /// Returns whether a file belongs to another user, so that a copy cannot keep its owner. Always false for
    /// root.
    pub(super) fn is_foreign(&self, next: Next<'_>, inode: &Inode) -> Result<bool> {
        Ok(self.user != 0 && self.attributes(next, inode)?.stx_uid != self.user)
    }

    /// Returns whether `inode` is in a tree where jobs may change other users' files as if they owned them.
    fn is_granted(&self, inode: &Inode) -> bool {
        let path = inode.path();
        self.options.writable.iter().any(|tree| path.starts_with(tree))
    }

    /// Checks that home's original file is not protected against changes. The kernel cannot enforce this,
    /// because the job will change only a copy.
    ///
    /// Fails if the original is immutable or on a read-only mount. Also fails for another user's file without
    /// write permission, unless the job's options declare its directory tree writable.
    pub(super) fn check_change(&self, next: Next<'_>, inode: &Inode) -> Result<()> {
        match inode
            .merged()
            .map_or(Ok(()), |lower| next.access(lower, Access::WRITE_OK))
        {
            Err(Errno::ACCESS) if !self.is_foreign(next, inode)? || self.is_granted(inode) => Ok(()),
            result => result,
        }
    }

    /// Checks that the caller may write to a file or change a directory's entries. Call before copying the
    /// file into the copy-on-write store.
    pub(super) fn check_write(&self, next: Next<'_>, inode: &Inode) -> Result<()> {
        self.check_change(next, inode)?;
        if !self.is_foreign(next, inode)? {
            return next.access(inode.current(), Access::WRITE_OK);
        }
        let mode = Mode::from_raw_mode(next.stat(inode.current())?.stx_mode.into());
        mode.contains(Mode::WUSR).then_some(()).ok_or(Errno::ACCESS)
    }

    /// Fails with `EPERM` if the file belongs to another user. Files are exempt if the job's options declare
    /// their directory tree writable.
    pub(super) fn check_owner(&self, next: Next<'_>, inode: &Inode) -> Result<()> {
        match self.is_foreign(next, inode)? && !self.is_granted(inode) {
            true => Err(Errno::PERM),
            false => Ok(()),
        }
    }

    /// Checks that `victim` may be removed from `parent` or renamed, as the kernel does.
    pub(super) fn check_removal(&self, next: Next<'_>, parent: &Inode, victim: &Inode) -> Result<()> {
        if parent.merged().is_none() {
            return Ok(());
        }
        self.check_write(next, parent)?;
        let (directory, file) = (self.attributes(next, parent)?, self.attributes(next, victim)?);
        let is_sticky = Mode::from_raw_mode(directory.stx_mode.into()).contains(Mode::SVTX);
        if is_sticky && acts_as([directory.stx_uid, file.stx_uid]) != Some(true)
            || file
                .stx_attributes
                .intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND)
        {
            return Err(Errno::PERM);
        }
        match victim.key.0 == parent.key.0 && victim.is_covered {
            true => Ok(()),
            false => Err(Errno::BUSY),
        }
    }
}
