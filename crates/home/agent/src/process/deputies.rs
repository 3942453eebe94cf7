//! The state that the agent keeps for each deputy.

use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use afield_home_sys::proc::Status;
use afield_life::home::Phase;
use afield_link::frame::Kind;
use afield_link::wire;
use afield_linux::Pid;
use afield_proto::channel::{ChannelError, Incoming, Outgoing};
use afield_proto::messages::ToDeputy;
use afield_proto::reports::State;
use afield_proto::trips::{Cause, Operation, Tally};
use afield_streams::table::StreamDeputy;
use afield_sync::{Mutex, rank};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;

use super::jailed::jail_of;
use super::job::Job;
use super::lives::{Life, LifeHandle};
use super::status::EntryStatus;
use super::undo;
use crate::stats::now_ms;

/// Maximum number of bytes queued for a deputy that is not reading. A well-behaved node never has more in
/// flight.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// How the kernel schedules a deputy.
pub struct RunState {
    pub is_stopped: bool,
    pub nice: i8,
}

/// The record that the agent keeps for each deputy.
#[derive(Debug)]
pub struct DeputyEntry {
    /// Pid of the deputy, which is also the guest's pid.
    pub pid: Pid,
    /// Pid of the job's first process.
    pub job: Pid,
    /// State shared by all processes of the job.
    pub job_record: Arc<Job>,
    /// Pid of the parent process, if that is a deputy.
    pub parent: Option<Pid>,
    /// Pid of the deputy that forked this one. With `CLONE_PARENT`, that deputy is a sibling rather than the
    /// parent.
    pub forked_by: Option<Pid>,
    /// Start or fork time, in milliseconds since the Unix epoch.
    started_ms: u64,
    /// Whether to report unsupported system calls to the user.
    pub verbose: bool,
    channel: OwnedFd,
    outgoing: Mutex<Outgoing>,
    /// Number of one-way commands (messages without a reply) that the agent has sent to the deputy.
    /// `commands_confirmed` counts those that the deputy is known to have executed.
    commands_sent: AtomicU64,
    commands_confirmed: AtomicU64,
    /// Sequence numbers of the one-way messages that await the deputy's confirmation, oldest first. These
    /// messages have no reply, so the agent asks separately whether the deputy has handled them.
    pending_confirmations: Mutex<VecDeque<u64>>,
    /// Buffer for messages received from the deputy. It is normally read by the event loop that serves the
    /// guest's node.
    pub incoming: Mutex<Incoming, rank::DeputyInput>,
    /// The deputy's mutable state.
    pub status: Mutex<EntryStatus, rank::DeputyStatus>,
    /// The guest's round trips to home so far.
    pub tally: Mutex<Tally, rank::DeputyRecord>,
    /// Whether the deputy has sent anything since the last search for stopped deputies.
    pub has_reported: AtomicBool,
    /// Whether the life cycle may have a debt on record.
    pub may_owe: AtomicBool,
    /// The deputy's CPU time and nice value when `stat` last showed that it was not stopped.
    last_running: Mutex<Option<(Duration, i8)>>,
    /// `/proc/PID/wchan`, which shows where the main thread sleeps. Opened on first use.
    wchan: OnceLock<Option<File>>,
    /// An eventfd that the deputy increments when it dequeues signals or readiness events for its guest. The
    /// agent decrements the eventfd after forwarding them to the node.
    announced: OnceLock<OwnedFd>,
    /// The epoll instance with which the deputy watches descriptors for its guest. It is readable while
    /// events are pending. Set only if the guest polls descriptors held at home.
    watching: OnceLock<OwnedFd>,
    pub(crate) life: LifeHandle,
}

impl DeputyEntry {
    /// Creates the entry for the deputy at the other end of `channel`. `incoming` holds any data already
    /// received.
    pub fn new(pid: Pid, job: Arc<Job>, parent: Option<Pid>, channel: OwnedFd, incoming: Incoming) -> Self {
        Self {
            pid,
            job: job.pid,
            verbose: job
                .supervisor
                .as_ref()
                .is_some_and(|supervisor| supervisor.verbose),
            job_record: job,
            parent,
            forked_by: None,
            started_ms: now_ms(),
            channel,
            outgoing: Mutex::default(),
            commands_sent: AtomicU64::new(0),
            commands_confirmed: AtomicU64::new(0),
            pending_confirmations: Mutex::default(),
            incoming: Mutex::new(incoming),
            status: Mutex::default(),
            tally: Mutex::default(),
            has_reported: AtomicBool::new(true),
            may_owe: AtomicBool::new(false),
            last_running: Mutex::default(),
            wchan: OnceLock::new(),
            announced: OnceLock::new(),
            watching: OnceLock::new(),
            life: LifeHandle::new(),
        }
    }

    /// Creates the record for deputy `pid`, newly forked by the deputy `maker`.
    pub fn of_child(maker: &Self, pid: Pid, parent: Option<Pid>, channel: OwnedFd) -> Self {
        let job = Arc::clone(&maker.job_record);
        Self {
            verbose: maker.verbose,
            forked_by: Some(maker.pid),
            ..Self::new(pid, job, parent, channel, Incoming::default())
        }
    }

    pub fn phase(&self) -> Phase {
        self.life.get(Life::phase)
    }

    /// Returns whether the guest is stopped for a move or a checkpoint, or is on disk.
    pub fn is_paused(&self) -> bool {
        self.life.get(Life::is_paused)
    }

    /// Returns the run state shown by `afield ps`.
    pub fn state(&self) -> State {
        self.life.get(|life| {
            if !life.phase().has_started() {
                State::Starting
            } else if life.is_on_disk() {
                State::OnDisk
            } else if life.is_stopped() {
                State::Stopped
            } else {
                State::Running
            }
        })
    }

    pub fn command(&self) -> String {
        self.status.lock().program.command.clone()
    }

    /// Returns whether the guest must not move home automatically.
    pub fn stays(&self) -> bool {
        self.status.lock().mobility.stays
    }

    /// Returns the start or fork time, in milliseconds since the Unix epoch.
    pub fn started_ms(&self) -> u64 {
        self.started_ms
    }

    /// Returns the id of the session whose event loop reads this deputy's messages, or 0. It changes only while
    /// [`incoming`](Self::incoming) is locked.
    pub fn listener(&self) -> u64 {
        self.life.get(Life::listener).unwrap_or(0)
    }

    /// Returns the socket that connects the agent to the deputy, for polling.
    pub fn channel(&self) -> BorrowedFd<'_> {
        self.channel.as_fd()
    }

    /// Sends a frame to the deputy without blocking. Returns `false` if data remains queued until the socket
    /// is writable.
    pub fn send(
        &self,
        kind: Kind,
        id: u64,
        payload: &[u8],
        descriptor: Option<OwnedFd>,
    ) -> Result<bool, SendError> {
        let descriptor = match (descriptor, jail_of(self)) {
            (Some(file), Some(jail)) => Some(
                jail.import(self.pid, file)
                    .map_err(|errno| SendError::Channel(std::io::Error::from(errno).into()))?,
            ),
            (descriptor, _) => descriptor,
        };
        if id == 0 {
            self.commands_sent.fetch_add(1, Ordering::AcqRel);
        }

        let mut outgoing = self.outgoing.lock();
        match outgoing.send(self.channel.as_fd(), kind, id, payload, descriptor) {
            Ok(()) => {}
            // The event loop will notice the deputy's exit.
            Err(ChannelError::Closed) => return Ok(true),
            Err(error) => return Err(SendError::Channel(error)),
        }

        match outgoing.pending_bytes() {
            0 => Ok(true),
            bytes if bytes <= PENDING_BYTES_MAX => Ok(false),
            _ => Err(SendError::Flood),
        }
    }

    /// Queues a frame, which is sent with the next one or by [`flush`](Self::flush).
    pub fn queue(&self, kind: Kind, id: u64, payload: &[u8]) -> Result<(), SendError> {
        self.commands_sent.fetch_add((id == 0).into(), Ordering::AcqRel);
        let mut outgoing = self.outgoing.lock();
        if outgoing.pending_bytes() > PENDING_BYTES_MAX {
            return Err(SendError::Flood);
        }
        outgoing
            .push(kind, id, payload, None)
            .map_err(|error| SendError::Channel(error.into()))
    }

    /// Returns the sequence number of the last one-way message sent to the deputy. Returns `None` if the
    /// deputy has already confirmed that it has handled that message.
    pub fn last_unconfirmed(&self) -> Option<u64> {
        let last = self.commands_sent.load(Ordering::Acquire);
        (last > self.commands_confirmed.load(Ordering::Acquire)).then_some(last)
    }

    /// Records that the deputy must confirm handling the one-way message with sequence number `order`. Such
    /// messages have no reply, so the agent requests a confirmation separately. Returns `true` if the caller
    /// must send that request, and `false` if it was already sent.
    pub fn request_confirmation(&self, order: u64) -> bool {
        let mut asked = self.pending_confirmations.lock();
        let is_new = asked.back() != Some(&order);
        if is_new {
            asked.push_back(order);
        }
        is_new
    }

    /// Returns whether the deputy is likely to confirm promptly that it has executed the commands sent to it.
    pub fn is_responsive(&self) -> bool {
        !self
            .life
            .get(|life| life.is_stop_requested() || life.is_stopped())
    }

    /// Records the deputy's confirmation that it has handled a one-way message and all earlier ones. Returns
    /// that message's sequence number. Confirmations arrive in the order in which the agent requested them.
    pub fn confirm(&self) -> Option<u64> {
        let order = self.pending_confirmations.lock().pop_front()?;
        self.commands_confirmed.fetch_max(order, Ordering::AcqRel);
        Some(order)
    }

    /// Queues all frames for the deputy until the [first message](Self::send_first_message) has been sent. A
    /// process that migrates away from home becomes a deputy only by executing afield, and cannot handle
    /// frames before then.
    pub fn hold(&self) {
        self.outgoing.lock().hold();
    }

    /// Sends the first message that a new deputy reads, ahead of any frames that were queued while it was
    /// starting.
    pub fn send_first_message<T: Serialize>(&self, message: &T) {
        let send = |payload: Vec<u8>| {
            self.outgoing
                .lock()
                .send_first(self.channel(), Kind::Control, 0, &payload)
        };
        if let Err(error) = wire::encode(message).map_err(ChannelError::from).and_then(send) {
            tracing::warn!(%self.pid, "its deputy cannot start: {error}");
        }
    }

    /// Sends a control message to the deputy.
    pub fn send_message<T: Serialize>(
        &self,
        id: u64,
        message: &T,
        descriptor: Option<OwnedFd>,
    ) -> Result<bool, SendError> {
        let payload = afield_link::wire::encode(message).map_err(|error| SendError::Channel(error.into()))?;
        self.send(Kind::Control, id, &payload, descriptor)
    }

    /// Tells a deputy that no session serves why it has no guest. If that fails, it sees the channel close.
    pub fn turn_away(&self, message: &ToDeputy) {
        if let Err(error) = self.send_message(0, message, None) {
            tracing::warn!(%self.pid, "{message:?} is not delivered: {error}");
        }
    }

    /// Returns whether the deputy is about to exit, or has exited without the event loop noticing yet.
    pub fn is_leaving(&self) -> bool {
        self.phase().is_ending() || self.is_dead()
    }

    /// Returns whether the deputy has closed its channel.
    pub fn is_dead(&self) -> bool {
        is_ready(&self.channel, PollFlags::empty())
    }

    /// Stores the eventfd with which the deputy announces signals for its guest. The deputy increments the
    /// eventfd before dequeuing a signal. The agent decrements it after forwarding the signal.
    pub fn set_announced(&self, count: Option<OwnedFd>) {
        let _ = count.map(|count| self.announced.set(count));
    }

    pub fn set_watching(&self, epoll: Option<OwnedFd>) {
        let _ = epoll.map(|epoll| self.watching.set(epoll));
    }

    /// Decrements the eventfd with which the deputy announces signals and readiness events for its guest. Call
    /// this after forwarding those events to the node.
    pub fn events_forwarded(&self) {
        if let Some(count) = self.announced.get() {
            let _ = rustix::io::read(count, &mut [0; 8]);
        }
    }

    /// Returns whether a signal or readiness event still awaits forwarding to the guest's node. The event may
    /// be pending in home's kernel, or the deputy may have already dequeued it.
    pub fn has_pending_events(&self) -> bool {
        // A signal wakes the main thread before the sender continues. If the thread sleeps again, it has
        // dequeued all signals.
        let has_pending = !self.is_polling() && pending_signals(self.pid).is_some_and(|signals| signals != 0);
        // The deputy increments `announced` before it dequeues anything, so check that last.
        let has = |descriptor: &OnceLock<OwnedFd>| {
            descriptor
                .get()
                .is_some_and(|descriptor| is_ready(descriptor, PollFlags::IN))
        };
        has_pending || has(&self.watching) || has(&self.announced)
    }

    /// Returns whether the deputy's main thread is sleeping in a poll. Returns `false` if `/proc/PID/wchan`
    /// does not show where the thread sleeps.
    pub fn is_polling(&self) -> bool {
        let mut bytes = [0u8; 64];
        let read = |file: &File| file.read_at(&mut bytes, 0).ok();
        let wchan = self
            .wchan
            .get_or_init(|| File::open(format!("/proc/{}/wchan", self.pid)).ok());
        match wchan.as_ref().and_then(read).map(|count| &bytes[..count]) {
            Some(place) => place.windows(4).any(|part| part == b"poll"),
            None => false,
        }
    }

    /// Sends queued output to the deputy. Returns `true` if none remains.
    pub fn flush(&self) -> Result<bool, ChannelError> {
        self.outgoing.lock().flush(self.channel.as_fd())
    }

    /// Like [`Self::flush`], for callers that leave an error to surface as EOF on the channel.
    pub fn try_flush(&self) -> bool {
        self.flush().unwrap_or(true)
    }

    /// Returns whether output is queued for the deputy.
    pub fn has_pending(&self) -> bool {
        self.outgoing.lock().pending_bytes() > 0
    }

    /// Counts a round trip in which the guest waits for `operation` at home. `bytes` is the request size.
    pub fn count_home_call(&self, operation: Operation, bytes: usize) {
        self.job_record
            .note_wait((Cause::HomeCall, operation), None, bytes);
        tracing::trace!(
            pid = %self.pid,
            cause = ?Cause::HomeCall,
            "waits: {}",
            operation.name()
        );
        self.tally.lock().add(Cause::HomeCall, operation, bytes);
    }

    /// Adds `bytes`, the size of home's reply to a forwarded call, to the guest's statistics for calls of the
    /// kind `operation`.
    pub fn count_answer(&self, operation: Operation, bytes: usize) {
        self.tally.lock().add_answer(Cause::HomeCall, operation, bytes);
    }

    /// Returns whether the deputy has not run since it was last seen not to be stopped. It has to run in order to stop.
    pub fn has_slept(&self) -> bool {
        let last = *self.last_running.lock();
        last.is_some_and(|(cpu, _)| afield_home_sys::process::cpu_time(self.pid) == Some(cpu))
    }

    /// Reads from `/proc` whether the deputy is stopped, and its nice value.
    pub fn read_state(&self) -> Option<RunState> {
        // A process has to run in order to stop. Most deputies sleep, and `stat` costs far more than these calls.
        let cpu = afield_home_sys::process::cpu_time(self.pid);
        let mut last_running = self.last_running.lock();
        if let Some((last_cpu, nice)) = *last_running
            && cpu == Some(last_cpu)
            && rustix::process::getpriority_process(self.pid.to_rustix()) == Ok(nice.into())
        {
            return Some(RunState {
                is_stopped: false,
                nice,
            });
        }

        // The pid of a dead deputy may have been reused.
        let stat = afield_home_sys::proc::Stat::of(self.pid)
            .ok()
            .filter(|_| !self.is_dead())?;
        let (is_stopped, nice) = (stat.is_in("T"), stat.field(19)?);
        *last_running = cpu.filter(|_| !is_stopped).map(|cpu| (cpu, nice));
        Some(RunState { is_stopped, nice })
    }
}

/// Returns whether a descriptor is ready for `wanted` or has hung up, without blocking.
fn is_ready(file: &impl AsFd, wanted: PollFlags) -> bool {
    let mut polls = [PollFd::new(file, wanted)];
    matches!(poll(&mut polls, Some(&Timespec::default())), Ok(count) if count > 0)
}

/// Returns whether the peer has closed `socket`.
pub(crate) fn has_gone(socket: &UnixStream) -> bool {
    is_ready(socket, PollFlags::RDHUP)
}

/// An error sending a frame to a deputy.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// Writing to the deputy's socket failed for a reason other than the deputy's exit.
    #[error(transparent)]
    Channel(ChannelError),
    /// The queue of frames for the deputy exceeds what a well-behaved node can have in flight.
    #[error("the node floods a deputy")]
    Flood,
}

pub(super) fn tracer_of(tid: Pid) -> Option<Pid> {
    Status::of(tid)
        .ok()?
        .number("TracerPid")
        .filter(|&tracer| tracer != Pid::NONE)
}

/// Returns the tracer of process `pid`, unless that is the agent.
pub(crate) fn foreign_tracer(pid: Pid) -> Option<Pid> {
    tracer_of(pid).filter(|tracer| !std::path::Path::new(&format!("/proc/self/task/{tracer}")).exists())
}

/// Returns the mask of signals pending for a process or its main thread, or `None` if it is stopped or gone.
pub(crate) fn pending_signals(pid: Pid) -> Option<u64> {
    let status = Status::of(pid).ok()?;
    let runs = !status.text("State")?.starts_with(['T', 't', 'Z', 'X']);
    runs.then_some(status.mask("ShdPnd")? | status.mask("SigPnd")?)
}

impl StreamDeputy for DeputyEntry {
    fn pid(&self) -> Pid {
        self.pid
    }

    fn parent(&self) -> Option<Pid> {
        self.parent
    }

    fn has_pending_events(&self) -> bool {
        self.has_pending_events()
    }

    fn journal(&self) -> Option<&Arc<afield_rerun::EffectJournal>> {
        self.job_record.recovery.journal()
    }

    fn recorder(&self) -> Option<Arc<afield_rerun::files::ChangeRecorder>> {
        undo::files_of(self).map(|files| Arc::clone(&files.recorder))
    }
}
