//! Prefetches directories for programs that walk a tree, such as `find` and `tar`. Home opens and lists the
//! next directories before the node requests them.
//!
//! Prefetching starts after two steps of what looks like a depth-first walk. The number of prefetched
//! directories doubles whenever the node requests the directory right after the last prefetched one. Other
//! requests do not raise the number. They may come from a program that needs only a few directories, such as
//! Python importing packages.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use afield_abi::fuse::Opcode;
use afield_link::shortcuts::Shortcut;

use super::round::Round;
use super::{DEPTH_MAX, PAYLOAD_BYTES, PrefetchBatch, Prefetcher, RECENT_MAX, REPEAT_INTERVAL, is_due, lock};
use crate::files::READING;

/// Initial number of directory listings prefetched ahead of a guest that walks a directory tree. The number
/// grows up to `DIRECTORIES_MAX`.
const DIRECTORIES_MIN: usize = 4;
const DIRECTORIES_MAX: usize = 256;

/// Maximum bytes of directory listings prefetched at once during a tree walk. The last directory may exceed
/// it.
const BYTES_MAX: usize = 512 << 10;

/// Where a newly opened directory lies in the tree, relative to the last one opened or prefetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The opened directory is the next one in a pre-order walk of the tree.
    Next,
    /// The newly opened directory is close to the last directory visited, but is not next in a pre-order
    /// walk. Its parent is the last directory visited, or an ancestor of that directory.
    Near,
    Away,
}

/// Maps each directory to its subdirectories, in traversal order.
type Directories = HashMap<u64, Vec<u64>>;

/// State for detecting that a guest is walking a directory tree, as `find` does.
#[derive(Debug, Default)]
pub(super) struct Walk {
    /// Inode ID of the directory at which the guest started to walk the tree.
    top: u64,
    /// The inode ID of the directory most recently opened by a guest or prefetched, and the time at which
    /// that happened.
    last: Option<(u64, Instant)>,
    /// Number of directories to prefetch ahead of a guest that walks the tree; 0 if no walk is detected.
    window: usize,
    /// Whether two directories have been opened in an order that suggests a tree walk.
    has_begun: bool,
    /// Inode IDs of the directories whose listings, including each entry's attributes, home has sent to the
    /// node during this tree walk.
    fully_listed: HashSet<u64>,
}

impl Walk {
    /// Records that a guest is opening `directory`, to detect a tree walk such as that of `find`. Returns how
    /// many directory listings to prefetch.
    fn opened(&mut self, directory: u64, now: Instant, step: Step) -> usize {
        self.last = Some((directory, now));
        if self.fully_listed.len() >= RECENT_MAX {
            self.fully_listed.clear();
        }
        let window = match step {
            Step::Next => 2 * self.window,
            Step::Near => self.window,
            Step::Away => {
                (self.top, self.window, self.has_begun) = (directory, 0, false);
                self.fully_listed.clear();
                return 0;
            }
        };
        if std::mem::replace(&mut self.has_begun, true) {
            self.window = window.clamp(DIRECTORIES_MIN, DIRECTORIES_MAX);
        }
        self.window
    }
}

impl Prefetcher {
    /// Prefetches directory listings if a guest is walking a tree, as `find` does. `send` receives the
    /// listings of `directory` and of the next directories in the walk. Call before replying to the guest's
    /// open of `directory`.
    pub(super) fn prefetch_walk<E>(
        &self,
        directory: u64,
        send: &mut impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let now = Instant::now();
        let (last, top) = {
            let walk = lock(&self.walk);
            (walk.last, walk.top)
        };
        let last = last.filter(|(_, since)| now.duration_since(*since) < REPEAT_INTERVAL);
        let step = last.map_or(Step::Away, |(last, _)| self.step((last, top), directory));
        let (count, top) = {
            let mut walk = lock(&self.walk);
            (walk.opened(directory, now, step), walk.top)
        };

        // A guest's `inotify` watch would see the opens.
        if count == 0 || self.files.cache.guests_watch(READING) {
            return Ok(());
        }
        let Some(mut round) = Round::new(self, Shortcut::Walks) else {
            return Ok(());
        };

        if is_due(&self.listed, directory) {
            round.list_whole(directory);
        }
        // If the parent is large, its listing was sent without attributes.
        if let Some(parent) = self
            .files
            .tree
            .inodes
            .get(directory)
            .ok()
            .and_then(|inode| inode.parent())
            && lock(&self.walk).fully_listed.insert(parent)
        {
            round.list_many(parent);
        }

        let mut last = directory;
        let mut known = Directories::new();
        for _ in 0..count {
            let next = self.next_in_tree(last, top, &mut known);
            let Some(next) = next.filter(|_| round.bytes < BYTES_MAX) else {
                break;
            };
            if is_due(&self.listed, next) {
                round.list_whole(next);
            }
            round.open(next, Opcode::OpenDirectory, false);
            last = next;
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }

        lock(&self.walk).last = Some((last, now));
        round.finish(send)
    }

    /// Returns true if directories are being prefetched for a guest that walks a directory tree, as `find`
    /// does.
    pub(super) fn is_walked(&self) -> bool {
        lock(&self.walk).window > 0
    }

    /// If a guest is walking a directory tree, returns the directory that it is expected to visit after
    /// `directory`.
    pub(super) fn next_on_walk(&self, directory: u64) -> Option<u64> {
        let top = {
            let walk = lock(&self.walk);
            (walk.window > 0).then_some(walk.top)?
        };
        self.next_in_tree(directory, top, &mut Directories::new())
    }

    /// Classifies the step from directory `last` to `directory`, to detect a tree walk. `directory` may be
    /// the next one in pre-order, a nearby one, or unrelated. `top` is the root of the walk.
    fn step(&self, (last, top): (u64, u64), directory: u64) -> Step {
        if self.next_in_tree(last, top, &mut Directories::new()) == Some(directory) {
            return Step::Next;
        }
        let parent = |inode: &u64| self.files.tree.inodes.get(*inode).ok()?.parent();
        let above = parent(&directory);
        let mut way = std::iter::successors(Some(last), parent).take(DEPTH_MAX);
        match above.is_some() && way.any(|inode| Some(inode) == above) {
            true => Step::Near,
            false => Step::Away,
        }
    }

    fn directories_in<'a>(&self, directory: u64, known: &'a mut Directories) -> &'a [u64] {
        known.entry(directory).or_insert_with(|| {
            let all = self.ordered_children(directory, libc::S_IFDIR);
            all.into_iter().map(|(inode, _)| inode).collect()
        })
    }

    /// Returns the directory that follows `directory` in a pre-order walk of the tree under `top`. Only
    /// directories that already have a FUSE inode ID are considered.
    fn next_in_tree(&self, directory: u64, top: u64, known: &mut Directories) -> Option<u64> {
        if let Some(first) = self.directories_in(directory, known).first() {
            return Some(*first);
        }
        let mut inode = directory;
        for _ in 0..DEPTH_MAX {
            if inode == top {
                return None;
            }
            let parent = self.files.tree.inodes.get(inode).ok()?.parent()?;
            let mut beside = self
                .directories_in(parent, known)
                .iter()
                .skip_while(|other| **other != inode);
            if let Some(next) = beside.nth(1) {
                return Some(*next);
            }
            inode = parent;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_begins_with_the_third_directory_and_ends_with_another_one() {
        use Step::{Away, Near, Next};
        let now = Instant::now();
        let mut walk = Walk::default();
        let mut opened = |step| walk.opened(1, now, step);
        assert_eq!([Away, Near, Next, Next, Next].map(&mut opened), [0, 0, 4, 8, 16]);
        assert_eq!([Near, Near, Next].map(&mut opened), [16, 16, 32]);
        assert_eq!([Away, Next, Next].map(&mut opened), [0, 0, 4]);
        assert_eq!((0..10).map(|_| opened(Next)).last(), Some(DIRECTORIES_MAX));
    }
}
