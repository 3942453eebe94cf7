//! Ties the members of a contained job to the life of its relay: they stop when it does, and end before it.
//!
//! A relay's death is reported only when the session has finished with its init, so that no message for the
//! user comes too late.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use afield_abi::usage::Usage;
use afield_context::Context;
use afield_guests::contained::{Hold, Job, ToInit};
use afield_guests::sys::signals::bit;
use afield_linux::Pid;
use afield_linux::proc::Status;
use afield_linux::ptrace::WaitEvent;
use afield_proxies::Proxies;

use crate::{Tracees, log_send_error};

const END_INTERVAL: Duration = Duration::from_millis(2);
/// The wait status of a job that afield itself has ended.
const OWN_FAILURE: i32 = libc::W_EXITCODE(125, 0);

/// How a contained job has ended.
#[derive(Debug, Clone, Copy)]
pub struct JobEnd {
    /// The wait status.
    pub status: i32,
    pub usage: Usage,
}

/// The relays of the jobs that have started.
pub struct Relays {
    context: Arc<Context>,
    proxies: Arc<Proxies>,
    relays: HashMap<Pid, Relay>,
}

#[derive(Default)]
struct Relay {
    /// The state that was last sent to the job's init.
    hold: Hold,
    /// The wait status and usage to report in place of the relay's own.
    outcome: Option<JobEnd>,
    /// The relay's death, until its members are gone too.
    end: Option<WaitEvent>,
    /// Whether the session has yet to read all of init's messages.
    is_monitored: bool,
    /// Whether the job's status is [`OWN_FAILURE`], however the relay dies.
    has_failed: bool,
}

impl Relays {
    pub(crate) fn new(context: Arc<Context>, proxies: Arc<Proxies>) -> Self {
        Self {
            context,
            proxies,
            relays: HashMap::new(),
        }
    }

    pub(crate) fn add(&mut self, pid: Pid) {
        let relay = Relay {
            is_monitored: true,
            ..Relay::default()
        };
        self.relays.insert(pid, relay);
    }

    /// Makes `heir` the relay of a job. Returns false if either has died.
    pub fn transfer(&mut self, pid: Pid, heir: Pid) -> bool {
        let are_alive = self.relays.get(&pid).is_some_and(|relay| relay.end.is_none())
            && self.context.guests.leader_of(heir).is_some();
        if are_alive {
            self.add(heir);
            self.context.guests.transfer_job(pid, heir);
        }
        are_alive
    }

    pub(crate) fn set_outcome(&mut self, pid: Pid, outcome: JobEnd) {
        if let Some(relay) = self.relays.get_mut(&pid) {
            (relay.outcome, relay.is_monitored) = (Some(outcome), false);
        }
    }

    /// Returns the relay of `job`, unless it is gone, or home has started another job with its pid.
    fn of_job(&mut self, pid: Pid, job: &Arc<Job>) -> Option<&mut Relay> {
        let current = self.context.guests.job(pid)?;
        self.relays.get_mut(&pid).filter(|_| Arc::ptr_eq(&current, job))
    }

    /// Records that a job will not finish. Returns whether that needs an explanation, which it does not if the relay has been killed.
    pub fn fail(&mut self, pid: Pid, job: &Arc<Job>) -> bool {
        // The signal stays pending for the process until that is reaped.
        let leader = self.context.guests.leader_of(pid);
        let pending = leader.and_then(|leader| Status::of(leader).ok()?.mask("ShdPnd"));
        let Some(relay) = self.of_job(pid, job) else {
            return false;
        };

        relay.has_failed = match relay.end {
            Some(end) => libc::WIFEXITED(end.status),
            None => pending.is_none_or(|pending| pending & bit(libc::SIGKILL) == 0),
        };
        relay.has_failed
    }

    /// Allows the report of a relay's death. Returns whether the relay has yet to die.
    pub(crate) fn stop_monitoring(&mut self, pid: Pid, job: &Arc<Job>) -> bool {
        self.of_job(pid, job).is_some_and(|relay| {
            relay.is_monitored = false;
            relay.end.is_none()
        })
    }

    /// Handles the death of a guest. Returns whether its report must wait, because its members could still change files.
    pub(crate) fn defer_end(&mut self, pid: Pid, event: &WaitEvent) -> bool {
        let Some((relay, job)) = self.relays.get_mut(&pid).zip(self.context.guests.job(pid)) else {
            return false;
        };

        // A relay exits only if it or its init has failed, and the explanation is still to come.
        if relay.is_monitored && libc::WIFEXITED(event.status) {
            log_send_error(self.context.home.keep_stderr(pid));
        }

        job.kill();
        relay.end = relay.outcome.is_none().then_some(*event);
        relay.end.is_some()
    }

    /// Forgets a guest that has ended, and returns the outcome of its job.
    pub(crate) fn remove(&mut self, pid: Pid) -> Option<JobEnd> {
        let relay = self.relays.remove(&pid)?;
        self.context.guests.remove_job(pid);
        relay.outcome
    }

    pub(crate) fn poll_interval(&self) -> Option<Duration> {
        self.relays
            .values()
            .any(|relay| relay.end.is_some())
            .then_some(END_INTERVAL)
    }

    /// Tells each job's init if its relay has been stopped or resumed.
    pub(crate) fn report_holds(&mut self, tracees: &Tracees) {
        for (&pid, relay) in &mut self.relays {
            let Some(process) = tracees.process(pid) else {
                continue;
            };
            let hold = Hold {
                by_job_control: process.life.is_held(),
                by_afield: process.life.is_paused(),
            };
            if std::mem::replace(&mut relay.hold, hold) != hold
                && let Some(job) = self.context.guests.job(pid)
            {
                job.tell(&ToInit::Hold(hold));
            }
        }
    }

    /// Returns the deferred deaths that may now be reported.
    pub(crate) fn poll(&mut self) -> Vec<(Pid, WaitEvent)> {
        let mut ended = Vec::new();
        for (&pid, relay) in self.relays.iter_mut().filter(|(_, relay)| relay.end.is_some()) {
            // Even a killed member waits for its requests to the deputy.
            self.proxies.end_requests_of(pid);

            let is_over =
                !relay.is_monitored && self.context.guests.job(pid).is_none_or(|job| job.has_ended());
            if let Some(event) = relay.end.take_if(|_| is_over) {
                let status = if relay.has_failed {
                    OWN_FAILURE
                } else {
                    event.status
                };
                ended.push((pid, WaitEvent { status, ..event }));
            }
        }
        ended
    }
}
