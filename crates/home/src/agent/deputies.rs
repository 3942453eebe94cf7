//! A deputy as the agent knows it.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use afield_link::frame::Kind;
use afield_link::wire::Usage;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;

use super::client::State;
use super::executed::Executed;
use super::explain::Job;
use super::group_signals::pending;
use super::migration::{Moved, News};
use super::prefetch;
use super::spares::Owner;
use super::trips::{Cause, Operation, Tally};
use super::{lock, now_ms};
use crate::channel::{ChannelError, Incoming, Outgoing};
use afield_export::files::Occupied;

/// Most bytes that may wait for a deputy which does not read. A node that sends more at once is not one of ours.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// Of a job's process, or of one that was forked from it.
#[derive(Debug)]
pub struct DeputyEntry {
    /// Its pid, which is the guest's.
    pub pid: u32,
    /// The job's first process.
    pub job: u32,
    /// The same with all its processes.
    pub job_record: Arc<Job>,
    /// Who waits for it, if that is a deputy.
    pub parent: Option<u32>,
    /// Who forked it, as a child or as a sibling.
    pub maker: Option<u32>,
    /// When it was started or forked.
    started_ms: AtomicU64,
    /// Report calls that are not supported.
    pub verbose: bool,
    channel: OwnedFd,
    outgoing: Mutex<Outgoing>,
    /// How many orders that it does not answer it has been given, and how many of them it is known to have carried out.
    orders: AtomicU64,
    carried_out: AtomicU64,
    /// Orders after which it was asked to say that it has carried them out, and has not said so yet.
    asked_about: Mutex<VecDeque<u64>>,
    /// The switchboard's.
    pub incoming: Mutex<Incoming>,
    /// What changes.
    pub status: Mutex<EntryStatus>,
    /// Its round trips so far.
    pub tally: Mutex<Tally>,
    /// `/proc/PID/stat`, kept open, so that it is this process's and no later one's.
    stat: Option<File>,
    /// `/proc/PID/wchan`, likewise: where in the kernel its main thread waits.
    wchan: Option<File>,
    /// Counts when it takes signals, or what has become ready, of which the node has not been told.
    announced: OnceLock<OwnedFd>,
    /// Readable when something has become ready that the deputy has not taken. Only if the guest polls home objects.
    watching: OnceLock<OwnedFd>,
    /// The number of the session that listens to it.
    listener: AtomicU64,
}

/// What changes about a deputy.
#[derive(Debug, Default)]
pub struct EntryStatus {
    /// Arguments, joined by spaces.
    pub command: String,
    /// The program, as far as home has seen it begin.
    pub program: prefetch::Executed,
    /// Deputies that are ready for its next children.
    pub spares: Owner,
    /// Children that the program has made.
    pub made: u32,
    /// The program has been executed.
    pub started: bool,
    /// Its deputy dumps core, as the guest has.
    pub dumps: bool,
    /// It was told that its node has been silent for too long.
    pub given_up: bool,
    /// It will end by itself: its end needs no `Kill`.
    pub ending: bool,
    /// It was made for a fork that was taken back.
    pub hidden: bool,
    /// It was asked to stop itself, and has not told that it runs again.
    pub stopping: bool,
    /// It was found stopped by somebody else.
    pub held: bool,
    /// It is stopped, but works for a move.
    pub runs_while_stopped: bool,
    /// The thread that runs it meanwhile.
    pub runner: Option<super::migration::stopped::Runner>,
    /// Keeps its program's file as it is.
    pub executes: Option<Arc<Executed>>,
    /// Root is a user like others to it (`SECBIT_NOROOT`).
    pub no_root: bool,
    /// Its priority, as the node has been told.
    pub nice: i8,
    /// Files of which the deputy has a descriptor for record locks: node and access mode.
    pub lock_files: HashSet<(u64, u32)>,
    /// The same of the node that its guest is about to leave.
    pub left_lock_files: HashSet<(u64, u32)>,
    /// Its working directory, and at its start what is above that.
    pub directory: Vec<Occupied>,
    /// Signals of which the node has been told before the deputy has got them.
    pub foretold: HashSet<i32>,
    /// It has been given the memory that the node shares.
    pub has_area: bool,
    /// Shared objects that it has been given.
    pub lent: HashSet<u64>,
    /// What children have used for whom it has waited.
    pub children_usage: Usage,
    /// What children have used who have ended.
    pub ended_children: HashMap<u32, Usage>,
    /// Calls that the job's user was told of.
    pub told: HashSet<u32>,
    /// Words of the node that the job's user was told.
    pub noticed: HashSet<String>,
    /// Its guest does not come home for a call that is possible only there.
    pub stays: bool,
    /// Its guest is being brought home to dump core there.
    pub crashes: bool,
    /// The session whose request for another CPU is being handled.
    pub needs_cpu: Option<u64>,
    /// What it has said to its guest while that is being moved.
    pub news: Option<News>,
    /// From where its guest was moved, the last time last, and how often altogether.
    pub moves: (VecDeque<Moved>, u32),
}

impl EntryStatus {
    /// For `afield ps`.
    pub fn state(&self) -> State {
        if !self.started {
            State::Starting
        } else if self.held || self.stopping {
            State::Stopped
        } else {
            State::Running
        }
    }
}

impl DeputyEntry {
    /// How often its guest was moved, and the last times.
    pub fn moves(&self) -> (u32, Vec<Moved>) {
        let (last, count) = &lock(&self.status).moves;
        (*count, last.iter().cloned().collect())
    }

    /// A deputy at the other end of `channel`, of which something may have been received already.
    pub fn new(pid: u32, job: Arc<Job>, parent: Option<u32>, channel: OwnedFd, incoming: Incoming) -> Self {
        Self {
            pid,
            job: job.pid,
            job_record: job,
            parent,
            maker: None,
            started_ms: AtomicU64::new(now_ms()),
            verbose: false,
            channel,
            outgoing: Mutex::default(),
            orders: AtomicU64::new(0),
            carried_out: AtomicU64::new(0),
            asked_about: Mutex::default(),
            incoming: Mutex::new(incoming),
            status: Mutex::default(),
            tally: Mutex::default(),
            stat: File::open(format!("/proc/{pid}/stat")).ok(),
            wchan: File::open(format!("/proc/{pid}/wchan")).ok(),
            announced: OnceLock::new(),
            watching: OnceLock::new(),
            listener: AtomicU64::new(0),
        }
    }

    /// The deputy of a child, or of one that is to come, that a deputy has made.
    pub fn of_child(maker: &Self, pid: u32, parent: Option<u32>, channel: OwnedFd) -> Self {
        let job = Arc::clone(&maker.job_record);
        Self {
            verbose: maker.verbose,
            maker: Some(maker.pid),
            ..Self::new(pid, job, parent, channel, Incoming::default())
        }
    }

    /// When it was started or forked.
    pub fn started_ms(&self) -> u64 {
        self.started_ms.load(Ordering::Relaxed)
    }

    /// Its guest begins now: it was made in advance.
    pub fn begin(&self) {
        self.started_ms.store(now_ms(), Ordering::Relaxed);
    }

    /// The number of the session that listens to it. Changed only by who holds [`incoming`](Self::incoming).
    pub fn listener(&self) -> u64 {
        self.listener.load(Ordering::Acquire)
    }

    /// Another session listens to it from now on.
    pub fn set_listener(&self, session: u64) {
        self.listener.store(session, Ordering::Release);
    }

    /// The channel, to wait on.
    pub fn channel(&self) -> BorrowedFd<'_> {
        self.channel.as_fd()
    }

    /// Gives it a frame without waiting. True if everything is gone; false if the rest has to wait for the socket.
    pub fn send(
        &self,
        kind: Kind,
        id: u64,
        payload: &[u8],
        descriptor: Option<OwnedFd>,
    ) -> Result<bool, SendError> {
        if id == 0 {
            self.orders.fetch_add(1, Ordering::AcqRel);
        }
        let mut outgoing = lock(&self.outgoing);
        match outgoing.send(self.channel.as_fd(), kind, id, payload, descriptor) {
            Ok(()) => {}
            // The switchboard will see its end.
            Err(ChannelError::Closed) => return Ok(true),
            Err(error) => return Err(SendError::Channel(error)),
        }
        match outgoing.pending_bytes() {
            0 => Ok(true),
            bytes if bytes <= PENDING_BYTES_MAX => Ok(false),
            _ => Err(SendError::Flood),
        }
    }

    /// The number of its last order that it does not answer, unless it is known to have carried that out.
    pub fn last_owed(&self) -> Option<u64> {
        let last = self.orders.load(Ordering::Acquire);
        (last > self.carried_out.load(Ordering::Acquire)).then_some(last)
    }

    /// Whether it is still to be asked to say that it has carried out this order. The caller does so.
    pub fn asks_about(&self, order: u64) -> bool {
        let mut asked = lock(&self.asked_about);
        let is_new = asked.back() != Some(&order);
        if is_new {
            asked.push_back(order);
        }
        is_new
    }

    /// It has said so: of the order that it was first asked about, and thereby of those before it.
    pub fn has_carried_out(&self) -> Option<u64> {
        let order = lock(&self.asked_about).pop_front()?;
        self.carried_out.fetch_max(order, Ordering::AcqRel);
        Some(order)
    }

    /// Keeps what it is given until it has heard the [first message](Self::tell_first): the process is not yet this program.
    pub fn hold(&self) {
        lock(&self.outgoing).hold();
    }

    /// Gives it the message that it expects first.
    pub fn tell_first<T: Serialize>(&self, message: &T) -> Result<(), ChannelError> {
        let payload = afield_link::wire::encode(message)?;
        lock(&self.outgoing).send_first(self.channel.as_fd(), Kind::Control, 0, &payload)
    }

    /// Gives it a message.
    pub fn tell<T: Serialize>(
        &self,
        id: u64,
        message: &T,
        descriptor: Option<OwnedFd>,
    ) -> Result<bool, SendError> {
        let payload = afield_link::wire::encode(message).map_err(|error| SendError::Channel(error.into()))?;
        self.send(Kind::Control, id, &payload, descriptor)
    }

    /// It has waited for this child, whose use of resources is its own from now on.
    pub fn count_child(&self, pid: u32) {
        let mut status = lock(&self.status);
        if let Some(usage) = status.ended_children.remove(&pid) {
            status.children_usage.add(&usage);
        }
    }

    /// Whether it ends by itself, or has ended, and only the switchboard has not come to it.
    pub fn is_leaving(&self) -> bool {
        lock(&self.status).ending || is_ready(&self.channel, PollFlags::empty())
    }

    /// It counts here, from before it takes signals until the node has been told.
    pub fn set_announced(&self, count: Option<OwnedFd>) {
        let _ = count.map(|count| self.announced.set(count));
    }

    pub fn set_watching(&self, epoll: Option<OwnedFd>) {
        let _ = epoll.map(|epoll| self.watching.set(epoll));
    }

    /// The node has been told of what it has taken.
    pub fn has_told(&self) {
        if let Some(count) = self.announced.get() {
            let _ = rustix::io::read(count, &mut [0; 8]);
        }
    }

    /// Whether there is a signal for the guest, or something ready that it polls, of which its node has not been told: home's kernel has it,
    /// or the deputy has taken it.
    pub fn has_news(&self) -> bool {
        // A signal has woken the main thread before whoever has sent it goes on. When that waits again, all are taken.
        let has_pending = !self.waits() && pending(self.pid).is_some_and(|signals| signals != 0);
        // What the deputy takes it has announced before, so that is looked at last.
        let has = |descriptor: &OnceLock<OwnedFd>| {
            descriptor
                .get()
                .is_some_and(|descriptor| is_ready(descriptor, PollFlags::IN))
        };
        has_pending || has(&self.watching) || has(&self.announced)
    }

    /// Whether the main thread waits for something to happen; false if the kernel does not say.
    fn waits(&self) -> bool {
        let mut bytes = [0u8; 64];
        let read = |file: &File| file.read_at(&mut bytes, 0).ok();
        match self.wchan.as_ref().and_then(read).map(|count| &bytes[..count]) {
            Some(place) => place.windows(4).any(|part| part == b"poll"),
            None => false,
        }
    }

    /// Sends what waits; true if nothing is left.
    pub fn flush(&self) -> Result<bool, ChannelError> {
        lock(&self.outgoing).flush(self.channel.as_fd())
    }

    /// Whether something waits to be sent.
    pub fn has_pending(&self) -> bool {
        lock(&self.outgoing).pending_bytes() > 0
    }

    /// The guest waits for this, which home does, and whose request has so many bytes.
    pub fn count_home_call(&self, operation: Operation, bytes: usize) {
        tracing::trace!(
            target: "afield_home::agent::requests",
            pid = self.pid,
            cause = ?Cause::HomeCall,
            "waits: {}",
            operation.name()
        );
        lock(&self.tally).add(Cause::HomeCall, operation, bytes);
    }

    /// The answer to that has so many bytes.
    pub fn count_answer(&self, operation: Operation, bytes: usize) {
        lock(&self.tally).add_answer(Cause::HomeCall, operation, bytes);
    }

    /// What home's kernel says of it now: whether it is stopped, and its priority.
    pub fn look(&self) -> Option<(bool, i8)> {
        let mut bytes = [0u8; 512];
        let count = self.stat.as_ref()?.read_at(&mut bytes, 0).ok()?;
        let text = &bytes[..count];
        // The command's name, before that, may hold anything.
        let end = text.iter().rposition(|&byte| byte == b')')?;
        let mut fields = str::from_utf8(text.get(end + 2..)?)
            .ok()?
            .split_ascii_whitespace();
        let stopped = fields.next()? == "T";
        // The nineteenth, of which the first was the third.
        let nice = fields.nth(15)?.parse().ok()?;
        Some((stopped, nice))
    }
}

/// Whether a descriptor is ready for something now, or at its end.
fn is_ready(file: &OwnedFd, wanted: PollFlags) -> bool {
    let mut polls = [PollFd::new(file, wanted)];
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    matches!(poll(&mut polls, Some(&now)), Ok(count) if count > 0)
}

/// Why a frame could not be given to a deputy.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The channel failed in a way that says something about this program.
    #[error(transparent)]
    Channel(ChannelError),
    /// More than a guest can have in flight.
    #[error("the node floods a deputy")]
    Flood,
}
