//! Random stalls before a lock is taken and after it is released, as a busy machine causes them. `AFIELD_TEST_STALLS` enables
//! them in a debug build, so that the ordinary tests find races which otherwise show once in thousands of runs.
//!
//! A place in the code stalls less often the more often it is reached. Rare paths, where races survive, get most of the stalls,
//! and a hot loop stays quick.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::Location;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// The first visit of a place stalls once in this many times.
const RARITY: u64 = 10;

/// A stall lasts 2^n milliseconds, where n is below this.
const EXPONENTS: u64 = 7;

/// Set if stalls are enabled. The time since then is the source of randomness, which thus differs between forks.
static ENABLED_AT: OnceLock<Instant> = OnceLock::new();

/// Counts the visits of each place, by its hash.
static VISITS: [AtomicU32; 4096] = [const { AtomicU32::new(0) }; 4096];

/// Enables the stalls of this process and its forks, if a test has asked for them.
pub fn set_up_stalls() {
    if cfg!(debug_assertions) && std::env::var_os("AFIELD_TEST_STALLS").is_some() {
        ENABLED_AT.get_or_init(Instant::now);
    }
}

/// Stalls the thread now and then. Needs no allocation and no lock, so it also works after `fork`.
#[cfg_attr(not(debug_assertions), expect(dead_code))]
pub(crate) fn visit(place: &Location<'_>, is_release: bool) {
    let Some(enabled_at) = ENABLED_AT.get() else {
        return;
    };

    let mut hasher = DefaultHasher::new();
    (std::ptr::from_ref(place), is_release).hash(&mut hasher);
    let visits = VISITS[hasher.finish() as usize % VISITS.len()].fetch_add(1, Ordering::Relaxed);

    enabled_at.elapsed().hash(&mut hasher);
    let random = hasher.finish();
    if random.is_multiple_of(RARITY + u64::from(visits)) {
        std::thread::sleep(Duration::from_millis(1 << ((random >> 32) % EXPONENTS)));
    }
}
