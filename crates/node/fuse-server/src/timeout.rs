//! Waits for events that depend on home. A slow or interrupted link prolongs such a wait instead of ending it.

use std::time::Duration;

use afield_context::spool::SILENCE_MAX;
use afield_sync::{Condvar, MutexGuard};

use crate::FuseServer;

/// The interval at which the link is examined.
const STEP: Duration = Duration::from_millis(100);

/// Returns whether the link may be the reason for a delay. The session ends if that lasts beyond the grace period.
pub(super) fn is_link_delayed(server: &FuseServer) -> bool {
    server.context.writer.status().is_some_and(|status| {
        status.down.is_some() || status.silent >= SILENCE_MAX || status.traffic.waiting_bytes > 0
    })
}

/// Waits while `is_pending` holds, until `limit` has passed without a notification of `changed` and without
/// `is_excused`. The caller must check the condition afterwards.
pub(super) fn wait_while<'a, T>(
    changed: &Condvar,
    mut state: MutexGuard<'a, T>,
    limit: Duration,
    mut is_excused: impl FnMut() -> bool,
    is_pending: impl Fn(&T) -> bool,
) -> MutexGuard<'a, T> {
    let mut stalled = Duration::ZERO;
    while is_pending(&state) && stalled < limit {
        let waited;
        (state, waited) = changed.wait_timeout(state, STEP);
        stalled = match waited.timed_out() && !is_excused() {
            true => stalled + STEP,
            false => Duration::ZERO,
        };
    }
    state
}

#[cfg(test)]
mod tests {
    use afield_sync::Mutex;

    use super::*;

    #[test]
    fn an_outage_does_not_count_against_the_limit() {
        let (changed, state) = (Condvar::new(), <Mutex<_>>::new(()));
        let mut outages = [true, false, true, false, false, true].into_iter();

        let is_excused = || outages.next().unwrap();
        drop(wait_while(&changed, state.lock(), 2 * STEP, is_excused, |()| {
            true
        }));
        assert_eq!(outages.len(), 1);
    }
}
