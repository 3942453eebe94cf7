//! The combined state of all caches, with the counters that detect races between home's replies and guests'
//! changes.

use std::collections::HashMap;
use std::time::Instant;

use afield_abi::fuse::{ATTRIBUTES_SETTLED, Attributes, EntryReply, Opcode, OpenReply, open_reply_flag};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::post_op::{After, EMPTY, PLAIN};
use zerocopy::{FromBytes, IntoBytes};

use super::async_setattr::Given;
use super::attributes::Settled;
use super::effects::Means;
use super::kernel_cache::Kept;
use super::listing::Listing;
use super::new_files::Drafts;
use super::opens::Opens;
use super::prefetch::{self, Brought, Early};
use super::query_cache::{Answers, Question};
use super::status::Births;
use super::touched::Touched;

/// Maximum total size of cached symbolic link targets.
pub(super) const LINKS_BYTES_MAX: usize = 8 << 20;

/// Maximum number of inodes whose last change or read is tracked individually.
const CHANGED_MAX: usize = 1 << 14;

/// The extended attribute that holds file capabilities. The kernel queries it before writing to a file.
pub(super) const CAPABILITIES: &[u8] = b"security.capability";

/// A request that has been sent to home and awaits its reply.
#[derive(Debug)]
pub(super) struct Sent {
    /// The calling thread's ID in the sandbox's pid namespace.
    pub(super) inner: u32,
    pub(super) opcode: Opcode,
    pub(super) node: u64,
    pub(super) means: Means,
    /// The names and inodes that the request modifies.
    pub(super) touched: Touched,
    /// The value of the change counter when the request was sent.
    pub(super) changes: u64,
}

/// The time of each inode's last change or read, as a value of [`State::changes`].
#[derive(Debug, Default)]
struct Last {
    by_node: HashMap<u64, u64>,
    /// Upper bound for all inodes that are not in `by_node`.
    others: u64,
}

impl Last {
    fn note(&mut self, node: u64, now: u64) {
        self.by_node.insert(node, now);
        if self.by_node.len() > CHANGED_MAX {
            self.note_all(now);
        }
    }

    fn note_all(&mut self, now: u64) {
        self.by_node.clear();
        self.others = now;
    }

    fn is_after(&self, node: u64, then: u64) -> bool {
        self.by_node.get(&node).copied().unwrap_or(self.others) > then
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) kept: Kept,
    pub(super) opens: Opens,
    pub(super) answers: Answers,
    pub(super) early: Early,
    pub(super) settled: Settled,
    pub(super) drafts: Drafts,
    pub(super) births: Births,
    pub(super) given: Given,
    /// Logical clock that advances when a guest's change or read is sent to home, and again when home
    /// replies.
    pub(super) changes: u64,
    /// The time of each inode's last change.
    changed: Last,
    /// The time of each inode's last read.
    read: Last,
    /// Cached symbolic link targets by inode; `links_bytes` is their total length.
    pub(super) links: HashMap<u64, Box<[u8]>>,
    pub(super) links_bytes: usize,
    pub(super) sent: HashMap<u64, Sent>,
    /// Requests waiting for home to open a file (for a lock or an asynchronous open), by session-local
    /// handle.
    pub(super) waiting: HashMap<u64, Vec<(Opcode, Vec<u8>)>>,
}

impl State {
    /// Invalidates the cached state that a guest's request modifies. Call both when the request is sent and
    /// when home replies.
    pub(super) fn touch(&mut self, touched: &Touched) -> Vec<Brought> {
        if !touched.is_something() {
            return Vec::new();
        }
        self.changes += 1;
        for node in touched.nodes() {
            self.changed.note(node, self.changes);
            if !touched.writes(node) {
                self.drafts.forget(node);
            }
        }
        if touched.is_all() {
            self.drafts.forget_all();
            self.changed.note_all(self.changes);
        }
        touched.doubt(&mut self.early, &mut self.settled)
    }

    /// Returns whether no change to an inode has been sent or answered since the change counter had the value
    /// `changes`.
    pub(super) fn is_fresh(&self, node: u64, changes: u64) -> bool {
        !self.changed.is_after(node, changes)
    }

    /// Records a guest's read. Call both when the request is sent and when home replies.
    pub(super) fn read(&mut self, node: u64) {
        self.changes += 1;
        self.read.note(node, self.changes);
        self.settled.read(node);
    }

    /// Returns whether the access time in `attributes` may be stale, because a guest has read the inode since
    /// the change counter had the value `changes`.
    pub(super) fn is_read(&self, node: u64, attributes: &Attributes, changes: u64) -> bool {
        attributes.flags & ATTRIBUTES_SETTLED == 0 && self.read.is_after(node, changes)
    }

    /// Caches the attributes in a reply from home. `changes` is the change counter at the time of the
    /// request.
    pub(super) fn learn(&mut self, node: u64, attributes: &mut Attributes, lasting: bool, changes: u64) {
        // The reply may predate a concurrent change by a guest, and home sends no invalidation for this
        // session's own changes.
        let lasting = lasting && self.is_fresh(node, changes);
        self.settle(node, attributes, lasting, changes);
        attributes.flags &= !ATTRIBUTES_SETTLED;
    }

    fn settle(&mut self, node: u64, attributes: &Attributes, lasting: bool, changes: u64) {
        match lasting && self.is_read(node, attributes, changes) {
            true => self.settled.set(node, attributes, Instant::now()),
            false => self.settled.learn(node, attributes, lasting, Instant::now()),
        }
    }

    /// Caches post-operation attributes, which stay valid until home invalidates them. `changes` is the
    /// change counter at the time of the request.
    pub(super) fn learn_after(&mut self, after: &After, changes: u64) {
        if !self.kept.is_known(after.node) {
            return;
        }
        self.settle(after.node, &after.attributes, true, changes);
        self.kept.looked_at(after.node, true);
        self.births.learn_after(after);
        if after.flags & EMPTY != 0 {
            // Nothing was cached for this directory before, so there is nothing to release.
            let _ = self.early.hold_listing(after.node, Listing::nothing());
        }
        if after.flags & PLAIN != 0 {
            let asked = self.answers.now();
            let question = Question::Extended(CAPABILITIES.into());
            self.answers.learn(after.node, question, libc::ENODATA, asked);
        }
    }

    /// Starts caching guests' writes to a newly opened file, if it is empty and the open `reply` declares it
    /// cacheable. `fresh` holds the reply's post-operation attributes.
    pub(super) fn begin_draft(&mut self, node: u64, reply: &[u8], fresh: &[&After]) {
        let Ok((open, _)) = OpenReply::read_from_prefix(reply) else {
            return;
        };
        if open.open_flags & open_reply_flag::KEEP_CACHE == 0 {
            self.drafts.forget(node);
        } else if fresh.iter().any(|after| {
            let Attributes { mode, size, .. } = after.attributes;
            after.node == node && mode & libc::S_IFMT == libc::S_IFREG && size == 0
        }) {
            self.drafts.begin(node);
        }
    }

    /// Caches a negative entry for a name that a guest has removed. Home must be watching the directory.
    pub(super) fn is_gone(&mut self, directory: u64, name: Box<[u8]>) {
        let nothing = EntryReply {
            entry_valid: FOREVER_SECONDS,
            ..EntryReply::default()
        };
        let question = prefetch::Question::Name(directory, name);
        let answer = Ok(nothing.as_bytes().to_vec());
        // The name has already been invalidated, so no entry is replaced.
        let _ = self.early.hold(question, answer, Brought::Nothing);
    }

    pub(super) fn forget_link(&mut self, node: u64) {
        if let Some(target) = self.links.remove(&node) {
            self.links_bytes -= target.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_home_says_while_a_guest_reads_tells_no_time_of_access() {
        let mut state = State::default();
        let attributes = Attributes {
            size: 5,
            ..Attributes::default()
        };
        let known = |state: &State| {
            let [whole, size] =
                [Settled::get, Settled::of_pages].map(|of| of(&state.settled, 7, Instant::now()));
            (
                whole.is_some(),
                size.is_some_and(|attributes| attributes.size == 5),
            )
        };
        let asked = state.changes;
        state.read(7);
        state.learn(7, &mut attributes.clone(), true, asked);
        assert_eq!(known(&state), (false, true));
        let asked = state.changes;
        state.learn(7, &mut attributes.clone(), true, asked);
        assert_eq!(known(&state), (true, true));
        // Attributes that reads cannot change are cached despite the race.
        state.read(7);
        let mut settled = Attributes {
            flags: ATTRIBUTES_SETTLED,
            ..attributes
        };
        state.learn(7, &mut settled, true, asked);
        assert_eq!(known(&state), (true, true));
    }
}
