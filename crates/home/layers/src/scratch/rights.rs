//! The permission checks that home's kernel cannot make on files in the store.
//!
//! Without privilege, the copy of another user's file belongs to the file service's user, who could do
//! anything with it. Copies also lose a read-only mount and the immutable flag.

use afield_export::chain::{Next, Result};
use rustix::fs::{Access, Mode, StatxAttributes};
use rustix::io::Errno;

use super::Scratch;
use super::inode::Inode;

/// The bit of `CAP_FOWNER` in a capability set.
const CAP_FOWNER: u64 = 1 << 3;

/// Returns whether the calling thread's file-system user is one of `owners`, or may act as any owner.
fn acts_as(owners: [u32; 2]) -> Option<bool> {
    let status = std::fs::read_to_string("/proc/thread-self/status").ok()?;
    let last_word = |name| {
        status
            .lines()
            .find(|line| line.starts_with(name))?
            .split_whitespace()
            .next_back()
    };
    let capabilities = u64::from_str_radix(last_word("CapEff:")?, 16).ok()?;
    Some(capabilities & CAP_FOWNER != 0 || owners.contains(&last_word("Uid:")?.parse().ok()?))
}

impl Scratch {
    /// Returns whether a file belongs to another user than its copy does or would.
    pub(super) fn is_foreign(&self, next: Next<'_>, inode: &Inode) -> Result<bool> {
        Ok(self.user != 0 && self.attributes(next, inode)?.stx_uid != self.user)
    }

    /// Returns whether jobs may treat other users' files at this place as their own.
    fn is_granted(&self, inode: &Inode) -> bool {
        let path = inode.path();
        self.options.writable.iter().any(|tree| path.starts_with(tree))
    }

    /// Refuses a change that would succeed on the copy but not on home's file.
    pub(super) fn check_change(&self, next: Next<'_>, inode: &Inode) -> Result<()> {
        match inode
            .merged()
            .map_or(Ok(()), |lower| next.access(lower, Access::WRITE_OK))
        {
            Err(Errno::ACCESS) if !self.is_foreign(next, inode)? || self.is_granted(inode) => Ok(()),
            result => result,
        }
    }

    /// Checks the permission to write to a file or change a directory's entries, before anything is copied.
    pub(super) fn check_write(&self, next: Next<'_>, inode: &Inode) -> Result<()> {
        self.check_change(next, inode)?;
        if !self.is_foreign(next, inode)? {
            return next.access(inode.current(), Access::WRITE_OK);
        }
        let mode = Mode::from_raw_mode(next.stat(inode.current())?.stx_mode.into());
        mode.contains(Mode::WUSR).then_some(()).ok_or(Errno::ACCESS)
    }

    /// Refuses a change that only a file's owner may make, if the copy would have another owner.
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
