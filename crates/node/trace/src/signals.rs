//! Delivers signals to guests.
//!
//! Home relays each signal that a deputy receives. The node makes the signal pending before any later reply
//! from home reaches the guest. Signals between guests go directly through the node's kernel, except those
//! that stop, continue or kill a process.
//!
//! A deputy is created before its guest, so the node buffers signals for a guest that does not exist yet.
//!
//! # Ignored signals
//!
//! Guests run under ptrace, where even an ignored signal interrupts system calls. The node therefore drops a
//! signal from home if the guest ignores it. If another guest sends an ignored signal, the interrupted call
//! is restarted.
//!
//! # Interrupting forwarded calls
//!
//! If a signal should interrupt a forwarded call, the node asks home to cancel the call. Home replies with
//! the call's result or with `EINTR`. The node turns `EINTR` into `ERESTARTSYS`, so its kernel runs the
//! handler and restarts or fails the call as usual. A FUSE reply cannot carry `ERESTARTSYS`, so for FUSE
//! operations the node changes the result at the signal's ptrace stop.
//!
//! No event reports a new signal for a thread that is blocked in a seccomp notification. The node therefore
//! polls such a thread every few milliseconds if the thread's process has an armed timer or has been
//! signalled by another guest.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_guests::sys::memory;
use afield_guests::sys::signals::{INFO_BYTES, State, bit};
use afield_linux::{Pid, ptrace};
use tracing::debug;

use crate::groups::RecentSignals;
use crate::tracees::Tracees;
use crate::{Handle, Supervisor, log_failure, restarts, siginfo};

/// Interval at which the node checks for timer signals on guest threads that are waiting for a reply from
/// home. Only guests with an armed timer are checked.
///
/// Polling is needed because no event reports a new signal while a thread is blocked in a seccomp
/// notification.
const TIMER_POLL: Duration = Duration::from_millis(5);

/// With many such threads, the interval is this long for each. That keeps the checks to about a tenth of the tracer's time.
const TIMER_POLL_PER_THREAD: Duration = Duration::from_micros(100);

/// Maximum number of signals buffered for a process that cannot receive them yet.
const EARLY_SIGNALS_MAX: usize = 4096;

/// The tracer's part in the delivery of signals.
pub(crate) struct Signals {
    handle: Arc<Handle>,
    supervisor: Arc<dyn Supervisor>,
    recent: RecentSignals,
    next_poll: Option<Instant>,
}

impl Signals {
    pub fn new(handle: Arc<Handle>, supervisor: Arc<dyn Supervisor>) -> Self {
        Self {
            handle,
            supervisor,
            recent: RecentSignals::default(),
            next_poll: None,
        }
    }

    /// Sends a signal to guest `pid`. Runs on the thread that traces guests.
    ///
    /// The signal is recorded before this function returns, so that a fork in progress can take it into
    /// account. The new child could otherwise miss a signal meant for the whole process group.
    pub fn deliver(&mut self, pid: Pid, siginfo: &[u8; INFO_BYTES]) {
        let is_new = || self.supervisor.record_signal(pid, siginfo);
        if self.handle.make_pending(pid, siginfo, is_new) {
            self.signalled(pid, siginfo);
        }
    }

    /// Records that a signal from home is pending for guest `pid`. If the thread that will get the signal is
    /// waiting for a system call at home, interrupts that call.
    pub fn signalled(&mut self, pid: Pid, siginfo: &[u8; INFO_BYTES]) {
        let signal = i32::from_ne_bytes([siginfo[0], siginfo[1], siginfo[2], siginfo[3]]);
        self.recent.note(pid, siginfo, Instant::now());
        self.interrupt_waiting(pid, signal);
    }

    /// Buffers a signal that arrived before the guest existed or had executed its program.
    pub fn buffer(&mut self, tracees: &mut Tracees, pid: Pid, siginfo: &[u8; INFO_BYTES]) {
        match tracees.guest_mut(pid) {
            Some(guest) if guest.life.has_started() => self.deliver(pid, siginfo),
            Some(guest) if guest.early_signals.len() < EARLY_SIGNALS_MAX => {
                guest.early_signals.push(*siginfo)
            }
            _ => debug!("dropping signal {} for {pid}", siginfo[0]),
        }
    }

    /// Delivers the signals that were buffered for a guest that has now started.
    pub fn deliver_buffered(&mut self, tracees: &mut Tracees, pid: Pid) {
        if let Some(process) = tracees.process_mut(pid) {
            for siginfo in std::mem::take(&mut process.early_signals) {
                self.deliver(pid, &siginfo);
            }
        }
    }

    /// Returns whether thread `tid` has a pending, deliverable signal that may have been sent to its whole
    /// process group. Any recent signal from `kill` or a terminal counts.
    pub fn has_group_signal(&self, pid: Pid, tid: Pid) -> bool {
        let set = self.recent.received_by(pid);
        set != 0 && State::of(tid).is_ok_and(|state| state.interrupting(state.pending & set) != 0)
    }

    /// Returns the process-group signals that `parent` received during a fork. The new child must receive
    /// them too. `since` is the time at which the fork began.
    pub fn for_child(&self, parent: Pid, since: Instant) -> Vec<[u8; INFO_BYTES]> {
        let guests = &self.handle.context.guests;
        self.recent
            .to_group_since(parent, since, |sender| guests.was_ever_guest(sender))
    }

    /// Finds the thread of guest `pid` to which the kernel will deliver `signal`. If that thread is waiting
    /// for a system call forwarded to home, interrupts the call.
    fn interrupt_waiting(&self, pid: Pid, signal: i32) {
        let threads: Vec<(Pid, Option<u64>)> = {
            let registry = self.handle.context.guests.lock();
            let Some(process) = registry.process(pid) else {
                return;
            };
            let threads = process.threads.iter();
            threads
                .filter_map(|tid| registry.thread(*tid).map(|thread| (*tid, thread.call)))
                .collect()
        };
        if threads.iter().all(|(_, call)| call.is_none()) {
            return;
        }

        for (tid, call) in threads {
            let Ok(state) = State::of(tid) else { continue };
            if state.blocked & bit(signal) != 0 {
                continue;
            }
            if let (Some(call), true) = (call, state.interrupting(bit(signal)) != 0) {
                self.supervisor.cancel_call(call);
            }
            // A thread that is not blocked at home receives the signal without help.
            return;
        }
    }

    /// Interrupts a thread's forwarded call if a signal is pending for it.
    pub fn check(&self, tid: Pid) {
        let guests = &self.handle.context.guests;
        let call = guests.lock().thread(tid).and_then(|thread| thread.call);
        if let Some(call) = call.filter(|_| restarts::has_interrupting_signal(tid)) {
            self.supervisor.cancel_call(call);
        }
    }

    pub fn poll_interval(&self) -> Option<Duration> {
        Some(self.next_poll?.saturating_duration_since(Instant::now()))
    }

    /// Interrupts forwarded calls whose thread has a pending timer signal.
    pub fn poll(&mut self) {
        let start = Instant::now();
        if self.next_poll.is_some_and(|due| start < due) {
            return;
        }

        let threads = self.supervisor.threads_under_timer();
        threads.iter().for_each(|tid| self.check(*tid));
        let interval = TIMER_POLL.max(TIMER_POLL_PER_THREAD * threads.len() as u32);
        self.next_poll = (!threads.is_empty()).then(|| start + interval);
    }

    /// Returns whether a guest's signal came from a non-guest process on the node. A batch system or service
    /// manager sends such signals when shutting a node down. Guests must survive them in order to migrate
    /// away.
    pub fn is_from_node(&self, tid: Pid, pid: Pid, signal: i32) -> io::Result<bool> {
        if !siginfo::is_from_outside(&ptrace::signal_info(tid)?) {
            return Ok(false);
        }

        match self.handle.siginfos.take_unmarked(pid, signal) {
            Some(original) => {
                log_failure(
                    tid,
                    "restoring a siginfo",
                    ptrace::set_signal_info(tid, &original),
                );
                Ok(false)
            }
            None => Ok(true),
        }
    }

    /// Restores the original siginfo of a signal relayed from home, just before it is delivered.
    pub fn restore_siginfo(&self, tid: Pid, pid: Pid) -> io::Result<()> {
        let original = self.handle.siginfos.take(pid, &ptrace::signal_info(tid)?);
        original.map_or(Ok(()), |original| ptrace::set_signal_info(tid, &original))
    }

    /// Restores the original siginfo in the result of `rt_sigtimedwait`, if the signal was relayed from home.
    pub fn wait_ended(&self, tid: Pid, pid: Pid, address: u64) -> io::Result<()> {
        if address == 0 || ptrace::registers(tid)?.result() <= 0 {
            return Ok(());
        }

        let mut shown = [0; INFO_BYTES];
        memory::read(tid, address, &mut shown)?;
        let original = self.handle.siginfos.take(pid, &shown);
        original.map_or(Ok(()), |original| memory::write(tid, address, &original))
    }
}
