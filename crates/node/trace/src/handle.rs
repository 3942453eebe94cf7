//! The handle through which other threads send commands to the tracer. The tracer is the thread that ptraces
//! guests.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use afield_context::Context;
use afield_context::tracer::{Correction, TracerCommand, TracerQueue};
use afield_link::migration::Refusal;
use afield_linux::Pid;
use afield_sync::Mutex;
use afield_sync::mpsc::channel;
use afield_tree::Tree;

use super::Tracer;
use super::orders::{Order, Orders, Task};
use super::siginfo::SignalInfos;
use super::starts::StartWaiter;
use crate::injected::PendingInjections;
use crate::members::MemberStops;

/// Timeout for a synchronous request to the node's ptrace thread, which may be busy.
const TRACER_TIME_MAX: Duration = Duration::from_mins(1);

/// State shared between the thread that traces guests and the threads that send it commands.
#[derive(Debug)]
pub struct Handle {
    pub(super) context: Arc<Context>,
    pub(super) orders: Orders,
    /// The original siginfos of signals from home that are pending for guests. They are stored here because
    /// the node's kernel does not allow forging a signal's sender.
    pub(super) siginfos: SignalInfos,
    /// The guest threads that are expected to block in an injected system call, if any. The node injects
    /// these calls with ptrace, because seccomp can install a descriptor only during an intercepted call.
    pub(super) injections: Mutex<Option<PendingInjections>>,
    /// The pending requests to start guests, by pid. Each is answered once its guest has started or failed to
    /// start.
    pub(super) starting: Mutex<HashMap<Pid, StartWaiter>>,
    /// The number of [`Order::Hold`] commands that the tracer has yet to execute.
    pub(super) holds_queued: AtomicUsize,
    pub(super) members: Arc<MemberStops>,
}

impl Handle {
    /// Creates a handle that sends commands through `orders` to the thread that traces guests.
    pub fn new(context: Arc<Context>, tree: Arc<Tree>, orders: Orders) -> Self {
        Self {
            members: MemberStops::new(&context, tree),
            context,
            orders,
            siginfos: SignalInfos::default(),
            injections: Mutex::default(),
            starting: Mutex::default(),
            holds_queued: AtomicUsize::new(0),
        }
    }

    /// Queues a command for the tracer.
    pub fn send(&self, order: Order) {
        if matches!(order, Order::Hold { .. }) {
            self.holds_queued.fetch_add(1, Ordering::SeqCst);
        }
        if let Some(order) = self.members.take(order) {
            self.orders.send(order);
        }
    }

    /// Runs `answer`, which resumes guest `pid`, once the guests that home has stopped so far are held. The answer
    /// may reveal such a stop.
    pub fn after_holds(&self, pid: Pid, answer: impl FnOnce() + Send + 'static) {
        // The tracer waits for an injected call.
        match self.holds_queued.load(Ordering::SeqCst) == 0 || self.context.guests.is_injected(pid) {
            true => answer(),
            false => self.send(Order::Do(Task(Box::new(move |_: &mut Tracer| answer())))),
        }
    }

    /// Runs `work` on the thread that ptraces guests, and waits for the result.
    ///
    /// # Errors
    /// Fails if that thread does not respond in time.
    pub fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Tracer) -> T + Send + 'static,
    ) -> Result<T, Refusal> {
        let (sender, done) = channel();
        self.send(Order::Do(Task(Box::new(move |tracer: &mut Tracer| {
            // The caller may have timed out.
            let _ = sender.send(work(tracer));
        }))));
        done.recv_timeout(TRACER_TIME_MAX)
            .map_err(|_| Refusal::new("the node's tracer does not answer"))
    }
}

impl TracerQueue for Handle {
    fn order(&self, command: TracerCommand) {
        // The tracer cannot reply while it waits for a call that it injected into the guest. Such a guest
        // does not return to its own code.
        let guests = &self.context.guests;
        let is_injected = |tid| {
            guests
                .pid_of(tid)
                .is_some_and(|pid| guests.is_thread_injected(pid, tid))
        };

        match command {
            TracerCommand::ReplyAndStop { tid, reply } | TracerCommand::ReplyInterrupted { tid, reply }
                if is_injected(tid) =>
            {
                self.context.kernel.send_reply(&reply)
            }
            command => self.send(command.into()),
        }
    }

    fn correct_here(&self, tid: Pid, correction: Correction, reply: Vec<u8>) {
        match self.members.target(tid) {
            Some(target) => self.members.correct_here(target, correction, reply),
            None => self.order(TracerCommand::Correct {
                tid,
                correction,
                reply,
            }),
        }
    }
}
