//! The migration steps that need ptrace: capturing a stopped guest's state, and starting the threads of an
//! arriving guest.

use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_abi::state::process as rows;
use afield_context::Context;
use afield_guests::quota::QuotaPermit;
use afield_guests::read_inner;
use afield_guests::sys::signals::INFO_BYTES;
use afield_image::{
    Image, NodePriorities, OwnPriorities, Restore, Signal, SleepSamples, Swap, Template, ThreadId, Tracking,
};
use afield_life::node::{Event, Guest, Stage};
use afield_link::migration::Refusal;
use afield_linux::inject::{Injection, succeeded};
use afield_linux::proc::{Call, FileClass, call_now, links};
use afield_linux::{Pid, ptrace};
use afield_proxies::Proxies;

use crate::filters::Watch;
use crate::inherited::{is_inherited_directory, is_inherited_epoll};
use crate::injection::Purpose;
use crate::siginfo::{self, SignalOrigin, origin_of};
use crate::tracees::{Keep, Operation, Thread, Tracees, has_ended};
use crate::usage::EarlierUsage;
use crate::{Handle, PrecopyState, log_failure, partial_writes, precopy, watches};

/// The reason why a guest cannot be checkpointed for migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CaptureError {
    /// A thread has not yet stopped where its state can be saved; a retry may succeed.
    Busy(String),
    /// The guest cannot be checkpointed in its current state. A retry may succeed, but only after the guest
    /// has run again.
    Later(String),
    /// The guest cannot be captured, and retrying will not help.
    Never(String),
}

/// Captures departing guests and restores arriving ones.
pub struct Migrations {
    handle: Arc<Handle>,
    context: Arc<Context>,
    proxies: Arc<Proxies>,
    priorities: NodePriorities,
    /// The priorities with which guests arrived. The node may lower them, and restores them on departure.
    own_priorities: HashMap<Pid, OwnPriorities>,
    /// The stop signals from other processes that were pending when guests arrived.
    carried_stops: HashSet<(Pid, SignalOrigin)>,
    pub(crate) usage: EarlierUsage,
}

impl Migrations {
    pub(crate) fn new(handle: Arc<Handle>, proxies: Arc<Proxies>, priorities: NodePriorities) -> Self {
        Self {
            context: Arc::clone(&handle.context),
            usage: EarlierUsage::new(Arc::clone(&handle.context)),
            proxies,
            handle,
            priorities,
            own_priorities: HashMap::new(),
            carried_stops: HashSet::new(),
        }
    }

    pub(crate) fn forget_process(&mut self, pid: Pid) {
        self.own_priorities.remove(&pid);
        self.carried_stops.retain(|(other, _)| *other != pid);
        self.usage.forget_process(pid);
    }

    /// Returns whether a stop signal has come with the guest. Like a relayed one, it is void if the deputy has been continued.
    pub(crate) fn take_carried_stop(&mut self, pid: Pid, siginfo: &[u8; INFO_BYTES]) -> bool {
        self.carried_stops.remove(&(pid, origin_of(siginfo)))
    }

    /// Checks for obstacles to migration that can be detected without stopping guest `pid`. Fails if its main
    /// thread has exited, a debugger is attached, or the guest has installed its own seccomp filter.
    pub fn check_movable(&self, tracees: &Tracees, pid: Pid) -> Result<(), Refusal> {
        let threads = || tracees.threads_of(pid);
        if threads().count() > 1 && self.context.guests.leader_of(pid).is_some_and(has_ended) {
            return Err(rows::EXITED_MAIN_THREAD.refusal("").into());
        }
        if tracees.is_kept_for(pid, Keep::Debugger) {
            return Err(rows::TRACER.refusal("").into());
        }

        let is_settled = !threads().any(|(_, thread)| thread.may_gain_filter());
        if is_settled && threads().any(|(tid, _)| !tracees.allows_injection(tid) && !has_ended(tid)) {
            return Err(rows::SECCOMP.refusal("").into());
        }
        Ok(())
    }

    /// Checkpoints a guest whose threads are all stopped just before returning to user mode. The guest stays
    /// stopped afterwards.
    pub fn capture(
        &mut self,
        tracees: &mut Tracees,
        pid: Pid,
        sleepers: &SleepSamples,
    ) -> Result<Image, CaptureError> {
        let ids = self.stopped_threads(tracees, pid)?;
        for ThreadId { outer, .. } in &ids {
            log_failure(*outer, "restoring a call", watches::restore_call(*outer));
            self.carry_transfer(tracees, pid, *outer)
                .map_err(|error| CaptureError::Later(error.to_string()))?;
        }

        let captured = self
            .context
            .guests
            .inject(pid, || afield_image::capture(&ids, sleepers));
        let mut image = captured.map_err(|error| match error.is_temporary() {
            true => CaptureError::Later(error.to_string()),
            false => CaptureError::Never(error.to_string()),
        })?;

        let own_priorities = self.own_priorities.entry(pid).or_default();
        self.priorities.withdraw(&mut image, own_priorities);
        self.usage.add_to_image(&ids, &mut image);
        if tracees.is_kept_for(pid, Keep::Crash) {
            // Continuing the CPU-time clocks would add a mapping to the core dump.
            image.cpu_time_ns = 0;
        }

        self.restore_siginfos(pid, &mut image.pending);
        for (thread, id) in image.threads.iter_mut().zip(&ids) {
            // The thread repeats the access, which does not fault at home.
            thread
                .pending
                .retain(|signal| crate::semaphores::fault(id.outer, &signal.0).is_none());
            self.restore_siginfos(pid, &mut thread.pending);
        }

        self.context.guests.lock().set_awaits_commit(pid, true);
        tracees.apply(pid, Event::Captured);
        Ok(image)
    }

    /// Leaves a transfer that the stop has cut short to the thread itself, since the tracer cannot follow it.
    fn carry_transfer(&self, tracees: &mut Tracees, pid: Pid, tid: Pid) -> io::Result<()> {
        let Some(rest) = partial_writes::remainder(tid, &ptrace::registers(tid)?)? else {
            return Ok(());
        };

        self.context
            .guests
            .inject(pid, || rest.leave_to_thread(tid, tid, Injection::Fast))
            .map_err(io::Error::other)?;
        if let Some(thread) = tracees.thread_mut(tid) {
            thread.cancel(Purpose::Write);
        }
        Ok(())
    }

    /// Lists a guest's threads, if all of them can be captured now.
    fn stopped_threads(&self, tracees: &Tracees, pid: Pid) -> Result<Vec<ThreadId>, CaptureError> {
        let threads = self.context.guests.threads_of(pid);
        if threads.is_empty() {
            return Err(CaptureError::Never("it has ended".to_owned()));
        }
        self.check_movable(tracees, pid)
            .map_err(|error| CaptureError::Never(error.why))?;

        let identify = |outer| {
            let thread = tracees.thread(outer);
            let (true, Some(inner)) = (thread.is_some_and(Thread::is_at_safe_point), read_inner(outer))
            else {
                let why = format!("thread {outer} does not stop: {}", activity(outer, thread));
                return Err(CaptureError::Busy(why));
            };
            match tracees.allows_injection(outer) {
                true => Ok(ThreadId { outer, inner }),
                false => Err(CaptureError::Never(rows::SECCOMP.refusal(""))),
            }
        };
        threads.into_iter().map(identify).collect()
    }

    /// Drops the signals that the node's own processes have sent, and replaces placeholders with home's siginfos.
    fn restore_siginfos(&self, pid: Pid, pending: &mut Vec<Signal>) {
        let siginfos = &self.handle.siginfos;
        pending.retain(|signal| {
            !signal.0.first_chunk().is_some_and(siginfo::is_from_outside)
                || siginfos.has(pid, signal.number())
        });

        for signal in pending {
            if let Some(original) = siginfos.peek(pid, &signal.0) {
                signal.0 = original.to_vec();
            }
        }
    }

    /// Starts tracking which pages a guest modifies, for pre-copy migration. The guest must have just been
    /// checkpointed and still be stopped.
    pub fn track(&self, pid: Pid, image: &Image) -> Result<Tracking, Refusal> {
        let leader = self.leader(pid).ok_or("it has ended")?;
        let tracking = self.context.guests.inject(pid, || Tracking::begin(leader, image));
        tracking.map_err(refusal)
    }

    /// Frees a guest's memory on the node. Home must already have saved that memory to disk, and the guest
    /// must be stopped and checkpointed.
    pub fn release_memory(&self, pid: Pid, swap: &Swap) -> Result<(), Refusal> {
        self.context
            .guests
            .inject(pid, || swap.release())
            .map_err(refusal)
    }

    /// Resumes a guest on this node after it was stopped and checkpointed for migration.
    pub fn resume_captured(&self, tracees: &mut Tracees, pid: Pid) {
        self.context.guests.lock().set_moves_for_exec(pid, false);
        self.context.guests.lock().set_awaits_commit(pid, false);
        tracees.apply(pid, Event::Stay);
    }

    /// Kills the local copy of a guest that has migrated away.
    pub fn end_copy(&self, tracees: &mut Tracees, pid: Pid) {
        tracees.apply(pid, Event::Departed);
    }

    /// Kills the process that was created for guest `pid`, whose move to this node has been cancelled.
    pub fn discard(&self, tracees: &mut Tracees, pid: Pid) {
        tracees.apply(pid, Event::Discard);
    }

    /// Starts restoring a migrating guest from its checkpoint `image`. The target is the new process `pid`,
    /// which is stopped after `execve`.
    ///
    /// `files` lists the descriptors of the files to map. `closed` lists the descriptors to mark
    /// close-on-exec.
    pub fn begin_restore(
        &self,
        pid: Pid,
        image: Image,
        files: &[i32],
        closed: &[u32],
    ) -> Result<Restore, Refusal> {
        let leader = self.leader(pid).ok_or("it was killed")?;
        self.context.guests.inject(pid, || {
            let mut restore = Restore::begin(leader, image, files).map_err(refusal)?;
            for &number in closed {
                restore.set_cloexec(number).map_err(refusal)?;
            }
            Ok(restore)
        })
    }

    /// Forks a template from the process that is being prepared for guest `pid`. The template is no guest, so the tracer
    /// ignores its exit.
    pub fn fork_template(&self, pid: Pid, restore: &mut Restore) -> Result<Template, Refusal> {
        self.context
            .guests
            .inject(pid, || restore.fork_template())
            .map_err(refusal)
    }

    /// Creates the process of the arriving guest `pid` as a fork of `template`, and returns its thread.
    pub fn fork_arriving(
        &self,
        tracees: &mut Tracees,
        (pid, seat): (Pid, QuotaPermit),
        template: &Template,
    ) -> Result<Pid, Refusal> {
        let tid = template.fork(pid).map_err(refusal)?;
        self.context.guests.lock().add_process(pid, tid, false, 0);
        tracees.add_thread(pid, tid);
        tracees.add_process(pid, None, seat);

        if let Some(process) = tracees.process_mut(pid) {
            process.life = Guest::new(Stage::Restoring);
        }
        tracees.park(tid, false);
        Ok(tid)
    }

    /// Starts restoring a guest in a fork of `template`. The process gets a socket at descriptor `channel` and at the
    /// next one, whose other end is returned.
    pub fn begin_forked(
        &self,
        pid: Pid,
        image: Image,
        template: &Template,
        channel: u32,
    ) -> Result<(Restore, OwnedFd), Refusal> {
        let leader = self.leader(pid).ok_or("it was killed")?;
        self.context.guests.inject(pid, || {
            let mut restore = Restore::begin_forked(leader, image, template).map_err(refusal)?;
            let ours = precopy::open_channel(&mut restore, leader.outer, channel)?;
            Ok((restore, ours))
        })
    }

    /// Creates the remaining mappings of a forked process. It receives its mapped files from the socket `channel`, and
    /// keeps them at the descriptors `files`.
    pub fn map_forked(
        &self,
        pid: Pid,
        mut restore: Restore,
        channel: u32,
        files: Range<u32>,
    ) -> Result<Restore, Refusal> {
        let leader = self.leader(pid).ok_or("it was killed")?;
        self.context.guests.inject(pid, || {
            precopy::receive_files(&mut restore, leader.outer, channel, files.clone())
                .map_err(|error| format!("its mapped files: {error}"))?;
            restore
                .map_rest(files.map(|number| number as i32).collect())
                .map_err(refusal)?;
            Ok(restore)
        })
    }

    /// Applies a guest's final state to the target process of a pre-copy migration. Page contents and threads
    /// are restored separately.
    pub fn finish_precopy(
        &self,
        pid: Pid,
        mut restore: Restore,
        image: Image,
        state: &PrecopyState,
    ) -> Result<Restore, Refusal> {
        let leader = self.leader(pid).ok_or("it was killed")?;
        self.context.guests.inject(pid, || {
            state
                .apply(&mut restore, leader.outer)
                .map_err(|error| format!("its descriptors: {error}"))?;
            restore.renew(image, &state.files).map_err(refusal)?;
            Ok(restore)
        })
    }

    /// Finishes restoring an arriving guest by creating its threads, which stay stopped.
    pub fn finish_restore(
        &mut self,
        tracees: &mut Tracees,
        pid: Pid,
        mut restore: Restore,
    ) -> Result<(), Refusal> {
        let leader = self.leader(pid).ok_or("it was killed")?;
        self.install_filters(tracees, leader, &mut restore)
            .map_err(|error| format!("installing its seccomp filters: {error}"))?;

        let image = restore.image_mut();
        self.own_priorities.insert(pid, self.priorities.impose(image));
        self.usage.add_process(pid, image);
        let usages: Vec<_> = image.threads.iter().map(|thread| thread.usage).collect();

        let of_threads = image.threads.iter().flat_map(|thread| &thread.pending);
        let pending = of_threads.chain(&image.pending);
        for info in pending.filter_map(|signal| signal.0.first_chunk()) {
            self.handle.expect_signal(pid, info);
            if let origin @ [
                libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU | libc::SIGSTOP,
                _,
                sender,
            ] = origin_of(info)
                && sender != pid.as_raw()
            {
                self.carried_stops.insert((pid, origin));
            }
        }

        let threads = self.context.guests.inject(pid, || restore.finish());
        for (ThreadId { outer, .. }, usage) in threads.map_err(refusal)?.into_iter().zip(usages) {
            if tracees.thread(outer).is_none() {
                tracees.add_thread(pid, outer);
                self.context.guests.lock().add_thread(pid, outer);
            }
            self.usage.add_thread(outer, usage);
            tracees.park(outer, true);
        }

        self.context.guests.lock().set_awaits_commit(pid, true);
        Ok(())
    }

    /// Installs the additional filters of an arriving guest, while it has only its main thread.
    fn install_filters(
        &self,
        tracees: &mut Tracees,
        leader: ThreadId,
        restore: &mut Restore,
    ) -> io::Result<()> {
        let (tid, open) = (leader.outer, links(leader.outer)?);
        let has_signalfd = open
            .iter()
            .any(|(_, link)| FileClass::of(link) == FileClass::Signalfd);
        let has_directory = open
            .iter()
            .any(|(number, _)| is_inherited_directory(tid, *number));
        let has_epoll = open
            .iter()
            .any(|(number, _)| is_inherited_epoll(&self.proxies, tid, *number));
        let has_seeks = tracees
            .process(leader.inner)
            .is_some_and(|process| process.filters.has(Watch::Seeks));

        let watches = [
            has_signalfd.then_some(Watch::Reads),
            (has_directory && !has_seeks).then_some(Watch::Seeks),
            (has_directory || has_epoll).then_some(Watch::Shared),
            Some(Watch::Usage),
        ];
        for watch in watches.into_iter().flatten() {
            self.install_filter(tracees, leader.inner, restore, watch)?;
        }
        Ok(())
    }

    /// Installs one additional filter in an arriving guest that has only its main thread.
    pub fn install_filter(
        &self,
        tracees: &mut Tracees,
        pid: Pid,
        restore: &mut Restore,
        watch: Watch,
    ) -> io::Result<()> {
        let leader = self.leader(pid).ok_or(io::ErrorKind::NotFound)?;
        let call = watch.prepare(leader.outer, |_| restore.scratch())?;
        let result = self.context.guests.inject(pid, || restore.call(call));
        succeeded(result.map_err(io::Error::other)?)?;
        tracees.add_filter(pid, watch);
        Ok(())
    }

    fn leader(&self, pid: Pid) -> Option<ThreadId> {
        let outer = self.context.guests.leader_of(pid)?;
        Some(ThreadId { outer, inner: pid })
    }
}

fn refusal(error: afield_image::Error) -> Refusal {
    Refusal::new(error.to_string())
}

/// Describes what a thread is doing, for error messages.
fn activity(tid: Pid, thread: Option<&Thread>) -> String {
    match thread.map(|thread| &thread.operation) {
        None => "it has ended".to_owned(),
        Some(Some(Operation::Fork {
            vfork_child: Some(child),
        })) => format!("it waits in vfork for process {child}; continue that if it is stopped"),
        Some(Some(Operation::Fork { .. })) => "it is creating a process".to_owned(),
        Some(_) => match call_now(tid) {
            Call::Blocked(Some(call)) => format!("it is in system call {}", call.number),
            Call::Blocked(None) => "it is blocked outside a system call".to_owned(),
            Call::Running => "it is running".to_owned(),
        },
    }
}
