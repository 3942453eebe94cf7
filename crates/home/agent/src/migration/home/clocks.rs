//! Keeps a process's monotonic clocks from going backwards when it migrates home. Home's clocks can be
//! behind, for example after a suspend.
//!
//! A privileged process gets a time namespace. An unprivileged one stays stopped until home's clocks have
//! caught up. It waits at home, so the node is not needed during the pause.
//!
//! The privileges are `CAP_SYS_ADMIN` and `CAP_SYS_TIME`.

use std::time::Duration;

use afield_file_service::files::rights::Rights;
use afield_image::{Clocks, Image};
use afield_linux::Pid;

use crate::migration::{MoveError, ReturnReason};

/// Mask of the capabilities needed to set up a time namespace: `CAP_SYS_ADMIN` and `CAP_SYS_TIME`.
const TIME_NAMESPACE_CAPABILITIES: u64 = 1 << 21 | 1 << 25;

/// Interval between checks of whether a paused process has been killed. After migrating home, a process may
/// be paused until home's monotonic clocks catch up with its own.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A delay before a migrated process resumes at home. It lasts until home's monotonic clocks reach the values
/// that the process saw on its node, so that time does not go backwards.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pause {
    pid: Pid,
    until: Clocks,
}

impl Pause {
    /// Returns the longest acceptable wait for home's clocks, given the reason for migrating. A process that
    /// migrates home is paused until home's monotonic clocks catch up with its own. If the wait would exceed
    /// this limit, the process stays on its node.
    pub(super) fn limit(why: ReturnReason<'_>) -> Duration {
        match why {
            ReturnReason::Waits(..) => Clocks::TOLERANCE,
            ReturnReason::Drained => Duration::from_hours(24),
            _ => Duration::from_mins(5),
        }
    }

    /// Plans a pause that keeps a migrating process's monotonic clocks from going backwards. The process will
    /// wait at home until home's clocks catch up, so the timers in `image` are postponed by the length of the
    /// pause. Returns `None` if no pause is needed. Fails if the pause would exceed `limit`.
    pub(super) fn plan(pid: Pid, image: &mut Image, limit: Duration) -> Result<Option<Self>, MoveError> {
        let pause = Self {
            pid,
            until: image.clocks,
        };
        let left = pause.left();
        let is_privileged =
            |pid| Rights::of(pid).is_some_and(|rights| !rights.sets()[0] & TIME_NAMESPACE_CAPABILITIES == 0);
        if left.is_zero() || left > Clocks::TOLERANCE && is_privileged(pid) && is_privileged(Pid::current()) {
            return Ok(None);
        }

        if left > limit {
            return Err(MoveError::ClockAhead {
                seconds: left.as_secs(),
            });
        }

        image.clocks = Clocks::default();
        // Sleeps need no correction: their deadlines are absolute.
        let (_, alarm_us) = &mut image.interval_timers[libc::ITIMER_REAL as usize];
        if *alarm_us > 0 {
            *alarm_us = alarm_us.saturating_add(left.as_micros() as u64);
        }

        for timer in &mut image.timers {
            if [libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME].contains(&timer.clock) && timer.left != (0, 0) {
                let parts = [
                    Duration::from_secs(timer.left.0 as u64),
                    Duration::from_nanos(timer.left.1 as u64),
                ];
                let sum = parts.into_iter().fold(left, Duration::saturating_add);
                timer.left = (
                    sum.as_secs().try_into().unwrap_or(i64::MAX),
                    sum.subsec_nanos().into(),
                );
            }
        }
        Ok(Some(pause))
    }

    fn left(self) -> Duration {
        Clocks::of(self.pid).lag_behind(self.until)
    }

    /// Returns a message that tells the user why a migrated process is paused at home. The process waits for
    /// home's monotonic clock to catch up with its own. Returns `None` if the pause is too short to notice.
    pub(super) fn notice(self) -> Option<String> {
        let left = Some(self.left()).filter(|left| *left > Clocks::TOLERANCE)?;
        Some(format!(
            "paused for {} s, until home's monotonic clock has caught up",
            left.as_secs()
        ))
    }

    /// Delays a process that has migrated home until it can resume without seeing its monotonic clocks go
    /// backwards. Returns early if the process is killed. The calling thread must be the process's tracer.
    pub(super) fn wait(self) {
        while !self.left().is_zero() && afield_linux::ptrace::registers(self.pid).is_ok() {
            std::thread::sleep(self.left().min(POLL_INTERVAL));
        }
    }
}
