//! Streams a tree's listings to programs that walk it. `find`, `du` and `tar` open each directory. `git status` first looks
//! up the files of its index, in sorted slices on up to twenty threads, and `rg` lists on several threads too.
//!
//! A miss *confirms* a walk if guests have just reached the directory that precedes it in pre-order. Directories that the
//! node has cached do not count, so the walk after a checkout is recognized as well, and gets only what has changed. No
//! thread needs to be identified. All share one window, which doubles with each confirmation, and shrinks with each miss
//! that leaves directories out.
//!
//! Home sends that many of the following directories. It stays below the highest one whose subdirectories are being walked.
//!
//! | module | purpose |
//! |---|---|
//! | `directories` | the shape of the tree, and what the node has of it |
//! | `progress` | the directories that have been reached, and the window |
//! | `steps` | the previous and the next directory |

mod directories;
mod progress;
mod steps;

use afield_abi::fuse::{EntryReply, Opcode, ReplyHeader, RequestHeader};
use afield_link::invalidation::Change;
use afield_link::shortcuts::Shortcut;
use zerocopy::FromBytes;

use super::round::{ATTRIBUTES_MAX, Round, WALK_ENTRIES_MAX};
use super::scans::Visit;
use super::{DEPTH_MAX, PAYLOAD_BYTES, PrefetchBatch, Prefetcher, is_due};
use crate::coherence::LogPosition;
use directories::{Directories, Sent};
use progress::{Access, Move, Progress};
use steps::Miss;

/// Maximum size of the listings that are sent at once; the last may exceed it. The windows of twenty threads must fit
/// into the node's cache of prefetched replies together.
const BYTES_MAX: usize = 320 << 10;

/// Maximum number of directories that are examined for one miss, including those that the node has.
const EXAMINED_MAX: usize = 4096;

/// A prefetched open holds two descriptors, so one window gets only this fraction of home's cache of them.
const DESCRIPTOR_SHARE: usize = 4;

/// Number of listings without all attributes after which a window of lookups ends. The files have just changed, and each
/// would cost a round trip anyway. Once they have settled, the next miss gets them whole.
const PARTIAL_LISTINGS_MAX: usize = 4;

/// Number of missed files in one directory from which large directories are sent with their attributes.
const THOROUGH_MISSES_MIN: usize = 3;

/// The walks of one node's guests.
#[derive(Debug, Default)]
pub(super) struct Walks {
    directories: Directories,
    /// By [`Access`].
    progress: [Progress; 3],
    /// How far `directories` reflects the changes at home.
    position: Option<LogPosition>,
}

impl Walks {
    fn progress(&mut self, access: Access) -> &mut Progress {
        &mut self.progress[access as usize]
    }

    fn outdate(&mut self, directory: u64, name: Option<&[u8]>) {
        self.directories.outdate(directory, name);
        for progress in &mut self.progress {
            progress.missed.remove(directory);
            progress.reached.remove(directory);
        }
    }
}

impl Prefetcher {
    /// If `request` is part of a walk, passes the listings of its directory and of the following ones to `send`. Call before
    /// sending the `reply`.
    pub(super) fn prefetch_walk<E>(
        &self,
        request: &[u8],
        reply: &[u8],
        send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.is_off() {
            return Ok(());
        }
        let Some((directory, access)) = self.walked_directory(request, reply) else {
            return Ok(());
        };
        let Some(mut round) = Round::new(self, Shortcut::Walks) else {
            return Ok(());
        };

        let mut walks = self.walks.lock();
        let is_sent = walks.directories.sent(directory) == Sent::All;
        let progress = walks.progress(access);
        if !progress.miss(directory) {
            return Ok(());
        }
        let miss = Miss {
            access,
            has_kept_listings: !is_sent || access == Access::Open || progress.reached.contains(directory),
        };
        drop(walks);

        match round.record_miss(miss, directory) {
            Some(top) => round.stream(miss, directory, top, send),
            None => round.finish(send),
        }
    }

    /// Returns the directory in which `request` has missed, if a walk could have made it.
    fn walked_directory(&self, request: &[u8], reply: &[u8]) -> Option<(u64, Access)> {
        let (request, _) = RequestHeader::read_from_prefix(request).ok()?;
        let (_, body) = ReplyHeader::read_from_prefix(reply)
            .ok()
            .filter(|(reply, _)| reply.error == 0)?;
        let opcode = Opcode::from_wire(request.opcode)?;
        let access = match opcode {
            Opcode::Lookup | Opcode::GetAttributes | Opcode::Statx => Access::LookUp,
            Opcode::OpenDirectory => Access::Open,
            Opcode::ReadDirectory | Opcode::ReadDirectoryPlus => Access::Read,
            _ => return None,
        };

        // Nothing of the others is cached.
        let inodes = &self.files.tree.inodes;
        let inode = inodes
            .get(request.inode)
            .ok()
            .filter(|inode| inode.mark().is_some())?;
        self.apply_changes();
        if matches!(opcode, Opcode::GetAttributes | Opcode::Statx) {
            let has_changed = self.walks.lock().directories.take_changed(inode.id);
            return (has_changed && !inode.is_directory()).then_some((inode.parent()?, access));
        }

        if opcode == Opcode::Lookup {
            let found = inodes.get(EntryReply::read_from_prefix(body).ok()?.0.inode);
            // Its listing is sent anyway, and `ls -l` does not enter it.
            if let Some(found) = found.ok().filter(|found| found.is_directory()) {
                self.reach(access, &self.path_up(found.id));
                return None;
            }
            if self.misses(inode.id, Visit::LookUp) >= THOROUGH_MISSES_MIN {
                self.walks.lock().progress(access).is_thorough = true;
            }
        }
        Some((inode.id, access))
    }

    /// Brings the record of the node's listings up to date with the invalidations.
    fn apply_changes(&self) {
        let Some(session) = self.files.cache.coherence() else {
            return;
        };
        let since = self.walks.lock().position.replace(session.begin());
        let Some(since) = since.filter(|since| *since != session.begin()) else {
            return;
        };

        let (mut changes, mut is_all) = (Vec::new(), false);
        let position = session.changes_since(since, |change| match change {
            Change::Name { directory, name } => changes.push((directory, Some(name.to_vec()))),
            Change::Attributes { inode } | Change::Contents { inode } => changes.push((inode, None)),
            Change::Everything => is_all = true,
        });

        let mut walks = self.walks.lock();
        if is_all {
            *walks = Walks::default();
        }
        walks.position = Some(position);
        for (id, name) in changes {
            let Ok(inode) = self.files.tree.inodes.get(id) else {
                continue;
            };
            walks.directories.set_changed(id);
            if let Some(directory) = if inode.is_directory() {
                Some(id)
            } else {
                inode.parent()
            } {
                walks.outdate(directory, name.as_deref());
            }
        }
    }

    /// Returns `directory` and its ancestors on the same mount.
    fn path_up(&self, directory: u64) -> Vec<u64> {
        let inodes = &self.files.tree.inodes;
        let path = std::iter::successors(inodes.get(directory).ok(), |inode| {
            let parent = inodes.get(inode.parent()?).ok()?;
            (parent.identity.mount == inode.identity.mount).then_some(parent)
        });
        path.take(DEPTH_MAX).map(|inode| inode.id).collect()
    }

    /// Records that a guest has got to the first directory of `path`. Returns how many of them, from there up, are new.
    fn reach(&self, access: Access, path: &[u64]) -> usize {
        let mut walks = self.walks.lock();
        let reached = &mut walks.progress(access).reached;
        let count = path
            .iter()
            .take_while(|directory| reached.insert(**directory))
            .count();

        for (child, parent) in path.iter().zip(path.iter().skip(1)).take(count) {
            if let Some(name) = self.files.tree.inodes.get(*child).ok().and_then(|it| it.name()) {
                walks.directories.set_inode(*parent, name.as_bytes(), *child);
            }
        }
        count
    }

    /// Records a listing that is being sent for any reason.
    pub(super) fn note_listing(&self, directory: u64, entries: &[u8], has_attributes: bool) {
        self.apply_changes();
        self.walks
            .lock()
            .directories
            .learn(directory, entries, has_attributes);
    }

    /// Returns whether a guest is opening the directories of a tree, as `find` does.
    pub(super) fn is_walked(&self) -> bool {
        self.walks.lock().progress(Access::Open).window(Access::Open) > 0
    }
}

impl Round<'_> {
    /// If a guest is opening the directories of a tree, returns the one that it is expected to visit after `directory`.
    pub(super) fn next_on_walk(&mut self, directory: u64) -> Option<u64> {
        let path = self.prefetcher.path_up(directory);
        let mut walks = self.prefetcher.walks.lock();
        let progress = walks.progress(Access::Open);
        let (top, order) = (progress.top(&path)?, progress.order);
        drop(walks);
        self.next_in_tree(directory, top, order)
    }

    /// Records the first miss in `directory`. If it is part of a walk, returns the directory below which to stay.
    fn record_miss(&mut self, miss: Miss, directory: u64) -> Option<u64> {
        let path = self.prefetcher.path_up(directory);
        let (new, old) = path.split_at(self.prefetcher.reach(miss.access, &path));
        let step = match (new.last(), old.first()) {
            (Some(child), Some(parent)) => {
                let name = self.files.tree.inodes.get(*child).ok()?.name()?;
                self.classify_move(miss, *parent, name.as_bytes())
            }
            (Some(_), None) => Move::Away,
            (None, _) => Move::Near,
        };

        let mut walks = self.prefetcher.walks.lock();
        let progress = walks.progress(miss.access);
        progress.record(miss.access, step, old);
        let window = progress.window(miss.access);
        tracing::trace!(directory, ?miss, ?step, window, "a possible walk");
        let top = progress.top(&path).or((step != Move::Away).then_some(directory));
        top.filter(|_| window > 0)
    }

    /// Sends a window of the directories below `top` that the node lacks, beginning with `missed`.
    fn stream<E>(
        mut self,
        miss: Miss,
        missed: u64,
        top: u64,
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let (walks, access) = (&self.prefetcher.walks, miss.access);
        let order = walks.lock().progress(access).order;
        let (mut directory, mut count, mut partial) = (missed, 0, 0);

        for _ in 0..EXAMINED_MAX {
            // Another thread's window may have got here first.
            let is_due = self.would_miss(miss, directory)
                && (walks.lock().progress(access).reached.insert(directory) || directory == missed);
            if is_due {
                count += 1;
                if self.send_directory(miss, directory) == Sent::Part && access == Access::LookUp {
                    partial += 1;
                    walks.lock().progress(access).reached.remove(directory);
                }
            }
            if self.answers.payload.len() >= PAYLOAD_BYTES {
                send(self.take_batch())?;
            }

            // The window closes if the marks run out meanwhile.
            let mut window = walks.lock().progress(access).window(access);
            if access == Access::Open {
                window = window.min(self.files.tree.inodes.budget.limit() / DESCRIPTOR_SHARE);
            }
            if count > window || partial == PARTIAL_LISTINGS_MAX || self.bytes >= BYTES_MAX {
                break;
            }
            match self.next_in_tree(directory, top, order) {
                Some(next) => directory = next,
                None => break,
            }
        }
        self.finish(send)
    }

    /// Sends what the node lacks for a walk through `directory`, and returns how much of its listing it then has.
    fn send_directory(&mut self, miss: Miss, directory: u64) -> Sent {
        let walks = &self.prefetcher.walks;
        if !miss.has_kept_listings || walks.lock().directories.sent(directory) != Sent::All {
            is_due(&self.prefetcher.listed, directory);
            self.send_changed_attributes(directory);

            let is_thorough = walks.lock().progress(miss.access).is_thorough;
            let entries_max = if is_thorough {
                WALK_ENTRIES_MAX
            } else {
                ATTRIBUTES_MAX
            };
            match miss.access {
                Access::LookUp => _ = self.list_within(directory, 0..=entries_max),
                Access::Open | Access::Read => self.list_whole(directory),
            }
        }

        if miss.access == Access::Open {
            self.open(directory, Opcode::OpenDirectory, false);
        }
        walks.lock().directories.sent(directory)
    }

    /// Sends the attributes of `directory` and of its files, as far as the node has had to drop them.
    fn send_changed_attributes(&mut self, directory: u64) {
        let walks = &self.prefetcher.walks;
        if !walks.lock().directories.has_changed_inodes() {
            return;
        }

        let children = self.files.tree.inodes.children(directory, WALK_ENTRIES_MAX);
        let files = children.iter().filter(|inode| !inode.is_directory());
        for inode in files.map(|inode| inode.id).chain([directory]) {
            if walks.lock().directories.take_changed(inode) {
                self.attributes(inode);
                self.answer_habits(inode);
            }
        }
    }
}
