//! Lets members see that a process at home is alive, so that they do not take its pid file for stale.
//!
//! A container allocates its pids from a [place of its own](afield_guests::pid_max::start_high). Any pid that it has not reached is
//! taken for one of home's. The pid might also be from another container, so a signal is refused rather than sent to a stranger.
//!
//! The [filter](afield_abi::syscalls::ContainedFilter::next_pids) lets some calls through unseen. `/proc` shows no process of home.

use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_guests::contained::{Channel, MemberCall};
use afield_guests::pid_max::HIGH;
use afield_linux::{Errno, Pid};
use rustix::process::test_kill_process;

use super::Init;
use super::calls::{EXECUTE, SUCCESS, Verdict};
use crate::messages::{Outcome, ToRelay};

pub(super) struct Pids {
    /// The first that the container has given to a member.
    pub first: Pid,
    /// Home may then refuse to tell, and the pid files of earlier containers would never become stale.
    pub is_confined: bool,
}

impl Pids {
    /// `latest` is the pid that the container has allocated last.
    fn may_be_homes(&self, pid: Pid, latest: Pid) -> bool {
        let is_own = match self.first <= latest {
            true => (self.first..=latest).contains(&pid),
            false => pid >= self.first || pid <= latest,
        };
        !(is_own || self.is_confined && pid.get() >= HIGH)
    }
}

/// Handles `kill` and `pidfd_open`. Each call has a new thread, whose ID shows how far the container's pids have come.
pub(super) fn check(init: &Arc<Init>, call: &MemberCall) -> Verdict {
    let pid = Pid::new(call.arguments[0] as u32);
    let is_absent = pid.to_rustix().map(test_kill_process) == Some(Err(rustix::io::Errno::SRCH));
    if !is_absent || !init.pids.may_be_homes(pid, Pid::current_thread()) {
        return EXECUTE;
    }

    let (relay, theirs) = Channel::<(), Outcome>::pair()?;
    init.relay.send_with(&ToRelay::Probe(pid), theirs)?;
    relay.receive()??;

    match (call.number, call.arguments[1] as i32) {
        (nr::KILL, 0) => SUCCESS,
        (nr::KILL, _) => {
            init.tell_user(format!(
                "a contained job cannot signal process {pid}, which runs at home: signal it there, or run this job without a container"
            ));
            Err(Errno::EPERM)
        }
        // Programs then use `kill` instead.
        _ => Err(Errno::EPERM),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pids_that_the_container_has_not_reached_are_homes() {
        let homes = |latest, is_confined| {
            let first = Pid::new(HIGH + 10);
            let pids = Pids { first, is_confined };
            [400, 600, HIGH + 9, HIGH + 10, HIGH + 21]
                .map(|pid| pids.may_be_homes(Pid::new(pid), Pid::new(latest)))
        };
        assert_eq!(homes(HIGH + 20, false), [true, true, true, false, true]);
        assert_eq!(homes(HIGH + 20, true), [true, true, false, false, false]);
        assert_eq!(homes(500, false), [false, true, true, false, false]);
    }
}
