//! Tracks the names for which a job competes with other processes.
//!
//! Such a name is likely to change again soon, and a collision would end the job. The job therefore waits for its changes to the
//! name, and for those to the whole directory if the two keep meeting there. Forgetting a name changes no result.

use std::time::{Duration, Instant};

use afield_fuse_device::tables::HashMap;
use afield_linux::{Limit, Pid};

/// How long a name stays contested after another process has changed it.
const CONTEST_DURATION: Duration = Duration::from_secs(10);

/// The number of names that both sides change, from which their directory is contested.
const SHARED_NAMES_MAX: usize = 3;

const DIRECTORIES_MAX: Limit = Limit::new(1024, 2);
const NAMES_MAX: Limit = Limit::new(256, 2);

#[derive(Debug)]
struct Name {
    until: Instant,
    /// Whether it counts for the directory when the job next changes it.
    is_news: bool,
}

#[derive(Debug)]
struct Directory {
    job: Pid,
    names: HashMap<Box<[u8]>, Name>,
    /// The number of names that both sides have changed, and the time at which that count expires.
    shared: (usize, Instant),
}

#[derive(Debug, Default)]
pub struct Contests(HashMap<u64, Directory>);

impl Contests {
    /// Records that another process has changed an entry. `holder` is the job that has held the directory until now.
    pub fn note_rival(&mut self, (directory, name): (u64, &[u8]), holder: Option<Pid>, now: Instant) {
        if let Some(job) = holder.or_else(|| Some(self.0.get(&directory)?.job)) {
            self.insert((directory, name), job, true, now);
        }
    }

    /// Records that `job` has taken a file that may be a token, for which others will compete when it returns.
    pub fn note_token(&mut self, entry: (u64, &[u8]), job: Pid, now: Instant) {
        self.insert(entry, job, false, now);
    }

    fn insert(&mut self, (directory, name): (u64, &[u8]), job: Pid, is_news: bool, now: Instant) {
        if self.0.len() >= DIRECTORIES_MAX.get() && !self.0.contains_key(&directory) {
            // The order of iteration is random.
            self.0.extract_if(|_, _| true).next();
        }
        let new = || Directory {
            job,
            names: HashMap::default(),
            shared: (0, now),
        };
        let record = self.0.entry(directory).or_insert_with(new);
        if record.job != job {
            *record = new();
        }

        if record.names.len() >= NAMES_MAX.get() {
            record.names.clear();
        }
        let until = now + CONTEST_DURATION;
        record
            .names
            .entry(name.into())
            .or_insert(Name { until, is_news })
            .until = until;
    }

    /// Records that `job` is changing an entry, and returns whether it has to wait for that.
    pub fn must_wait(&mut self, (directory, name): (u64, &[u8]), job: Pid, now: Instant) -> bool {
        let Some(record) = self.0.get_mut(&directory).filter(|it| it.job == job) else {
            return false;
        };
        let count = if now < record.shared.1 { record.shared.0 } else { 0 };
        let Some(name) = record.names.get_mut(name).filter(|name| now < name.until) else {
            return count >= SHARED_NAMES_MAX;
        };

        record.shared = (count + usize::from(std::mem::take(&mut name.is_news)), name.until);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: Pid = Pid::new(7);

    #[test]
    fn a_contest_spreads_to_the_directory_and_ends() {
        let (mut contests, now) = (Contests::default(), Instant::now());
        contests.note_rival((1, b"unheld"), None, now);
        assert!(!contests.must_wait((1, b"unheld"), JOB, now));

        contests.note_rival((1, b"a"), Some(JOB), now);
        for name in [b"a", b"b", b"c"] {
            assert!(!contests.must_wait((1, b"other"), JOB, now));
            contests.note_rival((1, name), None, now);
            assert!(contests.must_wait((1, name), JOB, now));
        }
        assert!(contests.must_wait((1, b"other"), JOB, now));
        assert!(!contests.must_wait((2, b"a"), JOB, now));
        assert!(!contests.must_wait((1, b"a"), Pid::new(8), now));
        assert!(!contests.must_wait((1, b"a"), JOB, now + CONTEST_DURATION));
    }
}
