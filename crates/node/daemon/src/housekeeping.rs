//! Makes the content cache and the copies of temporary files yield when the node's disk fills up.
//!
//! The kernel does not report that, so each session polls, as does a daemon without sessions. The fuller the disk, the shorter the
//! interval. A single allocation that exceeds the free space still fails.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_contain::storage::{self, Storage, location};
use afield_content_cache::Policy;
use afield_content_cache::space::{Amount, Reserve, Space};
use tracing::debug;

/// The fastest writer that the interval allows for.
const BYTES_PER_MILLISECOND: u64 = 8 << 20;
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_secs(1);

/// How often expired copies are removed if no contained job ends.
const SWEEP_PERIOD: Duration = Duration::from_mins(10);

pub(crate) struct Housekeeper {
    cache: Option<Policy>,
    volumes: PathBuf,
    next_sweep: Instant,
}

impl Housekeeper {
    pub fn new(cache: Option<Policy>, volumes: PathBuf) -> Self {
        Self {
            cache,
            volumes,
            next_sweep: Instant::now(),
        }
    }

    pub fn run(mut self) {
        loop {
            std::thread::sleep(self.check());
        }
    }

    /// Returns the time until the next check.
    pub fn check(&mut self) -> Duration {
        let sweeps = Instant::now() >= self.next_sweep;
        if sweeps {
            self.next_sweep = Instant::now() + SWEEP_PERIOD;
        }

        let directories = location::in_use(&self.volumes);
        let copies = directories
            .iter()
            .map(|path| logged(path, self.check_copies(path, sweeps)));
        copies
            .flatten()
            .chain(self.check_cache())
            .fold(INTERVAL_MAX, Duration::min)
    }

    fn check_cache(&self) -> Option<Duration> {
        let cache = self.cache.as_ref().filter(|cache| cache.directory.exists())?;
        let checked = watch(&cache.directory, Reserve::Cache, || cache.restore_reserve());
        logged(&cache.directory, checked)
    }

    fn check_copies(&self, directory: &Path, sweeps: bool) -> io::Result<Duration> {
        let sweep = || {
            let homes = Storage::all_in(directory)?;
            homes.iter().for_each(|home| _ = logged(directory, home.sweep()));
            io::Result::Ok(homes)
        };
        if sweeps {
            sweep()?;
        }

        watch(directory, Reserve::Copies, || {
            let homes = sweep()?;
            self.check_cache();
            storage::restore_reserve(&homes)
        })
    }
}

/// Calls `evict` if the reserve is in use, and returns the time until the next check. `evict` returns whether it has freed anything.
fn watch(
    directory: &Path,
    reserve: Reserve,
    evict: impl FnOnce() -> io::Result<bool>,
) -> io::Result<Duration> {
    let space = Space::of(&File::open(directory)?)?;
    if space.shortage(reserve, Amount::ZERO) == Amount::ZERO {
        return Ok(Duration::from_millis(space.free.bytes / BYTES_PER_MILLISECOND).max(INTERVAL_MIN));
    }
    Ok(if evict()? { INTERVAL_MIN } else { INTERVAL_MAX })
}

/// An error recurs at each check, so a warning would flood the log.
fn logged<T>(directory: &Path, result: io::Result<T>) -> Option<T> {
    result
        .inspect_err(|error| debug!("freeing space in {}: {error}", directory.display()))
        .ok()
}
