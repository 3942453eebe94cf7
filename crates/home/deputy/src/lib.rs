//! The deputy: the process that represents a guest at home. It executes the guest's system calls, holds its
//! descriptors, receives its signals and exits with its status.
//!
//! The main thread waits for messages and signals. It tries each of the guest's requests without blocking,
//! and hands those that would block to a worker thread. A blocked request therefore never delays
//! cancellation, signals or forks. The main thread also performs the forks, so that each child runs on a real
//! main-thread stack.
//!
//! | module | purpose |
//! |---|---|
//! | `main_loop` | the main loop |
//! | `workers` | threads for blocking calls, and cancellation |
//! | `calls`, `waits` | forwarded system calls |
//! | `handles`, `operations` | descriptors, and operations on them |
//! | `sockets` | sending and receiving socket messages |
//! | `readiness` | readiness events for programs that poll |
//! | `signals` | forwarding signals to the guest |
//! | [`terminal`] | restoring the user's terminal |
//! | `user` | messages to the job's user |
//! | `confinement` | enforcing the job's access rules |
//! | `locks` | record locks |
//! | `loss`, [`rerun`] | surviving the loss of the node or the agent, and running the program again |
//! | `mirror` | making the guest's open files visible at home |
//! | `forks`, `spares` | child deputies, including pre-forked ones |
//! | [`restore`] | turning into the program when the guest migrates home |
//!
//! # Lock order
//!
//! - Take `quiesce_lock` before the worker queue, and the worker queue before `send_lock`. Workers hold
//!   `quiesce_lock` for reading. A fork that bypasses the C library takes all three locks, so that no worker
//!   runs during the fork.
//! - Lock the table of files with record locks before `send_lock`.
//! - Take `send_lock` before locking any one of these: the handle table, the watched descriptors, the
//!   pre-forked deputies or the children.
//!
//! Do not send to the agent while the handle table or the watched descriptors are locked. A send first
//! forwards pending signals and readiness events, which needs those locks.

mod calls;
mod confinement;
pub mod exit_gate;
mod forks;
mod handles;
mod high_fds;
mod locks;
mod loss;
mod main_loop;
mod mirror;
mod operations;
mod promotion;
mod readiness;
pub mod rerun;
pub mod restore;
mod resume;
pub mod run;
mod semaphores;
mod signals;
mod sockets;
mod spares;
pub mod terminal;
#[cfg(test)]
mod tests;
mod user;
mod waits;
mod workers;

use std::borrow::Borrow;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, RwLock};

use afield_export::files::DescriptorUsage;
use afield_home_sys::call::Prepared;
use afield_home_sys::thread::lock;
use afield_link::frame::Kind;
use afield_link::wire::{CallReply, HandleReply};
use afield_linux::{Errno, Pid};
use afield_proto::channel::{self, ChannelError};
use afield_proto::messages::FromDeputy;
use rustix::event::{EventfdFlags, eventfd};
use zerocopy::IntoBytes;

pub use confinement::is_confined;
pub use handles::Handles;
pub use high_fds::move_to_high_fd;
use locks::LockFiles;
pub use loss::Loss;
pub use main_loop::MainLoop;
use readiness::{Readiness, ReadinessSample};
use signals::{Dispositions, SignalDescriptor};
use spares::Spares;
pub use terminal::Terminal;
use user::ClosedStderr;
use waits::Children;
use workers::Workers;

/// A job's command name and standard error. The deputy of the job's first process uses them to print messages
/// to the user.
#[derive(Debug)]
pub struct RootJob {
    /// The name of the job's command, for messages.
    pub name: String,
    /// The id of the job's standard error in the deputy's table of open files. `None` if the deputy does not
    /// hold that file.
    pub stderr: Option<u64>,
}

/// State shared by all threads of a deputy.
#[derive(Debug)]
pub struct Deputy {
    pid: Pid,
    /// The deputy's socket to the agent, which relays messages to and from the node.
    channel: OwnedFd,
    /// A lock held while sending frames to the agent. It keeps frames from interleaving, and keeps a system
    /// call's reply from overtaking a signal that the deputy has already dequeued.
    send_lock: Mutex<()>,
    /// The `signalfd` from which the deputy reads its signals.
    signals: SignalDescriptor,
    /// An eventfd that the deputy increments before it reads signals or epoll events from the kernel. The
    /// increment makes the agent wait until the deputy has forwarded what it read. Otherwise the agent could
    /// deliver later events to the guest first.
    events_in_flight: OwnedFd,
    dispositions: Mutex<Dispositions>,
    handles: Mutex<Handles>,
    readiness: Readiness,
    workers: Workers,
    children: Children,
    spares: Spares,
    locks: Mutex<LockFiles>,
    resolved: confinement::ResolvedPaths,
    /// A lock that pauses the deputy's worker threads. Each worker holds it for reading except while blocked
    /// in a system call, so a thread that holds it for writing is the only one running deputy code.
    quiesce_lock: RwLock<()>,
    /// Whether this deputy or an ancestor was forked by a raw system call, bypassing libc. If so, libc's
    /// records of the process's threads are incomplete.
    raw_forked: bool,
    /// The job's command name and standard error, for messages to the user. Set only in the deputy of the
    /// job's first process.
    root: Option<RootJob>,
    closed_stderr: ClosedStderr,
    retained: rerun::initial::RetainedFiles,
    /// The job's terminal.
    terminal: Option<Arc<Terminal>>,
    /// The runtime directory of the agent. The deputy dumps core there, so that its dump cannot overwrite the
    /// guest's.
    dump_directory: Arc<PathBuf>,
}

/// The inputs for constructing a deputy.
#[derive(Debug)]
pub struct DeputyConfig {
    /// The deputy's socket to the agent, which relays messages to and from the node.
    pub channel: OwnedFd,
    /// The open files that the guest inherits from home.
    pub handles: Handles,
    /// The mask of signals that the process ignores.
    pub ignored: u64,
    /// The job's command name and standard error, for messages to the user. Set only for the deputy of the
    /// job's first process.
    pub root: Option<RootJob>,
    /// The job's terminal with its initial settings.
    pub terminal: Option<Arc<Terminal>>,
    /// A directory in which the deputy's own core dump cannot overwrite the guest's.
    pub dump_directory: Arc<PathBuf>,
}

impl Deputy {
    /// Creates a deputy. The process must be single-threaded and have all signals blocked.
    pub fn new(parts: DeputyConfig) -> std::io::Result<Arc<Self>> {
        loss::FIRST_PROCESS.get_or_init(Pid::current);
        Self::build(parts, Dispositions::default(), false)
    }

    fn build(parts: DeputyConfig, mut dispositions: Dispositions, raw: bool) -> std::io::Result<Arc<Self>> {
        dispositions.add_ignored(parts.ignored);
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK | EventfdFlags::SEMAPHORE;
        let deputy = Arc::new(Self {
            pid: Pid::current(),
            channel: parts.channel,
            send_lock: Mutex::new(()),
            signals: SignalDescriptor::new()?,
            events_in_flight: move_to_high_fd(eventfd(0, flags)?),
            dispositions: Mutex::new(dispositions),
            handles: Mutex::new(parts.handles),
            readiness: Readiness::default(),
            workers: Workers::default(),
            children: Children::default(),
            spares: Spares::default(),
            locks: Mutex::new(LockFiles::default()),
            resolved: Default::default(),
            quiesce_lock: RwLock::new(()),
            raw_forked: raw,
            root: parts.root,
            closed_stderr: ClosedStderr::default(),
            retained: rerun::initial::RetainedFiles::default(),
            terminal: parts.terminal,
            dump_directory: parts.dump_directory,
        });

        // The agent needs the eventfd before the first signal. The main loop detects send errors.
        let announced = Some(deputy.events_in_flight.as_fd());
        let _ = channel::send_control(deputy.channel.as_fd(), 0, &FromDeputy::EventCounter, announced);
        Ok(deputy)
    }

    /// Sends a frame to the agent, after first forwarding the guest's pending signals and poll events.
    fn send(&self, kind: Kind, id: u64, parts: &[&[u8]]) {
        self.resolved.release(id);
        let _sending = lock(&self.send_lock);
        self.check_sent(self.forward_events());
        self.check_sent(channel::send(self.channel.as_fd(), kind, id, parts, None));
    }

    /// Logs a failure to send, for which a guest may wait forever. The caller must hold `send_lock`.
    fn check_sent(&self, result: Result<(), ChannelError>) {
        // The main thread notices a closed channel.
        if let Err(error) = result
            && !matches!(error, ChannelError::Closed)
        {
            let message = FromDeputy::Log(format!("a message to the agent is lost: {error}"));
            let _ = channel::send_control(self.channel.as_fd(), 0, &message, None);
        }
    }

    fn send_message(&self, id: u64, message: &FromDeputy) {
        self.send_message_with_fd(id, message, None);
    }

    fn send_message_with_fd(&self, id: u64, message: &FromDeputy, descriptor: Option<&OwnedFd>) {
        self.build_and_send(id, || message, descriptor);
    }

    /// Calls `make` to build a message, and sends the message to the agent. Holds `send_lock` throughout, so
    /// that another thread cannot send newer information in between.
    fn build_and_send<T: Borrow<FromDeputy>>(
        &self,
        id: u64,
        make: impl FnOnce() -> T,
        descriptor: Option<&OwnedFd>,
    ) {
        let _sending = lock(&self.send_lock);
        self.check_sent(self.forward_events());
        let descriptor = descriptor.map(AsFd::as_fd);
        self.check_sent(channel::send_control(
            self.channel.as_fd(),
            id,
            make().borrow(),
            descriptor,
        ));
    }

    /// Forwards pending signals and poll events to the guest. The caller must hold `send_lock`.
    ///
    /// Call this before sending the guest a reply. If a process at home sends a signal and then data, the
    /// guest must get the signal first.
    fn forward_events(&self) -> Result<(), ChannelError> {
        self.forward_signals()?;
        if !self.readiness.has_events() {
            return Ok(());
        }
        let file = |handle| lock(&self.handles).get(handle).map(|handle| handle.file);
        self.with_events_in_flight(|| {
            let mut news = self.readiness.take(file).into_iter();
            news.try_for_each(|news| channel::send_control(self.channel.as_fd(), 0, &news, None))
        })
    }

    /// Sends the deputy's pending signals to the agent, for delivery to the guest. The caller must hold
    /// `send_lock`.
    fn forward_signals(&self) -> Result<(), ChannelError> {
        if !self.signals.has_pending() {
            return Ok(());
        }
        let mut swallowed = false;
        self.with_events_in_flight(|| {
            self.signals.take(|info| {
                if self.consume_spare_signal(info) {
                    swallowed = true;
                    return Ok(());
                }
                self.forward(info)
            })?;
            self.restore_coalesced_sigchld(swallowed)
        })
    }

    /// Runs `pass_on`, which dequeues signals or epoll events and forwards them to the agent. The agent is
    /// notified before and after, so that it does not let newer events reach the guest ahead of these.
    fn with_events_in_flight(
        &self,
        pass_on: impl FnOnce() -> Result<(), ChannelError>,
    ) -> Result<(), ChannelError> {
        rustix::io::write(&self.events_in_flight, &1u64.to_ne_bytes())?;
        pass_on()?;
        channel::send_control(self.channel.as_fd(), 0, &FromDeputy::EventsFlushed, None)
    }

    /// Forwards one signal, unless it is a `SIGCHLD` that the deputy has already synthesized for the guest. The
    /// caller must hold `send_lock`.
    fn forward(&self, info: &[u8; 128]) -> Result<(), ChannelError> {
        if !self.children.record_signal(info) {
            return Ok(());
        }
        if let Some(journal) = rerun::journal().filter(|_| self.root.is_some()) {
            journal.record_signal(info[0].into());
        }
        self.send_signal(info)
    }

    fn send_signal(&self, info: &[u8; 128]) -> Result<(), ChannelError> {
        let message = FromDeputy::Signal(info.to_vec());
        channel::send_control(self.channel.as_fd(), 0, &message, None)
    }

    /// Returns whether the remaining descriptors are needed for the deputy's own work.
    fn is_out_of_descriptors(&self) -> bool {
        DescriptorUsage::measure(&self.channel) == DescriptorUsage::NoProcesses
    }

    fn log(&self, text: String) {
        self.send_message(0, &FromDeputy::Log(text));
    }

    /// Sends the reply to a forwarded system call.
    fn answer_call(&self, id: u64, result: i64, call: &Prepared) {
        if let Some(journal) = rerun::journal() {
            journal.record_call(call.number(), call.registers(), result);
        }
        let head = CallReply {
            result: result.into(),
        };
        let mut parts: Vec<&[u8]> = vec![head.as_bytes()];
        if result >= 0 {
            parts.extend(call.output());
        }
        self.send(Kind::CallReply, id, &parts);
    }

    /// Replies with `errno` to a system call that was not executed.
    fn fail_call(&self, id: u64, errno: Errno) {
        let head = CallReply {
            result: errno.negated().into(),
        };
        self.send(Kind::CallReply, id, &[head.as_bytes()]);
    }

    /// Sends the node the `result` and `data` of request `id`, a guest's operation on a file that this deputy
    /// holds open.
    fn answer_operation(&self, id: u64, result: Result<i64, Errno>, data: &[u8]) {
        self.answer_operation_with(id, result, data, ReadinessSample::default());
    }

    /// Sends the node the `result` and `data` of a guest's operation on a file that this deputy holds open.
    /// The reply includes `known`, the poll events that are ready on the file.
    fn answer_operation_with(
        &self,
        id: u64,
        result: Result<i64, Errno>,
        data: &[u8],
        known: ReadinessSample,
    ) {
        let (result, data) = match result {
            Ok(value) => (value, data),
            Err(errno) => (errno.negated(), &[][..]),
        };
        let head = HandleReply {
            result: result.into(),
            ready: known.ready.into(),
            notes: known.notes.into(),
            poll_sequence: known.sequence.into(),
        };
        self.send(Kind::HandleReply, id, &[head.as_bytes(), data]);
    }
}
