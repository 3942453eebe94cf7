//! Hides a pause from a job's members.
//!
//! They have no tracer, so init pauses them with `SIGSTOP`. That cuts blocked writes short, and makes some calls fail with `EINTR`.

use std::time::{Duration, Instant};

use afield_guests::sys::process::state;
use afield_image::StoppedProcess;
use afield_linux::{Pid, proc};

/// After a brief pause, home may still be cancelling a thread's write. Other threads never stop, as in `vfork`.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Makes the calls of stopped `members` continue at their `SIGCONT`.
pub(super) fn hide(members: &[Pid]) {
    let deadline = Instant::now() + STOP_TIME_MAX;
    let is_stopping = |&tid: &Pid| matches!(state(tid), Some(b'R' | b'S' | b'D'));

    for &pid in members {
        while Instant::now() < deadline && proc::threads(pid).is_ok_and(|tids| tids.iter().any(is_stopping)) {
            std::thread::sleep(POLL_INTERVAL);
        }

        // Attaching to any other thread could wait for init itself.
        match StoppedProcess::stop_some(pid, |tid| state(tid) == Some(b'T')) {
            Ok(held) => {
                held.hide_stop();
                held.release();
            }
            Err(error) => {
                tracing::warn!("a pause may have cut short a call of contained process {pid}: {error}")
            }
        }
    }
}
