//! Signals on their way to guests.
//!
//! Signals from home arrive with their siginfo ahead of every reply that home sends later. The link's reader itself makes the signal pending,
//! so it is pending before any later reply reaches the guest. Signals between guests are the node kernel's own, except those that stop,
//! continue or end a process.
//!
//! Signals that the guest ignores are dropped here: the kernel drops them only for untraced processes, and would interrupt calls for them. Where
//! another guest has sent one, the call that it has ended is made again.
//!
//! When a signal reaches a thread that waits in a forwarded call, the tracer checks whether it would interrupt the call. If so, the call is
//! cancelled at home (`Cancel`), and its outcome comes back: a result if there was one, else `EINTR`. The tracer interrupts the thread before
//! the notification is answered with `-ERESTARTSYS`, so the node's kernel runs the handler and restarts or fails the call as natively.
//! Operations on home objects wait in FUSE, where a server may not answer `-ERESTARTSYS`: it answers `-EINTR`, which the tracer turns into
//! `-ERESTARTSYS` at the stop that the signal causes anyway.
//!
//! The kernel tells nobody when a timer of the guest's own becomes pending for a thread that waits in a notification. Threads that wait at home
//! while their process has an armed timer, or has been signalled by another guest, are checked every few milliseconds.
//!
//! A signal can arrive before the guest it is for, because the deputy exists first. The tracer keeps such signals, holds and ends for a child
//! that the node's kernel is still making.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use afield_abi::syscalls::{self, Restart, nr};
use tracing::debug;

use super::{EARLY_SIGNALS_MAX, Handle, Order, Resume, Tracer, Within, siginfo};
use crate::sys::memory;
use crate::sys::ptrace::{self, Registers};
use crate::sys::signals::{self, State, bit};
use afield_guests::descriptors::{Call, call_now, look_up};
use afield_mount::session;

/// How often threads that wait at home are looked at while their process has a timer of its own armed: the kernel tells
/// nobody when the timer's signal becomes pending for a thread that waits in a notification.
const TIMER_POLL: Duration = Duration::from_millis(5);

const ERESTARTSYS: i64 = 512;
const ERESTARTNOINTR: i64 = 513;

impl Handle {
    /// A signal arrived at the deputy. Runs on the link's reader, so that the signal is pending before any reply that home
    /// sent after it is given to the guest. `is_new`: whether the guest has not had it already.
    pub fn deliver(&self, pid: u32, siginfo: &[u8; 128], is_new: impl FnOnce() -> bool) {
        if self.make_pending(pid, siginfo, is_new) {
            self.report_pending(pid, siginfo);
        }
    }

    /// False if the signal is dropped, or has to wait for its guest.
    fn make_pending(&self, pid: u32, siginfo: &[u8; 128], is_new: impl FnOnce() -> bool) -> bool {
        let signal = i32::from_ne_bytes([siginfo[0], siginfo[1], siginfo[2], siginfo[3]]);
        if !(1..=64).contains(&signal) || signal == libc::SIGKILL || signal == libc::SIGSTOP {
            return false;
        }
        let leader = match self.mount.guests.lock().process(pid) {
            Some(process) if process.executed => process.leader,
            // Not yet there, or not yet a guest; or gone, as the tracer knows.
            _ => {
                let info = Box::new(*siginfo);
                self.give(Order::EarlySignal { pid, info });
                return false;
            }
        };
        !is_dropped(leader, signal) && is_new() && self.queue((pid, leader), siginfo)
    }

    /// Notes a siginfo that a guest has supplied. One that names no sender would otherwise be discarded as the node's own.
    pub fn expect_signal(&self, pid: u32, info: &[u8; 128]) {
        if siginfo::is_from_outside(info) {
            self.siginfos.keep(pid, info[0].into(), info);
        }
    }

    /// Sends a guest a signal as home would.
    pub fn signal(&self, pid: u32, siginfo: &[u8; 128]) {
        let leader = self.mount.guests.leader_of(pid);
        if let Some(leader) = leader
            && !is_dropped(leader, siginfo[0].into())
            && self.queue((pid, leader), siginfo)
        {
            self.report_pending(pid, siginfo);
        }
    }

    fn report_pending(&self, pid: u32, siginfo: &[u8; 128]) {
        let info = Box::new(*siginfo);
        self.give(Order::Signalled { pid, info });
    }

    fn queue(&self, (pid, leader): (u32, i32), siginfo: &[u8; 128]) -> bool {
        let signal = siginfo[0].into();
        let value = self.siginfos.keep(pid, signal, siginfo);
        let mark = signals::queued_info(signal, value);
        let code = i32::from_ne_bytes([siginfo[8], siginfo[9], siginfo[10], siginfo[11]]);
        // At home the process's only thread that can be signalled by itself stands for the first one here.
        let sent = match code {
            libc::SI_TKILL => signals::queue_to_thread(leader, leader, signal, &mark),
            _ => signals::queue(leader, signal, &mark),
        };
        // The kernel has no room for siginfos: it has some for the signal alone.
        sent.or_else(|_| signals::kill(leader, signal))
            .inspect_err(|error| debug!("signal {signal} to {pid}: {error}"))
            .is_ok()
    }
}

/// Whether the kernel would drop a signal at once, which it does not where somebody traces: there the signal would end calls
/// that nothing natively ends.
fn is_dropped(leader: i32, signal: i32) -> bool {
    // These also take back those of the other kind that are pending.
    if signal == libc::SIGCONT || bit(signal) & signals::STOPS != 0 {
        return false;
    }
    let drops = || State::of(leader).is_ok_and(|state| state.drops(signal));
    // What it waits for is blocked but while it waits.
    drops() && !awaits_signals(leader) && drops() && !awaits_signals(leader)
}

/// How long a look at what a process does may take.
const LOOK_MAX: Duration = Duration::from_millis(20);

/// Most threads that read it. All but one are blocked by an `execve`, and end after it.
const LOOKERS_MAX: usize = 5;

/// A process to look at, and whom to tell whether it waits for signals.
type Look = (i32, Sender<bool>);

static LOOKER: Mutex<Option<Sender<Look>>> = Mutex::new(None);
static LOOKERS: AtomicUsize = AtomicUsize::new(0);

/// Whether a process waits for signals (`sigwait`). `/proc/PID/syscall` cannot be read while the process is in `execve`, and `execve` closes files, which may
/// wait for an answer from home that the caller has to deliver. So another thread reads it, within a time limit: a process for which that is too short is in
/// `execve`, and waits for no signal.
fn awaits_signals(leader: i32) -> bool {
    let mut looker = LOOKER.lock().unwrap_or_else(PoisonError::into_inner);
    if looker.is_none() {
        *looker = start_looker();
    }
    let (tell, told) = channel();
    let asked = looker
        .as_ref()
        .is_some_and(|looker| looker.send((leader, tell)).is_ok());
    let waits = told.recv_timeout(LOOK_MAX);
    if asked && waits.is_err() {
        *looker = None;
    }
    waits.unwrap_or(false)
}

fn start_looker() -> Option<Sender<Look>> {
    if LOOKERS.load(Ordering::Relaxed) >= LOOKERS_MAX {
        return None;
    }
    let (sender, looks) = channel::<Look>();
    let look = move || {
        for (leader, tell) in looks {
            let waits = match call_now(leader) {
                Call::Waits(Some(call)) => call.number as i64 == libc::SYS_rt_sigtimedwait,
                _ => false,
            };
            // Whoever has asked may have given up.
            let _ = tell.send(waits);
        }
        LOOKERS.fetch_sub(1, Ordering::Relaxed);
    };
    LOOKERS.fetch_add(1, Ordering::Relaxed);
    match session::start("looks", look) {
        Ok(()) => Some(sender),
        Err(error) => {
            LOOKERS.fetch_sub(1, Ordering::Relaxed);
            debug!("thread: {error}");
            None
        }
    }
}

/// A signal that comes before the door has received a notification ends the call with `-ERESTARTSYS`, whatever call it is. One that no signal interrupts natively is
/// made again after the handler.
fn call_again(tid: i32) {
    let changed = ptrace::registers(tid).and_then(|mut registers| {
        if registers.rax as i64 == -ERESTARTSYS && registers.orig_rax as i64 >= 0 && !may_end(tid, &registers)
        {
            registers.rax = -ERESTARTNOINTR as u64;
            ptrace::set_registers(tid, &registers)?;
        }
        Ok(())
    });
    if let Err(error) = changed {
        debug!("registers of {tid}: {error}");
    }
}

/// Whether a handler natively ends the call that a thread is in: one that waits, unless its socket says that it must not.
fn may_end(tid: i32, registers: &Registers) -> bool {
    let Registers {
        rdi,
        rsi,
        rdx,
        r10,
        r8,
        r9,
        ..
    } = *registers;
    let number = registers.orig_rax as u32;
    let restart = syscalls::row(number).map(|row| row.restart(&[rdi, rsi, rdx, r10, r8, r9]));
    let is_impatient = |number| {
        look_up(tid, number).is_some_and(|descriptor| descriptor.flags as i32 & libc::O_NONBLOCK != 0)
    };
    match number {
        _ if matches!(restart, None | Some(Restart::Always)) => false,
        nr::CONNECT
        | nr::ACCEPT
        | nr::ACCEPT4
        | nr::SENDTO
        | nr::SENDMSG
        | nr::SENDMMSG
        | nr::RECVFROM
        | nr::RECVMSG
        | nr::RECVMMSG => !is_impatient(rdi as u32),
        _ => true,
    }
}

impl Tracer {
    /// Delivers a signal that the tracer has kept, and notes it at once. An order would queue behind home's answer to a later fork of the guest,
    /// and that child would miss a signal to its group.
    pub(super) fn deliver(&mut self, pid: u32, siginfo: &[u8; 128]) {
        let is_new = || self.session.hear_signal(pid, siginfo);
        if self.handle.make_pending(pid, siginfo, is_new) {
            self.signalled(pid, siginfo);
        }
    }

    /// A signal from home is pending for a guest.
    pub(super) fn signalled(&mut self, pid: u32, siginfo: &[u8; 128]) {
        let signal = i32::from_ne_bytes([siginfo[0], siginfo[1], siginfo[2], siginfo[3]]);
        self.lately.note(pid, siginfo, Instant::now());
        self.interrupt_waiting(pid, signal);
    }

    /// A signal came before the guest executed its program, or was there at all.
    pub(super) fn early_signal(&mut self, pid: u32, siginfo: &[u8; 128]) {
        let waiting = match self.processes.get_mut(&pid) {
            Some(process) if !process.executed => process,
            Some(_) => return self.deliver(pid, siginfo),
            None => match self.unborn.get_mut(&pid) {
                Some(process) => process,
                None => return,
            },
        };
        if waiting.early_signals.len() < EARLY_SIGNALS_MAX {
            waiting.early_signals.push(*siginfo);
        }
    }

    /// Interrupts the forwarded call of the thread that the kernel gives a new signal to, if that thread waits in one.
    pub(super) fn interrupt_waiting(&mut self, pid: u32, signal: i32) {
        let threads: Vec<(i32, Option<u64>)> = {
            let register = self.mount.guests.lock();
            let Some(process) = register.process(pid) else {
                return;
            };
            let threads = process.threads.iter();
            threads
                .filter_map(|tid| register.thread(*tid).map(|thread| (*tid, thread.call)))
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
                self.session.cancel_call(call);
            }
            // A thread that does not wait at home takes the signal by itself.
            return;
        }
    }

    /// Interrupts a thread's forwarded call if a signal is pending for it.
    pub(super) fn look_for_interruption(&mut self, tid: i32) {
        let call = self
            .mount
            .guests
            .lock()
            .thread(tid)
            .and_then(|thread| thread.call);
        let Some(call) = call else { return };
        if State::of(tid).is_ok_and(|state| state.interrupting(state.pending) != 0) {
            self.session.cancel_call(call);
        }
    }

    /// How long the tracer may sleep.
    pub(super) fn poll_interval(&self) -> Option<Duration> {
        let frozen = self.frozen.then_some(super::hold::FROZEN_LOOK);
        let timer = (!self.session.threads_under_timer().is_empty()).then_some(TIMER_POLL);
        let still = (self.awaits_stillness() || self.awaits_attached()).then_some(super::quiesce::STILL_LOOK);
        frozen.into_iter().chain(timer).chain(still).min()
    }

    /// Looks at threads whose call a timer of their own process may have to interrupt.
    pub(super) fn check_timers(&mut self) {
        for tid in self.session.threads_under_timer() {
            self.look_for_interruption(tid);
        }
    }

    /// A signal is about to be delivered.
    pub(super) fn signal_stop(&mut self, tid: i32, signal: i32) {
        self.end_rest(tid);
        self.correct_result(tid);
        self.end_opening(tid);
        let Some(thread) = self.threads.get(&tid) else {
            return;
        };
        let pid = thread.pid;
        if self.is_nodes_own(tid, pid, signal) {
            self.disturb(tid);
            return self.go_on(tid, Resume::Run(0));
        }
        if bit(signal) & signals::STOPS != 0 && self.stops_by_default(tid, signal) {
            self.hold(pid);
            self.tell(self.mount.home.stop(pid, signal as u32));
            return self.go_on(tid, Resume::Run(0));
        }
        if signal == libc::SIGILL && self.intercept_sigill(tid, pid) {
            return;
        }
        self.give_true_info(tid, pid);
        if signal != libc::SIGCONT && State::of(tid).is_ok_and(|state| state.drops(signal)) {
            // Another guest has sent what nobody hears. The kernel stops the thread for it only because it is traced.
            self.disturb(tid);
            return self.go_on(tid, Resume::Run(0));
        }
        call_again(tid);
        if !self.dies_at_home(tid, pid, signal) {
            self.go_on(tid, Resume::Run(signal));
        }
    }

    /// Whether a signal is one of the node's own processes: a batch system or service manager that ends a node signals its guests as well, which are to move away.
    fn is_nodes_own(&self, tid: i32, pid: u32, signal: i32) -> bool {
        if !ptrace::signal_info(tid).is_ok_and(|shown| siginfo::is_from_outside(&shown)) {
            return false;
        }
        let Some(truth) = self.handle.siginfos.take_unmarked(pid, signal) else {
            return true;
        };
        if let Err(error) = ptrace::set_signal_info(tid, &truth) {
            debug!("siginfo of {tid}: {error}");
        }
        false
    }

    fn stops_by_default(&self, tid: i32, signal: i32) -> bool {
        signal == libc::SIGSTOP || State::of(tid).is_ok_and(|state| state.is_default(signal))
    }

    /// Replaces the siginfo of a signal that stands for one from home.
    fn give_true_info(&mut self, tid: i32, pid: u32) {
        let Ok(shown) = ptrace::signal_info(tid) else {
            return;
        };
        if let Some(truth) = self.handle.siginfos.take(pid, &shown)
            && let Err(error) = ptrace::set_signal_info(tid, &truth)
        {
            debug!("siginfo of {tid}: {error}");
        }
    }

    /// A thread is about to wait for a signal: what it gets has to be looked at.
    pub(super) fn signal_wait(&mut self, tid: i32, place: u64) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.within = Some(Within::SignalWait(place));
        }
        self.go_on(tid, Resume::ToCallEnd);
    }

    /// The wait has ended.
    pub(super) fn signal_wait_ended(&mut self, tid: i32, pid: u32, place: u64) {
        let mut shown = [0; 128];
        let signalled = ptrace::registers(tid).is_ok_and(|registers| registers.rax as i64 > 0);
        if !signalled || place == 0 || memory::read(tid, place, &mut shown).is_err() {
            return;
        }
        if let Some(truth) = self.handle.siginfos.take(pid, &shown)
            && let Err(error) = memory::write(tid, place, &truth)
        {
            debug!("siginfo of {tid}: {error}");
        }
    }

    /// Turns the `EINTR` that the file door had to give into the restart that the call would have had.
    pub(super) fn restart_if_interrupted(&mut self, tid: i32) {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        if !std::mem::take(&mut thread.restart) {
            return;
        }
        let result = ptrace::registers(tid).and_then(|mut registers| {
            if registers.rax as i64 == -i64::from(libc::EINTR) && registers.orig_rax as i64 >= 0 {
                registers.rax = -ERESTARTSYS as u64;
                ptrace::set_registers(tid, &registers)?;
            }
            Ok(())
        });
        if let Err(error) = result {
            debug!("registers of {tid}: {error}");
        }
    }
}
