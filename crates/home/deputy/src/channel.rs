//! Sends a deputy's replies and messages to the agent.
//!
//! Pending signals and readiness events go first. If a process at home sends a signal and then data, the guest must
//! get the signal first.

use std::borrow::Borrow;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use afield_file_service::files::DescriptorUsage;
use afield_home_sys::call::Prepared;
use afield_home_sys::process;
use afield_link::frame::Kind;
use afield_link::wire::{CallReply, HandleReply};
use afield_linux::{Errno, Pid};
use afield_proto::channel::{self, ChannelError};
use afield_proto::messages::FromDeputy;
use afield_sync::{Mutex, MutexGuard, rank};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use zerocopy::IntoBytes;

use crate::children::{Children, parse_sigchld};
use crate::high_fds::move_to_high_fd;
use crate::open_files::OpenFiles;
use crate::readiness::ReadinessSample;
use crate::rerun;
use crate::resolved::ResolvedPaths;
use crate::signals::Signals;

/// The deputy's socket to the agent, which relays messages to and from the node.
#[derive(Debug)]
pub(crate) struct Channel {
    socket: OwnedFd,
    /// Keeps frames from interleaving, and a reply from overtaking a signal that the deputy has already dequeued.
    send_lock: Mutex<(), rank::AgentChannel>,
    /// An eventfd that the deputy increments before it reads signals or epoll events from the kernel. The
    /// increment makes the agent wait until the deputy has forwarded what it read. Otherwise the agent could
    /// deliver later events to the guest first.
    events_in_flight: OwnedFd,
    /// The paths of the unanswered calls. A reply releases them.
    pub resolved: ResolvedPaths,
    /// Whether the guest is its job's first process, whose signals the journal records.
    is_root: bool,
    open_files: Arc<OpenFiles>,
    signals: Arc<Signals>,
    children: Arc<Children>,
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Channel {
    pub fn new(
        socket: OwnedFd,
        is_root: bool,
        open_files: &Arc<OpenFiles>,
        signals: &Arc<Signals>,
        children: &Arc<Children>,
    ) -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK | EventfdFlags::SEMAPHORE;
        let events_in_flight = move_to_high_fd(eventfd(0, flags)?);
        // The agent needs the eventfd before the first signal. The main loop detects send errors.
        let _ = channel::send_control(
            socket.as_fd(),
            0,
            &FromDeputy::EventCounter,
            Some(events_in_flight.as_fd()),
        );

        Ok(Self {
            socket,
            send_lock: Mutex::new(()),
            events_in_flight,
            resolved: ResolvedPaths::default(),
            is_root,
            open_files: Arc::clone(open_files),
            signals: Arc::clone(signals),
            children: Arc::clone(children),
        })
    }

    /// Keeps other threads from sending, and from dequeuing signals or readiness events.
    pub fn lock(&self) -> Sending<'_> {
        Sending {
            channel: self,
            _guard: self.send_lock.lock(),
        }
    }

    fn send(&self, kind: Kind, id: u64, parts: &[&[u8]]) {
        self.resolved.release(id);
        let sending = self.lock();
        sending.check_sent(sending.forward_events());
        sending.check_sent(channel::send(self.as_fd(), kind, id, parts, None));
    }

    /// Calls `make` to build a message, and sends it. No other thread can send newer information in between.
    pub fn build_and_send<T: Borrow<FromDeputy>>(
        &self,
        id: u64,
        make: impl FnOnce() -> T,
        descriptor: Option<&OwnedFd>,
    ) {
        let sending = self.lock();
        sending.check_sent(sending.forward_events());
        sending.send_control(id, make().borrow(), descriptor.map(AsFd::as_fd));
    }

    pub fn send_message(&self, id: u64, message: &FromDeputy) {
        self.send_message_with_fd(id, message, None);
    }

    pub fn send_message_with_fd(&self, id: u64, message: &FromDeputy, descriptor: Option<&OwnedFd>) {
        self.build_and_send(id, || message, descriptor);
    }

    /// Returns whether the remaining descriptors are needed for the deputy's own work.
    pub fn is_out_of_descriptors(&self) -> bool {
        DescriptorUsage::measure(self) == DescriptorUsage::NoProcesses
    }

    pub fn is_closed(&self) -> bool {
        poll(
            &mut [PollFd::new(self, PollFlags::empty())],
            Some(&Timespec::default()),
        ) == Ok(1)
    }

    pub fn log(&self, text: String) {
        self.send_message(0, &FromDeputy::Log(text));
    }

    /// Sends the reply to a forwarded system call.
    pub fn answer_call(&self, id: u64, result: i64, call: &Prepared) {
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
    pub fn fail_call(&self, id: u64, errno: Errno) {
        let head = CallReply {
            result: errno.negated().into(),
        };
        self.send(Kind::CallReply, id, &[head.as_bytes()]);
    }

    /// Sends the node the `result` and `data` of request `id`, a guest's operation on a file that this deputy
    /// holds open.
    pub fn answer_operation(&self, id: u64, result: Result<i64, Errno>, data: &[u8]) {
        self.answer_operation_with(id, result, data, ReadinessSample::default());
    }

    /// Sends the node the `result` and `data` of a guest's operation on a file that this deputy holds open.
    /// The reply includes `known`, the poll events that are ready on the file.
    pub fn answer_operation_with(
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

/// The exclusive right to send on a [`Channel`].
pub(crate) struct Sending<'a> {
    channel: &'a Channel,
    _guard: MutexGuard<'a, ()>,
}

impl Sending<'_> {
    /// Sends a message, without the pending events.
    pub fn send_control(&self, id: u64, message: &FromDeputy, descriptor: Option<BorrowedFd<'_>>) {
        self.check_sent(channel::send_control(
            self.channel.as_fd(),
            id,
            message,
            descriptor,
        ));
    }

    /// Logs a failure to send, for which a guest may wait forever.
    fn check_sent(&self, result: Result<(), ChannelError>) {
        // The main thread notices a closed channel.
        if let Err(error) = result
            && !matches!(error, ChannelError::Closed)
        {
            let message = FromDeputy::Log(format!("a message to the agent is lost: {error}"));
            let _ = channel::send_control(self.channel.as_fd(), 0, &message, None);
        }
    }

    /// Forwards pending signals and readiness events to the guest.
    pub fn forward_events(&self) -> Result<(), ChannelError> {
        if self.channel.signals.has_pending() {
            self.forward_signals_except(&[])?;
        }
        if !self.channel.open_files.readiness.has_events() {
            return Ok(());
        }

        self.with_events_in_flight(|| {
            let mut events = self.channel.open_files.take_events().into_iter();
            events.try_for_each(|event| channel::send_control(self.channel.as_fd(), 0, &event, None))
        })
    }

    /// Forwards pending signals to the guest.
    pub fn forward_signals(&self) {
        if self.channel.signals.has_pending() {
            self.check_sent(self.forward_signals_except(&[]));
        }
    }

    /// Dequeues the pending signals. Forwards all but the `SIGCHLD` of the children in `hidden`.
    fn forward_signals_except(&self, hidden: &[Pid]) -> Result<(), ChannelError> {
        let is_hidden = |info: &_| parse_sigchld(info).is_some_and(|(pid, _)| hidden.contains(&pid));
        self.with_events_in_flight(|| {
            let mut swallowed = false;
            self.channel.signals.take(|info| {
                if is_hidden(info) {
                    swallowed = true;
                    return Ok(());
                }
                self.forward(info)
            })?;
            self.restore_coalesced_sigchld(swallowed)
        })
    }

    /// Forwards pending signals, except those that report the exit of the children in `pids`.
    pub fn suppress_exit_signals(&self, pids: &[Pid]) {
        self.check_sent(self.forward_signals_except(pids));
    }

    /// Runs `pass_on`, which dequeues signals or epoll events and forwards them to the agent. The agent is
    /// notified before and after, so that it does not let newer events reach the guest ahead of these.
    fn with_events_in_flight(
        &self,
        pass_on: impl FnOnce() -> Result<(), ChannelError>,
    ) -> Result<(), ChannelError> {
        rustix::io::write(&self.channel.events_in_flight, &1u64.to_ne_bytes())?;
        pass_on()?;
        channel::send_control(self.channel.as_fd(), 0, &FromDeputy::EventsFlushed, None)
    }

    /// Forwards one signal, unless it is a `SIGCHLD` that the deputy has already synthesized for the guest.
    fn forward(&self, info: &[u8; 128]) -> Result<(), ChannelError> {
        if !self.channel.children.record_signal(info) {
            return Ok(());
        }
        if let Some(journal) = rerun::journal().filter(|_| self.channel.is_root) {
            journal.record_signal(info[0].into());
        }
        self.send_signal(info)
    }

    fn send_signal(&self, info: &[u8; 128]) -> Result<(), ChannelError> {
        let message = FromDeputy::Signal(info.to_vec());
        channel::send_control(self.channel.as_fd(), 0, &message, None)
    }

    /// Sends the guest a `SIGCHLD` to replace one that may have been lost.
    ///
    /// Some of the deputy's children are hidden from the guest, so the deputy discards their `SIGCHLD`. The
    /// kernel may have merged a visible child's `SIGCHLD` into the discarded signal. `swallowed` says whether
    /// a signal was discarded; if not, this does nothing.
    fn restore_coalesced_sigchld(&self, swallowed: bool) -> Result<(), ChannelError> {
        if !swallowed {
            return Ok(());
        }

        let stops = self.channel.signals.dispositions().wants_stop_signals();
        let first = process::waitable_child(stops);

        let others = first.into_iter().chain(self.channel.children.pids());
        let mut news = others.filter_map(|pid| process::child_siginfo(pid, stops));
        match news.find(|info| self.channel.children.should_synthesize(info)) {
            Some(info) => self.send_signal(&info),
            None => Ok(()),
        }
    }
}
