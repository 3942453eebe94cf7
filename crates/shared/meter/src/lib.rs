//! Counts the CPU time for which a lock is held, for `afield bench capacity`. Threads that share a lock
//! together get no more done than one CPU does under it.
//!
//! Nothing is counted unless the variable [`VARIABLE`] names a directory. There, each lock has a file with its
//! name, which grows by a byte for each step (`STEP_NS`). A node's sessions are separate processes, and all append to that file.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// The environment variable that enables counting.
pub const VARIABLE: &str = "AFIELD_LOCK_TIMES";

/// The time for which a byte in the file stands.
const STEP_NS: u64 = 250_000;

/// Reading the CPU clock takes longer than many locks are held. Periods below this are therefore measured in elapsed
/// time, which can only count too much.
const EXCESS_MAX: Duration = Duration::from_micros(20);

/// The total for one lock.
#[derive(Debug)]
pub struct LockTime {
    name: &'static str,
    file: OnceLock<Option<File>>,
    total_ns: AtomicU64,
}

impl LockTime {
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            file: OnceLock::new(),
            total_ns: AtomicU64::new(0),
        }
    }

    /// Counts the calling thread's CPU time until the result is dropped. Call this after taking the lock.
    pub fn held(&self) -> Option<Held<'_>> {
        let file = self.file.get_or_init(|| {
            let path = Path::new(&std::env::var_os(VARIABLE)?).join(self.name);
            open(&path)
                .inspect_err(|error| tracing::warn!("cannot create {}: {error}", path.display()))
                .ok()
        });
        Some(Held {
            file: file.as_ref()?,
            total_ns: &self.total_ns,
            since_ns: recent_cpu_ns(),
            since: Instant::now(),
        })
    }
}

fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}

/// A period for which a lock is held.
#[derive(Debug)]
pub struct Held<'a> {
    file: &'a File,
    total_ns: &'a AtomicU64,
    since_ns: u64,
    since: Instant,
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        let elapsed = self.since.elapsed();
        let mut held_ns = elapsed.as_nanos() as u64;
        if elapsed >= EXCESS_MAX {
            held_ns = held_ns.min(thread_cpu_ns().saturating_sub(self.since_ns));
        }

        let before = self.total_ns.fetch_add(held_ns, Ordering::Relaxed);
        let steps = (before + held_ns) / STEP_NS - before / STEP_NS;
        if steps > 0
            && let Err(error) = self.file.write_all(&vec![0; steps as usize])
        {
            tracing::debug!("cannot record a lock's time: {error}");
        }
    }
}

/// Returns the thread's CPU time as of at most [`EXCESS_MAX`] ago.
fn recent_cpu_ns() -> u64 {
    thread_local! {
        static LAST: Cell<Option<(u64, Instant)>> = const { Cell::new(None) };
    }

    let recent = LAST.get().filter(|(_, time)| time.elapsed() < EXCESS_MAX);
    let reading = recent.unwrap_or_else(|| (thread_cpu_ns(), Instant::now()));
    LAST.set(Some(reading));
    reading.0
}

fn thread_cpu_ns() -> u64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Returns the name and the total in nanoseconds of each lock that is recorded in `directory`.
pub fn read(directory: &Path) -> io::Result<Vec<(String, u64)>> {
    let total = |entry: io::Result<fs::DirEntry>| {
        let entry = entry?;
        let total_ns = entry.metadata()?.len() * STEP_NS;
        Ok((entry.file_name().to_string_lossy().into_owned(), total_ns))
    };
    fs::read_dir(directory)?.map(total).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock_in(directory: &Path) -> LockTime {
        let lock = LockTime::new("table");
        lock.file.get_or_init(|| open(&directory.join("table")).ok());
        lock
    }

    fn compute() {
        let start = thread_cpu_ns();
        while thread_cpu_ns() - start < STEP_NS {}
    }

    #[test]
    fn the_times_of_several_processes_add_up() {
        let directory = tempfile::tempdir().unwrap();
        for count in 1..=4 {
            let lock = lock_in(directory.path());
            let held = lock.held();
            compute();
            compute();
            drop(held);
            assert!(read(directory.path()).unwrap()[0].1 >= count * STEP_NS);
        }
    }

    #[test]
    fn only_the_time_under_the_lock_is_recorded() {
        let directory = tempfile::tempdir().unwrap();
        let lock = lock_in(directory.path());

        compute();
        assert_eq!(read(directory.path()).unwrap(), [("table".to_owned(), 0)]);

        let (start, held) = (thread_cpu_ns(), lock.held());
        compute();
        std::thread::sleep(Duration::from_millis(1));
        drop(held);
        let (_, total) = read(directory.path()).unwrap()[0];
        assert!((STEP_NS..=thread_cpu_ns() - start).contains(&total));
    }
}
