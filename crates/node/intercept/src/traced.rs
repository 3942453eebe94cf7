//! Implements [`afield_trace::Supervisor`], the callbacks used by the thread that traces guests. They record
//! forks and exits, and cancel forwarded system calls.

use std::sync::atomic::Ordering;

use afield_guests::sys::signals::INFO_BYTES;
use afield_link::wire::Usage;
use afield_linux::Pid;
use afield_trace::{SemaphoreAccess, Supervisor};

use crate::forwarded::ReplyAction;
use crate::{SupervisorState, waits};

impl Supervisor for SupervisorState {
    fn record_signal(&self, pid: Pid, siginfo: &[u8; INFO_BYTES]) -> bool {
        waits::record_signal(&self.calls, pid, siginfo)
    }

    fn kill(&self, pid: Pid) -> bool {
        waits::kill(&self.calls, pid)
    }

    fn record_fork(&self, maker: Pid, pid: Pid, exit_signal: Option<i32>) {
        self.sockets.network.note_fork(maker);
        waits::record_fork(&self.calls, maker, pid, exit_signal);
    }

    fn ended(&self, pid: Pid, status: i32, usage: Usage) {
        waits::ended(&self.calls, pid, status, usage);
    }

    fn forget(&self, pid: Pid) {
        self.calls.families.lock().forget(pid);
    }

    fn waits(&self, tid: Pid) -> bool {
        self.calls.awaits_home(tid) || self.sockets.promotions.is_sender(tid)
    }

    fn access_semaphore(&self, access: SemaphoreAccess) {
        self.calls
            .with_memory(Box::new(move |calls| calls.forward_access(&access)));
    }

    fn cancel_call(&self, id: u64) {
        self.calls.interrupt_call(id);
    }

    fn cancel_call_of(&self, tid: Pid) {
        self.calls.interrupt_calls(|call| call.tid == tid);
    }

    fn abandon_call(&self, id: u64) {
        let Some(call) = self.calls.take_call(id) else {
            return;
        };
        if !self.calls.families.lock().cancel_wait(call.pid, id) {
            self.proxies.cancel(id);
        }
        if let ReplyAction::Install(gift) = call.then {
            // Home may already have created the object.
            self.proxies.handles().forget(gift.handle);
            self.calls.close_object(call.pid, gift.handle);
        }
    }

    fn abandon_calls_of(&self, pid: Pid) {
        for id in self.calls.ids_of_calls(|call| call.pid == pid) {
            self.abandon_call(id);
        }
        self.proxies.end_requests_of(pid);
    }

    fn threads_under_timer(&self) -> Vec<Pid> {
        if !self.calls.timers.load(Ordering::Acquire) {
            return Vec::new();
        }
        let register = self.context.guests.lock();
        let mut threads = Vec::new();
        for pid in register.pids() {
            let Some(process) = register.process(pid).filter(|process| process.timers) else {
                continue;
            };
            let waiting = |tid: &&Pid| register.thread(**tid).is_some_and(|thread| thread.call.is_some());
            threads.extend(process.threads.iter().filter(waiting));
        }
        threads
    }

    fn flush_closes(&self) {
        if let Err(error) = self.fuse.drain_requests() {
            tracing::debug!("the FUSE server: {error}");
        }
    }

    fn call_count(&self) -> usize {
        self.calls.ids_of_calls(|_| true).len()
    }
}
