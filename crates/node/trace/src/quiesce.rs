//! Quiesces guests while their descriptors are replaced, and injects calls into their threads.
//!
//! The kernel installs a descriptor only in a process that has a thread blocked on a seccomp notification.
//! One thread of each guest therefore makes an injected call (`TAKE_DESCRIPTORS`), which is answered once the
//! descriptors are installed. The thread's state is then restored.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::syscalls::TAKE_DESCRIPTORS;
use afield_guests::sys::memory;
use afield_linux::arch::{Call, nr};
use afield_linux::inject::Detour;
use afield_linux::{Pid, ptrace};
use tracing::warn;

use crate::injection::{Injection, Purpose, Script};
use crate::tracees::{Thread, Tracees, has_ended};
use crate::{Handle, OnInjected, Supervisor, log_failure};

/// Polling interval while waiting for guests' threads to stop or block. No event reports that a thread has
/// blocked in a call forwarded to home.
pub(crate) const QUIESCE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A callback that runs on a worker thread when an attempt to pause a set of guests ends.
///
/// The argument is `true` if all their threads are stopped or blocked. It is `false` if the guest thread that
/// needed the pause has exited. In that case the other threads may still be running.
pub type OnQuiesced = Box<dyn FnOnce(bool) + Send>;

/// A request to stop all threads of some guests, pending until they have stopped.
struct QuiesceRequest {
    /// The guest thread, if any, whose system call made it necessary to pause guests. That thread is already
    /// blocked in its call, so it need not be stopped.
    sender: Option<Pid>,
    /// The earliest time at which the guests may be reported as stopped. The delay gives their threads time
    /// to reach a ptrace stop. Without it, a thread still on its way to the stop could be counted as stopped.
    from: Option<Instant>,
    then: OnQuiesced,
}

/// A system call to inject into a guest thread.
#[derive(Debug)]
pub struct InjectedCall {
    call: Call,
    /// The struct, if any, that the injected system call's fourth argument points to. The struct is copied
    /// into guest memory before the call.
    data: Option<[u8; DATA_BYTES]>,
}

/// Size of an injected call's memory argument, which is a `struct epoll_event`.
const DATA_BYTES: usize = size_of::<libc::epoll_event>();

impl InjectedCall {
    /// Creates a call to the fake system call number `TAKE_DESCRIPTORS`. A guest thread that makes this call
    /// blocks in a seccomp notification, which lets afield install descriptors in the guest.
    pub fn take() -> Self {
        Self {
            call: Call::new(TAKE_DESCRIPTORS, []),
            data: None,
        }
    }

    /// Creates an `epoll_ctl` call that adds descriptor `number` to `epoll`.
    pub fn watch(epoll: u32, number: u32, events: u32, data: u64) -> Self {
        let mut event = [0; DATA_BYTES];
        event[..4].copy_from_slice(&events.to_ne_bytes());
        event[std::mem::offset_of!(libc::epoll_event, u64)..].copy_from_slice(&data.to_ne_bytes());
        Self {
            call: Call::new(
                nr::EPOLL_CTL,
                [epoll.into(), libc::EPOLL_CTL_ADD as u64, number.into()],
            ),
            data: Some(event),
        }
    }

    /// Creates an `mmap` call that replaces an address range with a shared mapping of a file.
    pub fn map(start: u64, length: u64, protection: u32, number: u32, offset: u64) -> Self {
        let flags = (libc::MAP_SHARED | libc::MAP_FIXED) as u64;
        Self {
            call: Call::new(
                nr::MMAP,
                [start, length, protection.into(), flags, number.into(), offset],
            ),
            data: None,
        }
    }
}

/// The calls that a quiesced thread has yet to execute.
#[derive(Debug)]
struct Requested {
    calls: VecDeque<InjectedCall>,
    /// The memory below the stack that the current call's struct argument has replaced.
    saved: Option<[u8; DATA_BYTES]>,
}

impl Script for Requested {
    fn next(&mut self, detour: &mut Detour, result: Option<i64>) -> io::Result<Option<Call>> {
        let (tid, scratch) = (detour.tid, detour.registers.below_stack(DATA_BYTES));
        if let Some(error @ ..0) = result {
            warn!("a call injected into {tid}: errno {}", -error);
        }
        if let Some(saved) = self.saved.take() {
            memory::write(tid, scratch, &saved)?;
        }

        let Some(InjectedCall { mut call, data }) = self.calls.pop_front() else {
            return Ok(None);
        };
        if let Some(data) = data {
            memory::read(tid, scratch, self.saved.insert([0; DATA_BYTES]))?;
            memory::write(tid, scratch, &data)?;
            call.arguments[3] = scratch;
        }
        Ok(Some(call))
    }
}

/// Serves other threads' requests to stop guests and to inject calls into them.
pub(crate) struct Quiescence {
    handle: Arc<Handle>,
    supervisor: Arc<dyn Supervisor>,
    request: Option<QuiesceRequest>,
}

impl Quiescence {
    pub fn new(handle: Arc<Handle>, supervisor: Arc<dyn Supervisor>) -> Self {
        Self {
            handle,
            supervisor,
            request: None,
        }
    }

    /// Arranges for `then` to run once all quiesced guests have stopped. See [`crate::Order::Quiesce`].
    pub fn wait(&mut self, sender: Option<Pid>, later: bool, then: OnQuiesced) {
        let from = later.then(|| Instant::now() + QUIESCE_POLL_INTERVAL);
        self.request = Some(QuiesceRequest { sender, from, then });
    }

    /// Resumes the quiesced guests.
    pub fn end(&mut self, tracees: &mut Tracees) {
        self.request = None;
        tracees.end_quiesce();
    }

    pub fn poll_interval(&self) -> Option<Duration> {
        self.request.as_ref().map(|_| QUIESCE_POLL_INTERVAL)
    }

    /// Completes the pending request if all threads are stopped or blocked, or if its sender has exited.
    pub fn poll(&mut self, tracees: &Tracees) {
        let is_due = |request: &&QuiesceRequest| request.from.is_none_or(|from| Instant::now() >= from);
        let Some(request) = self.request.as_ref().filter(is_due) else {
            return;
        };
        let sender = request.sender.and_then(|sender| tracees.thread(sender));
        let is_needed = request.sender.is_none() || sender.is_some();

        let is_stopped = |(&tid, thread): (&Pid, &Thread)| {
            thread.is_parked()
                || sender.is_some_and(|sender| thread.waits_for(sender.pid))
                || self.supervisor.waits(tid)
                || has_ended(tid)
        };
        if is_needed && !tracees.quiesced_threads().all(is_stopped) {
            return;
        }

        if let Some(QuiesceRequest { then, .. }) = self.request.take() {
            self.handle.context.with_memory(Box::new(move || then(is_needed)));
        }
    }

    /// Makes one thread of each given guest execute that guest's calls. The guests must already be stopped.
    pub fn inject(&self, tracees: &mut Tracees, calls: Vec<(Pid, Vec<InjectedCall>)>, then: OnInjected) {
        let (tids, calls): (Vec<_>, Vec<_>) = calls
            .into_iter()
            .filter_map(|(pid, calls)| Some((choose_thread(tracees, pid)?, VecDeque::from(calls))))
            .unzip();
        self.handle.expect(&tids, then);

        for (tid, calls) in tids.into_iter().zip(calls) {
            let script = Requested { calls, saved: None };
            match Detour::anywhere(tid, memory::read).and_then(Detour::without_signals) {
                Ok(detour) => tracees.inject(Injection::new(Purpose::Request, detour, script)),
                Err(error) => {
                    log_failure(tid, "preparing injected calls", Err(error));
                    self.handle.stop_expecting(tid);
                }
            }
        }
    }
}

/// Picks a thread of guest `pid` that can execute injected calls.
fn choose_thread(tracees: &Tracees, pid: Pid) -> Option<Pid> {
    if tracees.process(pid)?.life.is_moving() {
        return None;
    }

    // Prefer threads stopped in a system call, which cannot be inside a restartable sequence.
    let is_in_call = |tid| ptrace::registers(tid).is_ok_and(|registers| registers.system_call().is_some());
    tracees
        .threads_of(pid)
        .filter(|(tid, thread)| thread.is_at_safe_point() && tracees.allows_injection(*tid))
        .map(|(tid, _)| tid)
        .min_by_key(|&tid| !is_in_call(tid))
}
