//! Ties the members of a contained job to the life of its relay: they stop when it does, and end before it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use afield_abi::usage::Usage;
use afield_context::Context;
use afield_guests::contained::{Hold, ToInit};
use afield_linux::Pid;
use afield_linux::ptrace::WaitEvent;
use afield_proxies::Proxies;

use crate::Tracees;

const END_INTERVAL: Duration = Duration::from_millis(2);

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
        self.relays.insert(pid, Relay::default());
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
        self.relays
            .entry(pid)
            .and_modify(|relay| relay.outcome = Some(outcome));
    }

    /// Handles the death of a guest. Returns whether its report must wait, because its members could still change files.
    pub(crate) fn defer_end(&mut self, pid: Pid, event: &WaitEvent) -> bool {
        let Some((relay, job)) = self.relays.get_mut(&pid).zip(self.context.guests.job(pid)) else {
            return false;
        };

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
            if self.context.guests.job(pid).is_none_or(|job| job.has_ended()) {
                ended.extend(relay.end.take().map(|event| (pid, event)));
            }
        }
        ended
    }
}
