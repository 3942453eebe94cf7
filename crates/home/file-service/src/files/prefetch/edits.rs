//! Sends the files that have changed at home since the node's previous job, as rsync would.
//!
//! Only files and directories that this node's guests have opened before are sent. Of a file that may be a secret, the new
//! version waits for a guest's open, as [`disclosure`](crate::files::disclosure) demands.

use std::collections::{BTreeSet, HashSet};

use afield_abi::fuse::Opcode;
use afield_link::contents::CHUNK_BYTES;
use afield_link::invalidation::Change;
use afield_link::prefetch::Item;
use afield_link::shortcuts::Shortcut;

use super::round::Round;
use super::{PAYLOAD_BYTES, PrefetchBatch, Prefetcher};
use crate::coherence::LogPosition;

/// Maximum size of the files that are sent for one job, whose start they delay.
const BYTES_MAX: u64 = 512 << 10;

/// Maximum number of files, and of directories, that are examined for one job.
const EDITS_MAX: usize = 128;

const OPENED_MAX: usize = 1 << 16;

/// A directory and a name in it. Editors often replace a file's inode.
type Location = (u64, Box<[u8]>);

#[derive(Debug, Default)]
pub(super) struct Edits {
    opened: HashSet<Location>,
    /// When the previous job started. Nothing is recorded before the first.
    since: Option<LogPosition>,
}

impl Prefetcher {
    fn location(&self, inode: u64) -> Option<Location> {
        let inode = self.files.tree.inodes.get(inode).ok()?;
        // The server of a shared file system may be down.
        let directory = inode.parent().filter(|_| !inode.is_shared())?;
        Some((directory, inode.name()?.into_bytes().into()))
    }

    /// Records that a guest has opened a file or directory for reading.
    pub(super) fn note_open(&self, inode: u64) {
        let mut edits = self.edits.lock();
        if edits.opened.len() >= OPENED_MAX {
            edits.opened.clear();
        }
        if edits.since.is_some() {
            edits.opened.extend(self.location(inode));
        }
    }

    fn was_opened(&self, location: &Location) -> bool {
        self.edits.lock().opened.contains(location)
    }

    /// Passes the current state of what has changed since the previous call to `send`.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn prefetch_edits<E>(&self, mut send: impl FnMut(PrefetchBatch) -> Result<(), E>) -> Result<(), E> {
        let Some(session) = self.files.cache.coherence().filter(|_| !self.is_off()) else {
            return Ok(());
        };

        let (mut names, mut inodes) = (BTreeSet::<Location>::new(), BTreeSet::new());
        let since = self.edits.lock().since.unwrap_or(session.begin());
        let now = session.changes_since(since, |change| match change {
            Change::Name { directory, name } => _ = names.insert((directory, name.into())),
            Change::Attributes { inode } | Change::Contents { inode } => _ = inodes.insert(inode),
            Change::Everything => {}
        });
        self.edits.lock().since = Some(now);

        let directories: BTreeSet<u64> = names.iter().map(|(directory, _)| *directory).collect();
        names.extend(inodes.into_iter().filter_map(|inode| self.location(inode)));
        names.retain(|location| self.was_opened(location));

        let Some(mut round) = Round::new(self, Shortcut::Edits) else {
            return Ok(());
        };

        let mut bytes_left = BYTES_MAX;
        for (directory, name) in names.iter().take(EDITS_MAX) {
            bytes_left -= round.renew_file(*directory, name, bytes_left).unwrap_or(0);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        for directory in directories.into_iter().take(EDITS_MAX) {
            round.renew_directory(directory);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        round.finish(send)
    }
}

impl Round<'_> {
    /// Returns the file's size if its contents are sent.
    fn renew_file(&mut self, directory: u64, name: &[u8], bytes_max: u64) -> Option<u64> {
        let inode = (!self.is_exhausted()).then(|| self.look_up(directory, name))??;
        self.attributes(inode);
        self.status(inode);

        let file = self.files.tree.inodes.get(inode).ok()?;
        let size = self.files.tree.stat(&file).ok()?.stx_size;
        if file.identity.kind != libc::S_IFREG || size > bytes_max {
            return None;
        }

        let handle = self.open_anew(inode, Opcode::Open, false)?;
        let end = size.div_ceil(CHUNK_BYTES as u64) as u32;
        if end > 1 {
            self.push([inode, 0], &Item::Chunks { inode, first: 1, end });
        }
        self.suspend(handle, inode);
        Some(size)
    }

    fn renew_directory(&mut self, inode: u64) {
        let Some(location) = self.prefetcher.location(inode).filter(|_| !self.is_exhausted()) else {
            return;
        };

        self.attributes(inode);
        self.status(inode);
        if self.prefetcher.was_opened(&location) {
            self.list(inode);
            if let Some(handle) = self.open_anew(inode, Opcode::OpenDirectory, false) {
                self.suspend(handle, inode);
            }
        }
    }
}
