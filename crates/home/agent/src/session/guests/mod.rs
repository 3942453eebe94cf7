//! The session's guests, as home knows them: their deputies, and the requests that wait for those.
//!
//! Owns the table of deputies and their channels, the unanswered requests, the buffered streams, the events for the layers
//! above the session, and the reason for the session's end. It executes no request, and does not decide what follows from a
//! death or an outage.

mod cancellation;
pub(crate) mod channels;
pub(crate) mod deputy_table;
pub(crate) mod descriptors;
pub(crate) mod ending;
pub(crate) mod events;
pub(crate) mod handles;
mod life_cycle;
pub(crate) mod notices;
pub(crate) mod pending;
pub(crate) mod pending_locks;
pub(crate) mod poller;
pub(crate) mod replies;
mod reruns;
mod serving;
pub(crate) mod stops;
pub(crate) mod write_errors;

use std::sync::Arc;

use afield_linux::Pid;
use afield_programs::Role;
use afield_proto::runtime::RuntimeDir;
use afield_streams::table::Streams;

use self::channels::Channels;
use self::deputy_table::DeputyTable;
use self::ending::Ending;
use self::events::Events;
use self::notices::Notices;
use self::pending::PendingRequests;
use self::poller::Poller;
use self::replies::Replies;
use self::serving::Serving;
use self::write_errors::WriteErrors;
use crate::files::unlocks::Unlocks;
use crate::process::deputies::DeputyEntry;
use crate::process::exiting::Exiting;
use crate::session::error::SessionError;
use crate::session::export::Export;
use crate::session::link::NodeLink;
use crate::session::peers::Peers;

/// The tables that all handlers of one session share. Each has its own synchronization.
#[derive(Debug)]
pub(crate) struct Guests {
    deputies: Arc<DeputyTable>,
    poller: Arc<Poller>,
    channels: Channels,
    notices: Arc<Notices>,
    pending: Arc<PendingRequests>,
    replies: Replies,
    /// The read-ahead and write-behind state of guests' sockets, pipes, terminals and files at home.
    streams: Arc<Streams>,
    write_errors: WriteErrors,
    /// Deputies that are still running although their guests have exited.
    exiting: Arc<Exiting>,
    /// Record locks that guests have released and their deputies have yet to release.
    unlocks: Arc<Unlocks>,
    serving: Serving,
    events: Events,
    ending: Arc<Ending>,
    /// The directory for the sockets and other runtime files of the agent.
    runtime: RuntimeDir,
    peers: Peers<Self>,
    link: Arc<NodeLink>,
    export: Arc<Export>,
}

impl Guests {
    pub(super) fn new(
        link: &Arc<NodeLink>,
        export: &Arc<Export>,
        deputies: Arc<DeputyTable>,
        poller: Poller,
        streams: Streams,
        runtime: RuntimeDir,
        peers: Peers<Self>,
    ) -> Self {
        let (poller, streams) = (Arc::new(poller), Arc::new(streams));
        let (pending, exiting, unlocks) = Default::default();
        let channels = Channels::new(&poller, &deputies);

        Self {
            ending: Arc::new(Ending::new(
                &deputies,
                link.writer(),
                link.endpoint(),
                &poller,
                &exiting,
                &unlocks,
            )),
            notices: Arc::new(Notices::new(link.name(), &deputies, &channels)),
            replies: Replies::new(link.writer(), &pending, &streams),
            events: Events::new(&poller),
            write_errors: WriteErrors::default(),
            serving: Serving::default(),
            deputies,
            poller,
            channels,
            pending,
            streams,
            exiting,
            unlocks,
            runtime,
            peers,
            link: Arc::clone(link),
            export: Arc::clone(export),
        }
    }

    /// Returns whether guest `pid` is a compiler driver in a spread job.
    pub fn is_compiler(&self, pid: Pid) -> bool {
        self.deputy(pid).is_some_and(|deputy| {
            deputy.job_record.supervisor.is_some()
                && Role::CompilerDriver.includes(afield_proto::activity::program_name(
                    &deputy.status.lock().program.command,
                ))
        })
    }

    /// Returns the deputy with this pid, even if its guest is still migrating to this node.
    pub fn deputy(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        self.deputies.get(pid)
    }

    /// Like [`Self::deputy`], but also searches the other sessions.
    pub fn find_deputy(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        self.deputy(pid)
            .or_else(|| Some(self.peers.find_guest(pid)?.deputy))
    }

    /// Returns the deputies of all guests that run on this node.
    pub fn all_deputies(&self) -> Vec<Arc<DeputyEntry>> {
        self.deputies.all()
    }

    pub fn end_on_error(&self, result: Result<(), impl Into<SessionError>>) {
        self.ending.end_on_error(result);
    }

    pub fn session_number(&self) -> u64 {
        self.link.number()
    }

    pub fn is_over(&self) -> bool {
        self.ending.is_over()
    }
}

/// The components that the parts above use directly.
impl Guests {
    pub fn deputies(&self) -> &Arc<DeputyTable> {
        &self.deputies
    }

    pub fn poller(&self) -> &Poller {
        &self.poller
    }

    pub fn channels(&self) -> &Channels {
        &self.channels
    }

    pub fn notices(&self) -> &Arc<Notices> {
        &self.notices
    }

    pub fn pending(&self) -> &Arc<PendingRequests> {
        &self.pending
    }

    pub fn replies(&self) -> &Replies {
        &self.replies
    }

    pub fn streams(&self) -> &Arc<Streams> {
        &self.streams
    }

    pub fn write_errors(&self) -> &WriteErrors {
        &self.write_errors
    }

    pub fn exiting(&self) -> &Exiting {
        &self.exiting
    }

    pub fn unlocks(&self) -> &Arc<Unlocks> {
        &self.unlocks
    }

    pub fn serving(&self) -> &Serving {
        &self.serving
    }

    pub fn events(&self) -> &Events {
        &self.events
    }

    pub fn ending(&self) -> &Arc<Ending> {
        &self.ending
    }

    pub fn runtime(&self) -> &RuntimeDir {
        &self.runtime
    }

    pub fn peers(&self) -> &Peers<Self> {
        &self.peers
    }
}
