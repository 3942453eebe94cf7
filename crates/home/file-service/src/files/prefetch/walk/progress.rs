//! Tracks how far a walk has got, and decides how many directories to send. This module does no I/O.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use afield_linux::{Limit, Timer};

use crate::files::prefetch::REPEAT_INTERVAL;
use crate::files::prefetch::order::Order;

/// How long home remembers where a walk has been.
const MEMORY_TIME: Timer = Timer::new("walks", REPEAT_INTERVAL, REPEAT_INTERVAL);

/// The bounds of the number of directories that are sent at once.
const WINDOW_MIN: usize = 4;
const WINDOW_MAX: usize = 256;

/// Number of a directory's subtrees with a walk in them from which it counts as walked itself.
const BRANCHES_MIN: usize = 3;

/// Maximum size of each table. At this limit, it is emptied.
const RECORDS_MAX: usize = 1 << 16;

/// The request with which a guest has missed in a directory. One program can walk a tree in each way in turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// It examines a file whose name it knows.
    LookUp,
    Open,
    /// It reads a directory whose handle the node has, but not the listing.
    Read,
}

impl Access {
    /// Returns the orders in which such walks take subdirectories.
    pub(super) fn orders(self) -> &'static [Order] {
        match self {
            Self::LookUp => &[Order::Named],
            Self::Open | Self::Read => &[Order::Listed, Order::Named, Order::Reversed],
        }
    }

    /// Returns the confidence from which anything is sent. Compilers and interpreters use a few neighbouring directories too.
    fn confidence_min(self) -> usize {
        match self {
            Self::LookUp => Limit::new(4, 0).get(),
            Self::Open | Self::Read => Limit::new(2, 1).get(),
        }
    }
}

/// How a miss relates to the directories that have been reached before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Move {
    /// It comes next in this order.
    Next(Order),
    /// It neither confirms nor contradicts a walk.
    Near,
    /// It leaves directories out.
    Away,
}

/// A set of directories that forgets each after [`MEMORY_TIME`].
#[derive(Debug, Default)]
pub(super) struct Recent(HashMap<u64, Instant>);

impl Recent {
    pub(super) fn contains(&self, directory: u64) -> bool {
        self.0
            .get(&directory)
            .is_some_and(|when| when.elapsed() < MEMORY_TIME.get())
    }

    /// Returns whether `directory` is new.
    pub(super) fn insert(&mut self, directory: u64) -> bool {
        if self.0.len() >= RECORDS_MAX {
            self.0.clear();
        }
        let before = self.0.insert(directory, Instant::now());
        before.is_none_or(|when| when.elapsed() >= MEMORY_TIME.get())
    }

    pub(super) fn remove(&mut self, directory: u64) {
        self.0.remove(&directory);
    }
}

/// The progress of all of a node's threads that walk with one kind of [`Access`].
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The directories in which a guest has missed.
    pub(super) missed: Recent,
    /// Those, their ancestors, and the directories that the walk has sent.
    pub(super) reached: Recent,
    pub(super) order: Order,
    /// Whether guests look up many files of large directories.
    pub(super) is_thorough: bool,
    /// Rises with each [`Move::Next`], and falls with each [`Move::Away`].
    confidence: usize,
    /// The directories whose subdirectories are walked.
    tops: Recent,
    /// The subdirectories of each directory that have one of `tops` in them, up to [`BRANCHES_MIN`].
    branches: HashMap<u64, HashSet<u64>>,
    last_miss: Option<Instant>,
}

impl Progress {
    /// Records a miss in `directory`, and returns whether it is the first one there. A walk ends with a long pause.
    pub(super) fn miss(&mut self, directory: u64) -> bool {
        if self
            .last_miss
            .is_some_and(|when| when.elapsed() >= MEMORY_TIME.get())
        {
            *self = Self::default();
        }
        self.last_miss = Some(Instant::now());
        !self.missed.contains(directory) && self.missed.insert(directory)
    }

    /// Returns how many directories to send at once.
    pub(super) fn window(&self, access: Access) -> usize {
        let doublings = self.confidence.checked_sub(access.confidence_min());
        doublings.map_or(0, |doublings| WINDOW_MIN << doublings)
    }

    /// Returns the highest directory on `path` that is being walked.
    pub(super) fn top(&self, path: &[u64]) -> Option<u64> {
        path.iter()
            .copied()
            .rfind(|directory| self.tops.contains(*directory))
    }

    /// Records a move among the subdirectories of the first directory on `path`, whose ancestors follow it.
    pub(super) fn record(&mut self, access: Access, step: Move, path: &[u64]) {
        match step {
            Move::Near => {}
            // Any subdirectory is the next one in some order or other.
            Move::Next(order) if order != self.order && access.orders().len() > 1 => {
                (self.order, self.confidence) = (order, self.confidence.saturating_sub(1).max(1));
            }
            Move::Next(order) => {
                self.order = order;
                self.confidence += usize::from(self.window(access) < WINDOW_MAX);
            }
            // A walk skips what it ignores, and its threads begin anywhere.
            Move::Away if self.top(path).is_some() => self.confidence = self.confidence.saturating_sub(1),
            Move::Away => self.confidence /= 2,
        }

        if self.window(access) == 0 || self.branches.len() >= RECORDS_MAX {
            (self.tops, self.branches) = Default::default();
        } else if let Move::Next(_) = step {
            self.add_top(path);
        }
    }

    fn add_top(&mut self, path: &[u64]) {
        if let Some(directory) = path.first() {
            self.tops.insert(*directory);
        }
        for (child, parent) in path.iter().zip(path.iter().skip(1)) {
            let branches = self.branches.entry(*parent).or_default();
            branches.extend((branches.len() < BRANCHES_MIN).then_some(*child));
            if branches.len() == BRANCHES_MIN && branches.contains(child) {
                self.tops.insert(*parent);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Access::{LookUp, Open};
    use super::Move::{Away, Near};
    use super::*;

    const NEXT: Move = Move::Next(Order::Named);

    fn windows<const N: usize>(
        walk: &mut Progress,
        access: Access,
        path: &[u64],
        moves: [Move; N],
    ) -> [usize; N] {
        moves.map(|step| {
            walk.record(access, step, path);
            walk.window(access)
        })
    }

    #[test]
    fn the_window_grows_while_guests_leave_nothing_out() {
        let walk = &mut Progress::default();
        assert_eq!(
            windows(walk, LookUp, &[2, 1], [NEXT; 11]),
            [0, 0, 0, 4, 8, 16, 32, 64, 128, 256, 256]
        );
        assert_eq!(
            windows(walk, LookUp, &[5, 2, 1], [Near, Away, Away]),
            [256, 128, 64]
        );
        assert_eq!(windows(walk, LookUp, &[3, 1], [Away, Away]), [4, 0]);
        assert_eq!(walk.top(&[2, 1]), None);
    }

    #[test]
    fn occasional_neighbours_are_no_walk() {
        let walk = &mut Progress::default();
        for _ in 0..10 {
            assert_eq!(windows(walk, LookUp, &[1], [NEXT, NEXT, Away]).last(), Some(&0));
            assert_eq!(windows(walk, LookUp, &[1], [Away, NEXT, Away]), [0; 3]);
        }

        let moves = [Order::Listed, Order::Named, Order::Reversed, Order::Listed].map(Move::Next);
        assert_eq!(windows(&mut Progress::default(), Open, &[1], moves), [0; 4]);
    }

    #[test]
    fn walks_in_several_subtrees_are_one_of_their_parent() {
        let walk = &mut Progress::default();
        windows(walk, LookUp, &[10, 2, 1], [NEXT; 6]);
        windows(walk, LookUp, &[11, 2, 1], [NEXT]);
        assert_eq!((walk.top(&[11, 2, 1]), walk.top(&[13, 2, 1])), (Some(11), None));
        windows(walk, LookUp, &[12, 2, 1], [NEXT]);
        assert_eq!((walk.top(&[13, 2, 1]), walk.top(&[3, 1])), (Some(2), None));
    }
}
