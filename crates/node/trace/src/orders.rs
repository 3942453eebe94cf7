//! Commands that other threads send to the tracer.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use afield_context::tracer::{Correction, TracerCommand};
use afield_guests::quota::QuotaPermit;
use afield_guests::sys::seccomp::Listener;
use afield_link::control::Statistics;
use afield_linux::arch::Registers;
use afield_linux::{Errno, Pid, seccomp};
use afield_rpc::Answer;
use afield_sync::Mutex;
use afield_sync::mpsc::{Receiver, Sender, SyncSender, channel};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec};

use super::{InjectedCall, OnQuiesced, Pause, Received, Tracer, Watch};
use crate::injected::OnInjected;

/// A command for the thread that traces guests. Processes are identified by their pid at home, and threads by
/// their id in the tracer's pid namespace.
#[derive(Debug)]
pub enum Order {
    /// A listener's request concerning a call that waits in a ptrace stop.
    StoppedCall {
        tid: Pid,
        id: u64,
        request: afield_guests::sys::stopped_calls::Request,
    },
    /// A job's first process is about to be created as guest `pid`. Until it exists, save any signals and
    /// stop or kill commands for it.
    Expect { pid: Pid },
    /// The process for the new guest `pid` could not be created. Discard the signals and commands that were
    /// queued for it.
    Unexpect { pid: Pid },
    /// The new guest `pid` has reached its first `execve`. The thread that traces guests must now tell home
    /// whether the start succeeded, even if the guest has already died.
    Executing { pid: Pid },
    /// The program that thread `tid` has executed is reported to home, and may start.
    Reported { pid: Pid, tid: Pid, arguments: Vec<u8> },
    /// Start tracing (`PTRACE_SEIZE`) a process that the sandbox's init has just created to become guest
    /// `pid`.
    Seize {
        pid: Pid,
        tid: Pid,
        /// The process's slot in the guest quota. The node limits how many guests each home may run on it.
        seat: QuotaPermit,
        answer: SyncSender<io::Result<()>>,
    },
    /// Home has answered the node's request `id` to fork a deputy. `result` is the new deputy's pid or an
    /// errno.
    Forked { id: u64, result: Result<Pid, Errno> },
    /// The deputy has executed a thread's access to a semaphore, or cannot do so.
    Interpreted {
        tid: Pid,
        registers: Option<Box<Registers>>,
    },
    /// A signal from home for a guest that has not executed its program yet.
    EarlySignal { pid: Pid, info: Box<[u8; 128]> },
    /// A signal relayed from home is now pending for guest `pid`.
    Signalled { pid: Pid, info: Box<[u8; 128]> },
    /// Kill a guest immediately.
    Kill { pid: Pid },
    /// Stop all threads of guest `pid`, because job control has stopped its deputy.
    Hold { pid: Pid },
    /// Resume guest `pid` from a job-control stop, undoing `Hold`.
    Release { pid: Pid },
    /// Stop these guests, and the children that they are forking, without a job-control stop. They can still migrate.
    Pause(Pause, Vec<Pid>),
    /// Resume the guests that were paused for this reason, unless another applies.
    Unpause(Pause),
    /// Resume a guest whose request to migrate to a different CPU model was declined.
    KeepCpu { pid: Pid },
    /// Let a crashing guest die on the node, because it will not migrate home.
    DieHere { pid: Pid },
    /// Make a thread drop `CAP_IPC_OWNER` if its current call succeeds.
    DropIpcOwner { tid: Pid },
    /// Answer a forwarded call that was interrupted at home. The thread is stopped as it leaves the call, so
    /// that the kernel processes `error` (such as `-ERESTARTSYS`) as it would for a signal.
    AnswerInterrupted {
        tid: Pid,
        listener: Arc<Listener>,
        notification: u64,
        error: i64,
    },
    /// Let the node's kernel execute an intercepted `stat`, then correct the reported owner. The guest must
    /// see the uid and gid that the file has at home.
    AnswerStopping {
        tid: Pid,
        listener: Arc<Listener>,
        notification: u64,
    },
    /// Send the FUSE `reply`, which carries `EINTR`, and make the thread's system call restart or fail as it
    /// would natively.
    ReplyInterrupted { tid: Pid, reply: Vec<u8> },
    /// Send the FUSE `reply` to the kernel, and apply `correction` to the result of thread `tid`'s system
    /// call before the guest sees it.
    Correct {
        tid: Pid,
        correction: Correction,
        reply: Vec<u8>,
    },
    /// Apply a guest's new `RLIMIT_FSIZE`, then answer the call that set it.
    LimitFiles {
        process: Pid,
        soft: u64,
        answer: CallAnswer,
    },
    /// Finish setting up the descriptors that a guest has received with `SCM_RIGHTS`, and complete its system
    /// call with `answer`. `received` describes the remaining setup.
    AnswerReceived { received: Received, answer: CallAnswer },
    /// Start intercepting `lseek` or `readlink` in the process of thread `tid`, so that these calls work on
    /// descriptors held at home.
    ///
    /// The necessary seccomp filter is installed when the thread's current system call ends. The callback
    /// `then` runs at once, without waiting for the filter.
    Watch {
        tid: Pid,
        watch: Watch,
        then: Task<OnWatched>,
    },
    /// Stop all threads of the guests `pids`, then run the callback `then`. If a guest's system call
    /// triggered this command, `sender` is the calling thread, which is already blocked and is skipped.
    Quiesce {
        pids: Vec<Pid>,
        sender: Option<Pid>,
        /// Whether to wait at least `QUIESCE_POLL_INTERVAL` before reporting that the guests have stopped.
        /// The delay gives their threads time to reach their ptrace stops.
        later: bool,
        then: Task<OnQuiesced>,
    },
    /// Inject system calls into stopped guests, then run the callback `then`. `calls` pairs each guest's pid
    /// with the calls for one of its threads to execute.
    InjectCalls {
        calls: Vec<(Pid, Vec<InjectedCall>)>,
        then: Task<OnInjected>,
    },
    /// Resume the guests stopped by `Quiesce`. afield stops guests this way to replace their descriptors or
    /// to migrate them.
    EndQuiesce,
    /// Guest `pid` has called `prctl(PR_SET_PDEATHSIG)`. Start watching for the exit of its parent thread,
    /// then complete the call with `answer`.
    WatchParent { pid: Pid, answer: CallAnswer },
    /// Interrupt the system call that thread `tid` forwarded to home, if a signal is pending.
    CheckSignals { tid: Pid },
    /// The node's kernel file caches are being invalidated. Do not resume guest threads from ptrace stops
    /// until `EndInvalidation`.
    BeginInvalidation,
    /// File cache invalidation is complete; resume the threads kept stopped since `BeginInvalidation`.
    EndInvalidation,
    /// Send the FUSE `reply` to the kernel, but stop thread `tid` before it returns to user mode, because a
    /// file cache invalidation is still in progress.
    ReplyAndStop { tid: Pid, reply: Vec<u8> },
    /// A guest migrating to this node is about to be created.
    ExpectMoved { pid: Pid },
    /// Run a closure on the tracer thread.
    Do(Task<OnTracer>),
    /// Report the pids of the traced guests to home.
    Guests { answer: Answer<Vec<Pid>> },
    /// Report statistics, such as the number of guests, to home.
    Statistics { answer: Answer<Statistics> },
    /// The guests' sandbox has exited. Report any remaining events, close the connection to home and stop
    /// tracing.
    End,
}

impl Order {
    /// Returns whether this frequent command is independent of the [reports](crate::reports) in progress.
    pub(crate) fn may_overtake_reports(&self) -> bool {
        matches!(
            self,
            Self::StoppedCall { .. }
                | Self::Expect { .. }
                | Self::Seize { .. }
                | Self::Executing { .. }
                | Self::Reported { .. }
                | Self::Forked { .. }
                | Self::Signalled { .. }
                | Self::CheckSignals { .. }
                | Self::AnswerStopping { .. }
                | Self::Correct { .. }
                | Self::ReplyAndStop { .. }
                | Self::BeginInvalidation
                | Self::EndInvalidation
        )
    }
}

impl From<TracerCommand> for Order {
    fn from(order: TracerCommand) -> Self {
        match order {
            TracerCommand::ReplyInterrupted { tid, reply } => Self::ReplyInterrupted { tid, reply },
            TracerCommand::Correct {
                tid,
                correction,
                reply,
            } => Self::Correct {
                tid,
                correction,
                reply,
            },
            TracerCommand::WatchLinks { tid, then } => Self::Watch {
                tid,
                watch: Watch::Links,
                then: Task(then),
            },
            TracerCommand::WatchSeeks { tid, then } => Self::Watch {
                tid,
                watch: Watch::Seeks,
                then: Task(then),
            },
            TracerCommand::HoldStopped => Self::BeginInvalidation,
            TracerCommand::ReleaseStopped => Self::EndInvalidation,
            TracerCommand::ReplyAndStop { tid, reply } => Self::ReplyAndStop { tid, reply },
        }
    }
}

/// A callback that runs once afield has arranged to intercept a guest's `lseek` or `readlink` calls.
///
/// The callback may safely answer the guest's current system call, because interception starts before that
/// call returns.
pub type OnWatched = Box<dyn FnOnce() + Send>;

/// A closure to run on the tracer thread.
pub type OnTracer = Box<dyn FnOnce(&mut Tracer) + Send>;

/// Wraps a closure to give it a `Debug` implementation.
pub struct Task<T>(pub T);

impl<T> std::fmt::Debug for Task<T> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Task")
    }
}

/// A prepared reply to a guest's system call, which is blocked in a seccomp notification.
#[derive(Debug)]
pub struct CallAnswer {
    /// The calling thread.
    pub tid: Pid,
    /// The seccomp listener that received the call.
    pub listener: Arc<Listener>,
    /// The seccomp notification id.
    pub notification: u64,
    /// The value that the guest's system call returns, or a negated errno.
    pub result: i64,
}

impl CallAnswer {
    pub(crate) fn send(&self) {
        let answer = seccomp::Answer::Result(self.result);
        answer_call(&self.listener, self.notification, answer);
    }
}

/// Answers an intercepted system call, whose thread may have been killed.
pub(crate) fn answer_call(listener: &Listener, notification: u64, answer: seccomp::Answer) {
    if let Err(error) = listener.answer(notification, answer) {
        tracing::warn!("answering a call: {error}");
    }
}

/// The command queue of the thread that traces guests. It includes the descriptors that wake the thread when
/// a command arrives or a guest changes state.
#[derive(Debug)]
pub struct Orders {
    sender: Sender<Order>,
    receiver: Mutex<Receiver<Order>>,
    /// An eventfd that wakes the tracer when a command is queued.
    event: OwnedFd,
    /// A signalfd for `SIGCHLD`, readable when a guest has stopped or exited.
    children: OwnedFd,
}

impl Orders {
    /// Creates an empty command queue for the thread that traces guests. `SIGCHLD` must be blocked in all of
    /// the caller's threads, because the queue receives that signal through a signalfd.
    pub fn new() -> io::Result<Self> {
        let (sender, receiver) = channel();
        Ok(Self {
            sender,
            receiver: Mutex::new(receiver),
            event: rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            children: afield_guests::sys::signals::child_descriptor()?,
        })
    }

    /// Queues a command for the thread that traces guests with ptrace.
    ///
    /// The queue needs no size limit. Each command stems from an event, such as a guest's system call or a
    /// message from home, and the number of events in flight is bounded.
    pub fn send(&self, order: Order) {
        // The receiver lives as long as `self`.
        let _ = self.sender.send(order);
        // The write fails only if the counter is at its maximum, in which case it is readable anyway.
        let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
    }

    /// Dequeues the next command without blocking.
    pub(super) fn next(&self) -> Option<Order> {
        self.receiver.lock().try_recv().ok()
    }

    /// Waits up to `limit` for a command, or for a ptrace stop if it `wants_stops`.
    pub(super) fn wait(&self, limit: Option<Duration>, wants_stops: bool) -> io::Result<()> {
        let mut polls = [
            PollFd::new(&self.event, PollFlags::IN),
            PollFd::new(&self.children, PollFlags::IN),
        ];
        let polls = &mut polls[..if wants_stops { 2 } else { 1 }];
        let limit = limit.map(|limit| Timespec {
            tv_sec: limit.as_secs() as i64,
            tv_nsec: i64::from(limit.subsec_nanos()),
        });
        match rustix::event::poll(polls, limit.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }

        // The contents do not matter: the caller checks the queue and calls `wait` anyway.
        let mut drain = [0; 256];
        for descriptor in polls.iter().filter(|poll| !poll.revents().is_empty()) {
            let _ = rustix::io::read(descriptor, &mut drain);
        }
        Ok(())
    }
}
