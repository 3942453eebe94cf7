//! Delays `execve` calls while a job that was sized for more nodes than it has left would flood home.
//!
//! Only programs that compute take up a place, so one that blocks on a delayed program lets it start. In case one spins
//! instead, a delayed program also starts after a timeout.

use std::collections::VecDeque;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::time::{Duration, Instant};

use afield_linux::seccomp::{self, Notification};
use afield_linux::{Pid, proc};
use afield_programs::Role;

use super::Supervisor;
use crate::rerun::Question;
use crate::{caller, filter};

const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// How long a new program counts as computing, even if it waits for a file or for its first child.
const START_TIME: Duration = Duration::from_millis(100);

/// Maximum time without a start.
const STALL_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum time without a start while compilers run, which end by themselves.
const COMPILER_STALL_TIME_MAX: Duration = Duration::from_secs(30);

/// Maximum number of delayed threads that are checked for signals in one interval.
const SIGNAL_CHECKS_MAX: usize = 8;

/// Returns whether a thread has a pending signal that ends a new program.
fn is_terminated(tid: Pid) -> bool {
    let fatal = [
        libc::SIGHUP,
        libc::SIGINT,
        libc::SIGQUIT,
        libc::SIGALRM,
        libc::SIGTERM,
    ];
    let Ok(status) = proc::Status::of(tid) else {
        return false;
    };
    let set = |name| status.mask(name).unwrap_or(0);
    let deliverable = (set("SigPnd") | set("ShdPnd")) & !set("SigBlk") & !set("SigIgn");
    fatal.iter().any(|signal| deliverable & 1 << (signal - 1) != 0)
}

#[derive(Debug)]
struct Delayed {
    call: Notification,
    listener: RawFd,
    since: Instant,
}

#[derive(Debug, Default)]
pub struct Throttle {
    /// At most one call per thread of the job.
    delayed: VecDeque<Delayed>,
    last_start: Option<Instant>,
    pub next_check: Option<Instant>,
    /// The index in `delayed` of the next thread to check for signals.
    next_signal_check: usize,
}

impl Supervisor {
    /// Returns whether this `execve` has been queued instead of handled.
    pub(super) fn delay(&mut self, listener: usize, call: &Notification) -> bool {
        // A lost program that was assigned to home has already waited.
        let is_at_home = self
            .running
            .get(call.tid)
            .is_some_and(|running| running.node.is_none());
        let is_placed = self.is_fallback(call) && is_at_home || self.is_coming_home(call.tid);
        if is_placed || !self.spread.avoids_home && !self.placing.has_shrunk(self.spread.jobs) {
            return false;
        }
        let may_compute =
            caller::program(call, |_| false).is_some_and(|caller::Invocation { program, file, .. }| {
                !self.context.is_own_program(&file)
                    && match (self.spread.avoids_home, self.question_in(call)) {
                        // The first question releases the program's CPU on the lost node.
                        (true, Some(request)) => request.question == Question::AnyNode,
                        (true, None) => self.needs_node(&program),
                        (false, _) => !self.placing.is_short(&program),
                    }
            });
        if !may_compute {
            return false;
        }

        // Work that has begun finishes first: a compiler's steps precede further compilers.
        let family = [Some(call.tid), caller::parent(call.tid)];
        let started = family
            .into_iter()
            .find_map(|pid| self.running.get(pid?))
            .map(|running| running.started);
        let (now, queue) = (Instant::now(), &mut self.throttle.delayed);
        let position = queue
            .iter()
            .position(|other| Some(other.since) < started)
            .unwrap_or(queue.len());
        let listener = self.listeners[listener].file.as_raw_fd();
        queue.insert(
            position,
            Delayed {
                call: *call,
                listener,
                since: now,
            },
        );

        self.throttle.next_check = Some(now);
        self.inform_standbys();
        true
    }

    /// Starts the next delayed program if there is capacity for it.
    pub(super) fn check_delayed(&mut self, now: Instant) {
        if self.throttle.next_check.is_none_or(|at| at > now) {
            return;
        }

        let stalled = now.saturating_duration_since(*self.throttle.last_start.get_or_insert(now));
        if !self.has_room(stalled) {
            self.release_terminated();
            self.throttle.next_check = Some(now + CHECK_INTERVAL);
            return;
        }

        if let Some(Delayed { call, listener, .. }) = self.throttle.delayed.pop_front()
            && let Some(index) = self
                .listeners
                .iter()
                .position(|one| one.file.as_raw_fd() == listener)
            && seccomp::Listener(&self.listeners[index].file).is_waiting(call.id)
        {
            self.handle_exec(&call);
            filter::continue_call(&self.listeners[index].file, call.id);
        }
        self.throttle.next_check = self.throttle.delayed.front().map(|_| now);
        self.throttle.last_start = self.throttle.next_check;
    }

    /// Lets the delayed programs start that a pending signal will end at once. Until then their parent's handler is still
    /// installed, so the kernel does not end the wait.
    fn release_terminated(&mut self) {
        let listeners = &self.listeners;
        let mut checks = SIGNAL_CHECKS_MAX;
        let (queue, next) = (&mut self.throttle.delayed, &mut self.throttle.next_signal_check);
        while checks > 0 && *next < queue.len() {
            checks -= 1;
            let Delayed { call, listener, .. } = queue[*next];
            match listeners.iter().find(|one| one.file.as_raw_fd() == listener) {
                Some(listener) if is_terminated(call.tid) => {
                    filter::continue_call(&listener.file, call.id);
                    queue.remove(*next);
                }
                _ => *next += 1,
            }
        }
        if *next >= queue.len() {
            *next = 0;
        }
    }

    /// Lets all delayed programs start at home.
    pub(super) fn release_delayed(&self) {
        for listener in &self.listeners {
            self.throttle
                .calls_of(listener)
                .for_each(|id| filter::continue_call(listener.file.as_fd(), id));
        }
    }

    /// Returns whether a deputy is executing its program at home, for lack of a node.
    fn is_fallback(&self, call: &Notification) -> bool {
        call.arguments[3] == !self.bypass_token
    }

    fn has_room(&mut self, stalled: Duration) -> bool {
        self.finish_unsampled();
        if self.spread.avoids_home {
            return self.nodes_have_room(stalled);
        }

        let next = self.throttle.delayed.front().map(|delayed| delayed.call.tid);
        let family = [next, next.and_then(caller::parent)];
        let computing = self.running.at_home().filter(|&(pid, running)| {
            // A deputy at home runs a lost program again on the embedded node.
            !family.contains(&Some(pid))
                && (running.started.elapsed() < START_TIME
                    || caller::runnable_thread(pid).is_some()
                    || self.context.runs_own_program(pid) == Some(true))
        });
        // A full home must not keep programs from the remaining nodes.
        let elsewhere = match self.throttle.delayed.front() {
            Some(next) if self.is_fallback(&next.call) => 0,
            _ => self.placing.free_node_cpus() as usize,
        };
        let limit = self.placing.home_cpus() as usize + 1 + elsewhere;
        let computing: Vec<Pid> = computing.map(|(pid, _)| pid).take(limit).collect();

        let compiles = |&pid: &Pid| {
            proc::name(pid).is_ok_and(|name| Role::BuildStep.includes(&String::from_utf8_lossy(&name)))
        };
        computing.len() < limit
            || stalled >= COMPILER_STALL_TIME_MAX
            || stalled >= STALL_TIME_MAX && !computing.iter().any(compiles)
    }

    fn inform_standbys(&self) {
        for listener in &self.listeners {
            if let Some(standby) = &listener.standby
                && let Err(error) = standby.record_delayed(self.throttle.calls_of(listener))
            {
                tracing::warn!("delayed programs would not survive the supervisor: {error}");
            }
        }
    }
}

impl Throttle {
    /// Returns the number of delayed programs.
    pub(super) fn len(&self) -> usize {
        self.delayed.len()
    }

    fn calls_of(&self, listener: &super::Listener) -> impl Iterator<Item = u64> {
        let own = self
            .delayed
            .iter()
            .filter(|delayed| delayed.listener == listener.file.as_raw_fd());
        own.map(|delayed| delayed.call.id)
    }
}
