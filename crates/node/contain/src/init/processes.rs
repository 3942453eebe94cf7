//! Reaps, signals and stops a job's members.
//!
//! The first process starts in *the job's group*, which stands for the caller's process group at home, and gets the signals for that.
//! A terminal's signals go to the foreground group. Those for the deputy's pid go to the first process, and to its group too if they
//! stop, continue or kill it.
//!
//! When home's terminal is closed, the deputy gets the `SIGHUP` that the user's shell sends to its jobs, and then the kernel's for the
//! foreground group. It may get only one of them, so either leads to both.

use std::collections::HashSet;
use std::io;
use std::os::fd::OwnedFd;

use afield_guests::contained::Hold;
use afield_guests::sys::process::state;
use afield_guests::sys::signals::{STOPS, bit};
use afield_link::contain::{SI_GROUP, SI_MEMBERS};
use afield_linux::Pid;
use rustix::process::{WaitOptions, wait};

use super::ending::Ending;
use super::first_stop::{FirstStop, Release};
use super::members;
use super::pauses::Pause;
use crate::messages::Stop;
use crate::sys::kill;

pub(super) struct Processes {
    first: Pid,
    group: Pid,
    /// The wait status of the first process, once it has ended.
    pub status: Option<i32>,
    /// The slave of a relayed terminal.
    pub terminal: Option<OwnedFd>,
    /// Its master, which keeps it from hanging up before init has noted the foreground group.
    master: Option<OwnedFd>,
    last_foreground: Option<Pid>,
    pub ending: Ending,
    are_gone: bool,
    /// Whether the deputy's pid now stands for all members that have outlasted the first.
    pub are_leftovers: bool,
    /// The signals that only the first process has got from home.
    withheld: u64,
    /// The signals that the whole group has got. make repeats `SIGTERM` for its child, whose children must not get it twice.
    delivered: u64,
    /// Whether home has sent a stop signal since it last continued the job.
    expects_stop: bool,
    pub first_stop: FirstStop,
    /// Set while init keeps all members stopped. Lists those that were stopped already.
    frozen: Option<HashSet<Pid>>,
    /// Set if afield itself has asked for that stop, which must then go unnoticed.
    pause: Option<Pause>,
    /// Whether home has stopped or continued the job during that stop, so that the members are due a `SIGCONT`.
    is_signalled: bool,
}

impl Processes {
    pub fn new(first: Pid, group: Pid, terminal: Option<(OwnedFd, OwnedFd)>) -> Self {
        let (master, terminal) = terminal.unzip();
        Self {
            first,
            group,
            status: None,
            terminal,
            master,
            last_foreground: None,
            ending: Ending::default(),
            are_gone: false,
            are_leftovers: false,
            withheld: 0,
            delivered: 0,
            expects_stop: false,
            first_stop: FirstStop::default(),
            frozen: None,
            pause: None,
            is_signalled: false,
        }
    }

    pub fn has_terminal(&self) -> bool {
        self.terminal.is_some()
    }

    pub fn are_gone(&self) -> bool {
        self.are_gone
    }

    pub fn reap(&mut self, report: impl Fn(Stop) -> io::Result<()>) -> io::Result<()> {
        loop {
            let status = match wait(WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED) {
                Ok(Some((pid, status))) if Pid::from(pid) == self.first && self.status.is_none() => status,
                Ok(Some(_)) => continue,
                Ok(None) => return Ok(()),
                Err(rustix::io::Errno::CHILD) => {
                    self.are_gone = true;
                    return Ok(());
                }
                Err(errno) => return Err(errno.into()),
            };

            match status.stopping_signal() {
                Some(libc::SIGSTOP) if self.frozen.is_some() => {}
                Some(signal) => {
                    let is_relayed = std::mem::take(&mut self.expects_stop);
                    let stop = Stop { signal, is_relayed };
                    if self.first_stop.stopped(stop) {
                        report(stop)?;
                    }
                }
                None => {
                    self.first_stop.continued();
                    self.status = (!status.continued()).then_some(status.as_raw());
                }
            }
            if let Some(signal) = status
                .terminating_signal()
                .filter(|signal| self.withheld & !self.delivered & bit(*signal) != 0)
            {
                self.signal_groups(signal)?;
            }
        }
    }

    pub fn signal(&mut self, signal: i32, code: i32) -> io::Result<()> {
        self.is_signalled |= signal == libc::SIGCONT && self.frozen.is_some();
        if (signal, code) == (libc::SIGCONT, SI_GROUP) {
            self.first_stop.continued_at_home();
        }

        // The deputy's only child is that of the heir. `hold` continues what init or home has stopped.
        let is_stopped = self.first_stop.is_active() || self.frozen.is_some();
        if !(1..=64).contains(&signal) || signal == libc::SIGCHLD || signal == libc::SIGCONT && is_stopped {
            return Ok(());
        }

        let controls_job = bit(signal) & (STOPS | bit(libc::SIGCONT)) != 0;
        if controls_job {
            self.expects_stop = signal != libc::SIGCONT;
        }

        match code {
            _ if signal == libc::SIGTERM && self.ending.is_terminating() => Ok(()),
            SI_MEMBERS if signal == libc::SIGTERM => self.terminate(),
            SI_GROUP | libc::SI_KERNEL => {
                self.delivered |= bit(signal);
                if signal == libc::SIGHUP && self.has_terminal() {
                    return self.hang_up(code);
                }
                let foreground = self.foreground().filter(|_| code == libc::SI_KERNEL);
                self.ending
                    .send(-foreground.unwrap_or(self.group).as_raw(), signal)
            }
            _ if self.are_leftovers => self.ending.send(members::ALL, signal),
            _ if controls_job => self.signal_groups(signal),
            _ if self.status.is_some() => Ok(()),
            _ => {
                self.withheld |= bit(signal);
                self.ending.send(self.first.as_raw(), signal)
            }
        }
    }

    fn terminate(&mut self) -> io::Result<()> {
        self.delivered |= bit(libc::SIGTERM);
        let stopped = self.ending.terminate()?;
        if let Some(frozen) = &mut self.frozen {
            // The end of the hold continues them all.
            frozen.clear();
            self.is_signalled = true;
            return Ok(());
        }

        // Children come first, so that their parents do not see them stopped.
        let mut members = stopped.iter().rev();
        members.try_for_each(|pid| kill(pid.as_raw(), libc::SIGCONT))
    }

    /// Passes on a `SIGHUP` that the deputy's group, or its terminal's foreground group, has got.
    fn hang_up(&mut self, code: i32) -> io::Result<()> {
        let foreground = self.foreground().filter(|group| *group != self.group);
        let (leads, group) = (self.first == self.group, -self.group.as_raw());

        let is_repeated = self.ending.has_sent(libc::SIGHUP, &[group, self.group.as_raw()]);
        if code == SI_GROUP || !is_repeated && (leads || foreground.is_none()) {
            self.ending.send(group, libc::SIGHUP)?;
        }

        let foreground = foreground.filter(|_| leads || code == libc::SI_KERNEL);
        match foreground.map(|group| -group.as_raw()) {
            Some(group) if !self.ending.has_sent(libc::SIGHUP, &[group]) => {
                self.ending.send(group, libc::SIGHUP)
            }
            _ => Ok(()),
        }
    }

    /// Hangs up the job's terminal, if the relay has closed its master too.
    pub fn close_terminal(&mut self) {
        self.last_foreground = self.foreground();
        self.master = None;
    }

    fn foreground(&self) -> Option<Pid> {
        let current = rustix::termios::tcgetpgrp(self.terminal.as_ref()?);
        current.ok().map(Pid::from).or(self.last_foreground)
    }

    /// Signals the job's group, and the one that the first process may have made for itself.
    fn signal_groups(&mut self, signal: i32) -> io::Result<()> {
        if self.first != self.group {
            self.ending.send(-self.first.as_raw(), signal)?;
        }
        self.ending.send(-self.group.as_raw(), signal)
    }

    /// Makes the members follow the relay into a stop, or out of it. Returns a stop that is now to be reported.
    pub fn hold(&mut self, hold: Hold) -> io::Result<Option<Stop>> {
        self.first_stop.set_held(hold.by_job_control);
        if hold.by_afield || hold.by_job_control && !self.first_stop.is_active() {
            self.is_signalled |= hold.by_job_control;
            if self.frozen.is_none() {
                self.frozen = Some(
                    members::list()?
                        .into_iter()
                        .filter(|pid| state(*pid) == Some(b'T'))
                        .collect(),
                );
            }
            if hold.by_afield && self.pause.is_none() {
                self.pause = Some(Pause::begin()?);
            }
            return members::signal(libc::SIGSTOP).map(|()| None);
        }

        // Children come first, so that their parents do not see them stopped.
        if let Some(stopped) = self.frozen.take() {
            let others: Vec<_> = members::list()?
                .into_iter()
                .rev()
                .filter(|pid| !stopped.contains(pid))
                .collect();
            let is_signalled = std::mem::take(&mut self.is_signalled);
            match self.pause.take() {
                Some(pause) => pause.end(&others, is_signalled)?,
                None => others
                    .iter()
                    .try_for_each(|pid| kill(pid.as_raw(), libc::SIGCONT))?,
            }
        }

        match (!hold.by_job_control).then(|| self.first_stop.release()) {
            Some(Release::ContinueJob) => self.signal_groups(libc::SIGCONT).map(|()| None),
            Some(Release::Report(stop)) => Ok(Some(stop)),
            Some(Release::Nothing) | None => Ok(None),
        }
    }
}
