//! Tracks the system calls that have been forwarded to home and await a reply.
//!
//! A signal must interrupt such a call. However, a signal from a guest's own timer does not wake a thread
//! that is blocked on a seccomp notification. So if a guest has a timer, the node periodically checks its
//! blocked threads for pending signals.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use afield_abi::syscalls::{Restart, nr};
use afield_context::Context;
use afield_context::facts::CacheEffect;
use afield_context::threads::Queue;
use afield_guests::sys::seccomp::Listener;
use afield_guests::sys::signals::State;
use afield_link::frame::FILE_ID;
use afield_link::wire::HandleOp;
use afield_linux::{Errno, Pid};
use afield_proxies::{Operation, Proxies};
use afield_sync::{Mutex, MutexGuard, rank};
use afield_trace::{Handle, Order};
use afield_tree::Tree;
use tracing::debug;

use crate::installer::{Installer, NewDescriptor};
use crate::process_tree::SharedProcessTree;
use crate::{FuseActions, LowerParts, signal_checks, waits};

/// Work that accesses guest memory, and therefore runs on the thread dedicated to that.
pub type MemoryTask = Box<dyn FnOnce(&Arc<Calls>) + Send>;

/// The calls in which guests are blocked, and the means to send, interrupt and answer them.
#[derive(Debug)]
pub struct Calls {
    pub context: Arc<Context>,
    pub tree: Arc<Tree>,
    pub proxies: Arc<Proxies>,
    pub(crate) fuse: Arc<dyn FuseActions>,
    pub tracer: Arc<Handle>,
    /// Installs the descriptors that calls return.
    pub installer: Arc<Installer>,
    /// Parents and children, with the wait calls that block on the node.
    pub families: SharedProcessTree,
    /// Task queue of the thread that accesses guest memory.
    memory: Queue<MemoryTask>,
    /// The system calls that await home's reply. The key is the id that the reply will carry.
    calls: Mutex<HashMap<u64, Call>, rank::ForwardedCalls>,
    /// The id most recently given to a forwarded call, by which home's reply is matched to it.
    last_id: AtomicU64,
    /// Set once any guest has armed a timer.
    pub(crate) timers: AtomicBool,
    /// The threads whose access to a semaphore awaits home's reply, by the same kind of id as `calls`.
    pub(crate) accesses: Mutex<HashMap<u64, Pid>>,
}

/// A forwarded call that awaits its reply.
#[derive(Debug)]
pub struct Call {
    /// Home pid of the caller's process.
    pub pid: Pid,
    /// The thread blocked in the call.
    pub tid: Pid,
    /// The seccomp listener through which the call is answered.
    pub listener: Arc<Listener>,
    /// The seccomp notification id.
    pub notification: u64,
    /// Guest buffers that the reply fills, as address and length.
    pub outputs: Vec<(u64, usize)>,
    /// Indices into `outputs` of a variable-length buffer and of the `int` that holds its actual length.
    pub sized_output: Option<(usize, usize)>,
    /// The system call number.
    pub number: u32,
    /// The action to take when home replies.
    pub then: ReplyAction,
    /// Restart behaviour if the call is interrupted at home.
    pub restart: Restart,
    /// Whether cancellation of the call has been requested.
    pub cancelled: bool,
    /// Handle of the file or socket at home that the call operates on, if any.
    pub object: Option<u64>,
    /// How home's reply to this call affects the node's cached results of system calls such as `getpgrp` and
    /// `uname`.
    pub cache_effect: CacheEffect,
}

impl Call {
    /// Returns whether this call is a `sendmsg` or `sendmmsg` on a socket that exists only on the node. The
    /// node's kernel executes such a call, even if afield consults home first.
    fn sends_locally(&self) -> bool {
        self.object.is_none() && matches!(self.number, nr::SENDMSG | nr::SENDMMSG)
    }
}

/// A call that could not be sent to home.
#[derive(Debug)]
pub struct Unsent {
    /// The errno that explains why the system call could not be sent to home.
    pub errno: Errno,
    /// The system call that could not be sent to home. `None` if another thread has already taken the call
    /// from the table of pending calls.
    pub call: Option<Box<Call>>,
}

/// The action to take when home replies to a call.
pub enum ReplyAction {
    /// Return home's result to the guest.
    Answer,
    /// If the system call succeeded at home, let the node's kernel execute it too.
    Execute,
    /// If the forwarded system call succeeded at home, install this new descriptor in the guest.
    Install(NewDescriptor),
    /// Pass home's reply to this callback, which must complete the guest's system call.
    Continue(Continuation),
}

/// A callback that processes home's reply on the thread dedicated to guest memory access. It is responsible
/// for answering the call.
pub type Continuation = Box<dyn FnOnce(&Arc<Calls>, Call, Reply) + Send>;

/// Home's reply to a forwarded system call or file operation.
#[derive(Debug)]
pub struct Reply {
    /// The return value or a negated errno.
    pub result: i64,
    /// Flags from [`afield_link::wire::reply_flags`] that accompany the result, for example to say that
    /// home's kernel raised `SIGPIPE`.
    pub notes: u32,
    /// The reply's payload.
    pub data: Vec<u8>,
}

impl From<i64> for Reply {
    fn from(result: i64) -> Self {
        Self {
            result,
            notes: 0,
            data: Vec::new(),
        }
    }
}

impl std::fmt::Debug for ReplyAction {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Answer => "Answer",
            Self::Execute => "Execute",
            Self::Install(..) => "Install",
            Self::Continue(_) => "Continue",
        })
    }
}

impl Calls {
    pub(crate) fn new(parts: &LowerParts, installer: &Arc<Installer>, memory: Queue<MemoryTask>) -> Self {
        Self {
            context: Arc::clone(&parts.context),
            tree: Arc::clone(&parts.tree),
            proxies: Arc::clone(&parts.proxies),
            fuse: Arc::clone(&parts.fuse),
            tracer: Arc::clone(&parts.tracer),
            installer: Arc::clone(installer),
            families: SharedProcessTree::default(),
            memory,
            calls: Mutex::default(),
            last_id: AtomicU64::new(0),
            timers: AtomicBool::new(false),
            accesses: Mutex::default(),
        }
    }

    /// Queues a task for the thread that accesses guest memory.
    pub fn with_memory(&self, task: MemoryTask) {
        self.memory.send(task);
    }

    /// Sends `operation` to the deputy of guest `pid`. The reply will carry `id`.
    pub(crate) fn send_operation(&self, pid: Pid, id: u64, operation: Operation<'_>) -> Result<(), Errno> {
        // The deputy opens the file at home, which must have its data by then.
        if operation.op == HandleOp::Open {
            self.fuse.spill(operation.handle)?;
        }
        operation.send(&self.proxies, pid, id)
    }

    pub(crate) fn new_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    fn calls(&self) -> MutexGuard<'_, HashMap<u64, Call>> {
        self.calls.lock()
    }

    /// Records a guest's system call as awaiting home's reply, then calls `send` with a new frame id to send
    /// it. `waits` is true if the system call may block at home, so that signals must be able to interrupt
    /// it.
    ///
    /// # Errors
    /// If `send` fails, removes the record and returns it with the errno.
    pub fn begin(
        &self,
        call: Call,
        waits: bool,
        send: impl FnOnce(u64) -> Result<(), Errno>,
    ) -> Result<(), Unsent> {
        let (pid, tid) = (call.pid, call.tid);
        let id = self.new_id();
        debug_assert_eq!(id & FILE_ID, 0, "its reply would go to the proxies");
        self.calls().insert(id, call);
        if waits && let Some(thread) = self.context.guests.lock().thread_mut(tid) {
            thread.call = Some(id);
        }
        send(id).map_err(|errno| Unsent {
            errno,
            call: self.take_call(id).map(Box::new),
        })?;
        if waits {
            self.cancel_if_wanted(id);
        }
        if waits && self.has_timer(pid) {
            // The tracer must now poll this thread for timer signals.
            self.tracer.send(Order::CheckSignals { tid });
        }
        // A signal that arrived before the call was registered did not interrupt it.
        if waits && !signal_checks::defer(id) {
            self.check_signals(id);
        }
        Ok(())
    }

    /// Returns whether call `id` still awaits its reply.
    pub fn has_call(&self, id: u64) -> bool {
        self.calls().contains_key(&id)
    }

    /// Returns whether call `id` has been interrupted or abandoned.
    pub(crate) fn is_cancelled(&self, id: u64) -> bool {
        self.calls().get(&id).is_none_or(|call| call.cancelled)
    }

    /// Interrupts a call if a signal is pending for its thread.
    pub fn check_signals(&self, id: u64) {
        let tid = self.calls().get(&id).map(|call| call.tid);
        if let Some(tid) = tid
            && State::of(tid).is_ok_and(|state| state.interrupting(state.pending) != 0)
        {
            self.interrupt_call(id);
        }
    }

    /// Returns the thread, listener and notification id of any pending call of process `pid`.
    pub fn waiting_call(&self, pid: Pid) -> Option<(Pid, Arc<Listener>, u64)> {
        let calls = self.calls();
        let call = calls.values().find(|call| call.pid == pid)?;
        Some((call.tid, Arc::clone(&call.listener), call.notification))
    }

    /// Returns true if thread `tid` is blocked in a system call that was forwarded to home.
    ///
    /// Returns false for `sendmsg` and `sendmmsg` on a node-local socket. These calls may consult home first,
    /// but the node's kernel executes them.
    pub fn awaits_home(&self, tid: Pid) -> bool {
        let waits = |call: &Call| call.tid == tid && !call.sends_locally();
        self.calls().values().any(waits)
    }

    /// Removes and returns the pending call with frame id `id`.
    pub fn take_call(&self, id: u64) -> Option<Call> {
        self.calls().remove(&id)
    }

    /// Asks to cancel the forwarded system call `id`, because the guest thread that made it has a pending
    /// signal. The call still gets a reply, which shows whether it was interrupted or completed.
    pub fn interrupt_call(&self, id: u64) {
        let first = match self.calls().get_mut(&id) {
            Some(call) => !std::mem::replace(&mut call.cancelled, true),
            None => false,
        };
        if first {
            self.cancel_if_wanted(id);
        }
    }

    /// Interrupts the forwarded system call `id` if it is marked as cancelled. This check also runs after a
    /// system call is sent to home, because a signal may have arrived before the send.
    pub fn cancel_if_wanted(&self, id: u64) {
        let pid = self
            .calls()
            .get(&id)
            .filter(|call| call.cancelled)
            .map(|call| call.pid);
        match pid {
            // A wait call blocked on the node is unknown to home.
            Some(pid) if self.families.lock().cancel_wait(pid, id) => {
                self.with_memory(Box::new(move |calls| waits::interrupt(calls, id)));
            }
            Some(_) => self.proxies.cancel(id),
            None => {}
        }
    }

    /// Asks the deputy of guest `pid` to close the file or socket `handle`. Used when the guest will never
    /// get a descriptor for that file or socket.
    pub fn close_object(&self, pid: Pid, handle: u64) {
        if let Err(errno) = Operation::for_call(HandleOp::Close, handle).send(&self.proxies, pid, 0) {
            debug!("closing object {handle}: {errno}");
        }
    }

    /// Interrupts all pending forwarded calls of a process.
    pub fn interrupt_calls_of(&self, pid: Pid) {
        self.interrupt_calls(|call| call.pid == pid);
    }

    /// Makes the calls of `listener` that may block in the deputy of `pid` start again. Returns whether any of its calls is left there.
    pub fn restart_calls(&self, pid: Pid, listener: &Arc<Listener>) -> bool {
        let is_wanted = |call: &Call| call.pid == pid && Arc::ptr_eq(&call.listener, listener);
        self.interrupt_calls(|call| is_wanted(call) && call.restart != Restart::Always);
        !self.ids_of_calls(is_wanted).is_empty()
    }

    /// Interrupts the pending calls that match `is_wanted`.
    pub fn interrupt_calls(&self, is_wanted: impl Fn(&Call) -> bool) {
        for id in self.ids_of_calls(|call| is_wanted(call) && !call.cancelled) {
            self.interrupt_call(id);
        }
    }

    /// Returns the ids of the forwarded system calls that await home's reply and satisfy `is_wanted`.
    pub(crate) fn ids_of_calls(&self, is_wanted: impl Fn(&Call) -> bool) -> Vec<u64> {
        let calls = self.calls();
        let wanted = calls.iter().filter(|(_, call)| is_wanted(call));
        wanted.map(|(id, _)| *id).collect()
    }

    /// Records that a process has armed a timer.
    pub fn note_timer(&self, pid: Pid) {
        if let Some(process) = self.context.guests.lock().process_mut(pid) {
            process.timers = true;
        }
        self.timers.store(true, Ordering::Release);
    }

    /// Returns whether a process has ever armed a timer.
    pub fn has_timer(&self, pid: Pid) -> bool {
        self.timers.load(Ordering::Acquire)
            && self
                .context
                .guests
                .lock()
                .process(pid)
                .is_some_and(|process| process.timers)
    }
}
