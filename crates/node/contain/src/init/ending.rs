//! Ends a job's members as a shutdown does, and keeps them from getting a request to end twice.
//!
//! One deputy stands for many processes, so the signals that each of them would get once can all arrive at one. Many programs take a
//! second one for the order to skip their cleanup, as bash does with its history.

use std::collections::{HashMap, HashSet};
use std::io;
use std::time::{Duration, Instant};

use afield_guests::sys::signals::bit;
use afield_link::contain::TERMINATION_TIME_MAX;
use afield_linux::proc::{Stat, Status};
use afield_linux::{Pid, Timer};

use super::members::{self, ALL};
use crate::sys::kill;

/// The agent's time from `SIGTERM` to `SIGKILL`.
const TERMINATION_TIME: Timer = Timer::new("termination", TERMINATION_TIME_MAX, TERMINATION_TIME_MAX);
/// How often init checks whether only shells are left.
const SHELL_INTERVAL: Duration = Duration::from_millis(20);
/// The time that shells get before `SIGKILL` if other members stay, or a shell keeps running.
const SHELL_TIME: Duration = Duration::from_secs(2);

/// Fields of `/proc/PID/stat`.
const PARENT_FIELD: usize = 4;
const GROUP_FIELD: usize = 5;
pub(super) const TERMINAL_FIELD: usize = 7;

#[derive(Default)]
pub(super) struct Ending {
    /// The recent `SIGTERM`s and `SIGHUP`s, by signal and the target of `kill`.
    sent: HashMap<(i32, i32), Instant>,
    /// The members before the first of those `SIGTERM`s.
    earlier: Vec<Pid>,
    /// The start of the latest termination.
    began: Option<Instant>,
    /// The interactive shells that it has yet to hang up. They ignore `SIGTERM`, and would pass an earlier `SIGHUP` on to their jobs.
    shells: Vec<Pid>,
}

impl Ending {
    /// Sends a signal to a process, a group or [`ALL`] members.
    pub fn send(&mut self, target: i32, signal: i32) -> io::Result<()> {
        if [libc::SIGTERM, libc::SIGHUP].contains(&signal) {
            self.sent
                .retain(|_, time| time.elapsed() < TERMINATION_TIME.get());
            if signal == libc::SIGTERM && self.sent.keys().all(|(other, _)| *other != signal) {
                self.earlier = members::list()?;
            }
            self.sent.insert((signal, target), Instant::now());
        }
        match target {
            ALL => members::signal(signal),
            _ => kill(target, signal),
        }
    }

    /// Returns whether `signal` has recently been sent to one of `targets`.
    pub fn has_sent(&self, signal: i32, targets: &[i32]) -> bool {
        let mut times = targets
            .iter()
            .filter_map(|target| self.sent.get(&(signal, *target)));
        times.any(|time| time.elapsed() < TERMINATION_TIME.get())
    }

    pub fn is_terminating(&self) -> bool {
        self.began
            .is_some_and(|time| time.elapsed() < TERMINATION_TIME.get())
    }

    /// Sends `SIGTERM` to each member that has not just had it. They are stopped first, so that no new child is missed, and none that a
    /// handler starts is hit. Returns them, for the caller to continue.
    pub fn terminate(&mut self) -> io::Result<Vec<Pid>> {
        members::signal(libc::SIGSTOP)?;
        let all = members::list()?;
        self.began = Some(Instant::now());
        self.shells = all
            .iter()
            .copied()
            .filter(|pid| is_shell(*pid) == Some(true))
            .collect();

        // Parents usually precede their children.
        let mut spared = HashSet::new();
        for pid in &all {
            let Ok(stat) = Stat::of(pid) else { continue };
            let group = stat.field(GROUP_FIELD).map_or(ALL, |group: i32| -group);
            let is_handlers = !self.earlier.contains(pid)
                && stat
                    .field(PARENT_FIELD)
                    .is_some_and(|parent: Pid| spared.contains(&parent));

            if is_handlers || self.has_sent(libc::SIGTERM, &[pid.as_raw(), group, ALL]) {
                spared.insert(*pid);
            } else {
                kill(pid.as_raw(), libc::SIGTERM)?;
            }
        }
        Ok(all)
    }

    /// Returns when [`hang_up_shells`](Self::hang_up_shells) is due.
    pub fn poll_interval(&self) -> Option<Duration> {
        (!self.shells.is_empty()).then_some(SHELL_INTERVAL)
    }

    /// Sends `SIGHUP` to the shells of a terminated job, once the other members have ended and the shells are asleep.
    pub fn hang_up_shells(&mut self) -> io::Result<()> {
        let Some(began) = self.began.filter(|_| !self.shells.is_empty()) else {
            return Ok(());
        };

        let mut living = members::list()?;
        living.retain(|pid| Stat::of(pid).is_ok_and(|stat| !stat.is_in("ZX")));
        self.shells.retain(|pid| living.contains(pid));

        // bash overlooks a `SIGHUP` that arrives while it prepares its prompt, until it reads the next key.
        let is_running = |pid: &Pid| Stat::of(pid).is_ok_and(|stat| stat.is_in("RD"));
        let is_early = living.len() > self.shells.len() || self.shells.iter().any(is_running);
        if is_early && began.elapsed() + SHELL_TIME < TERMINATION_TIME.get() {
            return Ok(());
        }

        let shells = std::mem::take(&mut self.shells);
        shells
            .iter()
            .try_for_each(|pid| self.send(pid.as_raw(), libc::SIGHUP))
    }
}

/// Recognizes a shell with job control: it has a terminal and a group of its own, and cannot be stopped from the keyboard.
pub fn is_shell(pid: Pid) -> Option<bool> {
    let (stat, ignored) = (Stat::of(pid).ok()?, Status::of(pid).ok()?.mask("SigIgn")?);
    let has_job_control = ignored & bit(libc::SIGTSTP) != 0;
    Some(has_job_control && stat.field::<i32>(TERMINAL_FIELD)? != 0 && stat.field(GROUP_FIELD) == Some(pid))
}
