//! Predicts which files a job will link into its own trees, and sends them as [link sources](crate::files::link_sources).
//!
//! An installer links its files in about the order in which it first saw them, which is the order of their IDs. So each link for
//! which it waits buys the files with the nearest IDs, four times as many as the last one. Every file that the node gets
//! from then on is a source at once.
//!
//! A store that is indexed by hash has hundreds of small directories, and an installer needs nearly all. Misses in several of them bring
//! the listings of the others.

use afield_abi::fuse::{LinkRequest, Opcode, ReplyHeader};
use afield_link::deferred::HOLDS;
use afield_link::prefetch::Item;
use afield_link::shortcuts::Shortcut;
use zerocopy::FromBytes;

use super::round::{ATTRIBUTES_MAX, Round, WALK_ENTRIES_MAX};
use super::{PAYLOAD_BYTES, PrefetchBatch, Prefetcher};
use crate::files::decode::RequestCursor;
use crate::files::delegation::is_owned;

/// Maximum number of IDs that are examined on each side of a linked file.
const WINDOW_MAX: u64 = 4096;

/// Number of waits from which every new file is a source.
const HABIT_WAITS_MIN: u32 = 3;

/// Number of following files that are sent even if the node has had them. It may have dropped them along with the linked one.
const REPEATED_MAX: u64 = 64;

/// Number of a store's directories with a miss from which others are listed, and how many follow for each of them.
const STORE_MISSES_MIN: usize = 4;
const LISTINGS_PER_MISS: usize = 8;

/// Maximum size of the listings that one miss brings.
const LISTING_BYTES_MAX: usize = 256 << 10;

/// The directory in whose subdirectories most lookups have recently missed.
#[derive(Debug, Default)]
pub(super) struct Store {
    directory: u64,
    misses: usize,
}

impl Store {
    /// Records a miss in a subdirectory of `directory`, and returns how many others to list.
    fn miss(&mut self, directory: u64) -> usize {
        if self.directory != directory {
            self.misses /= 2;
            if self.misses > 0 {
                return 0;
            }
            self.directory = directory;
        }

        self.misses += 1;
        match self.misses {
            ..STORE_MISSES_MIN => 0,
            misses => misses * LISTINGS_PER_MISS,
        }
    }
}

impl Prefetcher {
    /// If guests are linking files and `request` is the first lookup in a directory of their store, passes the listings of
    /// other directories to `send`.
    pub(super) fn prefetch_store<E>(
        &self,
        request: &[u8],
        reply: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let inodes = &self.files.tree.inodes;
        let is_linking = self.files.deferral.sources.demand() >= HABIT_WAITS_MIN;
        let missed = is_linking.then(|| self.found_name(request, reply)).flatten();
        let missed = missed.filter(|(directory, _)| !self.listed.lock().contains_key(directory));
        let missed = missed.and_then(|(directory, _)| inodes.get(directory).ok());
        let Some((missed, store)) = missed.and_then(|it| Some((it.identity, it.parent()?))) else {
            return Ok(());
        };
        let count = self.store.lock().miss(store);
        let Some(mut round) = Round::new(self, Shortcut::Listings).filter(|_| count > 0) else {
            return Ok(());
        };

        let others = inodes.children(store, WALK_ENTRIES_MAX).into_iter();
        let others = others
            .filter(|it| it.is_directory() && it.identity.mount == missed.mount && it.identity != missed);
        for other in others.filter(|it| !self.is_listed(it.id)).take(count) {
            round.list_within(other.id, 1..=ATTRIBUTES_MAX);
            if round.bytes >= LISTING_BYTES_MAX {
                break;
            }
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        round.finish(send)
    }

    /// If `request` has linked a file into an own tree, passes further sources to `send`.
    pub(super) fn prefetch_sources<E>(
        &self,
        request: &[u8],
        reply: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let sources = &self.files.deferral.sources;
        let linked = self
            .linked_file(request, reply)
            .and_then(|id| self.files.tree.inodes.get(id).ok());
        let Some((linked, mut round)) =
            linked.and_then(|file| Some((file, Round::new(self, Shortcut::LinkSources)?)))
        else {
            return Ok(());
        };

        let (is_repeated, waits) = (sources.contains(linked.id), sources.note_wait(&linked));
        // The neighbours of a file that is no source are probably none either.
        if !round.send_source(linked.id) {
            return Ok(());
        }

        let window = 4_u64.saturating_pow(waits).min(WINDOW_MAX);
        let (after, before) = (
            linked.id + 1..=linked.id + window,
            linked.id.saturating_sub(window)..linked.id,
        );
        for id in after.chain(before.rev()) {
            let is_due = match sources.contains(id) {
                true => is_repeated && id.wrapping_sub(linked.id) <= REPEATED_MAX,
                false if sources.is_full() => break,
                false => !sources.was_linked(id),
            };
            // The node needs them for its reply, and has lost them if a link was made or removed at home.
            if is_due && round.send_source(id) {
                round.attributes(id);
            }
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        round.finish(send)
    }

    /// Returns the ID of the file that `request` has linked into an own tree.
    fn linked_file(&self, request: &[u8], reply: &[u8]) -> Option<u64> {
        let mut request = RequestCursor::new(request).ok()?;
        let (header, (status, _)) = (request.header, ReplyHeader::read_from_prefix(reply).ok()?);
        let is_link =
            header.opcode == Opcode::Link as u32 && header.padding & HOLDS != 0 && status.error == 0;
        if !is_link || self.is_off() || !is_owned(&self.files.tree, header.pid, header.inode) {
            return None;
        }
        request.record().ok().map(|link: LinkRequest| link.old_inode)
    }
}

impl Round<'_> {
    /// Sends a file that the node is about to get as a source, if guests are linking many.
    pub(super) fn expect_link(&mut self, inode: u64) {
        let sources = &self.files.deferral.sources;
        if sources.demand() >= HABIT_WAITS_MIN && !sources.contains(inode) {
            self.send_source(inode);
        }
    }

    /// Returns false if `inode` cannot be a source.
    fn send_source(&mut self, inode: u64) -> bool {
        let file = self.files.tree.inodes.get(inode).ok();
        let source = file.and_then(|file| self.files.deferral.sources.grant(&file));
        source
            .map(|source| self.push([inode, 0], &Item::Source(source)))
            .is_some()
    }
}
