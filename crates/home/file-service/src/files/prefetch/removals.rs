//! Prepares the next directories when a job removes an older part of its own tree, as an installer does before it installs again.
//!
//! Each directory would cost a wait for its listing, and another for the first change, with which the job gets to hold it. Once the job
//! has removed directories, each such change therefore brings both for the nearest others: first those below it, then those below its
//! ancestors. That suits `rm -r` as well as programs that empty many directories at once. Their number doubles each time.

use std::collections::VecDeque;
use std::time::Instant;

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_link::deferred::{HOLDS, WANTS_DIRECTORY};
use afield_link::prefetch::Item;
use afield_link::shortcuts::Shortcut;
use zerocopy::FromBytes;

use super::round::{Round, WALK_ENTRIES_MAX};
use super::{DEPTH_MAX, PAYLOAD_BYTES, PrefetchBatch, Prefetcher, REPEAT_INTERVAL, is_due};
use crate::files::delegation::is_owned;
use crate::files::open::Tenure;

/// Limits on the number of directories that one change brings.
const WINDOW_MIN: usize = 8;
const WINDOW_MAX: usize = 256;

/// Limits on the size of their listings, and on the directories that are visited to find them.
const BYTES_MAX: usize = 512 << 10;
const VISITS_MAX: usize = 16 * WINDOW_MAX;

/// The progress of the jobs that remove directories.
#[derive(Debug, Default)]
pub(super) struct Removals {
    /// The time of the latest `rmdir`.
    latest: Option<Instant>,
    window: usize,
}

impl Removals {
    fn is_active(&self) -> bool {
        self.latest.is_some_and(|time| time.elapsed() < REPEAT_INTERVAL)
    }

    /// Records a wait, and returns how many directories to send.
    fn miss(&mut self) -> usize {
        if !self.is_active() {
            return 0;
        }
        self.window = (2 * self.window).clamp(WINDOW_MIN, WINDOW_MAX);
        self.window
    }
}

impl Prefetcher {
    /// Records a request if it is an `rmdir` by a job with own trees.
    pub fn note_removal(&self, request: &[u8]) {
        let Ok((request, _)) = RequestHeader::read_from_prefix(request) else {
            return;
        };
        if request.opcode == Opcode::RemoveDirectory as u32 && request.padding & HOLDS != 0 {
            let mut removals = self.removals.lock();
            if !removals.is_active() {
                removals.window = 0;
            }
            removals.latest = Some(Instant::now());
        }
    }

    /// If `request` has waited because its job did not hold a directory that it is removing, passes further ones to `send`.
    pub(super) fn prefetch_removal<E>(
        &self,
        bytes: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let Ok((request, _)) = RequestHeader::read_from_prefix(bytes) else {
            return Ok(());
        };
        let is_miss = match Opcode::from_wire(request.opcode) {
            Some(Opcode::Unlink) => request.padding & WANTS_DIRECTORY != 0,
            Some(Opcode::RemoveDirectory) => request.padding & HOLDS != 0,
            _ => false,
        };
        let tree = &self.files.tree;
        let is_named = |directory: &u64| is_owned(tree, request.pid, *directory);
        if !is_miss || self.is_off() || !is_named(&request.inode) {
            return Ok(());
        }

        self.note_removal(bytes);
        let mut left = self.removals.lock().miss();
        let Some(mut round) = Round::new(self, Shortcut::Removals) else {
            return Ok(());
        };

        let parent = |directory: &u64| tree.inodes.get(*directory).ok()?.parent().filter(is_named);
        let mut tops = std::iter::successors(Some(request.inode), parent).take(DEPTH_MAX);
        let (mut queue, mut top, mut finished) = (VecDeque::new(), None, None);
        for _ in 0..VISITS_MAX {
            if queue.is_empty() {
                (finished, top) = (top, tops.next());
                queue.extend(top);
            }
            let Some(directory) = queue.pop_front().filter(|_| left > 0 && round.bytes < BYTES_MAX) else {
                break;
            };

            if !self.files.delegations.is_held_for(request.pid, directory) {
                left -= 1;
                if !round.prepare_removal(&request, directory) {
                    continue;
                }
            }
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }

            // A whole subtree is of more use than the tops of many.
            let below = self.subdirectories(directory).into_iter().rev();
            below
                .filter(|id| Some(*id) != finished)
                .for_each(|id| queue.push_front(id));
        }
        round.finish(send)
    }

    /// Returns the known subdirectories of `directory` on its own mount, in the order of its listing.
    fn subdirectories(&self, directory: u64) -> Vec<u64> {
        let inodes = &self.files.tree.inodes;
        let mount = inodes.get(directory).ok().map(|it| it.identity.mount);
        let children = inodes.children(directory, WALK_ENTRIES_MAX).into_iter();
        let present =
            children.filter(|it| it.is_directory() && !it.is_nameless() && Some(it.identity.mount) == mount);
        let mut ids: Vec<u64> = present.map(|it| it.id).collect();
        ids.sort_unstable();
        ids
    }
}

impl Round<'_> {
    /// Sends what the job of `request` needs to empty `directory`. Returns false if it cannot hold that.
    fn prepare_removal(&mut self, request: &RequestHeader, directory: u64) -> bool {
        let Some(held) = self.files.post_op().hold_ahead(request.pid, directory) else {
            return false;
        };
        let item = Item::Held {
            request: request.unique,
            directory: &held,
        };
        self.push([directory, 0], &item);

        if is_due(&self.prefetcher.listed, directory) {
            self.list_within(directory, 0..=WALK_ENTRIES_MAX);
        }
        if self.files.open_files.has_capacity(Tenure::Prefetch)
            && let Some(handle) = self.open(directory, Opcode::OpenDirectory, false)
        {
            self.suspend(handle, directory);
        }
        true
    }
}
