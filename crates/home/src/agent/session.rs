//! A session: one link to a node, for all jobs on it.
//!
//! Several threads read the link in turn: one at a time takes a frame, hands it to a deputy in the link's order, and lets
//! the next one read; file requests are then served outside the turn, so that several are in progress at once. One
//! thread, the switchboard, listens to all deputies and writes what they say to the link in the order in which each
//! said it.

mod deputy_table;
mod end;
mod killed;
mod load_cache;
mod mounts;
mod pending;
mod poller;

use std::os::fd::{AsFd as _, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use afield_coordination::events;
use afield_link::control::{HOME_INTERFACE, Load, NODE_INTERFACE, NodeClient};
use afield_link::fd_channel::FdChannel;
use afield_link::frame::Kind;
use afield_link::stream::{LinkError, Writer};
use afield_link::sys::Area;
use afield_link::turns::Turns;
use afield_link::wire::{CallReply, DESCRIPTORS_MAX, HandleReply, Inherited, Welcome, plain_error};
use afield_rpc::endpoint::{Endpoint, ReceiveError, Remote};
use afield_rpc::{BindError, CallError, DispatchError};
use thiserror::Error;
use zerocopy::IntoBytes;

use self::deputy_table::{DeputyTable, LockedDeputies};
use self::end::{EndReason, EndState};
use self::killed::KilledDeputies;
use self::load_cache::LoadCache;
use self::mounts::AnnouncedMounts;
pub use self::pending::Outstanding;
use self::pending::{ActiveFileRequests, PendingRequests};
use self::poller::Poller;
pub use self::poller::Ready;
use super::client::{Link, Process, State, Transport};
use super::contact::Contact;
use super::coordination::Journal;
use super::deputies::{DeputyEntry, SendError};
use super::executed::Programs;
use super::exiting::Exiting;
use super::explain::{EndedJobs, Job};
use super::facts::Facts;
use super::migration::memory::Memories;
use super::nodes::Connection;
use super::shared::SharedObjects;
use super::spares::Spares;
use super::stand_ins::StandIns;
use super::streams::{Streams, Teller};
use super::unlocks::Unlocks;
use super::{Agent, lock};
use crate::channel::{ChannelError, Incoming};
use crate::messages::{RunRequest, ToDeputy};
use crate::runtime::RuntimeDir;
use afield_export::coherence::Coherence;
use afield_export::files::prefetch::Generosity;
use afield_export::files::{FileService, status_reply};

/// Why a session ended.
#[derive(Debug, Error)]
pub enum SessionError {
    /// The link is at its end.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The node says what cannot be.
    #[error("protocol violation: {0}")]
    Violation(String),
    /// A message could not be understood.
    #[error("protocol violation: {0}")]
    Wire(#[from] afield_link::wire::WireError),
    /// A deputy could not be reached.
    #[error(transparent)]
    Send(#[from] SendError),
    /// A deputy's channel is not as it should be.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// The node could not be asked.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The node has not what is needed.
    #[error("{0}: install the same version on both")]
    Interface(#[from] BindError),
    /// The kernel refused something.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The node has ended it, and says why.
    #[error("{0}")]
    Farewell(String),
    /// The agent ends.
    #[error("the agent was stopped")]
    Stopped,
    /// Its connection is lost, and nobody is there to go on with it.
    #[error("no contact")]
    Abandoned,
    /// Nobody has needed it for long.
    #[error("it was idle")]
    Idle,
}

impl SessionError {
    /// Whether it only says that nothing can be sent any more. What the node has said before is still to be read, such as that a
    /// guest has ended: only who reads knows when the session is over, and why.
    fn is_of_sending(&self) -> bool {
        matches!(
            self,
            Self::Link(LinkError::Unsendable) | Self::Call(CallError::Connection(_))
        )
    }
}

impl From<ReceiveError> for SessionError {
    fn from(error: ReceiveError) -> Self {
        Self::Violation(error.to_string())
    }
}

impl From<DispatchError<SessionError>> for SessionError {
    fn from(error: DispatchError<SessionError>) -> Self {
        match error {
            DispatchError::Fault(error) => error,
            DispatchError::Call(error) => error.into(),
            error @ DispatchError::Arguments { .. } => Self::Violation(error.to_string()),
        }
    }
}

impl From<rustix::io::Errno> for SessionError {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}

/// What home has of a node that it has started itself.
#[derive(Debug)]
pub struct Embedded {
    /// Its process.
    pub pid: u32,
    /// The memory that it shares.
    pub area: Option<OwnedFd>,
    /// Where it gets connections.
    pub fd_channel: FdChannel,
}

/// A link to one node, and the state of the jobs that use it.
///
/// Each part synchronizes its own state. The methods here coordinate several parts.
#[derive(Debug)]
pub struct Session {
    /// The node's name as the user gave it first.
    pub name: String,
    /// The agent's directory.
    pub runtime: RuntimeDir,
    /// What the node said of itself.
    pub welcome: Welcome,
    /// The node's process, if it is embedded.
    pub embedded_pid: Option<u32>,
    /// The memory that an embedded node shares.
    pub area: Option<OwnedFd>,
    /// To the node.
    pub writer: Writer,
    /// Calls of both sides.
    pub(super) calls: Arc<Endpoint<Writer>>,
    /// What the node can be asked to do.
    pub node: NodeClient<Remote<Writer>>,
    pub turns: Turns,
    mounts: AnnouncedMounts,
    /// Home's files.
    pub files: FileService,
    pub(super) poller: Poller,
    pub(super) deputies: DeputyTable,
    pub(super) pending: PendingRequests,
    /// Tells it from others.
    pub(super) number: u64,
    /// What has come of the memory of guests that leave.
    pub(super) memory: Memories,
    /// Home objects that guests pass to each other.
    pub(super) shared: SharedObjects,
    /// Connections that guests use without asking.
    pub(super) streams: Arc<Streams>,
    pub(super) stand_ins: StandIns,
    /// What the node keeps of answers about processes.
    pub(super) facts: Arc<Facts>,
    /// Files of programs that guests execute.
    pub(super) executed: Programs,
    /// Deputies whose guests have ended.
    pub(super) exiting: Exiting,
    /// Deputies whose guests are still to be forked.
    pub(super) spares: Spares,
    /// Locks that guests have dropped, and deputies are about to.
    pub(super) unlocks: Unlocks,
    pub(super) killed: KilledDeputies,
    pub(super) ended_jobs: EndedJobs,
    /// What happens to its processes.
    pub(super) journal: Arc<Journal>,
    load_cache: LoadCache,
    /// Whether the node can be reached.
    pub(super) contact: Contact,
    /// Who has it.
    pub(super) agent: OnceLock<Weak<Agent>>,
    end_state: EndState,
    pub(super) serving: ActiveFileRequests,
}

/// What the next session's number is.
static SESSION_NEXT: AtomicU64 = AtomicU64::new(1);

/// What the next home object's handle is. No two sessions have the same: a guest that is moved keeps its own.
static HANDLE_NEXT: AtomicU64 = AtomicU64::new(1);

impl Session {
    /// A session on a link whose first words have been exchanged.
    pub fn new(
        name: String,
        runtime: RuntimeDir,
        connection: Connection,
        embedded: Option<Embedded>,
        (coherence, generosity): (Option<&Arc<Coherence>>, Generosity),
        journal: Arc<Journal>,
    ) -> Result<Self, SessionError> {
        let Connection {
            reader,
            writer,
            welcome,
            told,
        } = connection;
        let calls = Endpoint::new(
            writer.clone(),
            &[&HOME_INTERFACE],
            &[&NODE_INTERFACE],
            &welcome.interfaces,
        )?;
        let poller = Poller::new()?;
        // On this machine, everything is at hand already.
        let tells_contents = welcome.keeps_contents && embedded.is_none();
        if embedded.is_none() {
            // There contents come in frames.
            afield_link::sys::keep_freed_memory();
        }
        let siblings = generosity != Generosity::NONE;
        let generosity = match embedded {
            Some(_) => Generosity::NONE,
            None => generosity,
        };
        let (embedded_pid, area, fd_channel) = match embedded {
            Some(Embedded {
                pid,
                area,
                fd_channel,
            }) => (Some(pid), area, Some(Arc::new(fd_channel))),
            None => (None, None, None),
        };
        let files = FileService::new(Path::new("/"), coherence)?
            .sharing(
                area.as_ref().map(|area| Area::map(area.as_fd())).transpose()?,
                fd_channel.clone(),
            )
            .telling_contents(tells_contents)
            .answering_early(generosity, siblings);
        files.hear_of_mounts(told.told_apart(welcome.file_systems), told.names());
        let streams = Arc::new(Streams::new(fd_channel)?);
        for source in streams.calls() {
            poller.add_streams(source)?;
        }
        let facts = Arc::new(Facts::default());
        writer.set_piggyback(Arc::new(Teller {
            facts: Arc::clone(&facts),
            files: files.coherence().map(|session| session.piggyback()),
            streams: Arc::clone(&streams),
        }));
        if let Some(session) = files.coherence() {
            let teller = writer.clone();
            // Errors show where frames are written.
            session.set_teller(move || drop(teller.write_ahead()));
        }
        Ok(Self {
            name,
            runtime,
            welcome,
            embedded_pid,
            area,
            writer,
            node: NodeClient::new(calls.remote(0)),
            calls,
            turns: Turns::new(reader)?,
            mounts: AnnouncedMounts::new(told),
            files,
            poller,
            deputies: DeputyTable::default(),
            pending: PendingRequests::default(),
            number: SESSION_NEXT.fetch_add(1, Ordering::Relaxed),
            memory: Memories::default(),
            shared: SharedObjects::default(),
            streams,
            stand_ins: StandIns::default(),
            facts,
            exiting: Exiting::default(),
            spares: Spares::default(),
            unlocks: Unlocks::default(),
            executed: Programs::default(),
            killed: KilledDeputies::default(),
            ended_jobs: EndedJobs::default(),
            journal,
            load_cache: LoadCache::default(),
            contact: Contact::default(),
            agent: OnceLock::new(),
            end_state: EndState::default(),
            serving: ActiveFileRequests::default(),
        })
    }

    /// Starts a job whose root deputy is at the other end of `channel`.
    pub fn start_job(
        self: &Arc<Self>,
        job: Arc<Job>,
        mut request: RunRequest,
        directory: Option<OwnedFd>,
        channel: OwnedFd,
        incoming: Incoming,
    ) -> Result<(), SessionError> {
        let pid = job.pid;
        let mut entry = DeputyEntry::new(pid, job, None, channel, incoming);
        entry.verbose = request.verbose;
        lock(&entry.status).stays = request.stay;
        let words: Vec<_> = request
            .spawn
            .arguments
            .iter()
            .map(|word| String::from_utf8_lossy(word))
            .collect();
        lock(&entry.status).command = words.join(" ");
        let entry = Arc::new(entry);
        if self.files.job_begins(pid) {
            self.node.rights_differ()?;
        }
        request.spawn.pid = pid;
        let handle_first = self.new_handles(DESCRIPTORS_MAX as u64);
        if request.spawn.descriptors.len() > DESCRIPTORS_MAX {
            let _ = entry.tell(0, &ToDeputy::Refused("too many descriptors".to_owned()), None);
            return Ok(());
        }
        for descriptor in &mut request.spawn.descriptors {
            if let Inherited::Handle { handle, .. } = &mut descriptor.object {
                *handle = handle_first + (*handle).min(DESCRIPTORS_MAX as u64 - 1);
            }
        }
        if let Some(directory) = directory
            && let Err(errno) = self.files.begin_start(pid, directory, &request.spawn.directory)
        {
            let why = format!("working directory: {}", plain_error(errno));
            let _ = entry.tell(0, &ToDeputy::Refused(why), None);
            return Ok(());
        }
        match self.begin_ahead(&request.spawn) {
            Ok(program) => lock(&entry.status).program = program,
            // Why, this job is told like all others: once it is registered, or as it is.
            Err(error) => self.end(&error),
        }
        entry.tell(0, &ToDeputy::Accepted { handle_first }, None)?;
        if let Some(why) = self.register(&entry)? {
            self.files.end_start(pid);
            let _ = entry.tell(0, &ToDeputy::Gone(self.gone(&why)), None);
            return Ok(());
        }
        self.tell_of_mounts()?;
        let (session, deputy) = (Arc::downgrade(self), Arc::clone(&entry));
        request.spawn.clocks_ns = afield_image::Clocks::of(pid).0;
        request.spawn.cpus = afield_image::affinity::restriction(pid as i32);
        request.spawn.is_spread = entry.job_record.supervisor.is_some();
        let began = self.node.start_then(request.spawn, move |result| {
            if let Some(session) = session.upgrade()
                && let Err(error) = session.started(&deputy, result)
            {
                session.end(&error);
            }
        });
        match began {
            Err(error @ CallError::TooLarge(_)) => {
                self.unregister(pid);
                let _ = entry.tell(
                    0,
                    &ToDeputy::Refused(format!("the job is too large: {error}")),
                    None,
                );
                Ok(())
            }
            other => {
                other?;
                // It may have died since it was registered, and the news have gone ahead of the guest.
                if !self.deputies.contains(&entry) {
                    self.node.kill(pid)?;
                }
                self.tell_of_silence(&entry)
            }
        }
    }

    /// Sends home's mount points to the node if they have changed.
    pub(super) fn tell_of_mounts(&self) -> Result<(), SessionError> {
        self.mounts.update(|mounts| {
            self.files
                .hear_of_mounts(mounts.told_apart(self.welcome.file_systems), mounts.names());
            Ok(self.node.mounts(mounts.points())?)
        })
    }

    /// The node's load, from the cache if the last report is recent.
    pub(super) fn load(&self) -> Result<Load, String> {
        self.load_cache.get_or_fetch(|| self.node.load())
    }

    /// Numbers for handles; the first of them.
    pub fn new_handles(&self, count: u64) -> u64 {
        HANDLE_NEXT.fetch_add(count, Ordering::Relaxed)
    }

    /// Adds a deputy; if the session is over, why.
    pub fn register(&self, entry: &Arc<DeputyEntry>) -> Result<Option<String>, SessionError> {
        let old = {
            let mut deputies = self.deputies.lock();
            if let Some(reason) = self.end_state.reason() {
                return Ok(Some(reason.why));
            }
            let old = deputies.insert(entry);
            self.streams.joined(entry);
            let text = format!("on {}: {}", self.name, lock(&entry.status).command);
            self.journal.record(events::Kind::Start, entry.pid, text);
            if let Some(old) = &old {
                self.ended_jobs
                    .keep_tally(old, deputies.iter().map(|other| other.job));
            }
            old
        };
        entry.set_listener(self.number);
        if let Some(old) = old {
            // The pid was given out again before the end of its last owner's channel was seen.
            self.poller.remove(&old);
            self.bury(&old)?;
        }
        self.poller.add(entry)?;
        if self.deputies.count() == 1 {
            // The event loop uses a longer time-out while there are no deputies.
            self.poller.wake();
        }
        Ok(None)
    }

    /// A guest comes from another node, and its deputy with it; if the session is over, why.
    pub(super) fn adopt(&self, entry: &Arc<DeputyEntry>) -> Option<String> {
        let mut deputies = self.deputies.lock();
        if let Some(reason) = self.end_state.reason() {
            return Some(reason.why);
        }
        deputies.insert(entry);
        self.streams.joined(entry);
        // Ahead of all that it does there.
        self.journal
            .record(events::Kind::Move, entry.pid, format!("to {}", self.name));
        drop(deputies);
        self.poller.wake();
        None
    }

    /// A guest has gone to another node.
    pub(super) fn let_go(&self, entry: &DeputyEntry) {
        self.deputies.lock().remove(entry.pid);
        self.streams.left(entry.pid);
    }

    /// Takes a deputy out.
    pub fn unregister(&self, pid: u32) -> Option<Arc<DeputyEntry>> {
        let entry = self.take_out(&mut self.deputies.lock(), pid)?;
        self.files.end_start(pid);
        self.poller.remove(&entry);
        Some(entry)
    }

    /// Takes out a deputy whose channel has ended; not one that has its pid now (the same process, trying again).
    pub fn unregister_this(&self, entry: &Arc<DeputyEntry>) {
        {
            let mut deputies = self.deputies.lock();
            if deputies.contains(entry) {
                self.take_out(&mut deputies, entry.pid);
                // Under the table's lock, since the node may report the guest's exit at any moment.
                self.killed.record(entry);
                self.files.end_start(entry.pid);
            }
        }
        self.poller.remove(entry);
    }

    fn take_out(&self, deputies: &mut LockedDeputies<'_>, pid: u32) -> Option<Arc<DeputyEntry>> {
        let entry = deputies.remove(pid)?;
        self.streams.left(pid);
        self.journal
            .record(events::Kind::End, pid, format!("on {}", self.name));
        self.files.unusual().forget(pid);
        self.ended_jobs
            .keep_tally(&entry, deputies.iter().map(|other| other.job));
        Some(entry)
    }

    /// The deputy of a pid.
    pub fn deputy(&self, pid: u32) -> Option<Arc<DeputyEntry>> {
        self.deputies.get(pid)
    }

    /// All deputies.
    pub fn all_deputies(&self) -> Vec<Arc<DeputyEntry>> {
        self.deputies.all()
    }

    /// For `afield ps`.
    pub fn processes(&self) -> Vec<Process> {
        self.all_deputies()
            .iter()
            .filter_map(|entry| {
                let status = lock(&entry.status);
                (!status.hidden).then(|| Process {
                    pid: entry.pid,
                    job: entry.job,
                    command: status.command.clone(),
                    node: self.name.clone(),
                    state: match self.contact.is_lost() {
                        true => State::WithoutContact,
                        false => status.state(),
                    },
                    trips: lock(&entry.tally).by_cause(),
                    started_ms: entry.started_ms(),
                })
            })
            .collect()
    }

    /// For `afield ps --links`.
    pub fn link(&self) -> Link {
        Link {
            node: self.name.clone(),
            processes: self.deputies.count() as u32,
            transport: self.writer.status().map(|status| {
                let traffic = status.traffic;
                Transport {
                    down: status.down,
                    round_trip: status.round_trip,
                    bytes: (traffic.bytes_out, traffic.bytes_in),
                    frames: (traffic.frames_out, traffic.frames_in),
                    unacknowledged_bytes: (traffic.unacknowledged_bytes + traffic.waiting_bytes) as u64,
                    resumes: traffic.resumes,
                }
            }),
        }
    }

    /// Gives a deputy a frame; what its socket does not take now goes when it can.
    pub fn deliver(
        &self,
        entry: &DeputyEntry,
        kind: Kind,
        id: u64,
        payload: &[u8],
    ) -> Result<(), SessionError> {
        if !entry.send(kind, id, payload, None)? {
            // Fails only if the channel is no longer watched.
            let _ = self.poller.watch_writable(entry, true);
        }
        Ok(())
    }

    /// Gives a deputy a message.
    pub fn tell(
        &self,
        entry: &DeputyEntry,
        id: u64,
        message: &ToDeputy,
        descriptor: Option<OwnedFd>,
    ) -> Result<(), SessionError> {
        if !entry.tell(id, message, descriptor)? {
            // Fails only if the channel is no longer watched.
            let _ = self.poller.watch_writable(entry, true);
        }
        Ok(())
    }

    /// A deputy is no more: the guest follows, and what it had asked is answered.
    pub fn bury(&self, entry: &Arc<DeputyEntry>) -> Result<(), SessionError> {
        // It may have been told to take back a fork, and not have come to it.
        for child in self.all_deputies() {
            if child.parent == Some(entry.pid) && lock(&child.status).hidden {
                self.unregister(child.pid);
            }
        }
        self.exiting.parent_is_gone(entry.pid);
        self.forget_spares_of(entry.pid)?;
        if lock(&entry.status).dumps {
            let _ = std::fs::remove_dir_all(self.runtime.dump_of(entry.pid));
        }
        if !lock(&entry.status).ending {
            self.node.kill(entry.pid)?;
        }
        for (id, what) in self.pending.remove_all_of(entry) {
            match what {
                Outstanding::Call(..) | Outstanding::Homeward(_) => self.fail_call(id, libc::EINTR)?,
                Outstanding::Handle(..) | Outstanding::Share(..) => self.fail_operation(id, libc::EINTR)?,
                Outstanding::Stream(..) => {}
                Outstanding::Fork { answer, .. } => {
                    self.streams.forked(id, None);
                    answer.send(&Err(libc::ESRCH))?;
                }
                Outstanding::File(waiting) => self.finish_waiting(id, waiting, libc::EINTR)?,
            }
        }
        Ok(())
    }

    /// Answers a call in a deputy's place.
    pub fn fail_call(&self, id: u64, errno: i32) -> Result<(), SessionError> {
        let head = CallReply {
            result: (-i64::from(errno)).into(),
        };
        self.streams.answered(id);
        Ok(self.writer.write_frame(Kind::CallReply, id, &[head.as_bytes()])?)
    }

    /// Answers an operation in a deputy's place.
    pub fn fail_operation(&self, id: u64, errno: i32) -> Result<(), SessionError> {
        let head = HandleReply {
            result: (-i64::from(errno)).into(),
            ready: 0.into(),
            notes: 0.into(),
            look: 0.into(),
        };
        self.streams.answered(id);
        Ok(self
            .writer
            .write_frame(Kind::HandleReply, id, &[head.as_bytes()])?)
    }

    /// Answers an operation that the agent has executed itself.
    pub fn complete_operation(&self, id: u64) -> Result<(), SessionError> {
        self.fail_operation(id, 0)
    }

    /// Answers a file request with a status.
    pub fn answer_file(&self, id: u64, unique: u64, errno: i32) -> Result<(), SessionError> {
        let reply = status_reply(unique, errno);
        Ok(self.writer.write_frame(Kind::FileReply, id, &[&reply])?)
    }

    /// What users are told when the session ends.
    pub fn gone(&self, why: &str) -> String {
        format!("node {} is gone: {why}", self.name)
    }

    /// Why it has ended, for users.
    pub fn why_over(&self) -> String {
        let why = self.end_state.reason().map(|reason| reason.why);
        self.gone(&why.unwrap_or_default())
    }

    /// Ends the session, once: the link is closed, and the switchboard sees to the rest. Not if nothing more can be sent: then
    /// those who read the link come to its end.
    pub fn end(&self, error: &SessionError) {
        if error.is_of_sending() {
            return;
        }
        let why = error.to_string();
        let reason = EndReason {
            why: why.clone(),
            stopped: matches!(error, SessionError::Stopped),
        };
        if !self.end_state.set(&self.deputies.lock(), reason) {
            return;
        }
        self.writer.shutdown();
        self.calls.close(&why);
        self.poller.wake();
    }

    /// Tells a deputy that its guest is gone, or will never be.
    pub(super) fn dismiss(&self, entry: &DeputyEntry) {
        let Some(EndReason { why, stopped }) = self.end_state.reason() else {
            return;
        };
        let started = {
            let mut status = lock(&entry.status);
            status.ending = true;
            status.started
        };
        let text = self.gone(&why);
        let message = match stopped && !started {
            // It is not to try again.
            true => ToDeputy::Refused(text),
            false => ToDeputy::Gone(text),
        };
        let _ = self.tell(entry, 0, &message, None);
    }

    /// Whether it has ended.
    pub fn is_over(&self) -> bool {
        self.end_state.is_set()
    }
}
