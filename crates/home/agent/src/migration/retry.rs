//! Retries the migration of a process that is temporarily unable to move, for example during `fork` or
//! `execve`. The process keeps running meanwhile.
//!
//! These obstacles are temporary:
//!
//! * A thread is inside a vDSO function, such as `clock_gettime`, on a machine that is too slow to
//!   single-step it out.
//! * A signal handler has interrupted the first instructions of a vDSO function, or code that may be reading
//!   a coarse clock, which would return 0. `--force` does not skip this wait.
//! * The process is in `fork` or `execve`, or shares descriptors with a child that has not yet called
//!   `execve`.
//! * One of its sockets has queued descriptors that another guest may have sent.

use std::time::{Duration, Instant};

use afield_link::migration::Refusal;
use afield_proto::reports::Progress;

use super::Watcher;

/// Retry time limit for a migration that the user requested.
const TIME_MAX: Duration = Duration::from_secs(30);

/// Per-process retry time limit when migrating several processes.
const TIME_EACH: Duration = Duration::from_secs(5);

/// Time limit for retrying a migration when it is unknown whether the error is temporary.
const TIME_BRIEF: Duration = Duration::from_secs(3);
const BRIEF_RETRIES_MAX: u32 = 7;

/// Delay before a refused migration is first retried. It doubles with each attempt.
const PAUSE_FIRST: Duration = Duration::from_millis(5);

/// Maximum delay between attempts to migrate a process.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Deadline and exponential backoff for retrying a migration.
#[derive(Debug, Clone)]
pub(crate) struct RetryPolicy {
    time: Duration,
    until: Instant,
    pause: Duration,
    /// Tracks migration errors that may or may not be temporary, which are retried only briefly. Holds the
    /// time of the first such error, and their count.
    brief_retries: Option<(Instant, u32)>,
    /// Whether the migration may pre-copy the process's memory while the process still runs.
    pub(super) may_precopy: bool,
    /// Whether processes that share memory with the process may migrate along with it.
    pub(super) may_take_sharers: bool,
}

impl RetryPolicy {
    fn new(time: Duration) -> Self {
        Self {
            time,
            until: Instant::now() + time,
            pause: PAUSE_FIRST,
            brief_retries: None,
            may_precopy: true,
            may_take_sharers: true,
        }
    }

    /// Returns the retry policy for migrating a single process.
    pub(crate) fn for_one() -> Self {
        Self::new(TIME_MAX)
    }

    /// Returns the retry policy applied to each process when several are migrated. Its time limit is shorter
    /// than that for migrating a single process.
    pub(crate) fn for_each() -> Self {
        Self::new(TIME_EACH)
    }

    /// Returns the policy for a supervisor's request, for which only one CPU is reserved at the destination.
    pub(crate) fn for_balancing() -> Self {
        Self {
            may_take_sharers: false,
            ..Self::for_each()
        }
    }

    pub(super) fn is_for_balancing(&self) -> bool {
        !self.may_take_sharers
    }

    /// Returns a policy that attempts a migration once and never retries.
    pub(crate) fn none() -> Self {
        Self::new(Duration::ZERO)
    }

    /// Disables pre-copying, so that each attempt stops the process at once. This minimizes the migration's
    /// total time.
    pub(crate) fn without_precopy(self) -> Self {
        Self {
            may_precopy: false,
            ..self
        }
    }

    /// Returns whether the time for retrying a migration has run out, so that the current attempt is the
    /// last.
    pub(crate) fn is_over(&self) -> bool {
        self.time.is_zero() || Instant::now() >= self.until
    }

    /// Returns whether to retry a migration after an error that might be temporary. Each call counts one such
    /// error; the retries are limited in number and time.
    pub(super) fn allows_brief_retry(&mut self) -> bool {
        let (first, count) = self.brief_retries.get_or_insert((Instant::now(), 0));
        *count += 1;
        *count <= BRIEF_RETRIES_MAX && first.elapsed() < TIME_BRIEF && !self.is_over()
    }

    /// Sleeps before retrying a refused migration. Fails if `refusal` is permanent, the retry deadline has
    /// passed, or the progress callback `watcher` aborts the migration.
    pub(crate) fn wait(&mut self, refusal: Refusal, watcher: &mut Watcher<'_>) -> Result<(), Refusal> {
        if !refusal.is_temporary || self.time.is_zero() {
            return Err(refusal);
        }
        if Instant::now() >= self.until {
            let seconds = self.time.as_secs();
            return Err(format!("gave up after {seconds} s: {}", refusal.why).into());
        }
        watcher(Progress::Waiting(refusal.why))?;
        std::thread::sleep(self.pause);
        self.pause = (2 * self.pause).min(PAUSE_MAX);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::MoveError;

    #[test]
    fn only_transient_failures_are_retried() {
        let mut reported = 0;
        let mut watcher = |_| {
            reported += 1;
            Ok(())
        };
        let busy = || Refusal::temporary("busy");
        let mut retry_policy = RetryPolicy::for_one();
        assert_eq!(retry_policy.wait(busy(), &mut watcher), Ok(()));
        let lasting = Refusal::new("never");
        assert_eq!(retry_policy.wait(lasting.clone(), &mut watcher), Err(lasting));
        assert_eq!(RetryPolicy::none().wait(busy(), &mut watcher), Err(busy()));
        assert_eq!(reported, 1);
        let mut over = RetryPolicy {
            until: Instant::now(),
            ..retry_policy
        };
        let refusal = over.wait(busy(), &mut |_| Ok(())).unwrap_err();
        assert_eq!(refusal.why, "gave up after 30 s: busy");
        assert!(!refusal.is_temporary);

        let refusal = RetryPolicy::for_one().wait(busy(), &mut |_| Err(MoveError::Left));
        assert_eq!(refusal, Err("it has left".into()));
    }
}
