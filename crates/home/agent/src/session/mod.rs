//! A session: one connection from home to a node, shared by all jobs on that node.
//!
//! Several threads take turns reading the connection. A thread sends or queues a frame for its deputy before the next
//! thread reads, so deputies get frames in order. What it has queued is written after its turn.
//! A thread that reads a FUSE request ends its turn before
//! serving the request, so FUSE requests run concurrently. In the other direction, one event loop thread
//! forwards each deputy's messages to the node in order.
//!
//! The state is in parts that depend one way:
//!
//! | part | job | depends on |
//! |---|---|---|
//! | `DeputyTable`, `PendingRequests`, `Poller`, `Peers` | tables | |
//! | `Replies` | answers the node in place of a deputy | `PendingRequests`, the link |
//! | `QueuedReplies` | holds the replies of a turn until it is over | the file service |
//! | `Mounts` | announces home's mount points | the file service |
//! | `Events` | queues reports to the layers above | `Poller` |
//! | `Channels` | sends to deputies | `Poller`, `DeputyTable` |
//! | `LifeCycle` | performs the effects of guests' life cycles | `Channels`, `DeputyTable`, the link |
//! | `Notices` | shows messages to users | `Channels`, `DeputyTable` |
//! | `Transfers` | measures and shows long transfers | `DeputyTable` |
//! | `Buffering` | starts read-ahead and write-behind | `Channels`, `PendingRequests`, `Peers` |
//! | `Ending` | ends the session and its waits | `DeputyTable`, `Poller`, the link |
//! | `EventLog` | reports starts, moves and exits | the link |
//! | `Prefetch` | sends answers in advance | `Transfers`, the link |
//! | `SharedObjects` | holds descriptors that guests pass | `Channels`, `Replies`, `Notices` |
//! | `Admission` | applies access rules | `SharedObjects`, the file service |
//! | `FileLocks` | takes and releases locks | `Channels`, `Replies`, `Ending`, the file service |
//! | `Recovery`, `Drains` | fence lost guests, and drain killed ones | `DeputyTable`, `Peers` |
//! | `LostWrites` | holds the errors and data of failed writes | `Recovery`, `Notices`, `Ending` |
//! | `Receipts`, `Fetcher` | confirm writes, and fetch those that the node has kept | the file service, the link |
//! | `Reachability` | reports outages | `Recovery`, `Channels`, the link |
//!
//! A handler is a method of its part, or takes the parts that it uses. The whole [`Session`] goes to code that coordinates
//! more of them, and to dispatchers: `requests` passes the node's frames to `calls`, `operations` and `server`, and
//! `event_loop` passes the deputies' frames to `from_deputies`.
//!
//! `SIGSTOP` cannot be caught, so the agent polls the deputies whose parent cannot report it.
//!
//! If all threads that read the link are blocked, as on a stalled mount, more are started. A blocked request
//! that home must execute in order, such as a deferred write, still stops the session.

pub(crate) mod calls;
pub(crate) mod deaths;
pub(crate) mod event_loop;
pub(crate) mod export;
pub(crate) mod files;
pub(crate) mod from_deputies;
mod guest_tables;
pub(crate) mod guests;
pub(crate) mod link;
pub(crate) mod outages;
pub(crate) mod readers;
pub(crate) mod reports;
pub(crate) mod requests;
mod server;
pub(crate) mod start;
pub(crate) mod table;
pub(crate) mod writes;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use afield_dial::nodes::Connection;
use afield_file_service::coherence::Coherence;
use afield_file_service::files::FileService;
use afield_file_service::files::prefetch::{PrefetchBudget, Prefetcher};
use afield_hub::Journal;
use afield_link::control::{HOME_INTERFACE, Load, NODE_INTERFACE, NodeClient};
use afield_link::shared_reader::SharedReader;
use afield_link::shortcuts::Shortcut;
use afield_link::stream::{LinkError, Writer};
use afield_link::wire::Welcome;
use afield_linux::Pid;
use afield_proto::channel::ChannelError;
use afield_proto::reports::{Link, Process, State, Transport};
use afield_proto::runtime::RuntimeDir;
use afield_rpc::endpoint::{Endpoint, ReceiveError, Remote};
use afield_rpc::{BindError, CallError, DispatchError};
use afield_streams::table::Streams;
use afield_sync::Mutex;
use afield_undelivered::stale_reads::StaleReads;
use thiserror::Error;

use self::calls::admission::Admission;
use self::calls::mappings;
use self::calls::shared::SharedObjects;
use self::calls::streams::{Buffering, LinkPiggyback};
use self::deaths::exits;
use self::deaths::fencing::Recovery;
use self::export::confinement::Confinement;
use self::export::mounts::Mounts;
use self::files::prefetch::Prefetch;
use self::files::queued_replies::QueuedReplies;
use self::files::record_locks::FileLocks;
use self::files::wal_readers;
use self::guest_tables::GuestTables;
use self::guests::channels::Channels;
use self::guests::deputy_table::{DeputyTable, LockedDeputies};
use self::guests::ending::Ending;
use self::guests::events::Events;
use self::guests::notices::Notices;
use self::guests::pending::PendingRequests;
use self::guests::poller::Poller;
use self::guests::replies::Replies;
use self::link::load_cache::LoadCache;
use self::link::memory::ReceivedChunks;
use self::link::{sent_pages, wall_clock};
use self::outages::leftovers;
use self::outages::reachability::Reachability;
use self::readers::Readers;
use self::reports::event_log::EventLog;
use self::reports::explain::EndedJobs;
use self::reports::transfers::Transfers;
use self::table::{Peers, Sessions};
use self::writes::lost_writes::LostWrites;
use self::writes::{receipts, spool, syncing};
use crate::process::deputies::{DeputyEntry, SendError};
use crate::process::lives::{Effect, LifeEvent};

pub use self::guests::pending::Outstanding;
pub use self::guests::poller::Ready;
pub(crate) use self::link::load_cache::LoadError;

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
    /// Returns the protocol error for a node that floods one descriptor with requests. Requests wait in a queue
    /// until the descriptor's buffered writes finish. Real guests cannot exceed that queue's limit.
    fn flooded() -> Self {
        Self::Violation("too many requests about a connection".to_owned())
    }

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
    #[error("it has ended meanwhile")]
    Ended,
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

/// The client of a node's RPC interface.
pub(crate) type NodeCalls = NodeClient<Remote<Writer>>;

/// The session with one node, and the state of the jobs that run there.
///
/// There is no lock on the whole struct: each field has its own synchronization, and the methods coordinate
/// the parts when a deputy joins or leaves, and when the session ends.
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
    pub node: NodeCalls,
    pub turns: SharedReader,
    pub(crate) mounts: Mounts,
    pub(crate) mappings: mappings::MappingState,
    /// The file server that executes the node's FUSE requests on home's files.
    pub files: Arc<FileService>,
    /// Answers the node's file requests in advance.
    prefetch: Prefetch,
    /// The access rules for home's files, network and processes that apply to this node and its guests.
    pub(crate) confinement: Confinement,
    admission: Admission,
    pub(crate) poller: Arc<Poller>,
    pub(crate) deputies: Arc<DeputyTable>,
    pub(crate) channels: Channels,
    pub(crate) notices: Arc<Notices>,
    pub(crate) replies: Replies,
    queued_replies: Arc<QueuedReplies>,
    queued_exits: Mutex<Vec<exits::QueuedExit>>,
    buffering: Buffering,
    pub(crate) guests: GuestTables,
    pub(crate) pending: Arc<PendingRequests>,
    /// The id of this connection to a node, unique within the agent.
    pub(crate) number: u64,
    /// The memory contents received from the node for guests that are migrating away from it.
    pub(crate) memory: ReceivedChunks,
    pub(crate) sent_pages: sent_pages::SentPages,
    /// The read-ahead and write-behind state of guests' sockets, pipes, terminals and files at home. This
    /// buffering lets guests do I/O without waiting for a round trip.
    pub(crate) streams: Arc<Streams>,
    pub(crate) ended_jobs: EndedJobs,
    transfers: Arc<Transfers>,
    pub(crate) log: EventLog,
    /// The queue through which guests' starts, migrations and exits reach the log that `afield log` shows.
    pub(crate) journal: Arc<Journal>,
    wal_readers: wal_readers::WalReaders,
    load_cache: LoadCache,
    pub(crate) clock: wall_clock::WallClock,
    /// Tracks whether the node is reachable.
    pub(crate) contact: Reachability,
    pub(crate) spool: spool::Spool,
    receipts: receipts::Receipts,
    fetcher: leftovers::Fetcher,
    pub(crate) stale_reads: OnceLock<StaleReads>,
    /// State for recovering from a node failure. It logs guests' file changes so that they can be undone, and
    /// rejects further changes once home considers a guest lost.
    pub(crate) recovery: Arc<Recovery>,
    pub(crate) peers: Peers,
    events: Events,
    pub(crate) ending: Arc<Ending>,
    pub(crate) serving: Arc<Readers>,
}

/// The id to assign to the next connection to a node.
static SESSION_NEXT: AtomicU64 = AtomicU64::new(1);

/// The next handle, the id by which a node refers to a descriptor held at home. Handles are unique across all
/// nodes, so that they stay valid when a guest migrates.
static HANDLE_NEXT: AtomicU64 = AtomicU64::new(1);

/// Allocates `count` consecutive ids by which the node refers to descriptors held at home, and returns
/// the first.
pub(crate) fn new_handles(count: u64) -> u64 {
    HANDLE_NEXT.fetch_add(count, Ordering::Relaxed)
}

impl Session {
    /// Creates home's state for a new connection to a node. The handshake on `connection` must be complete.
    pub fn new(
        name: String,
        runtime: RuntimeDir,
        connection: Connection,
        embedded_pid: Option<Pid>,
        (coherence, mut budget): (Option<&Arc<Coherence>>, PrefetchBudget),
        (journal, table): (Arc<Journal>, Weak<Sessions>),
        confinement: Confinement,
    ) -> Result<Self, SessionError> {
        let Connection {
            reader,
            writer,
            welcome,
            skew,
            announced_mounts: reported,
        } = connection;
        let calls = Endpoint::new(
            writer.clone(),
            &[&HOME_INTERFACE],
            &[&NODE_INTERFACE],
            &welcome.interfaces,
        )?;
        let node = NodeClient::new(calls.remote(0));
        let number = SESSION_NEXT.fetch_add(1, Ordering::Relaxed);

        let (poller, peers) = (Arc::new(Poller::new()?), Peers::new(table));
        let (deputies, pending, serving, exiting, unlocks) = Default::default();
        let ending = Arc::new(Ending::new(
            &deputies, &writer, &calls, &poller, &exiting, &unlocks,
        ));

        // File contents travel in frames, whose buffers are worth reusing.
        afield_linux::process::keep_freed_memory();
        // The embedded node's files are local, and its round trips are cheap.
        let options = afield_file_service::files::Options {
            content_cache: welcome.caches_contents && embedded_pid.is_none(),
            is_cache_warm: welcome.is_cache_warm,
            direct: welcome.direct.clone(),
            node_page_bytes: welcome.platform.page_bytes,
            speculates: budget.answers_max > 0 && embedded_pid.is_none(),
            kernel_files: !budget.disabled.contains(Shortcut::KernelFiles),
        };
        let recovery = Arc::new(Recovery::new(&deputies, &peers, &runtime));
        let chain = recovery.record(afield_layers::chain(&confinement.guard)?);
        let files = Arc::new(FileService::new(Path::new("/"), coherence, chain, options)?);
        let mounts = Mounts::new(reported, welcome.file_systems, &files);

        // The node's disk is not encrypted.
        let keeps_writes = welcome.outage.keeps_writes && confinement.view().encrypt.is_empty();
        let changes_node = !confinement.view().resources.writable_directories().is_empty();
        // A job could otherwise remove its source while the only copy is in the node's memory.
        let writers_wait = changes_node && !keeps_writes && embedded_pid.is_none();
        if writers_wait {
            let is_off = |it: &Shortcut| *it == Shortcut::WriteBehind || budget.disabled.contains(*it);
            budget.disabled = Shortcut::ALL.iter().copied().filter(is_off).collect();
        }
        if keeps_writes {
            node.keep_writes()?;
        }

        let streams = Arc::new(Streams::new()?.buffering_inherited(embedded_pid.is_none() && !writers_wait));
        for source in streams.event_fds() {
            poller.add_streams(source)?;
        }

        let channels = Channels::new(&poller, &deputies);
        let notices = Arc::new(Notices::new(&name, &deputies, &channels));
        let replies = Replies::new(&writer, &pending, &streams);
        let buffering = Buffering::new(&streams, &writer, &channels, &pending, &peers);
        let events = Events::new(&poller);
        let transfers = Arc::new(Transfers::new(&deputies));
        let shared = Arc::new(SharedObjects::new(
            &channels, &pending, &replies, &streams, &notices,
        ));
        let guard = &confinement.guard;
        let admission = Admission::new(number, guard, &files, &deputies, &channels, &replies, &shared);

        let syncer = (keeps_writes && changes_node)
            .then(|| syncing::Syncer::start(&files, confinement.view()))
            .transpose()?;
        ending.set_syncer(syncer.clone());
        let receipts = receipts::Receipts::new(keeps_writes, syncer);

        let guests = GuestTables {
            locks: FileLocks::new(&pending, &replies, &channels, &unlocks, &files, &ending),
            lost_writes: LostWrites::new(&deputies, &pending, &recovery, &notices, &ending),
            shared,
            exiting,
            unlocks,
            placeholders: Default::default(),
            facts: Arc::default(),
            programs: Default::default(),
            killed: Default::default(),
        };

        let queued_replies = Arc::new(QueuedReplies::new(&files));
        writer.set_piggyback(Arc::new(LinkPiggyback {
            replies: Arc::clone(&queued_replies),
            facts: Arc::clone(&guests.facts),
            files: files.cache.coherence().map(|session| session.piggyback()),
            streams: Arc::clone(&streams),
        }));
        if let Some(session) = files.cache.coherence() {
            let teller = writer.clone();
            // Errors surface on the next regular frame write.
            session.set_notifier(move || drop(teller.try_flush_piggyback()));
        }

        if budget.disabled != Default::default() {
            node.disable_shortcuts(budget.disabled)?;
        }

        Ok(Self {
            log: EventLog::new(&name, number, &writer, &journal),
            contact: Reachability::new(&name, &writer, &journal, &deputies, &channels, &recovery),
            prefetch: Prefetch::new(Prefetcher::new(&files, budget), &deputies, &transfers, &writer),
            name,
            runtime,
            welcome,
            embedded_pid,
            writer,
            node,
            calls,
            turns: SharedReader::new(reader)?,
            mounts,
            mappings: Default::default(),
            admission,
            files,
            confinement,
            poller,
            deputies,
            channels,
            notices,
            replies,
            queued_replies,
            queued_exits: Mutex::default(),
            buffering,
            guests,
            pending,
            number,
            memory: ReceivedChunks::default(),
            sent_pages: sent_pages::SentPages::default(),
            streams,
            ended_jobs: EndedJobs::default(),
            transfers,
            journal,
            wal_readers: Default::default(),
            load_cache: LoadCache::default(),
            clock: wall_clock::WallClock::new(skew),
            spool: spool::Spool::new(),
            receipts,
            fetcher: Default::default(),
            stale_reads: OnceLock::new(),
            recovery,
            peers,
            events,
            ending,
            serving,
        })
    }

    /// The node's load, from the cache if the last report is recent.
    pub(crate) fn load(&self) -> Result<Load, LoadError> {
        self.load_cache
            .get_or_fetch(|| self.clock.measure(|| self.node.load()))
    }

    /// Registers a deputy whose guest runs on this node. If the connection to the node has already ended,
    /// registers nothing and returns the reason.
    pub fn register(&self, entry: &Arc<DeputyEntry>) -> Result<Option<String>, SessionError> {
        let old = {
            let mut deputies = self.deputies.lock();
            if let Some(reason) = self.ending.reason().cloned() {
                return Ok(Some(reason.why));
            }
            entry.life.record(LifeEvent::Assigned(self.number));
            let old = deputies.insert(entry);
            self.streams.joined(entry);
            self.recovery.joined(entry, self.confinement.view());
            self.log.registered(entry);
            if let Some(old) = &old {
                self.ended_jobs
                    .merge_tally(old, deputies.iter().map(|other| other.job));
            }
            old
        };

        if let Some(old) = old {
            // The pid was reused before EOF was seen on its previous owner's channel.
            self.poller.remove(&old);
            old.open_exit_gate();
            exits::handle_deputy_death(self, &old)?;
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
        entry.job_record.set_reports_stops(false);
        let pins = self.files.names.starts.end_start(entry.pid);
        entry.status.lock().directory.pins = pins;
        entry.life.record(LifeEvent::Started);
        self.register(entry)?
            .map_or(Ok(()), |why| Err(JoinError::Over(self.gone(&why))))
    }

    /// Commits the move of a guest from another node to this one, and returns the effects.
    pub(crate) fn adopt(&self, entry: &Arc<DeputyEntry>) -> Result<Vec<Effect>, JoinError> {
        let mut deputies = self.deputies.lock();
        if self.is_over() {
            return Err(JoinError::Over(self.close_message()));
        }

        let effects = entry
            .life
            .handle(LifeEvent::Commit)
            .map_err(|_| JoinError::Ended)?;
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
        Ok(effects)
    }

    /// Unregisters a deputy from this session after its guest has migrated to another node.
    pub(crate) fn remove_migrated(&self, entry: &DeputyEntry) {
        self.deputies.lock().remove(entry.pid);
        self.streams.left(entry.pid);
        self.recovery.drains.reassign_files(entry);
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
        self.log.removed(&entry, self.is_over() || self.contact.is_lost());
        self.files.callers.capability_overrides().forget(pid);
        self.files.labels.forget(pid);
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

    /// Returns the number of guests that need the session, including killed ones whose writes are still arriving.
    pub(crate) fn guest_count(&self) -> usize {
        self.deputies.count() + self.recovery.drains.count()
    }

    /// Lists the guests on this node for `afield ps`.
    pub fn processes(&self) -> Vec<Process> {
        self.all_deputies()
            .iter()
            .filter_map(|entry| {
                let status = entry.status.lock();
                (!entry.phase().is_hidden()).then(|| Process {
                    pid: entry.pid,
                    job: entry.job,
                    command: status.program.command.clone(),
                    node: self.name.clone(),
                    state: match self.contact.is_lost() {
                        true => State::WithoutContact,
                        false => entry.state(),
                    },
                    trips: entry.tally.lock().by_cause(),
                    started_ms: entry.started_ms(),
                    transfer: self.transfers.of(entry),
                    is_contained: self.confinement.view().resources.is_contained,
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

    /// Formats the message that tells users that this node is gone, and `why`.
    pub fn gone(&self, why: &str) -> String {
        format!(
            "node {} is gone: {why}{}",
            self.name,
            self.contact.overslept(&self.welcome).unwrap_or_default()
        )
    }

    /// Returns a message for the user that explains why the connection to the node ended.
    pub fn close_message(&self) -> String {
        let why = self.ending.reason().cloned().map(|reason| reason.why);
        self.gone(&why.unwrap_or_default())
    }

    pub(crate) fn end_on_error(&self, result: Result<(), impl Into<SessionError>>) {
        self.ending.end_on_error(result);
    }

    pub fn is_over(&self) -> bool {
        self.ending.is_over()
    }

    /// Registers `child`, the deputy of a newly forked guest. Copies the command line, working directory and
    /// other inherited state from the record of `parent`.
    pub(crate) fn enter_child(
        &self,
        parent: &DeputyEntry,
        child: &Arc<DeputyEntry>,
    ) -> Result<(), SessionError> {
        {
            let mut status = child.status.lock();
            parent.status.lock().fork(&mut status);
        }
        child.life.record(LifeEvent::Started);
        self.files
            .callers
            .capability_overrides()
            .inherit(parent.pid, child.pid);
        self.files.labels.inherit(parent.pid, child.pid);
        self.guests.facts.forked(parent.pid, child.pid);
        // If the session has ended, the reason need not be reported.
        self.register(child).map(drop)
    }
}
