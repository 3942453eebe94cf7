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

mod requests;
mod tree;

use std::collections::HashMap;
use std::time::Instant;

use afield_abi::fuse::{Attributes, EntryReply, Opcode, SetAttributesRequest, set_flag};
use afield_link::deferred::ASSIGNED;
use afield_link::invalidation::{Change, FOREVER_SECONDS};
use afield_link::post_op::{DEFERRABLE, EMPTY, ENTRIES_WATCHED, PostOpAttributes};
use afield_link::sharing::ALIAS_PREFIX;
use afield_linux::Pid;

use self::tree::NewTree;
use super::Coherence;
use super::effects::note_entry;
use super::kernel_cache::KernelCache;
use super::state::{InFlightRequest, State};
use super::touched::Modifications;
use crate::fs::connections::connection_of;
use crate::fs::{Files, Request, lock};

/// The longest file name that every file system accepts.
const NAME_BYTES_MAX: usize = 143;

/// A FUSE request that the node has reported to the guest as successful, but that home has not answered yet.
#[derive(Debug)]
struct Unconfirmed {
    /// The inodes that the request changes, including the directories whose entries it changes.
    changed: Vec<u64>,
    changes_names: bool,
    /// The ID of the inode that this FUSE request creates, if any.
    created: Option<u64>,
    /// The logical time (`State::changes`) at which this FUSE request was sent. If a guest modifies a file
    /// after that time, its attributes in home's reply are stale.
    changes: u64,
}

/// The node's state for predicting changes to files.
#[derive(Debug, Default)]
pub(super) struct Creations {
    tree: NewTree,
    /// The job of each creation that waits for home, by request ID. Requests that the node has answered by itself
    /// are removed lazily.
    creators: HashMap<u64, Pid>,
    /// Whether the last reply has overtaken other frames, which may include the end of a lease.
    is_out_of_order: bool,
    /// The inodes of confirmed changes to names, about which older prefetched replies may still be queued.
    confirmed: Vec<u64>,
    /// The FUSE requests that the node has reported as successful but home has not answered yet, by request
    /// ID.
    unconfirmed: HashMap<u64, Unconfirmed>,
}

impl Creations {
    /// Invalidates the cached state of any newly created files that a FUSE request may change. Called when
    /// `request` is sent to home, before its outcome is known. `touched` lists the affected directory entries
    /// and inodes.
    pub(super) fn sent(&mut self, request: &Request<'_>, touched: &Modifications) {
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

    /// Handles home's reply to the synchronous request `unique`. `fresh` holds those of the attributes in `all`
    /// that no concurrent request has made stale.
    pub(super) fn replied(
        &mut self,
        unique: u64,
        sent: &InFlightRequest,
        all: &[PostOpAttributes],
        fresh: &[&PostOpAttributes],
    ) {
        let job = self.creators.remove(&unique);
        if !matches!(
            sent.opcode,
            Opcode::Create | Opcode::MakeDirectory | Opcode::SymbolicLink
        ) {
            return;
        }

        let now = Instant::now();
        if let Some(parent) = all.iter().find(|after| after.inode == sent.inode) {
            self.update_lease(parent, now);
        }
        if let Some(new) = fresh.iter().find(|after| after.inode != sent.inode)
            && (sent.opcode == Opcode::Create || new.flags & (EMPTY | DEFERRABLE) == EMPTY | DEFERRABLE)
            && let Some(job) = job
        {
            self.tree
                .insert_new((sent.inode, new.inode), job, new.attributes, now);
            self.tree.lease(new.inode, new.attributes, now);
        }
    }

    /// Renews or ends the lease of a directory in which home has just created an entry.
    fn update_lease(&mut self, directory: &PostOpAttributes, now: Instant) {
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
    pub(super) fn changed(&mut self, change: &Change<'_>, cache: &KernelCache) {
        // Home reports a directory's removal only as a change to its name.
        if let Change::Name { directory, name } = *change
            && let Some(inode) = cache.cached_entry(directory, name)
        {
            self.tree.remove(inode);
        }
        self.tree.changed(change);
    }

    /// Removes `inode` from the table of newly created files and directories, because the kernel has
    /// forgotten the inode.
    pub(super) fn forget(&mut self, inode: u64) {
        self.tree.remove(inode);
    }
}

/// Returns whether a FUSE `SETATTR` leaves a directory's owner able to create files as before. This is true
/// if the request does not set the mode. It is also true if the new mode gives the owner `rwx` and has no
/// set-ID or sticky bit.
fn keeps_access(set: &SetAttributesRequest) -> bool {
    set.valid & set_flag::MODE == 0 || set.mode & 0o7700 == 0o700
}

/// Returns whether home is certain to accept `name` for a new file. This excludes overlong names, `.`, `..`
/// and the names that afield reserves for unlinked files.
fn is_ordinary(name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX
        && !matches!(name, b"." | b"..")
        && !name.starts_with(ALIAS_PREFIX.as_bytes())
}

impl State {
    /// Call for each reply from home. `passing` is true if it has overtaken a cache invalidation.
    pub(super) fn note_order(&mut self, passing: bool) {
        self.creations.is_out_of_order = passing;
        if !passing {
            for inode in self.creations.confirmed.drain(..) {
                self.prefetched.end_change(inode);
            }
        }
    }

    /// Resumes accepting prefetched FUSE replies about `inode`. Call this once home has confirmed a
    /// guest's change to the inode; earlier replies could be stale.
    ///
    /// `changes` is the value that the logical clock `self.changes` had when the confirmed request was sent.
    /// Does nothing if a guest has modified the inode since then.
    ///
    /// Do not call this if the confirmation arrived during a cache invalidation, because stale prefetched
    /// replies may still be queued.
    pub(super) fn resume_prefetch(&mut self, files: &Files, inode: u64, changes: u64) {
        if self.is_fresh(inode, changes) {
            self.prefetched.forgotten(inode);
            if let Some(contents) = &files.contents {
                contents.confirm_written(inode);
            }
        }
    }

    /// Handles home's reply to a FUSE request that the node has already answered with predicted file
    /// attributes. `all` holds the real attributes, which replace the predicted ones.
    ///
    /// Set `passing` if a cache invalidation is in progress. The real attributes are then not cached.
    ///
    /// Failures and unexpected results need no handling here, because home sends cache invalidations for
    /// them.
    pub(super) fn confirm_deferred(
        &mut self,
        files: &Files,
        unique: u64,
        all: &[PostOpAttributes],
        passing: bool,
    ) {
        let Some(request) = self.creations.unconfirmed.remove(&unique) else {
            return;
        };

        let now = Instant::now();
        if request.changes_names {
            self.creations.confirmed.extend(&request.changed);
            self.note_order(passing);
        } else if !passing {
            for &inode in &request.changed {
                self.resume_prefetch(files, inode, request.changes);
            }
        }

        for after in all {
            let (inode, number) = (after.inode, after.attributes.inode);
            if request.created == Some(inode) {
                if let Some(new) = self.creations.tree.recent(inode, now) {
                    new.attributes.inode = number;
                }
                if let Some(predicted) = self.attributes.for_page_cache(inode, now) {
                    self.attributes.set(
                        inode,
                        &Attributes {
                            inode: number,
                            ..predicted
                        },
                        now,
                    );
                    self.births.learn_after(after);
                }
            } else if request.created.is_some() {
                self.creations.update_lease(after, now);
            }
            if !passing && self.is_fresh(inode, request.changes) {
                self.cache_post_op(after, request.changes);
            }
        }
    }
}

impl Coherence {
    /// Answers the lookup with which the kernel rechecks a cached directory before it fails a `mkdir` of that
    /// name, as in `mkdir -p`. Returns `None` if home must be asked.
    pub fn look_up_existing(
        &self,
        request: &Request<'_>,
        is_mkdir: impl FnOnce() -> bool,
    ) -> Option<EntryReply> {
        let (directory, name, now) = (request.header.inode, request.name().ok()?, Instant::now());
        let find = |state: &mut State| {
            let inode = state.kernel_cache.cached_entry(directory, name)?;
            let cached = state.attributes.for_page_cache(inode, now);
            let attributes = cached.or_else(|| Some(state.creations.tree.recent(inode, now)?.attributes))?;
            let entry = EntryReply {
                inode,
                entry_valid: FOREVER_SECONDS,
                attributes,
                ..EntryReply::default()
            };
            let is_directory = attributes.mode & libc::S_IFMT == libc::S_IFDIR;
            (is_directory && !state.kernel_cache.is_anchored(directory, name)).then_some(entry)
        };

        find(&mut lock(&self.state))?;
        // Inspecting the caller may take a while.
        if !self.has_service_credentials(&request.header) || !is_mkdir() {
            return None;
        }
        let mut state = lock(&self.state);
        let connection = connection_of(request.header.unique);
        find(&mut state).filter(|entry| state.kernel_cache.count_own(entry.inode, connection))
    }

    /// Answers a FUSE lookup of a job's new file, or in its new directory. Returns `None` if home must be
    /// asked.
    ///
    /// A new file has a placeholder inode number until home reports the real one. `accepts_placeholders` says
    /// whether the answer may contain a placeholder. That is safe if the guest's system call neither reports
    /// the number nor opens the file.
    pub fn look_up_new(
        &self,
        request: &Request<'_>,
        accepts_placeholders: impl FnOnce() -> bool,
    ) -> Option<EntryReply> {
        let (directory, name, now) = (request.header.inode, request.name().ok()?, Instant::now());
        if !is_ordinary(name) || !self.has_service_credentials(&request.header) {
            return None;
        }

        let connection = connection_of(request.header.unique);
        let mut entry = EntryReply {
            entry_valid: FOREVER_SECONDS,
            ..EntryReply::default()
        };
        let mut state = lock(&self.state);
        if state
            .creations
            .tree
            .recent(directory, now)
            .is_some_and(|new| new.lacks(name))
        {
            note_entry(&mut state.kernel_cache, directory, Some(name), &mut entry, false);
            return Some(entry);
        }

        let find = |state: &mut State| {
            let inode = state.kernel_cache.cached_entry(directory, name)?;
            let new = state.creations.tree.recent(inode, now)?;
            if new.creator.is_none() || new.attributes.mode & libc::S_IFMT == libc::S_IFDIR {
                return None;
            }
            Some((inode, state.attributes.for_page_cache(inode, now)?))
        };
        if find(&mut state)?.1.inode & ASSIGNED != 0 {
            // Inspecting the caller may take a while.
            drop(state);
            if !accepts_placeholders() {
                return None;
            }
            entry.entry_valid = 0;
            state = lock(&self.state);
        }

        (entry.inode, entry.attributes) = find(&mut state)?;
        state
            .kernel_cache
            .count_own(entry.inode, connection)
            .then_some(entry)
    }
}
