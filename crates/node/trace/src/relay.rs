//! Makes signals from home pending for guests. Unlike their delivery, this needs no ptrace and runs on any thread.

use afield_guests::GuestThread;
use afield_guests::Guests;
use afield_guests::sys::signals::{self, INFO_BYTES, State, bit};
use afield_linux::Pid;
use tracing::debug;

use crate::{Handle, Order, siginfo};

impl Handle {
    /// Relays to guest `pid` a signal that its deputy received. The signal is dropped as a duplicate if
    /// `is_new` returns false.
    ///
    /// Runs on the thread that reads home's messages. The signal is therefore pending before any later system
    /// call result reaches the guest.
    pub fn deliver(&self, pid: Pid, siginfo: &[u8; INFO_BYTES], is_new: impl FnOnce() -> bool) {
        if self.make_pending(pid, siginfo, is_new) {
            self.report_pending(pid, siginfo);
        }
    }

    /// Makes a signal relayed from home pending for guest `pid`. Returns false if the signal was instead
    /// dropped, or deferred until the guest has started.
    pub(crate) fn make_pending(
        &self,
        pid: Pid,
        siginfo: &[u8; INFO_BYTES],
        is_new: impl FnOnce() -> bool,
    ) -> bool {
        let signal = i32::from_ne_bytes([siginfo[0], siginfo[1], siginfo[2], siginfo[3]]);
        if !(1..=64).contains(&signal) || signal == libc::SIGKILL || signal == libc::SIGSTOP {
            return false;
        }

        let leader = match self.context.guests.lock().process(pid) {
            Some(process) if process.executed || process.awaits_commit => process.leader,
            // The guest does not exist yet, has not started, or has exited; the tracer knows which.
            _ => {
                let info = Box::new(*siginfo);
                self.send(Order::EarlySignal { pid, info });
                return false;
            }
        };
        !is_dropped(&self.context.guests, leader, signal)
            && is_new()
            && self.queue(GuestThread { tid: leader, pid }, siginfo)
    }

    /// Lets the signal described by `info` reach guest `pid` even if it has no sender pid.
    ///
    /// The node normally discards such signals, assuming that they come from outside the guests' sandbox. But
    /// the sender can also be missing if a guest queued the signal, or if the signal was pending during a
    /// migration.
    pub fn expect_signal(&self, pid: Pid, info: &[u8; INFO_BYTES]) {
        if siginfo::is_from_outside(info) {
            self.siginfos.store(pid, info[0].into(), info);
        }
    }

    /// Sends a guest a signal as if it came from home.
    pub fn signal(&self, pid: Pid, siginfo: &[u8; INFO_BYTES]) {
        let leader = self.context.guests.leader_of(pid);
        if let Some(leader) = leader
            && !is_dropped(&self.context.guests, leader, siginfo[0].into())
            && self.queue(GuestThread { tid: leader, pid }, siginfo)
        {
            self.report_pending(pid, siginfo);
        }
    }

    fn report_pending(&self, pid: Pid, siginfo: &[u8; INFO_BYTES]) {
        let info = Box::new(*siginfo);
        self.send(Order::Signalled { pid, info });
    }

    fn queue(&self, GuestThread { tid: leader, pid }: GuestThread, siginfo: &[u8; INFO_BYTES]) -> bool {
        let signal = siginfo[0].into();
        let value = self.siginfos.store(pid, signal, siginfo);
        let mark = signals::queued_info(signal, value);
        let code = i32::from_ne_bytes([siginfo[8], siginfo[9], siginfo[10], siginfo[11]]);
        // The deputy's only addressable thread corresponds to the guest's main thread.
        let sent = match code {
            libc::SI_TKILL => signals::queue_to_thread(leader, leader, signal, &mark),
            _ => signals::queue(leader, signal, &mark),
        };

        // If the siginfo queue is full, the bare signal can still be sent.
        sent.or_else(|_| signals::kill(leader, signal))
            .inspect_err(|error| debug!("signal {signal} to {pid}: {error}"))
            .is_ok()
    }
}

/// Returns whether the kernel would discard `signal` at once if process `leader` were not traced. Such a
/// signal must not be sent, because under ptrace it would interrupt system calls.
fn is_dropped(guests: &Guests, leader: Pid, signal: i32) -> bool {
    // `SIGCONT` and stop signals also discard each other when pending, even if ignored.
    if signal == libc::SIGCONT || bit(signal) & signals::STOPS != 0 {
        return false;
    }

    // `sigtimedwait` unblocks the awaited signals while it waits, so the mask counts only outside that call.
    let waits = || {
        guests
            .lock()
            .thread(leader)
            .map_or(0, |thread| thread.signal_waits)
    };
    let before = waits();
    before.is_multiple_of(2) && State::of(leader).is_ok_and(|state| state.drops(signal)) && waits() == before
}
