//! A session: one connection from home to a node, shared by all jobs on that node.
//!
//! Several threads take turns reading the connection. A thread passes a frame to its deputy before the next
//! thread reads, so deputies get frames in order. A thread that reads a FUSE request ends its turn before
//! serving the request, so FUSE requests run concurrently. In the other direction, one event loop thread
//! forwards each deputy's messages to the node in order.

mod admission;
pub(crate) mod confinement;
mod deputy_table;
mod descriptors;
pub(crate) mod dying;
pub(crate) mod event_log;
pub(crate) mod event_loop;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod fencing;
mod group_signals;
mod guest_tables;
pub(crate) mod home_calls;
mod load_cache;
pub(crate) mod lost_writes;
mod memory;
mod pending;
mod poller;
mod prefetch;
pub(crate) mod reachability;
mod record_locks;
pub(crate) mod requests;
mod sent_pages;
mod server;
pub(crate) mod shared;
pub(crate) mod spares;
mod starvation;
mod streams;
pub(crate) mod table;

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use afield_dial::nodes::Connection;
use afield_export::coherence::Coherence;
use afield_export::files::prefetch::{PrefetchBudget, Prefetcher};
use afield_export::files::{DescriptorUsage, FileService, status_reply};
use afield_export::mounts::MountSnapshot;
use afield_home_sys::thread::lock;
use afield_hub::Journal;
use afield_link::control::{HOME_INTERFACE, Load, NODE_INTERFACE, NodeClient};
use afield_link::frame::Kind;
use afield_link::shared_reader::SharedReader;
use afield_link::stream::{LinkError, Writer};
use afield_link::wire::{CallReply, DESCRIPTORS_MAX, HandleReply, Inherited, Welcome, plain_error};
use afield_linux::{Errno, Pid};
use afield_proto::channel::{ChannelError, Incoming};
use afield_proto::messages::{LossCause, RunRequest, ToDeputy};
use afield_proto::reports::{Link, Process, State, Transport};
use afield_proto::runtime::RuntimeDir;
use afield_rpc::endpoint::{Endpoint, ReceiveError, Remote};
use afield_rpc::{BindError, CallError, DispatchError};
use afield_streams::table::Streams;
use thiserror::Error;
use zerocopy::IntoBytes;

use self::confinement::Confinement;
use self::deputy_table::{DeputyTable, LockedDeputies};
use self::events::Event;
use self::explain::EndedJobs;
use self::fencing::Recovery;
use self::guest_tables::GuestTables;
use self::load_cache::LoadCache;
pub(crate) use self::load_cache::LoadError;
use self::memory::ReceivedChunks;
pub use self::pending::Outstanding;
use self::pending::{ActiveFileRequests, PendingRequests};
use self::poller::Poller;
pub use self::poller::Ready;
use self::reachability::Reachability;
use self::requests::join_arguments;
use self::streams::LinkPiggyback;
use self::table::Sessions;
use crate::process::deputies::{DeputyEntry, SendError};
use crate::process::jailed::jail_of;
use crate::process::job::Job;
use crate::process::supervisor::Supervisor;

/// An error or event that ends the session with a node.
#[derive(Debug, Error)]
pub enum SessionError {
    /// The link failed or was closed.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The node violated the protocol.
    #[error("protocol violation: {0}")]
    Violation(String),
    /// A message could not be decoded.
    #[error("protocol violation: {0}")]
    Wire(#[from] afield_link::wire::WireError),
    /// Sending to a deputy failed.
    #[error(transparent)]
    Send(#[from] SendError),
    /// A deputy's channel failed or carried invalid data.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// An RPC to the node failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The node lacks a required RPC interface.
    #[error("{0}: install the same version on both")]
    Interface(#[from] BindError),
    /// A system call failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The node closed its connection to home, for the given reason.
    #[error("{0}")]
    ClosedByNode(String),
    /// The agent is shutting down.
    #[error("the agent was stopped")]
    Stopped,
    /// Home closed the connection because it had no guests on the node. For example, home does this instead
    /// of reconnecting after losing contact.
    #[error("no contact")]
    Abandoned,
    /// The connection to the node reached its idle timeout.
    #[error("it was idle")]
    Idle,
}

impl SessionError {
    /// Returns whether the error only means that sending to the node has failed. Such an error does not close
    /// the connection, because frames that the node sent earlier, such as a guest's exit, must still be read.
    fn is_send_failure(&self) -> bool {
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

/// The reason why a deputy has not been registered with a session.
#[derive(Debug, Error)]
pub(crate) enum JoinError {
    /// The session has ended. Holds its [`close_message`](Session::close_message).
    #[error("{0}")]
    Over(String),
    #[error(transparent)]
    Session(#[from] SessionError),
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

/// The reason why the session with a node ended.
#[derive(Debug, Clone)]
struct EndReason {
    /// The reason why the connection to the node ended, worded for the user.
    why: String,
    /// Whether the session ended because the agent is shutting down. If so, the node's jobs must not be
    /// restarted.
    stopped: bool,
}

/// The session with one node, and the state of the jobs that run there.
///
/// There is no lock on the whole struct: each field has its own synchronization, and the methods coordinate
/// changes to several fields.
#[derive(Debug)]
pub struct Session {
    /// The node's name as the user first gave it.
    pub name: String,
    /// The directory for the sockets and other runtime files of the agent.
    pub runtime: RuntimeDir,
    /// The node's handshake message.
    pub welcome: Welcome,
    /// Pid of the node process, if it runs on the home machine as a child of the agent.
    pub embedded_pid: Option<Pid>,
    /// Writes frames to the node.
    pub writer: Writer,
    /// The RPC endpoint for calls in both directions.
    pub(crate) calls: Arc<Endpoint<Writer>>,
    /// RPC client for the node's interface.
    pub node: NodeClient<Remote<Writer>>,
    pub turns: SharedReader,
    /// The mount table that the node has.
    mounts: Mutex<MountSnapshot>,
    /// The file server that executes the node's FUSE requests on home's files.
    pub files: Arc<FileService>,
    /// Answers the node's file requests in advance.
    pub prefetcher: Prefetcher,
    /// The access rules for home's files, network and processes that apply to this node and its guests.
    pub(crate) confinement: Confinement,
    pub(crate) poller: Poller,
    pub(crate) deputies: DeputyTable,
    pub(crate) guests: GuestTables,
    pub(crate) pending: PendingRequests,
    /// The id of this connection to a node, unique within the agent.
    pub(crate) number: u64,
    /// The memory contents received from the node for guests that are migrating away from it.
    pub(crate) memory: ReceivedChunks,
    pub(crate) sent_pages: sent_pages::SentPages,
    /// The read-ahead and write-behind state of guests' sockets, pipes, terminals and files at home. This
    /// buffering lets guests do I/O without waiting for a round trip.
    pub(crate) streams: Arc<Streams>,
    pub(crate) ended_jobs: EndedJobs,
    /// The queue through which guests' starts, migrations and exits reach the log that `afield log` shows.
    pub(crate) journal: Arc<Journal>,
    load_cache: LoadCache,
    /// Tracks whether the node is reachable.
    pub(crate) contact: Reachability,
    /// State for recovering from a node failure. It logs guests' file changes so that they can be undone, and
    /// rejects further changes once home considers a guest lost.
    pub(crate) recovery: Recovery,
    table: Weak<Sessions>,
    events: Mutex<VecDeque<Event>>,
    /// Set under the lock of `deputies`, so that a deputy is either dismissed or fails to register.
    end_reason: OnceLock<EndReason>,
    pub(crate) serving: ActiveFileRequests,
}

/// The id to assign to the next connection to a node.
static SESSION_NEXT: AtomicU64 = AtomicU64::new(1);

/// The next handle, the id by which a node refers to a descriptor held at home. Handles are unique across all
/// nodes, so that they stay valid when a guest migrates.
static HANDLE_NEXT: AtomicU64 = AtomicU64::new(1);

impl Session {
    /// Creates home's state for a new connection to a node. The handshake on `connection` must be complete.
    pub fn new(
        name: String,
        runtime: RuntimeDir,
        connection: Connection,
        embedded_pid: Option<Pid>,
        (coherence, budget): (Option<&Arc<Coherence>>, PrefetchBudget),
        (journal, table): (Arc<Journal>, Weak<Sessions>),
        confinement: Confinement,
    ) -> Result<Self, SessionError> {
        let Connection {
            reader,
            writer,
            welcome,
            announced_mounts: reported,
        } = connection;
        let calls = Endpoint::new(
            writer.clone(),
            &[&HOME_INTERFACE],
            &[&NODE_INTERFACE],
            &welcome.interfaces,
        )?;
        let poller = Poller::new()?;

        // File contents travel in frames, whose buffers are worth reusing.
        afield_linux::process::keep_freed_memory();
        // The embedded node's files are local, and its round trips are cheap.
        let options = afield_export::files::Options {
            content_cache: welcome.caches_contents && embedded_pid.is_none(),
            direct: welcome.direct.clone(),
            speculates: budget.answers_max > 0 && embedded_pid.is_none(),
        };
        let recovery = Recovery::default();
        let chain = recovery.record(afield_layers::chain(&confinement.guard)?);
        let files = Arc::new(FileService::new(Path::new("/"), coherence, chain, options)?);
        files
            .tree
            .update_mounts(reported.separate_devices(welcome.file_systems), reported.names());

        let streams = Arc::new(Streams::new()?.buffering_inherited(embedded_pid.is_none()));
        for source in streams.event_fds() {
            poller.add_streams(source)?;
        }

        let guests = GuestTables::default();
        writer.set_piggyback(Arc::new(LinkPiggyback {
            facts: Arc::clone(&guests.facts),
            files: files.cache.coherence().map(|session| session.piggyback()),
            streams: Arc::clone(&streams),
        }));
        if let Some(session) = files.cache.coherence() {
            let teller = writer.clone();
            // Errors surface on the next regular frame write.
            session.set_notifier(move || drop(teller.try_flush_piggyback()));
        }

        Ok(Self {
            name,
            runtime,
            welcome,
            embedded_pid,
            writer,
            node: NodeClient::new(calls.remote(0)),
            calls,
            turns: SharedReader::new(reader)?,
            mounts: Mutex::new(reported),
            prefetcher: Prefetcher::new(&files, budget),
            files,
            confinement,
            poller,
            deputies: DeputyTable::default(),
            guests,
            pending: PendingRequests::default(),
            number: SESSION_NEXT.fetch_add(1, Ordering::Relaxed),
            memory: ReceivedChunks::default(),
            sent_pages: sent_pages::SentPages::default(),
            streams,
            ended_jobs: EndedJobs::default(),
            journal,
            load_cache: LoadCache::default(),
            contact: Reachability::default(),
            recovery,
            table,
            events: Mutex::default(),
            end_reason: OnceLock::new(),
            serving: ActiveFileRequests::default(),
        })
    }

    /// Starts a job on the node. `channel` leads to the deputy of the job's first process.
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
        lock(&entry.status).mobility.stays = request.stay;
        lock(&entry.status).program.command = join_arguments(&request.spawn.arguments.join(&b' '));
        event_log::placed(self, &entry, &request);

        let entry = Arc::new(entry);
        // A program of a spread job can run at home instead.
        let is_full = self.reclaim_descriptors()
            >= match entry.job_record.supervisor {
                Some(_) => DescriptorUsage::High,
                None => DescriptorUsage::NoFiles,
            };
        if let Some(why) = fencing::refusal(self, pid).or_else(|| is_full.then(descriptors::limit_message)) {
            entry.turn_away(&ToDeputy::Refused(why));
            return Ok(());
        }

        // A jail leaves root its capabilities for files, so its guests can share cached lookups.
        if jail_of(&entry).is_none() && self.files.callers.job_begins(pid) {
            self.node.rights_differ()?;
        }
        request.spawn.pid = pid;

        let handle_first = self.new_handles(DESCRIPTORS_MAX as u64);
        if request.spawn.descriptors.len() > DESCRIPTORS_MAX {
            entry.turn_away(&ToDeputy::Refused("too many descriptors".to_owned()));
            return Ok(());
        }

        for descriptor in &mut request.spawn.descriptors {
            if let Inherited::Handle { handle, .. } = &mut descriptor.object {
                *handle = handle_first + (*handle).min(DESCRIPTORS_MAX as u64 - 1);
                if descriptor.number == 2 {
                    let _ = entry.job_record.recovery.stderr.set(*handle);
                }
            }
        }

        if let Some(directory) = directory
            && let Err(errno) = self
                .files
                .names
                .starts
                .begin_start(pid, directory, &request.spawn.directory)
        {
            let why = format!("working directory: {}", plain_error(errno));
            entry.turn_away(&ToDeputy::Refused(why));
            return Ok(());
        }

        // A spread job has these already. The command that has started the node must not have them.
        for (name, value) in request
            .view
            .cache_variables()
            .filter(|_| request.supervisor.is_none())
        {
            let prefix = format!("{name}=").into_bytes();
            request.spawn.environment.retain(|old| !old.starts_with(&prefix));
            request
                .spawn
                .environment
                .push([&prefix, value.as_encoded_bytes()].concat());
        }

        if request.view.has_own_files() {
            let spawn = &mut request.spawn;
            spawn.program = afield_confine::program::find(
                &self.files,
                &spawn.program,
                &spawn.environment,
                &spawn.directory,
            );
        }

        match prefetch::for_spawn(self, &request.spawn) {
            Ok(program) => lock(&entry.status).program.tracker = program,
            // The job learns the reason like any other, during or after its registration.
            Err(error) => self.end(&error),
        }
        entry.send_message(0, &ToDeputy::Accepted { handle_first }, None)?;
        if let Some(why) = self.register(&entry)? {
            self.files.names.starts.end_start(pid);
            entry.turn_away(&ToDeputy::SessionEnded(LossCause::Node.with(self.gone(&why))));
            return Ok(());
        }

        self.announce_mounts()?;
        let (session, deputy) = (Arc::downgrade(self), Arc::clone(&entry));
        request.spawn.clocks_ns = afield_image::Clocks::of(pid).0;
        request.spawn.cpus = afield_image::affinity::restriction(pid);
        request.spawn.is_spread = entry.job_record.supervisor.is_some();
        request.spawn.deferral = lost_writes::deferral_scope(self, &entry.job_record, &request);
        let supervisor = entry.job_record.supervisor.as_ref();
        request.spawn.python_module = supervisor.and_then(|supervisor| supervisor.python_module.clone());

        let began = self
            .node
            .start_then(request.spawn, request.states, move |result| {
                if let Some(session) = session.upgrade() {
                    session.end_on_error(session.started(&deputy, result));
                }
            });
        match began {
            Err(error @ CallError::TooLarge(_)) => {
                self.unregister(pid);
                entry.turn_away(&ToDeputy::Refused(format!("the job is too large: {error}")));
                Ok(())
            }
            other => {
                other?;
                // The deputy may have died since it was registered, and that kill may have reached the node
                // before the guest existed.
                if !self.deputies.contains(&entry) {
                    self.node.kill(pid)?;
                }
                reachability::notify_if_unreachable(self, &entry)
            }
        }
    }

    /// Sends home's mount points to the node if they have changed.
    pub(crate) fn announce_mounts(&self) -> Result<(), SessionError> {
        // The lock keeps updates in order, and keeps the start of a job from overtaking one.
        let mut mounts = lock(&self.mounts);
        if mounts.poll_changes() {
            self.files
                .tree
                .update_mounts(mounts.separate_devices(self.welcome.file_systems), mounts.names());
            self.node.mounts(mounts.points())?;
        }
        Ok(())
    }

    /// The node's load, from the cache if the last report is recent.
    pub(crate) fn load(&self) -> Result<Load, LoadError> {
        self.load_cache.get_or_fetch(|| self.node.load())
    }

    /// Allocates `count` consecutive ids by which the node refers to descriptors held at home, and returns
    /// the first.
    pub fn new_handles(&self, count: u64) -> u64 {
        HANDLE_NEXT.fetch_add(count, Ordering::Relaxed)
    }

    /// Registers a deputy whose guest runs on this node. If the connection to the node has already ended,
    /// registers nothing and returns the reason.
    pub fn register(&self, entry: &Arc<DeputyEntry>) -> Result<Option<String>, SessionError> {
        let old = {
            let mut deputies = self.deputies.lock();
            if let Some(reason) = self.end_reason.get().cloned() {
                return Ok(Some(reason.why));
            }
            let old = deputies.insert(entry);
            self.streams.joined(entry);
            self.recovery.joined(entry, self.confinement.view());
            event_log::registered(self, entry);
            if let Some(old) = &old {
                self.ended_jobs
                    .merge_tally(old, deputies.iter().map(|other| other.job));
            }
            old
        };

        entry.set_listener(self.number);
        if let Some(old) = old {
            // The pid was reused before EOF was seen on its previous owner's channel.
            self.poller.remove(&old);
            self.handle_deputy_death(&old)?;
        }

        self.poller.add(entry)?;
        if self.deputies.count() == 1 {
            // The event loop uses a longer time-out while there are no deputies.
            self.poller.wake();
        }
        Ok(None)
    }

    /// Registers the new deputy of a process that arrives from home or from a checkpoint.
    pub(crate) fn register_running(&self, entry: &Arc<DeputyEntry>) -> Result<(), JoinError> {
        let pins = self.files.names.starts.end_start(entry.pid);
        lock(&entry.status).directory.pins = pins;
        lock(&entry.status).phase.start();
        self.register(entry)?
            .map_or(Ok(()), |why| Err(JoinError::Over(self.gone(&why))))
    }

    /// Registers the deputy of a guest that migrates to this node from another one.
    pub(crate) fn adopt(&self, entry: &Arc<DeputyEntry>) -> Result<(), JoinError> {
        let mut deputies = self.deputies.lock();
        if self.is_over() {
            return Err(JoinError::Over(self.close_message()));
        }

        deputies.insert(entry);
        self.streams.joined(entry);
        self.recovery.joined(entry, self.confinement.view());
        // Log the migration before anything that the guest does on this node.
        self.journal.record(
            afield_coordination::events::Kind::Move,
            entry.pid,
            format!("to {}", self.name),
        );

        drop(deputies);
        self.poller.wake();
        Ok(())
    }

    /// Unregisters a deputy from this session after its guest has migrated to another node.
    pub(crate) fn remove_migrated(&self, entry: &DeputyEntry) {
        self.deputies.lock().remove(entry.pid);
        self.streams.left(entry.pid);
        dying::reassign_files(self, entry);
    }

    /// Removes deputy `pid` from home's table for this node, and returns the deputy's entry.
    pub fn unregister(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        let entry = self.take_out(&mut self.deputies.lock(), pid)?;
        self.files.names.starts.end_start(pid);
        self.poller.remove(&entry);
        Some(entry)
    }

    /// Unregisters a deputy whose socket to the agent has closed. Leaves alone a newer entry with the same
    /// pid, which exists if the process has retried starting its job.
    pub fn unregister_this(&self, entry: &Arc<DeputyEntry>) {
        {
            let mut deputies = self.deputies.lock();
            if deputies.contains(entry) {
                self.take_out(&mut deputies, entry.pid);
                // Under the table's lock, since the node may report the guest's exit at any moment.
                self.guests.killed.record(entry);
                self.files.names.starts.end_start(entry.pid);
            }
        }
        self.poller.remove(entry);
    }

    fn take_out(&self, deputies: &mut LockedDeputies<'_>, pid: Pid) -> Option<Arc<DeputyEntry>> {
        let entry = deputies.remove(pid)?;
        self.streams.left(pid);
        self.guests.lost_writes.forget(pid);
        event_log::removed(self, &entry);
        self.files.callers.capability_overrides().forget(pid);
        self.ended_jobs
            .merge_tally(&entry, deputies.iter().map(|other| other.job));
        Some(entry)
    }

    /// Returns the deputy with this pid, even if its guest is still migrating to this node.
    pub fn deputy(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        self.deputies.get(pid)
    }

    /// Returns the deputies of all guests that run on this node.
    pub fn all_deputies(&self) -> Vec<Arc<DeputyEntry>> {
        self.deputies.all()
    }

    /// Returns the guests on this node that belong to the job of `owner`.
    pub(crate) fn guests_of(&self, owner: &Supervisor) -> Vec<Arc<DeputyEntry>> {
        let is_own = |deputy: &Arc<DeputyEntry>| {
            let supervisor = deputy.job_record.supervisor.as_deref();
            supervisor.is_some_and(|other| std::ptr::eq(other, owner))
        };
        self.all_deputies().into_iter().filter(is_own).collect()
    }

    /// Lists the guests on this node for `afield ps`.
    pub fn processes(&self) -> Vec<Process> {
        self.all_deputies()
            .iter()
            .filter_map(|entry| {
                let status = lock(&entry.status);
                (!status.phase.is_hidden()).then(|| Process {
                    pid: entry.pid,
                    job: entry.job,
                    command: status.program.command.clone(),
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

    /// Returns the state and traffic statistics of this session, for `afield ps --links`.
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

    /// Sends a frame to a deputy, queueing whatever its socket cannot accept yet.
    pub fn deliver(
        &self,
        entry: &DeputyEntry,
        kind: Kind,
        id: u64,
        payload: &[u8],
    ) -> Result<(), SessionError> {
        if !entry.send(kind, id, payload, None)? {
            self.await_writable(entry);
        }
        Ok(())
    }

    /// Has the event loop send the frames that are queued for a deputy.
    pub(crate) fn await_writable(&self, entry: &DeputyEntry) {
        match self.poller.watch_writable(entry, true) {
            // The deputy is gone, or is between two event loops.
            Ok(()) | Err(rustix::io::Errno::NOENT) => {}
            Err(errno) => tracing::warn!(%entry.pid, "its deputy's frames are delayed: {errno}"),
        }
    }

    /// Sends a control message to a deputy.
    pub fn send_message(
        &self,
        entry: &DeputyEntry,
        id: u64,
        message: &ToDeputy,
        descriptor: Option<OwnedFd>,
    ) -> Result<(), SessionError> {
        if !entry.send_message(id, message, descriptor)? {
            self.await_writable(entry);
        }
        Ok(())
    }

    /// Sends a deputy a control message that has neither a reply nor a descriptor.
    pub fn tell(&self, entry: &DeputyEntry, message: &ToDeputy) -> Result<(), SessionError> {
        self.send_message(entry, 0, message, None)
    }

    /// Like [`tell`](Self::tell), for a deputy that may have exited.
    fn tell_pid(&self, pid: Pid, message: &ToDeputy) -> Result<(), SessionError> {
        self.deputy(pid)
            .map_or(Ok(()), |entry| self.tell(&entry, message))
    }

    /// Makes a deputy enter a job-control stop.
    fn stop_deputy(&self, entry: &DeputyEntry, signal: u32) -> Result<(), SessionError> {
        lock(&entry.status).stop.request();
        let agent = Pid::current();
        self.tell(entry, &ToDeputy::Stop { signal, agent })
    }

    /// Cleans up after a dead deputy: kills its guest and fails its outstanding requests.
    pub fn handle_deputy_death(&self, entry: &Arc<DeputyEntry>) -> Result<(), SessionError> {
        // The deputy may have died before it could undo a cancelled fork.
        for child in self.all_deputies() {
            if child.parent == Some(entry.pid) && child.phase().is_hidden() {
                self.unregister(child.pid);
            }
        }

        self.guests.exiting.parent_is_gone(entry.pid);
        spares::forget_owner(self, entry.pid)?;
        if entry.phase().has_dumped() {
            let _ = std::fs::remove_dir_all(self.runtime.dump_of(entry.pid));
        }
        if entry.phase().is_ending() {
            entry.open_exit_gate();
        } else {
            self.node.kill(entry.pid)?;
        }

        for (id, what) in self.pending.remove_all_of(entry) {
            match what {
                Outstanding::Call(..) | Outstanding::Homeward(_) => self.fail_call(id, Errno::EINTR)?,
                Outstanding::Handle(..) | Outstanding::Share(..) => self.fail_operation(id, Errno::EINTR)?,
                Outstanding::Stream(..) => {}
                Outstanding::Fork { answer, .. } => {
                    self.streams.forked(id, None);
                    answer.send(&Err(Errno::ESRCH))?;
                }
                Outstanding::File(waiting) => record_locks::finish_waiting(self, id, waiting, Errno::EINTR)?,
            }
        }
        Ok(())
    }

    /// Fails a guest's forwarded system call with `errno`, replying to the node in place of the deputy.
    pub fn fail_call(&self, id: u64, errno: Errno) -> Result<(), SessionError> {
        let head = CallReply {
            result: errno.negated().into(),
        };
        self.streams.answered(id);
        Ok(self.writer.write_frame(Kind::CallReply, id, &[head.as_bytes()])?)
    }

    /// Replies with `errno` to a guest's descriptor operation `id`, without involving the deputy.
    pub fn fail_operation(&self, id: u64, errno: Errno) -> Result<(), SessionError> {
        self.answer_operation(id, errno.negated(), 0)
    }

    /// Replies to a descriptor operation in place of the deputy. `notes` are its reply flags.
    fn answer_operation(&self, id: u64, result: i64, notes: u32) -> Result<(), SessionError> {
        let head = HandleReply {
            result: result.into(),
            ready: 0.into(),
            notes: notes.into(),
            poll_sequence: 0.into(),
        };
        self.streams.answered(id);
        Ok(self
            .writer
            .write_frame(Kind::HandleReply, id, &[head.as_bytes()])?)
    }

    /// Sends the node a success reply to descriptor operation `id`. Used when the agent has executed the
    /// operation in place of the deputy.
    pub fn complete_operation(&self, id: u64) -> Result<(), SessionError> {
        self.fail_operation(id, Errno::SUCCESS)
    }

    /// Answers a FUSE request from the node with `errno` and no data.
    pub fn answer_file(&self, id: u64, unique: u64, errno: Errno) -> Result<(), SessionError> {
        let reply = status_reply(unique, errno);
        Ok(self.writer.write_frame(Kind::FileReply, id, &[&reply])?)
    }

    /// Formats the message that tells users that this node is gone, and `why`.
    pub fn gone(&self, why: &str) -> String {
        format!("node {} is gone: {why}", self.name)
    }

    /// Returns a message for the user that explains why the connection to the node ended.
    pub fn close_message(&self) -> String {
        let why = self.end_reason.get().cloned().map(|reason| reason.why);
        self.gone(&why.unwrap_or_default())
    }

    /// Permanently closes the connection to the node. The event loop does the remaining cleanup.
    ///
    /// If `error` is only a failure to send, the connection stays open until the reading threads reach end
    /// of file.
    pub fn end(&self, error: &SessionError) {
        // A failed send also interrupts reading a deputy's messages, so its confirmations may never be seen.
        self.guests.exiting.close();
        if error.is_send_failure() {
            return;
        }

        let why = error.to_string();
        let reason = EndReason {
            why: why.clone(),
            stopped: matches!(error, SessionError::Stopped),
        };
        let deputies = self.deputies.lock();
        if self.end_reason.set(reason).is_err() {
            return;
        }
        drop(deputies);

        self.writer.shutdown();
        self.calls.close(&why);
        self.poller.wake();
    }

    /// Ends the session if an operation on it has failed. For callers that cannot return the error.
    pub(crate) fn end_on_error(&self, result: Result<(), impl Into<SessionError>>) {
        if let Err(error) = result {
            self.end(&error.into());
        }
    }

    /// Notifies a deputy that the connection to its node has ended. The deputy's guest is therefore gone, or
    /// will never start.
    pub(crate) fn dismiss(&self, entry: &DeputyEntry) {
        let Some(EndReason { why, stopped }) = self.end_reason.get().cloned() else {
            return;
        };

        let started = {
            let mut status = lock(&entry.status);
            status.phase.dismiss();
            status.exit_gate = None;
            status.phase.has_started()
        };
        let text = self.gone(&why);
        let message = match stopped {
            // `Refused` keeps the deputy from retrying.
            true if !started => ToDeputy::Refused(text),
            true => ToDeputy::SessionEnded(LossCause::AgentStopped.with(text)),
            false => ToDeputy::SessionEnded(LossCause::Node.with(text)),
        };
        self.end_on_error(self.tell(entry, &message));
    }

    /// Returns whether the connection to the node has ended permanently.
    pub fn is_over(&self) -> bool {
        self.end_reason.get().is_some()
    }
}
