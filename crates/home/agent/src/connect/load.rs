//! Queries the state of nodes in parallel, with a time limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use afield_dial::login::LOGIN_TIME_MAX;
use afield_dial::login::waiters::Requester;
use afield_dial::nodes::NodeError;
use afield_link::control::CacheUsage;
use afield_link::copies::{CopyReply, CopyRequest};
use afield_link::devices::Inventory;
use afield_link::resources::{StorageRequest, Stored, Volume, VolumeRequest};
use afield_link::undelivered::Leftovers;
use afield_link::wire::presentable;
use afield_proto::messages::Recovery;
use afield_proto::place::{NamedNode, Place};
use afield_proto::reports::{NodeState, Platform};
use afield_proto::text::strip_os_error_codes;
use afield_sync::mpsc;

use super::Connections;
use crate::session::Session;
use crate::session::outages::leftovers;
use crate::threads::small_thread;

/// Maximum number of nodes queried concurrently.
const CONCURRENT_QUERIES_MAX: usize = 64;

/// Minimum time that a failed query of a node's load must have taken to count as a timeout. Home retries a
/// query after a timeout, but not after a quicker failure.
const STEP_TIMEOUT_MIN: Duration = Duration::from_millis(4500);

/// Maximum number of entries that home accepts in a node's device list. The same limit applies to each
/// device's list of hardware identifiers.
const DEVICES_MAX: usize = 1024;

/// The reason why a node has not answered a query.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error(transparent)]
    Connect(#[from] NodeError),
    #[error(transparent)]
    Call(#[from] afield_rpc::CallError),
    #[error(transparent)]
    Fetch(#[from] leftovers::FetchError),
    /// The node's own reason, made safe to print.
    #[error("{0}")]
    Refused(String),
}

enum Heard {
    State(usize, Box<NodeState>),
    Message(String),
}

/// Waits for logins on behalf of a query. They may outlast it, for the benefit of the next one.
struct Asker {
    sender: mpsc::Sender<Heard>,
    until: Instant,
}

impl Requester for Asker {
    fn is_waiting(&self) -> bool {
        Instant::now() < self.until
    }

    fn show(&self, text: String) {
        if self.sender.send(Heard::Message(text)).is_err() {
            tracing::debug!("a login has outlasted its query");
        }
    }
}

impl Connections {
    /// Queries the state and load of `nodes`, connecting to them as needed. A node that does not reply within
    /// `time_max` is reported as unreachable.
    pub(crate) fn ask_nodes(
        self: &Arc<Self>,
        nodes: Vec<NamedNode>,
        environment: Vec<Vec<u8>>,
        time_max: Duration,
    ) -> Vec<NodeState> {
        self.query_nodes(nodes, environment, time_max, true, &|_| true)
    }

    /// Like [`ask_nodes`](Self::ask_nodes), but runs a node's command only with `allocates`. `show` gets the messages of logins, and
    /// returns whether to continue.
    pub(crate) fn query_nodes(
        self: &Arc<Self>,
        nodes: Vec<NamedNode>,
        environment: Vec<Vec<u8>>,
        time_max: Duration,
        allocates: bool,
        show: &dyn Fn(String) -> bool,
    ) -> Vec<NodeState> {
        let deadline = Instant::now() + time_max;
        let mut states: Vec<NodeState> = nodes
            .iter()
            .map(|NamedNode { name, .. }| {
                unreachable(name, format!("no answer within {} s", time_max.as_secs_f32()))
            })
            .collect();
        let count = nodes.len();
        let work = Arc::new((nodes, environment, AtomicUsize::new(0)));
        let (sender, heard) = mpsc::channel();
        for _ in 0..count.min(CONCURRENT_QUERIES_MAX) {
            let (connections, work, sender) = (Arc::clone(self), Arc::clone(&work), sender.clone());
            let ask = move || {
                let (nodes, environment, next) = &*work;
                // Results after the deadline would be discarded.
                while Instant::now() < deadline
                    && let index = next.fetch_add(1, Ordering::Relaxed)
                    && let Some(NamedNode { place, name }) = nodes.get(index)
                {
                    loop {
                        let began = Instant::now();
                        let asker = Arc::new(Asker {
                            sender: sender.clone(),
                            until: deadline.max(began + LOGIN_TIME_MAX),
                        });
                        let session = match place {
                            Place::Shell(_) if !allocates => connections.allocated(place).map(Ok),
                            _ => Some(connections.session(place, name, environment, Some(asker))),
                        };
                        let state = connections.ask_node(place, name, session);
                        let timed_out = state.load.is_err()
                            && !state.refused
                            && !state.needs_prompt
                            && began.elapsed() >= STEP_TIMEOUT_MIN;
                        if sender.send(Heard::State(index, Box::new(state))).is_err() || !timed_out {
                            break;
                        }
                    }
                }
            };
            // If spawning fails, the other threads do the work more slowly.
            let _ = small_thread("load query").spawn(ask);
        }

        drop(sender);
        while let Ok(news) = heard.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            match news {
                Heard::State(index, state) => states[index] = *state,
                Heard::Message(text) => {
                    if !show(text) {
                        break;
                    }
                }
            }
        }
        states
    }

    /// Returns a session that a node's command has provided, preferably one without devices. Each view has its own allocation.
    fn allocated(&self, place: &Place) -> Option<Arc<Session>> {
        (self.sessions.connected().into_iter())
            .filter(|(other, _)| other == place && matches!(place, Place::Shell(_)))
            .map(|(_, session)| session)
            .max_by_key(|session| (session.export.view().devices.is_empty(), session.link.number()))
    }

    /// Returns a session with a node that has just been queried.
    fn queried(&self, place: &Place, name: &str) -> Result<Arc<Session>, NodeError> {
        self.allocated(place)
            .map_or_else(|| self.session(place, name, &[], None), Ok)
    }

    fn ask_node(
        &self,
        place: &Place,
        name: &str,
        session: Option<Result<Arc<Session>, NodeError>>,
    ) -> NodeState {
        let mut state = unreachable(name, String::new());
        match session {
            None => {
                state.is_on_demand = true;
                state.load = Err("not allocated".to_owned());
            }
            Some(Err(error)) => {
                (state.needs_prompt, state.refused) = match &error {
                    NodeError::Login { refusal, .. } => (refusal.needs_prompt, refusal.is_rejected),
                    error => (false, matches!(error, NodeError::Refused { .. })),
                };
                state.load = Err(strip_os_error_codes(&error.to_string()));
            }
            Some(Ok(session)) => {
                state.load = session.link.load().map_err(|error| error.to_string());
                state.platform = Some(Platform::of(session.link.welcome(), session.link.clock().skew()));
                state.round_trip = session
                    .link_report()
                    .transport
                    .and_then(|of| of.round_trip)
                    .map(|(now, _)| now);
                // Jobs with a view are in other sessions with the same node.
                let sessions = self
                    .sessions
                    .connected()
                    .into_iter()
                    .filter(|(other, session)| other == place && session.guests.deputies().count() > 0);
                let sessions: Vec<_> = sessions.map(|(_, session)| session).collect();
                state.commands = commands(&sessions);
                state.uses = sessions
                    .iter()
                    .flat_map(|session| session.link.node().uses().unwrap_or_default())
                    .collect();
            }
        }
        state
    }

    /// Asks a node for the list of its devices, such as GPUs. The list also includes each device file whose
    /// absolute path is in `names`.
    pub(crate) fn inventory(
        &self,
        NamedNode { place, name }: &NamedNode,
        names: Vec<String>,
    ) -> Result<Inventory, QueryError> {
        let session = self.queried(place, name)?;
        let mut inventory = session.link.node().devices(names)?;
        inventory.devices.truncate(DEVICES_MAX);
        inventory.warnings.truncate(DEVICES_MAX);
        inventory
            .devices
            .iter_mut()
            .for_each(|device| device.units.truncate(DEVICES_MAX));
        Ok(inventory)
    }

    pub(crate) fn volumes(
        &self,
        NamedNode { place, name }: &NamedNode,
        request: VolumeRequest,
    ) -> Result<Vec<Volume>, QueryError> {
        let (_busy, _held) = (self.activity.begin(), self.instances.hold(place));
        let volumes = self
            .session(place, name, &[], None)?
            .link
            .node()
            .volumes(request)?;
        volumes.map_err(|why| QueryError::Refused(presentable(&why)))
    }

    pub(crate) fn copy(
        &self,
        NamedNode { place, name }: &NamedNode,
        request: CopyRequest,
    ) -> Result<CopyReply, QueryError> {
        let (_busy, _held) = (self.activity.begin(), self.instances.hold(place));
        let reply = self.session(place, name, &[], None)?.link.node().copy(request)?;
        reply.map_err(|why| QueryError::Refused(presentable(&why)))
    }

    pub(crate) fn recover(
        &self,
        NamedNode { place, name }: &NamedNode,
        request: Recovery,
    ) -> Result<Leftovers, QueryError> {
        let (_busy, _held) = (self.activity.begin(), self.instances.hold(place));
        Ok(self.session(place, name, &[], None)?.outages.recover(request)?)
    }

    /// Measures or clears what a node stores for this home.
    pub(crate) fn storage(
        &self,
        NamedNode { place, name }: &NamedNode,
        request: StorageRequest,
    ) -> Result<Stored, QueryError> {
        let (_busy, _held) = (self.activity.begin(), self.instances.hold(place));
        let stored = self.queried(place, name)?.link.node().storage(request)?;
        stored.map_err(|why| QueryError::Refused(presentable(&why)))
    }

    /// Measures this home's part of a node's cache.
    pub(crate) fn cache(&self, NamedNode { place, name }: &NamedNode) -> Result<CacheUsage, QueryError> {
        let session = self.queried(place, name)?;
        let usage = session.link.node().cache()?;
        usage.map_err(|why| QueryError::Refused(presentable(&why)))
    }
}

/// Counts the guests on the given sessions by program name, most frequent name first.
fn commands(sessions: &[Arc<Session>]) -> Vec<(String, u32)> {
    let mut counts: Vec<(String, u32)> = Vec::new();
    for process in sessions.iter().flat_map(|session| session.processes()) {
        let path = process.command.split(' ').next().unwrap_or_default();
        let name = path.rsplit('/').next().unwrap_or_default();
        match counts.iter_mut().find(|(other, _)| other == name) {
            Some((_, count)) => *count += 1,
            None => counts.push((name.to_owned(), 1)),
        }
    }
    counts.sort_by(|(one, ones), (other, others)| others.cmp(ones).then_with(|| one.cmp(other)));
    counts
}

fn unreachable(name: &str, why: String) -> NodeState {
    NodeState {
        node: name.to_owned(),
        load: Err(why),
        refused: false,
        needs_prompt: false,
        is_on_demand: false,
        round_trip: None,
        commands: Vec::new(),
        uses: Vec::new(),
        platform: None,
    }
}
