//! The tracer's part in a move: captures a guest when all its threads are stopped, and starts the threads of one that has arrived.

use std::collections::hash_map::Entry;

use afield_abi::state::process as rows;
use afield_image::{Image, Restore, Signal, Sleepers, ThreadId};
use tracing::debug;

use super::limits::is_free;
use super::quiesce::has_ended;
use super::{Resume, Thread, Tracer, siginfo};
use crate::sys::ptrace;
use afield_guests::read_inner;

/// Why a guest cannot be looked at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotStill {
    /// A thread is in the middle of something.
    Busy(String),
    /// It will not be possible later either.
    Never(String),
}

/// How far a process is on its way from or to another node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Journey {
    /// It is here.
    #[default]
    None,
    /// It has been looked at, and does nothing before it is known where it goes on.
    Departing,
    /// It runs elsewhere: nobody is told of the end of what is here.
    Left,
    /// It executes what it is made of: it may be stopped on the way there, and goes on.
    Coming,
    /// It is being made.
    Making,
}

impl Tracer {
    /// Refuses a guest, which may be running, for state with which waiting for its threads would be futile.
    pub fn check_movable(&self, pid: u32) -> Result<(), String> {
        let threads = || self.threads.iter().filter(|(_, thread)| thread.pid == pid);
        if threads().count() > 1 && self.mount.guests.leader_of(pid).is_some_and(has_ended) {
            return Err(rows::EXITED_MAIN_THREAD.refusal(""));
        }
        if threads().any(|(_, thread)| thread.attached.is_some()) {
            return Err(rows::TRACER.refusal(""));
        }
        let own = self.processes.get(&pid).map_or(0, super::Process::own_filters);
        // The count of filters is in flux while the tracer installs one.
        let is_settled = threads().all(|(_, thread)| !thread.makes_call() && thread.installs.is_none());
        match is_settled && threads().any(|(&tid, _)| !is_free(tid, own) && !has_ended(tid)) {
            true => Err(rows::SECCOMP.refusal("")),
            false => Ok(()),
        }
    }

    /// Looks at a guest whose threads are all stopped on their way back to their program. From then on it is.
    pub fn capture(&mut self, pid: u32, sleepers: &Sleepers) -> Result<Image, NotStill> {
        let never = |why: &str| Err(NotStill::Never(why.to_owned()));
        let threads = {
            let register = self.mount.guests.lock();
            register.process(pid).map(|process| process.threads.clone())
        };
        let (Some(threads), Some(process)) = (threads, self.processes.get(&pid)) else {
            return never("it has ended");
        };
        self.check_movable(pid).map_err(NotStill::Never)?;
        let own = process.own_filters();
        let mut ids = Vec::with_capacity(threads.len());
        for outer in threads {
            let is_calm = self.threads.get(&outer).is_some_and(Thread::is_calm);
            let (true, Some(inner)) = (is_calm, read_inner(outer)) else {
                return Err(NotStill::Busy(format!(
                    "thread {outer} does not stop: {}",
                    self.occupation(outer)
                )));
            };
            if !is_free(outer, own) {
                return never(&rows::SECCOMP.refusal(""));
            }
            ids.push(ThreadId { outer, inner });
        }
        let captured = self
            .mount
            .guests
            .inject(pid, || afield_image::capture(&ids, sleepers));
        let mut image = captured.map_err(|refusal| NotStill::Never(refusal.to_string()))?;
        self.priorities.withdraw(&mut image, &process.priorities);
        let is_for_it = |signal: &Signal| {
            !signal.0.first_chunk().is_some_and(siginfo::is_from_outside)
                || self.handle.siginfos.has(pid, signal.number())
        };
        image.pending.retain(is_for_it);
        for thread in &mut image.threads {
            thread.pending.retain(is_for_it);
        }
        let of_threads = image.threads.iter_mut().flat_map(|thread| &mut thread.pending);
        for signal in image.pending.iter_mut().chain(of_threads) {
            // What is pending here under a mark is what home has said.
            if let Some(truth) = self.handle.siginfos.look(pid, &signal.0) {
                signal.0 = truth.to_vec();
            }
        }
        if let Some(process) = self.processes.get_mut(&pid) {
            process.journey = Journey::Departing;
        }
        Ok(image)
    }

    /// What a thread is in the middle of, for people.
    fn occupation(&self, tid: i32) -> String {
        let Some(thread) = self.threads.get(&tid) else {
            return "it has ended".to_owned();
        };
        if thread.fork.is_some() {
            return "it is creating a process".to_owned();
        }
        match std::fs::read_to_string(format!("/proc/{tid}/syscall")) {
            Ok(call) => format!(
                "it is in system call {}",
                call.split(' ').next().unwrap_or_default()
            ),
            Err(_) => "it has ended".to_owned(),
        }
    }

    /// A guest goes on where it was.
    pub fn go_on_here(&mut self, pid: u32) {
        self.mount.guests.lock().set_takes_copy(pid, false);
        let Some(process) = self.processes.get_mut(&pid) else {
            return;
        };
        if std::mem::take(&mut process.journey) == Journey::None {
            return;
        }
        let threads = self.threads.iter().filter(|(_, thread)| thread.pid == pid);
        // The kernel looks whether a call is to be made again on the way out of a stop.
        for tid in threads.map(|(tid, _)| *tid).collect::<Vec<_>>() {
            self.interrupt(tid);
        }
        self.resume_parked(Some(pid));
    }

    /// It goes on elsewhere: what is here of it ends.
    pub fn end_copy(&mut self, pid: u32) {
        if let Some(process) = self.processes.get_mut(&pid) {
            process.journey = Journey::Left;
        }
        self.mount.guests.lock().leave(pid);
        if let Some(leader) = self.mount.guests.leader_of(pid)
            && let Err(error) = crate::sys::signals::kill(leader, libc::SIGKILL)
        {
            debug!("cleaning up after {pid}: {error}");
        }
    }

    /// A guest that comes has executed its skeleton, and stays there.
    pub(super) fn has_come(&mut self, tid: i32, pid: u32) -> bool {
        let comes = |process: &super::Process| process.journey == Journey::Coming;
        if !self.processes.get(&pid).is_some_and(comes) {
            return false;
        }
        if let Some(process) = self.processes.get_mut(&pid) {
            process.journey = Journey::Making;
        }
        self.park(tid, Resume::Run(0));
        self.handle.started(pid, Ok(()));
        true
    }

    /// Begins to make a guest of its skeleton. `files` are its descriptors of what it is to map, `closed` those that it has closed on `execve`.
    pub fn begin_restore(
        &mut self,
        pid: u32,
        image: Image,
        (files, closed): (&[i32], &[u32]),
    ) -> Result<Restore, String> {
        let leader = self.mount.guests.leader_of(pid);
        let leader = leader.ok_or("it was killed")?;
        let id = ThreadId {
            outer: leader,
            inner: pid,
        };
        let begin = || {
            let mut restore = Restore::begin(id, image, files).map_err(|refusal| refusal.to_string())?;
            for &number in closed {
                let arguments = [
                    number.into(),
                    libc::F_SETFD as u64,
                    libc::FD_CLOEXEC as u64,
                    0,
                    0,
                    0,
                ];
                let set = restore.call(libc::SYS_fcntl as u64, arguments);
                set.map_err(|error| format!("FD_CLOEXEC: {error}"))?;
            }
            Ok(restore)
        };
        self.mount.guests.inject(pid, begin)
    }

    /// Makes its threads.
    pub fn finish_restore(&mut self, pid: u32, mut restore: Restore) -> Result<(), String> {
        let image = restore.image_mut();
        let process = self.processes.get_mut(&pid).ok_or("it was killed")?;
        process.priorities = self.priorities.impose(image);
        let pending = image
            .threads
            .iter()
            .flat_map(|thread| &thread.pending)
            .chain(&image.pending);
        for info in pending.filter_map(|signal| signal.0.first_chunk()) {
            self.handle.expect_signal(pid, info);
        }
        self.restore_read_filter(pid, &mut restore)
            .map_err(|error| format!("installing the filter for its signalfd: {error}"))?;
        let threads = self.mount.guests.inject(pid, || restore.finish());
        let threads = threads.map_err(|refusal| refusal.to_string())?;
        for ThreadId { outer, .. } in threads {
            if let Entry::Vacant(new) = self.threads.entry(outer) {
                new.insert(Thread::new(pid));
                self.mount.guests.lock().add_thread(pid, outer);
            }
            self.park(outer, Resume::Run(0));
            if let Some(thread) = self.threads.get_mut(&outer) {
                thread.calm = true;
            }
        }
        Ok(())
    }

    /// A guest that has come runs from now on.
    pub fn run_here(&mut self, pid: u32) {
        let Some(process) = self.processes.get_mut(&pid) else {
            return;
        };
        process.journey = Journey::None;
        process.executed = true;
        let early = std::mem::take(&mut process.early_signals);
        if let Some(process) = self.mount.guests.lock().process_mut(pid) {
            process.executed = true;
        }
        for info in early {
            self.deliver(pid, &info);
        }
        let threads = self.threads.iter().filter(|(_, thread)| thread.pid == pid);
        for tid in threads.map(|(tid, _)| *tid).collect::<Vec<_>>() {
            if let Err(error) = ptrace::interrupt(tid) {
                debug!("interrupting {tid}: {error}");
            }
        }
        self.resume_parked(Some(pid));
    }
}
