//! Bounds the caches that keep no order of use.

use std::collections::HashMap;
use std::hash::BuildHasher;

/// The fraction of a full cache that is evicted at once, so that the cost of the pass is spread over many
/// insertions.
const EVICTED_PART: usize = 16;

/// Makes room for `inode` in a cache of at most `count_max` entries, by evicting random ones.
///
/// Programs scan their files in the same order each time. If those do not quite fit, evicting the oldest entries
/// or all of them would leave no hits, whereas random eviction leaves most.
pub fn make_room<T>(cache: &mut HashMap<u64, T, impl BuildHasher>, inode: u64, count_max: usize) {
    if cache.len() < count_max || cache.contains_key(&inode) {
        return;
    }

    // The order of iteration follows the hash, which is unrelated to the order of use.
    let mut position = 0;
    cache.retain(|_, _| {
        position += 1;
        position % EVICTED_PART != 1
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_that_does_not_quite_fit_mostly_hits() {
        const COUNT_MAX: usize = 4000;
        let mut cache = HashMap::new();
        let mut scan = || {
            let is_hit = |inode: &u64| {
                make_room(&mut cache, *inode, COUNT_MAX);
                cache.insert(*inode, ()).is_some()
            };
            let hits = (0..4400).filter(is_hit).count();
            assert!(cache.len() <= COUNT_MAX);
            hits
        };

        assert_eq!(scan(), 0);
        assert!((0..5).all(|_| scan() > COUNT_MAX / 2));
    }
}
