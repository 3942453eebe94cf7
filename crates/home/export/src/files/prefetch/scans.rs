//! Prefetches lookups in directories that are too large to be listed with their attributes at once.
//!
//! Up to 4,096 entries, the listing follows when the lookups have cost as much as it does.
//!
//! `make`, `git status` and `du` may look up every file of a larger one. If a node does so in a recognized order,
//! home sends the next names, in a window that doubles. Otherwise the window grows by one name with each miss, so
//! that a program that needs only a few files costs little.

use std::collections::HashMap;
use std::time::Instant;

use afield_abi::fuse::{EntryReply, Opcode, ReplyHeader};
use afield_link::shortcuts::Shortcut;
use zerocopy::FromBytes;

use super::round::{ATTRIBUTES_MAX, Round, WALK_ENTRIES_MAX};
use super::{ENTRIES_PER_MISS, PAYLOAD_BYTES, PrefetchBatch, Prefetcher, REPEAT_INTERVAL, lock};
use crate::files::decode::Request;

/// Number of lookups in a directory after which home reads its names.
const MISSES_MIN: usize = 4;

/// Number of lookups in a directory after which home prefetches even if they follow no order.
const UNORDERED_MISSES_MIN: usize = 16;

/// Maximum number of lookups prefetched at once.
const WINDOW_MAX: usize = 1024;

/// Maximum number of names that a scan may skip and still count as ordered.
const GAP_MAX: usize = 8;

/// Maximum size of a directory's listing, which allows about 200,000 names.
const LISTING_BYTES_MAX: usize = 8 << 20;

/// Maximum number of directories whose lookups are counted, and of those whose names are held.
const COUNTED_MAX: usize = 1024;
const SCANS_MAX: usize = 8;

/// The directories in which a node has recently looked up existing names.
#[derive(Debug, Default)]
pub(super) struct Scans {
    /// The number of such lookups by directory, and the time of the last.
    misses: HashMap<u64, (usize, Instant)>,
    /// The scans by directory, least recently used first.
    active: Vec<(u64, Scan)>,
}

impl Scans {
    /// Counts a lookup, and returns how many the directory has had without a long pause.
    fn count(&mut self, directory: u64) -> usize {
        let is_recent = |(_, last): &(usize, Instant)| last.elapsed() < REPEAT_INTERVAL;
        if self.misses.len() >= COUNTED_MAX {
            self.misses
                .retain(|inode, _| self.active.iter().any(|(active, _)| active == inode));
        }

        let before = self.misses.get(&directory).filter(|known| is_recent(known));
        let count = 1 + before.map_or(0, |(count, _)| *count);
        self.misses.insert(directory, (count, Instant::now()));
        let is_live = |inode: &u64| {
            self.misses
                .get(inode)
                .is_some_and(|known| known.0 >= MISSES_MIN && is_recent(known))
        };
        self.active.retain(|(inode, _)| is_live(inode));
        count
    }

    fn take(&mut self, directory: u64) -> Option<Scan> {
        let position = self.active.iter().position(|(inode, _)| *inode == directory)?;
        Some(self.active.remove(position).1)
    }

    fn put(&mut self, directory: u64, scan: Scan) {
        if self.active.len() == SCANS_MAX {
            let (evicted, _) = self.active.remove(0);
            self.misses.remove(&evicted);
        }
        self.active.push((directory, scan));
    }
}

/// The names of one directory, and how far a node has come in them.
#[derive(Debug)]
struct Scan {
    /// The names in the order of the listing.
    names: Vec<Box<[u8]>>,
    /// Whether the node has been sent each name.
    is_sent: Vec<bool>,
    /// The indexes of the names as listed, sorted bytewise, and sorted as numbers are.
    orders: [Vec<usize>; 3],
    /// In each order, the position after the last name that the node has looked up or been sent.
    expected: [Option<usize>; 3],
    window: usize,
}

impl Scan {
    fn new(names: Vec<Box<[u8]>>) -> Self {
        let listed: Vec<usize> = (0..names.len()).collect();
        let mut sorted = listed.clone();
        sorted.sort_unstable_by_key(|index| &names[*index]);
        let mut numbered = sorted.clone();
        numbered.sort_by_key(|index| names[*index].len());

        Self {
            is_sent: vec![false; names.len()],
            names,
            orders: [listed, sorted, numbered],
            expected: [None; 3],
            window: 0,
        }
    }

    /// Returns the position of `name` in each order.
    fn positions(&self, name: &[u8]) -> Option<[usize; 3]> {
        let [_, sorted, numbered] = &self.orders;
        let by_name = sorted
            .binary_search_by_key(&name, |index| &self.names[*index])
            .ok()?;
        let key = |index: &usize| (self.names[*index].len(), &*self.names[*index]);
        let by_number = numbered.binary_search_by_key(&(name.len(), name), key).ok()?;
        Some([sorted[by_name], by_name, by_number])
    }

    /// Returns the names to send after the node's lookup of `name`, which is its `misses`th in the directory.
    fn next_names(&mut self, name: &[u8], misses: usize) -> Vec<Box<[u8]>> {
        let Some(positions) = self.positions(name) else {
            return Vec::new();
        };
        self.is_sent[positions[0]] = true;

        let follows = |order: &usize| {
            self.expected[*order].is_some_and(|next| (next..next + GAP_MAX).contains(&positions[*order]))
        };
        let followed = (0..positions.len()).find(follows);
        self.expected = positions.map(|position| Some(position + 1));
        self.window = match followed {
            Some(_) => (2 * self.window).max(2 * GAP_MAX),
            None if misses >= UNORDERED_MISSES_MIN => misses,
            None => 0,
        }
        .min(WINDOW_MAX);

        let order = followed.unwrap_or(1);
        let mut next = Vec::new();
        for (position, &index) in self.orders[order].iter().enumerate().skip(positions[order] + 1) {
            if next.len() == self.window {
                break;
            }
            self.expected[order] = Some(position + 1);
            if !std::mem::replace(&mut self.is_sent[index], true) {
                next.push(self.names[index].clone());
            }
        }
        next
    }
}

impl Prefetcher {
    /// If `request` is one of many successful lookups in a directory, prefetches further ones and passes them to
    /// `send`. Call before replying.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn prefetch_scan<E>(
        &self,
        request: &[u8],
        reply: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some((directory, name)) = self.found_name(request, reply).filter(|_| !self.is_off()) else {
            return Ok(());
        };
        let (misses, scan) = {
            let mut scans = lock(&self.scans);
            (scans.count(directory), scans.take(directory))
        };
        let Some(mut round) = (misses >= MISSES_MIN)
            .then(|| Round::new(self, Shortcut::Lookups))
            .flatten()
        else {
            return Ok(());
        };

        // Each attempt reads the directory, so they get rarer. They continue after a success, because a listing omits
        // the attributes of files that have just changed.
        let entries_max = (misses * ENTRIES_PER_MISS).min(WALK_ENTRIES_MAX);
        let is_due = scan.is_none() && misses.is_power_of_two();
        if is_due && round.list_within(directory, ATTRIBUTES_MAX + 1..=entries_max) {
            return round.finish(send);
        }

        // A directory is read once per scan. Another thread may have the scan at the moment.
        let read = || {
            let names = round.names(directory, LISTING_BYTES_MAX)?;
            (names.len() > WALK_ENTRIES_MAX).then(|| Scan::new(names))
        };
        let Some(mut scan) = scan.or_else(|| (misses == MISSES_MIN).then(read)?) else {
            return Ok(());
        };
        let names = scan.next_names(name, misses);
        lock(&self.scans).put(directory, scan);

        for name in names.iter().filter(|name| !self.files.tree.is_mount_point(name)) {
            round.look_up(directory, name);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        round.finish(send)
    }

    /// Returns the directory and name of a lookup that has found a cacheable file, new to the node.
    fn found_name<'a>(&self, request: &'a [u8], reply: &[u8]) -> Option<(u64, &'a [u8])> {
        let mut request = Request::new(request).ok()?;
        if request.header.opcode != Opcode::Lookup as u32 {
            return None;
        }

        let (entry, _) = EntryReply::read_from_prefix(reply.get(size_of::<ReplyHeader>()..)?).ok()?;
        let is_new = entry.inode != 0
            && entry.attributes_valid != 0
            && !self.files.tree.was_already_known(entry.inode);
        is_new.then_some((request.header.inode, request.component().ok()?.to_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const COUNT: usize = 5000;

    fn name(number: usize) -> Box<[u8]> {
        format!("{number}.c").into_bytes().into()
    }

    /// Looks up the numbered names, and returns the numbers of misses and of prefetched names.
    fn look_up(numbers: impl Iterator<Item = usize>) -> (usize, usize) {
        let mut scan = Scan::new((0..COUNT).map(|index| name(index * 1237 % COUNT)).collect());
        let (mut misses, mut sent) = (0, HashSet::new());
        for name in numbers.map(name) {
            if !sent.contains(&name) {
                misses += 1;
                sent.extend(scan.next_names(&name, misses));
            }
        }
        (misses, sent.len())
    }

    #[test]
    fn scans_need_few_round_trips_in_any_order() {
        let mut sorted: Vec<usize> = (0..COUNT).collect();
        sorted.sort_by_key(|number| name(*number));

        assert!(look_up((0..COUNT).map(|index| index * 1237 % COUNT)).0 < 20);
        assert!(look_up(sorted.into_iter()).0 < 20);
        assert!(look_up(0..COUNT).0 < 20);
        assert!(look_up((0..COUNT).map(|index| index * 3571 % COUNT)).0 < COUNT / 20);
    }

    #[test]
    fn a_few_scattered_lookups_prefetch_nothing() {
        assert_eq!(look_up((1..12).map(|index| index * 3571 % COUNT)), (11, 0));
    }
}
