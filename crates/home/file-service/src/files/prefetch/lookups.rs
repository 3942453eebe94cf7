//! Prefetches lookups in directories that are too large to be listed with their attributes at once.
//!
//! Up to 4,096 entries, the listing follows when the lookups have cost as much as it does.
//!
//! `make`, `git status` and `du` may look up every file of a larger one. If a node does so in a recognized order,
//! home sends the next names, in a window that doubles. Otherwise the window grows by one name with each miss, so
//! that a program that needs only a few files costs little.

use std::sync::Arc;
use std::time::Instant;

use afield_abi::fuse::{EntryReply, Opcode, ReplyHeader};
use afield_link::shortcuts::Shortcut;
use zerocopy::FromBytes;

use super::order::{Entries, Order};
use super::round::{ATTRIBUTES_MAX, Round, WALK_ENTRIES_MAX};
use super::scans::{Scans, Step, Visit};
use super::{ENTRIES_PER_MISS, PAYLOAD_BYTES, PrefetchBatch, Prefetcher};
use crate::files::decode::RequestCursor;

/// Number of lookups in a directory after which home reads its names.
const MISSES_MIN: usize = 4;

/// Maximum size of a directory's listing, which allows about 200,000 names.
const LISTING_BYTES_MAX: usize = 8 << 20;

/// Maximum number of directories whose names are held.
const HELD_MAX: usize = 8;

/// The names of the large directories that are being scanned, oldest first.
pub(super) type HeldNames = Vec<(u64, Arc<Entries>)>;

/// Records the lookup of `name` in `directory`, and returns the names to send.
fn next_names<'a>(
    scans: &mut Scans,
    directory: u64,
    entries: Option<&'a Entries>,
    name: &[u8],
) -> Vec<&'a [u8]> {
    let (key, now) = ((directory, Visit::LookUp), Instant::now());
    let Some((entries, entry)) = entries.and_then(|entries| Some((entries, entries.find(name)?))) else {
        scans.miss(&key, u64::MAX, Step::Near, now);
        return Vec::new();
    };
    let (usual, last) = (
        scans.trend(&key.1).order,
        scans.get(&key, now).map(|scan| scan.last),
    );
    let step = last.map_or(Step::Near, |last| entries.step((last, entry), usual));
    let count = scans.miss(&key, entry, step, now);
    let Some(scan) = scans.get(&key, now) else {
        return Vec::new();
    };

    scan.sent.insert(entry);
    let order = if let Step::Next(order) = step {
        order
    } else {
        Order::Named
    };
    let following = entries.after(Some(entry), order);
    let next: Vec<_> = following
        .filter(|(id, _)| scan.sent.insert(*id))
        .take(count)
        .collect();
    if let (Step::Next(_), Some((last, _))) = (step, next.last()) {
        scan.last = *last;
    }
    next.into_iter().map(|(_, name)| name).collect()
}

impl Prefetcher {
    /// If `request` is one of many successful lookups in a directory, prefetches further ones and passes them to
    /// `send`.
    pub(super) fn prefetch_lookups<E>(
        &self,
        request: &[u8],
        reply: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some((directory, name)) = self.found_name(request, reply).filter(|_| !self.is_off()) else {
            return Ok(());
        };
        let misses = 1 + self.misses(directory, Visit::LookUp);
        let mut round = (misses >= MISSES_MIN)
            .then(|| Round::new(self, Shortcut::Lookups))
            .flatten();
        let entries = round
            .as_mut()
            .and_then(|round| self.read_names(round, directory, misses));
        let names = next_names(&mut self.scans.lock(), directory, entries.as_deref(), name);
        let Some(mut round) = round else {
            return Ok(());
        };

        for name in names.iter().filter(|name| !self.files.tree.is_mount_point(name)) {
            round.look_up(directory, name);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }
        round.finish(send)
    }

    /// Returns the names in `directory` if it is too large to be listed. Otherwise lists it, if that is due.
    fn read_names(&self, round: &mut Round<'_>, directory: u64, misses: usize) -> Option<Arc<Entries>> {
        {
            let mut held = self.held_names.lock();
            held.retain(|(of, _)| self.misses(*of, Visit::LookUp) > 0);
            if let Some((_, entries)) = held.iter().find(|(of, _)| *of == directory) {
                return Some(Arc::clone(entries));
            }
        }

        // Each attempt reads the directory, so they get rarer. They continue after a success, because a listing omits
        // the attributes of files that have just changed.
        let entries_max = (misses * ENTRIES_PER_MISS).min(WALK_ENTRIES_MAX);
        let is_listed =
            misses.is_power_of_two() && round.list_within(directory, ATTRIBUTES_MAX + 1..=entries_max);
        if is_listed || misses != MISSES_MIN {
            return None;
        }

        let names = round
            .names(directory, LISTING_BYTES_MAX)
            .filter(|names| names.len() > WALK_ENTRIES_MAX)?;
        let (entries, mut held) = (Arc::new(Entries::new((0..).zip(names))), self.held_names.lock());
        if held.len() == HELD_MAX {
            self.scans.lock().end(&(held.remove(0).0, Visit::LookUp));
        }
        held.push((directory, Arc::clone(&entries)));
        Some(entries)
    }

    /// Returns the directory and name of a lookup that has found a cacheable file, new to the node.
    pub(super) fn found_name<'a>(&self, request: &'a [u8], reply: &[u8]) -> Option<(u64, &'a [u8])> {
        let mut request = RequestCursor::new(request).ok()?;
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
        let entries = Entries::new((0..).zip((0..COUNT).map(|index| name(index * 1237 % COUNT))));
        let (mut scans, mut misses, mut sent) = (Scans::default(), 0, HashSet::new());
        for name in numbers.map(name) {
            if !sent.contains(&*name) {
                misses += 1;
                sent.extend(next_names(&mut scans, 1, Some(&entries), &name));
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
