//! A queued job, and the connection to the `afield run` command that waits for its turn.

use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use afield_linux::{Pid, pidfd};
use afield_proto::channel;
use afield_proto::messages::Answer;
use afield_proto::place::{NamedNode, Place};
use afield_proto::queue::{Position, QueueRequest, QueueStatus};
use afield_sched::QueueKind;
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Base interval between updates of a waiting job's queue position. With N jobs ahead, updates are at least N
/// intervals apart. The total message rate thus grows only with the logarithm of the queue's length.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Job {
    pub(super) pid: Pid,
    pub(super) request: QueueRequest,
    /// The address and name of each node on which the job may run. `request.nodes` is empty, because its
    /// contents were moved here.
    pub(super) nodes: Arc<[NamedNode]>,
    pub(super) since: SystemTime,
    pub(super) priority: AtomicI32,
    /// The job's sequence number, assigned each time it enters the queue.
    pub(super) ticket: AtomicU64,
    /// The node on which the job has started, or `None` for home. A preempted job continues there.
    pub(super) machine: OnceLock<Option<Place>>,
    /// The nodes that last reported being unable to provide the job's devices, such as GPUs. Each value is
    /// the node's reason.
    pub(super) refusals: Mutex<HashMap<Place, String>>,
    /// The connection to the `afield run --queue` command that submitted the job. `None` once the job has
    /// started or was removed.
    client: Mutex<Option<Client>>,
}

struct Client {
    socket: UnixStream,
    reported: Option<(Position, Instant)>,
}

impl Job {
    pub(super) fn new(pid: Pid, request: QueueRequest, nodes: Arc<[NamedNode]>, socket: UnixStream) -> Self {
        Self {
            pid,
            priority: AtomicI32::new(request.priority),
            request,
            nodes,
            since: SystemTime::now(),
            ticket: AtomicU64::default(),
            machine: OnceLock::new(),
            refusals: Mutex::default(),
            client: Mutex::new(Some(Client {
                socket,
                reported: None,
            })),
        }
    }

    /// Returns the name of the only machine that can run the job. The instances of a node with a `count`
    /// go by their common name.
    pub(super) fn awaited_machine(&self) -> Option<&str> {
        match (self.machine.get(), &self.nodes[..]) {
            (Some(None), _) | (None, []) => Some("home"),
            (Some(Some(started)), nodes) => nodes
                .iter()
                .find(|node| &node.place == started)
                .map(|node| &*node.name),
            (None, _) if self.request.may_run_at_home => None,
            (None, [NamedNode { name, .. }]) => Some(name),
            (None, [NamedNode { place: first, name }, others @ ..]) => {
                let is_instance = |node: &NamedNode| node.place.instance(1) == *first;
                name.strip_suffix(".1").filter(|_| others.iter().all(is_instance))
            }
        }
    }

    pub(super) fn priority(&self) -> i32 {
        self.priority.load(Ordering::SeqCst)
    }

    pub(super) fn ticket(&self) -> u64 {
        self.ticket.load(Ordering::SeqCst)
    }

    pub(super) fn kind(&self) -> QueueKind {
        match self.nodes.is_empty() {
            true => QueueKind::Home,
            false => QueueKind::Any,
        }
    }

    /// Returns whether the job queue may give this job a CPU on the node `place`, or at home if `place` is
    /// `None`.
    pub(super) fn may_run_on(&self, place: Option<&Place>) -> bool {
        match (self.machine.get(), place) {
            // Such a job does not compete for CPUs.
            _ if !self.request.devices.is_empty() => false,
            (Some(machine), _) => machine.as_ref() == place,
            (None, Some(place)) => self
                .nodes
                .iter()
                .any(|NamedNode { place: other, .. }| other == place),
            (None, None) => self.request.may_run_at_home || self.nodes.is_empty(),
        }
    }

    /// Sends the final status to the `afield run --queue` command that waits for this job's turn. Returns
    /// `false` if the command is no longer waiting.
    pub(super) fn finish(&self, status: QueueStatus) -> bool {
        self.client
            .lock()
            .take()
            .is_some_and(|client| client.send(status))
    }

    /// Lets the job start with `status`, and returns a pidfd of its first process. A job whose exit could not be observed fails
    /// instead, because its CPU or device would go to the next job at once.
    pub(super) fn begin(&self, status: QueueStatus) -> Option<OwnedFd> {
        match pidfd::open(self.pid) {
            Ok(process) => self.finish(status).then_some(process),
            Err(error) => {
                self.finish(QueueStatus::Untracked(error.to_string()));
                None
            }
        }
    }

    /// Sends the job's queue position to the waiting `afield run` command, unless the position is unchanged
    /// or the last update is too recent. Returns `false` if the command has disconnected.
    pub(super) fn report(&self, position: Position) -> bool {
        let mut client = self.client.lock();
        let Some(client) = client.as_mut() else {
            return true;
        };

        // The command sends nothing more, so a readable socket means EOF. One that is stopped gets no more
        // updates than leave space for its last message.
        let events = ready(&client.socket, PollFlags::IN | PollFlags::OUT);
        let is_due = |(last, at): &(Position, Instant)| {
            *last != position && at.elapsed() >= REPORT_INTERVAL * position.before
        };
        if events == PollFlags::OUT && client.reported.as_ref().is_none_or(is_due) {
            client.send(QueueStatus::Waits(position.clone()));
            client.reported = Some((position, Instant::now()));
        }
        !events.contains(PollFlags::IN)
    }
}

impl Client {
    fn send(&self, status: QueueStatus) -> bool {
        channel::send_control(self.socket.as_fd(), 0, &Answer::Turn(status), None).is_ok()
    }
}

/// Polls one descriptor without waiting.
pub(super) fn ready(descriptor: impl AsFd, events: PollFlags) -> PollFlags {
    let mut polls = [PollFd::new(&descriptor, events)];
    let _ = poll(&mut polls, Some(&Timespec::default()));
    polls[0].revents()
}
