//! The [link sources](LinkSource) that home keeps open for the node.
//!
//! A source is dropped when its file changes in any other way than by a guest's link. All are returned once guests stop linking,
//! because they keep removed files and mounts in use at home.

use std::time::{Duration, Instant};

use afield_fuse_device::tables::HashMap;
use afield_link::deferred::{Delegation, LinkSource, SOURCES_MAX};
use afield_linux::Timer;

const IDLE_TIME_MAX: Timer = Timer::new("link-sources", Duration::from_secs(3), Duration::ZERO);

/// After this many links in a row that have found no source, those that the node has are probably the wrong ones.
const MISSES_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct LinkSources {
    /// The mount of each source, by inode ID.
    mounts: HashMap<u64, u8>,
    /// The highest number that has arrived, and the highest that has been returned.
    latest: u64,
    returned: u64,
    /// Whether home sends no more before a return.
    is_full: bool,
    /// When a source was last used, or the first one arrived. `None` if there is nothing to return.
    used: Option<Instant>,
    /// The number of deferred links, and that of the others since the last of them.
    uses: usize,
    misses: usize,
}

impl LinkSources {
    /// Records a source. One that is not `is_current` is only returned.
    pub fn insert(&mut self, source: LinkSource, is_current: bool, now: Instant) {
        // Home's threads may send sources out of order, and a return covers those that are still on their way.
        if source.number <= self.returned {
            return;
        }

        self.latest = self.latest.max(source.number);
        self.is_full |= source.is_last;
        self.used.get_or_insert(now);
        if is_current && self.mounts.len() < SOURCES_MAX {
            self.mounts.insert(source.inode, source.mount);
        }
    }

    /// Returns the number of the mount on which `inode` may be linked.
    pub fn mount(&self, inode: u64) -> Option<u8> {
        self.mounts.get(&inode).copied()
    }

    pub fn note_use(&mut self, now: Instant) {
        (self.used, self.uses, self.misses) = (Some(now), self.uses + 1, 0);
    }

    pub fn forget(&mut self, inode: u64) {
        self.mounts.remove(&inode);
    }

    pub fn forget_all(&mut self) {
        self.mounts.clear();
    }

    /// Gives all sources up if guests have stopped using them.
    pub fn expire(&mut self, now: Instant) -> Option<Delegation> {
        (now >= self.used? + IDLE_TIME_MAX.get()).then(|| self.give_up())
    }

    /// Gives all sources up if they keep home from sending `inode`, which a guest is about to link. While most are unused, others
    /// would be no better.
    pub fn make_room(&mut self, inode: u64) -> Option<Delegation> {
        let is_miss = self.is_full && self.mount(inode).is_none();
        self.misses += usize::from(is_miss);
        (is_miss && (4 * self.uses >= self.mounts.len() || self.misses >= MISSES_MAX)).then(|| self.give_up())
    }

    fn give_up(&mut self) -> Delegation {
        *self = Self {
            latest: self.latest,
            returned: self.latest,
            ..Self::default()
        };
        Delegation::Sources(self.latest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_sources_are_kept_until_they_seem_wrong() {
        let now = Instant::now();
        for (uses, expected) in [(0, MISSES_MAX), (25, 1)] {
            let mut sources = LinkSources::default();
            for number in 1..=100 {
                let (inode, mount, is_last) = (number, 1, number == 100);
                sources.insert(
                    LinkSource {
                        inode,
                        number,
                        mount,
                        is_last,
                    },
                    true,
                    now,
                );
            }
            (0..uses).for_each(|_| sources.note_use(now));
            assert_eq!((1..).find(|_| sources.make_room(101).is_some()), Some(expected));
        }
    }

    #[test]
    fn a_return_covers_the_sources_that_it_has_overtaken() {
        let (mut sources, now) = (LinkSources::default(), Instant::now());
        let source = |number| LinkSource {
            inode: 10 + number,
            number,
            mount: 1,
            is_last: false,
        };
        sources.insert(source(2), true, now);
        assert_eq!((sources.make_room(11), sources.expire(now)), (None, None));
        assert_eq!(
            sources.expire(now + IDLE_TIME_MAX.get()),
            Some(Delegation::Sources(2))
        );

        sources.insert(source(1), true, now);
        sources.insert(source(3), true, now);
        assert_eq!(
            [11, 12, 13].map(|inode| sources.mount(inode)),
            [None, None, Some(1)]
        );
    }
}
