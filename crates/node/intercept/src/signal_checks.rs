//! Detects signals that arrived before a thread was registered as blocked at home.
//!
//! Such a signal does not interrupt the call, so each blocked thread must be checked once. A check costs as
//! much as a fast call, and most calls are fast, so the supervisor delays it until most calls have completed.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::SupervisorState;

/// Age at which a blocked call is checked for pending signals. An early signal interrupts the call this much
/// later.
const CHECK_DELAY: Duration = Duration::from_millis(5);

/// Maximum number of calls queued for a signal check.
const CALLS_MAX: usize = 1024;

struct Call {
    id: u64,
    begun: Instant,
}

thread_local! {
    /// Calls queued for a signal check; `None` if this thread does not defer checks.
    static CALLS: RefCell<Option<VecDeque<Call>>> = const { RefCell::new(None) };
}

/// Enables deferred signal checks for calls started by this thread, which must then call [`run_due`] regularly.
pub fn begin() {
    CALLS.set(Some(VecDeque::new()));
}

/// Queues a signal check for a new call. Returns false if this thread does not defer checks or its queue is
/// full.
pub fn defer(id: u64) -> bool {
    CALLS.with_borrow_mut(|calls| match calls {
        Some(calls) if calls.len() < CALLS_MAX => {
            calls.push_back(Call {
                id,
                begun: Instant::now(),
            });
            true
        }
        _ => false,
    })
}

/// Runs the signal checks that are due. Returns the time until the next check.
pub fn run_due(supervisor: &SupervisorState) -> Option<Duration> {
    CALLS.with_borrow_mut(|calls| {
        let calls = calls.as_mut()?;
        loop {
            let Call { id, begun } = calls.front()?;
            if supervisor.has_call(*id) {
                let left = CHECK_DELAY.saturating_sub(begun.elapsed());
                if !left.is_zero() {
                    return Some(left);
                }
                supervisor.check_signals(*id);
            }
            calls.pop_front();
        }
    })
}
