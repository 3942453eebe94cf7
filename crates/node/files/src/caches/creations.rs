//! Defers a job's changes to files, so that it need not wait for home ([`afield_link::deferred`]).
//!
//! | request | condition |
//! |---|---|
//! | create with `O_TRUNC` | Home has leased the directory, and the job has made it or is a build step. If another process creates the file first, both succeed. |
//! | attribute changes | The job has created the file. |
//! | `unlink`, `rmdir`, `rename` to a free name | A build step has created the file, and it stays on its mount. |
//!
//! An exclusive creation always waits, because only home can tell who has won the name.
//!
//! Only home's kernel can choose inode numbers and timestamps. The node's replies contain uncacheable
//! placeholders, so `stat` waits for the real values. A new file's dentry is not cached either. Otherwise a
//! guest could open and map the file without a lookup, and `/proc` would show the placeholder inode number.

use std::time::Instant;

use afield_abi::fuse::{Opcode, SetAttributesRequest, set_flag};
use afield_fuse::kernel_cache::KernelCache;
use afield_link::invalidation::Change;
use afield_link::post_op::{DEFERRABLE, EMPTY, ENTRIES_WATCHED, PostOpAttributes};
use afield_link::sharing::ALIAS_PREFIX;
use afield_linux::Pid;

use super::new_tree::NewTree;
use super::touched::Modifications;
use crate::request::Request;

/// The longest file name that every file system accepts.
const NAME_BYTES_MAX: usize = 143;

/// A FUSE request that the node has reported to the guest as successful, but that home has not answered yet.
#[derive(Debug)]
pub struct Unconfirmed {
    /// The inodes that the request changes, including the directories whose entries it changes.
    pub changed: Vec<u64>,
    pub changes_names: bool,
    /// The ID of the inode that this FUSE request creates, if any.
    pub created: Option<u64>,
    /// The logical time (`Caches::changes`) at which this FUSE request was sent. If a guest modifies a file
    /// after that time, its attributes in home's reply are stale.
    pub changes: u64,
}

/// The node's state for predicting changes to files.
#[derive(Debug, Default)]
pub struct Creations {
    pub tree: NewTree,
    /// Whether the last reply has overtaken other frames, which may include the end of a lease.
    pub is_out_of_order: bool,
    /// The inodes of confirmed changes to names, about which older prefetched replies may still be queued.
    pub confirmed: Vec<u64>,
}

impl Creations {
    /// Invalidates the cached state of any newly created files that a FUSE request may change. Called when
    /// `request` is sent to home, before its outcome is known. `touched` lists the affected directory entries
    /// and inodes.
    pub fn sent(&mut self, request: &Request<'_>, touched: &Modifications) {
        if touched.is_all() {
            self.tree = NewTree::default();
        }
        for (directory, name) in touched.names() {
            self.tree.set_name(*directory, name, true);
        }
        let is_harmless = match request.opcode {
            Opcode::SetAttributes => request.record().is_ok_and(|set| keeps_access(&set)),
            opcode => matches!(
                opcode,
                Opcode::Open | Opcode::Write | Opcode::Allocate | Opcode::CopyRange | Opcode::CopyRange64
            ),
        };
        if !is_harmless {
            touched.targets().for_each(|inode| drop(self.tree.remove(inode)));
        }
    }

    /// Handles home's reply to a request of `job` in `directory` for which the guest has waited. `fresh` holds those
    /// of the attributes in `all` that no concurrent request has made stale.
    pub fn replied(
        &mut self,
        (opcode, directory, job): (Opcode, u64, Option<Pid>),
        all: &[PostOpAttributes],
        fresh: &[&PostOpAttributes],
        now: Instant,
    ) {
        if !matches!(
            opcode,
            Opcode::Create | Opcode::MakeDirectory | Opcode::SymbolicLink
        ) {
            return;
        }

        if let Some(parent) = all.iter().find(|after| after.inode == directory) {
            self.update_lease(parent, now);
        }
        if let Some(new) = fresh.iter().find(|after| after.inode != directory)
            && (opcode == Opcode::Create || new.flags & (EMPTY | DEFERRABLE) == EMPTY | DEFERRABLE)
            && let Some(job) = job.filter(|_| opcode != Opcode::SymbolicLink)
        {
            self.tree
                .insert_new((directory, new.inode), job, new.attributes, now);
            self.tree.lease(new.inode, new.attributes, now);
        }
    }

    /// Renews or ends the lease of a directory in which home has just created an entry.
    pub fn update_lease(&mut self, directory: &PostOpAttributes, now: Instant) {
        const LEASED: u32 = DEFERRABLE | ENTRIES_WATCHED;
        match directory.flags & LEASED {
            LEASED if self.is_out_of_order => {}
            LEASED => self.tree.lease(directory.inode, directory.attributes, now),
            _ => drop(self.tree.remove(directory.inode)),
        }
    }

    /// Removes the inodes affected by `change` from the table of files and directories that guests have just
    /// created. Another process has changed these inodes, so the node can no longer answer FUSE requests
    /// about them without asking home. Call before `cache` reflects the change.
    pub fn changed(&mut self, change: &Change<'_>, cache: &KernelCache) {
        // Home reports a directory's removal only as a change to its name.
        if let Change::Name { directory, name } = *change
            && let Some(inode) = cache.cached_entry(directory, name)
        {
            self.tree.remove(inode);
        }
        self.tree.changed(change);
    }
}

/// Returns whether a FUSE `SETATTR` leaves a directory's owner able to create files as before. This is true
/// if the request does not set the mode. It is also true if the new mode gives the owner `rwx` and has no
/// set-ID or sticky bit.
pub fn keeps_access(set: &SetAttributesRequest) -> bool {
    set.valid & set_flag::MODE == 0 || set.mode & 0o7700 == 0o700
}

/// Returns whether home is certain to accept `name` for a new file. This excludes overlong names, `.`, `..`
/// and the names that afield reserves for unlinked files.
pub fn is_ordinary(name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX
        && !matches!(name, b"." | b"..")
        && !name.starts_with(ALIAS_PREFIX.as_bytes())
}
