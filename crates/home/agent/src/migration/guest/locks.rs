//! Preserves a guest's file locks across a migration.
//!
//! POSIX record locks belong to the deputy, which stays at home. `flock` and OFD locks belong to home's file
//! server for the guest's current node. Before the guest leaves that node, the server passes each locked file
//! to the deputy (see `transfer_locked_file`).

use std::collections::BTreeMap;

use afield_abi::state::descriptors::DIRECTORY_LOCK;
use afield_link::migration::{MovedGuest, Refusal};
use afield_link::wire::Inherited;
use afield_linux::Pid;
use afield_linux::proc::FileLock;
use afield_proto::messages::ToDeputy;

use super::deputy::Migration;
use crate::session::Session;

impl Migration<'_> {
    /// Refuses to migrate a guest that may hold a lock on a directory, which cannot be passed to the deputy.
    pub(super) fn refuse_locks(&self, guest: &MovedGuest) -> Result<(), Refusal> {
        let directories = guest
            .spawn
            .descriptors
            .iter()
            .filter_map(|open| match open.object {
                Inherited::File { inode, flags, .. } if flags & libc::O_DIRECTORY as u32 != 0 => Some((
                    self.source.export.files().tree.resolve_placeholder(inode),
                    open.number,
                )),
                _ => None,
            });
        let directories: BTreeMap<u64, u32> = directories.collect();
        // Reading `/proc/locks` waits for an RCU grace period, which would prolong the pause.
        if directories.is_empty() {
            return Ok(());
        }

        let mut locks = FileLock::all()?;
        locks.retain(|lock| lock.kind == "FLOCK" && lock.pid == Some(Pid::current()));
        match locks.iter().find_map(|lock| directories.get(&lock.inode)) {
            Some(number) => Err(DIRECTORY_LOCK.refusal(format_args!("descriptor {number}")).into()),
            None => Ok(()),
        }
    }

    /// Updates the FUSE inode numbers of a migrating guest's locked files. The deputy tracks record locks by
    /// these numbers, and the target node numbers files differently.
    pub(super) fn renumber_locks(&self, target: &Session) {
        let former = self.deputy.status.lock().locks.take_suspended();
        if former.is_empty() {
            return;
        }

        let mut renumbered = BTreeMap::new();
        for (old, access) in former {
            let find = || {
                target
                    .export
                    .files()
                    .tree
                    .inode_id_of(self.source.export.files().tree.cached_path_descriptor(old)?)
            };
            let Some(new) = renumbered.get(&old).copied().or_else(find) else {
                tracing::debug!(%self.deputy.pid, old, "the target does not know a locked file");
                continue;
            };
            renumbered.insert(old, new);
            self.deputy.status.lock().locks.insert(new, access);
        }

        let message = ToDeputy::LocksMoved(renumbered.into_iter().collect());
        target
            .guests
            .end_on_error(target.guests.channels().tell(&self.deputy, &message));
    }
}

/// Returns the inodes on which a process holds record locks.
pub(crate) fn record_locks(pid: Pid) -> std::io::Result<Vec<u64>> {
    let mut locks = FileLock::all()?;
    locks.retain(|lock| lock.kind == "POSIX" && lock.pid == Some(pid));
    let mut inodes: Vec<u64> = locks.iter().map(|lock| lock.inode).collect();
    inodes.dedup();
    Ok(inodes)
}
