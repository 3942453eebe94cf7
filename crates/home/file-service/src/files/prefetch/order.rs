//! The orders in which programs go through a directory.

use std::sync::OnceLock;

use super::scans::Step;

/// Maximum distance between two entries that still counts as a step in order. A program may skip files, such as all but
/// `*.c`.
const GAP_MAX: usize = 16;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Order {
    /// As `readdir` lists them.
    #[default]
    Listed,
    /// Bytewise, as in a shell's glob.
    Named,
    /// Shorter names first, as numbers are.
    Numbered,
    /// The reverse of the listing, as from a stack.
    Reversed,
}

/// A directory's entries: their names, and IDs that rise in the order of the listing.
#[derive(Debug)]
pub(super) struct Entries {
    all: Vec<(u64, Box<[u8]>)>,
    /// The indices into `all`, in each order.
    sorted: [OnceLock<Vec<usize>>; 4],
}

impl Entries {
    pub(super) fn new(entries: impl IntoIterator<Item = (u64, Box<[u8]>)>) -> Self {
        let mut all = Vec::from_iter(entries);
        all.sort_unstable_by_key(|(id, _)| *id);
        Self {
            all,
            sorted: Default::default(),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    fn key(&self, index: usize, order: Order) -> (usize, &[u8]) {
        let name = &self.all[index].1;
        match order {
            Order::Listed => (index, name),
            Order::Named => (0, name),
            Order::Numbered => (name.len(), name),
            Order::Reversed => (usize::MAX - index, name),
        }
    }

    fn sorted(&self, order: Order) -> &[usize] {
        self.sorted[order as usize].get_or_init(|| {
            let mut indices = Vec::from_iter(0..self.all.len());
            indices.sort_unstable_by_key(|index| self.key(*index, order));
            indices
        })
    }

    fn position(&self, id: u64, order: Order) -> Option<usize> {
        let key = self.key(self.all.binary_search_by_key(&id, |(id, _)| *id).ok()?, order);
        self.sorted(order)
            .binary_search_by_key(&key, |index| self.key(*index, order))
            .ok()
    }

    /// Returns the ID of `name`.
    pub(super) fn find(&self, name: &[u8]) -> Option<u64> {
        let sorted = self.sorted(Order::Named);
        let position = sorted
            .binary_search_by_key(&name, |index| &self.all[*index].1)
            .ok()?;
        Some(self.all[sorted[position]].0)
    }

    /// Returns the entries after `last`, or all of them if there is no such entry.
    pub(super) fn after(&self, last: Option<u64>, order: Order) -> impl Iterator<Item = (u64, &[u8])> {
        let start = last
            .and_then(|last| self.position(last, order))
            .map_or(0, |position| position + 1);
        self.sorted(order)[start..]
            .iter()
            .map(|index| (self.all[*index].0, &*self.all[*index].1))
    }

    /// Returns the names before `next`, or all of them if there is no such entry, nearest first.
    pub(super) fn before(&self, next: Option<u64>, order: Order) -> impl Iterator<Item = &[u8]> {
        let end = next.and_then(|next| self.position(next, order));
        let indices = self.sorted(order)[..end.unwrap_or(self.all.len())].iter();
        indices.rev().map(|index| &*self.all[*index].1)
    }

    /// Finds an order in which `entry` comes shortly after `last`. `usual` is tried first.
    pub(super) fn step(&self, (last, entry): (u64, u64), usual: Order) -> Step {
        let distance = |order| {
            self.position(entry, order)?
                .checked_sub(self.position(last, order)?)
        };
        let mut orders = [usual, Order::Listed, Order::Named, Order::Numbered].into_iter();
        let found = orders.find(|order| distance(*order).is_some_and(|gap| (1..=GAP_MAX).contains(&gap)));
        found.map_or(Step::Away, Step::Next)
    }
}

#[cfg(test)]
mod tests {
    use super::Order::*;
    use super::*;

    #[test]
    fn entries_follow_in_any_order() {
        // f100, f99, f98 and so on.
        let entries = Entries::new((0..100).map(|id| (id, format!("f{}", 100 - id).into_bytes().into())));
        let id = |number: u64| 100 - number;
        let step = |last, next, usual| entries.step((id(last), id(next)), usual);

        assert_eq!(step(4, 3, Named), Step::Next(Listed));
        assert_eq!(step(3, 4, Listed), Step::Next(Named), "f3, f30 to f39, f4");
        assert_eq!(step(3, 4, Numbered), Step::Next(Numbered));
        assert_eq!(step(9, 10, Listed), Step::Next(Numbered));
        assert_eq!(step(2, 19, Listed), Step::Away, "too far, and before it by name");
        assert_eq!(step(5, 5, Named), Step::Away);
        assert_eq!(entries.step((500, 5), Named), Step::Away, "it is gone");

        assert_eq!(entries.find(b"f7"), Some(id(7)));
        assert_eq!(entries.after(Some(id(10)), Named).next(), Some((0, &b"f100"[..])));
    }
}
