//! Delivers mailbox messages directly between guests, bypassing home.
//!
//! A mailbox is a named message queue that programs reach through a Unix socket. A *circuit*
//! ([`afield_coordination::circuits`]) connects two such sockets, in one sandbox or on two nodes.
//!
//! Normally the deputy reads and writes a guest's socket. To set up a circuit, home *lends* the socket to the
//! node, which then answers reads and writes itself. Writes never block. Any other call that affects messages
//! waits until home has taken the socket back.
//!
//! **Starting a loan.** Home lends a socket only when no messages are in flight on it. The loan takes effect
//! once the guest's pending calls on the socket have been answered. A read that is blocked at home is
//! cancelled there and continues to wait on the node.
//!
//! **Polling.** The node wakes threads that poll a lent socket when a message arrives
//! ([`Handles::set_served_locally`](afield_mount::fs::handles::Handles::set_served_locally)). The node also
//! wakes them when the loan ends, because home does not know that they are waiting.
//!
//! **Limits.** A socket is not lent if it has options set or was passed to another process. A node on home's
//! own machine uses no circuits, because they would save no time.
//!
//! A socket's state migrates with its guest ([`migration`]).

mod channel;
mod clock;
mod marks;
pub mod migration;
mod requests;
mod state;
mod traffic;

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use afield_coordination::circuits::EndpointState;
use afield_guests::descriptors::look_up;
use afield_link::control::MailSocket;
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::secure::Fingerprint;
use afield_link::wire::{self, CallHeader, HandleHeader, HandleReply};
use tracing::debug;
use zerocopy::IntoBytes;

use self::channel::{Channel, PeerIdentity, PeerMessage, PeerRoute};
pub use self::channel::{connect_peer, listen};
use self::requests::{Request, RequestKind, mailbox_path};
use self::state::{Socket, Stage, State};
use self::traffic::{Traffic, uncounted};
use crate::{SupervisorState, calls};

/// Maximum number of tracked guest sockets that are connected to afield mailboxes (message queues). Calls on
/// any further such sockets always go to home.
const SOCKETS_MAX: usize = 4096;

/// Maximum time to wait for home to resume serving a guest's message-queue socket. A socket served by the
/// node must be handed back before it can pass to another process or node.
const RETURN_TIME_MAX: Duration = Duration::from_secs(5);

/// A deferred action on a guest's message-queue socket. The action runs after the node has unlocked its table
/// of those sockets.
#[derive(Debug)]
enum Task {
    /// Answer a guest's system call on a mailbox (message queue) without involving home. The fields are the
    /// call's kind, the call's id and the encoded reply.
    Answer(Kind, u64, Vec<u8>),
    /// Ask home to interrupt a guest's forwarded call on a message-queue socket. Holds the call's frame id.
    Cancel(u64),
    /// Tell home that the node has taken over the message-queue connection with this number. The guest's
    /// earlier messages have all been sent to home, and later ones bypass home.
    Lent(u64),
    /// Ask home to resume serving the message-queue connection with this number. Home had delegated the
    /// connection's reads and writes to the node.
    RequestRecall(u64),
    /// Hand a guest's message-queue connection back to home, which had delegated it to the node. The fields
    /// are the connection's number and the state that home needs to resume serving it.
    Returned(u64, EndpointState),
    /// Tell home that a guest has read from an afield mailbox (message queue). Holds the connection number
    /// and the message's size in bytes. The report must reach home before anything that the guest does next.
    ReportRead(u64, u32),
    /// Forward a guest's call on a message-queue socket to home. Holds the kind, id and payload of the frame
    /// to send.
    Send(Kind, u64, Vec<u8>),
    /// Ask home to relay a sequence number to a peer node. The peer delays later node-to-node messages until
    /// the number arrives, so that they cannot overtake traffic through home. The fields are the ID of the
    /// connection to the peer, and the sequence number.
    Mark(u64, u64),
    /// Notify home that a node-to-node channel has closed.
    ChannelClosed(u64),
    /// Send the messages queued on this connection to another node.
    Flush(Arc<Channel>),
    /// Wake the guest threads that are polling the message-queue socket with this handle.
    Wake(u64),
    /// Schedule a check, at the given time, for guests' message-queue reads that have timed out.
    WakeAt(Instant),
}

/// The node's state for passing messages directly between guests that share an afield mailbox (message
/// queue). Such messages bypass home, whether the guests are on the same node or on different nodes.
#[derive(Debug, Default)]
pub struct Circuits {
    /// Counts the frames exchanged with home. Also buffers the reports that tell home of guests'
    /// message-queue reads.
    pub traffic: Arc<Traffic>,
    presence: PeerIdentity,
    /// True once any guest has connected a socket to an afield mailbox (message queue). While it is false,
    /// guests' calls are forwarded to home without locking `state`.
    in_use: AtomicBool,
    state: Mutex<State>,
    /// Signalled when home resumes serving a message-queue socket that it had delegated to this node.
    returned: Condvar,
    /// The channel for scheduling wakeups of the thread that times out guests' message-queue reads.
    clock: OnceLock<Sender<Instant>>,
}

impl Circuits {
    /// Records the IP address at which home reaches this node.
    pub fn set_address(&self, address: IpAddr) {
        self.presence.set_address(address);
    }

    /// Returns the fingerprint of the key that this node presents on direct connections to other nodes.
    pub fn key(&self) -> Result<Fingerprint, String> {
        self.presence.key()
    }

    fn has_route(&self, number: u64) -> bool {
        self.lock().routes.contains_key(&number)
    }

    /// Registers a direct connection to another node under the number that home assigned to it. Returns false
    /// if that number is already in use.
    fn add_route(&self, way: PeerRoute) -> bool {
        let mut state = self.lock();
        let is_new = !state.routes.contains_key(&way.channel.number);
        if is_new {
            state.routes.insert(way.channel.number, way);
        }
        is_new
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The kind of thread that is handling an operation on a guest's message-queue socket. Some threads must not
/// access guest memory or send to home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ThreadKind {
    /// The calling thread may both access guest memory and send to home, so it need not hand such work to
    /// another thread.
    Unrestricted,
    /// The calling thread serves FUSE requests. It must not access guest memory, because a page fault there
    /// could wait for the FUSE server.
    Files,
    /// The calling thread is the one that receives home's messages. It must neither access guest memory nor
    /// send to home.
    Link,
}

/// Starts tracking a guest's socket if `address` is the path of an afield mailbox (message queue). Called
/// just before the socket connects.
pub fn track_connect(
    supervisor: &SupervisorState,
    handle: u64,
    (tid, pid, descriptor): (i32, u32, u32),
    address: &[u8],
) {
    let Some(place) = mailbox_path(address).filter(|_| supervisor.mount.leases.is_none()) else {
        return;
    };
    let waits = look_up(tid, descriptor).is_some_and(|found| found.flags & libc::O_NONBLOCK as u64 == 0);
    let mut state = supervisor.circuits.lock();
    state.forget_ended(supervisor);
    if state.sockets.len() < SOCKETS_MAX {
        let socket = Socket {
            is_blocking: waits,
            ..Socket::new(pid, place)
        };
        state.sockets.insert(handle, socket);
        supervisor.circuits.in_use.store(true, Ordering::Release);
    }
}

/// Handles a guest's file operation, such as a read, on a message-queue socket. The node answers the
/// operation itself where possible.
///
/// Returns false if the file is not a socket connected to an afield mailbox (message queue). The caller must
/// then send the operation to home.
pub fn intercept_operation(
    supervisor: &Arc<SupervisorState>,
    header: &HandleHeader,
    data: &[u8],
    id: u64,
) -> bool {
    if !supervisor.circuits.in_use.load(Ordering::Acquire) {
        return false;
    }
    let mut state = supervisor.circuits.lock();
    if !state.sockets.contains_key(&header.handle.get()) {
        return false;
    }
    let request_kind = RequestKind::of(header, data);
    let request = Request {
        kind: Kind::Handle,
        id,
        pid: header.pid.get(),
        frame: [header.as_bytes(), data].concat(),
        read: match request_kind {
            RequestKind::Read(read) => Some(read),
            _ => None,
        },
        writes: matches!(request_kind, RequestKind::Write(_)),
        limit: None,
        deadline: None,
    };
    state.route_request(supervisor, header.handle.get(), request, request_kind);
    let thread = if id & FILE_ID == 0 {
        ThreadKind::Unrestricted
    } else {
        ThreadKind::Files
    };
    run_tasks(supervisor, state, thread);
    true
}

/// Handles a guest's system call on a socket connected to an afield mailbox (message queue). Where possible,
/// the node answers the call itself instead of forwarding it.
///
/// Returns false if `handle` is not such a socket. The caller must then forward the call to home.
pub fn intercept_call(supervisor: &Arc<SupervisorState>, handle: u64, payload: &[u8], id: u64) -> bool {
    if !supervisor.circuits.in_use.load(Ordering::Acquire) {
        return false;
    }
    let Ok((header, buffers)) = wire::split::<CallHeader>(payload, "call") else {
        return false;
    };
    let request_kind = RequestKind::of_call(header, buffers);
    let request = Request {
        kind: Kind::Call,
        id,
        pid: header.pid.get(),
        frame: payload.to_vec(),
        read: None,
        writes: false,
        limit: match request_kind {
            RequestKind::SetTimeout(limit) => Some(limit),
            _ => None,
        },
        deadline: None,
    };
    let mut state = supervisor.circuits.lock();
    if !state.sockets.contains_key(&handle) {
        return false;
    }
    state.route_request(supervisor, handle, request, request_kind);
    run_tasks(supervisor, state, ThreadKind::Unrestricted);
    true
}

/// Interrupts operation `id` on a socket connected to an afield mailbox (message queue). Called when the
/// waiting guest thread gets a signal.
///
/// Returns false if the caller must still ask home to cancel the operation, for example because it is not on
/// such a socket.
pub fn interrupt(supervisor: &Arc<SupervisorState>, id: u64) -> bool {
    if !supervisor.circuits.in_use.load(Ordering::Acquire) {
        return false;
    }
    let mut state = supervisor.circuits.lock();
    let is_here = state.interrupt(id);
    run_tasks(supervisor, state, ThreadKind::Link);
    is_here
}

/// Processes `frame` if it is home's reply to a call on a guest's message-queue socket. Returns true if the
/// reply only confirms a cancellation by the node, and so must not reach the guest.
pub fn intercept_reply(supervisor: &Arc<SupervisorState>, frame: &Frame) -> bool {
    let is_answer = matches!(frame.kind, Kind::CallReply | Kind::HandleReply);
    if !is_answer || !supervisor.circuits.in_use.load(Ordering::Acquire) {
        return false;
    }
    // Both reply types begin with the result.
    let result = frame
        .payload
        .first_chunk()
        .map_or(0, |bytes| i64::from_le_bytes(*bytes));
    let mut state = supervisor.circuits.lock();
    let is_own = state.handle_reply(supervisor, frame.id, result);
    run_tasks(supervisor, state, ThreadKind::Link);
    is_own
}

/// Handles home's offer to delegate a guest's message-queue socket to this node. If the node accepts, it
/// answers the socket's reads and writes, and messages bypass home.
pub fn lend(supervisor: &Arc<SupervisorState>, number: u64, wanted: &MailSocket, way: u64) {
    supervisor.circuits.traffic.discount();
    let mut state = supervisor.circuits.lock();
    state.lend(supervisor, number, wanted, way);
    run_tasks(supervisor, state, ThreadKind::Link);
}

/// Hands message-queue connection `number` back to home, at home's request. The node stops answering the
/// connection's reads and writes, and sends home the remaining state.
pub fn recall(supervisor: &Arc<SupervisorState>, number: u64) {
    supervisor.circuits.traffic.discount();
    let mut state = supervisor.circuits.lock();
    let returned = match state.lent(number) {
        Some(lent) => {
            lent.stage = Stage::Recalled;
            lent.end.close()
        }
        None => EndpointState::default(),
    };
    state.tasks.push(Task::Returned(number, returned));
    run_tasks(supervisor, state, ThreadKind::Link);
}

/// Delivers the messages held back on node-to-node connection `way`, up to sequence number `mark`.
///
/// These messages must not overtake the peer node's earlier traffic through home. Call this when home relays
/// `mark`, which shows that the earlier traffic has arrived.
pub fn pass_mark(supervisor: &Arc<SupervisorState>, way: u64, mark: u64) {
    supervisor.circuits.traffic.discount();
    let mut state = supervisor.circuits.lock();
    state.pass_mark(supervisor, way, mark);
    run_tasks(supervisor, state, ThreadKind::Link);
}

/// Handles a message from a peer node.
fn handle_peer_message(supervisor: &Arc<SupervisorState>, way: u64, message: PeerMessage) {
    let mut state = supervisor.circuits.lock();
    state.handle_peer_message(supervisor, way, message);
    run_tasks(supervisor, state, ThreadKind::Unrestricted);
}

/// Handles the loss of the connection to a peer node.
fn close_channel(supervisor: &Arc<SupervisorState>, way: u64) {
    let mut state = supervisor.circuits.lock();
    state.close_channel(way);
    run_tasks(supervisor, state, ThreadKind::Unrestricted);
}

/// Finishes handing message-queue connection `number` back to home. Called when home confirms that it has
/// taken over the connection and its buffered messages. Guests' calls that waited during the handover are now
/// forwarded to home.
pub fn restore(supervisor: &Arc<SupervisorState>, number: u64) {
    supervisor.circuits.traffic.discount();
    supervisor.with_memory(Box::new(move |supervisor| {
        loop {
            let mut state = supervisor.circuits.lock();
            let Some(handle) = state.ends.get(&number).copied() else {
                return;
            };
            if !state.send_held(handle) {
                state.ends.remove(&number);
                state.end_loan(handle);
                drop(state);
                supervisor.mount.files.handles.set_served_locally(handle, false);
                supervisor.mount.files.wake(handle);
                supervisor.circuits.returned.notify_all();
                return;
            }
            run_tasks(supervisor, state, ThreadKind::Unrestricted);
        }
    }));
}

/// Permanently stops bypassing home for the mailbox (message queue) sockets in `handles`. Called before a
/// guest passes the sockets to another process. Returns false if home has not taken over message delivery
/// within `RETURN_TIME_MAX`.
///
/// Must not be called on the thread dedicated to accessing guest memory, because this function waits for that
/// thread.
pub fn return_permanently(supervisor: &Arc<SupervisorState>, handles: &[u64]) -> bool {
    if !supervisor.circuits.in_use.load(Ordering::Acquire) {
        return true;
    }
    take_back(supervisor, handles, |socket| socket.is_unlendable = true)
}

/// Stops the node from answering guests' reads and writes on the message-queue sockets in `handles`. Blocks
/// until home answers them again, and returns false on timeout.
///
/// `change` is first applied to each socket. It must set a flag that prevents the socket from being delegated
/// to the node again.
fn take_back(supervisor: &Arc<SupervisorState>, handles: &[u64], change: impl Fn(&mut Socket)) -> bool {
    let until = Instant::now() + RETURN_TIME_MAX;
    let mut state = supervisor.circuits.lock();
    for handle in handles {
        if let Some(socket) = state.sockets.get_mut(handle) {
            change(socket);
            state.request_recall(*handle);
        }
    }
    run_tasks(supervisor, state, ThreadKind::Unrestricted);
    let mut state = supervisor.circuits.lock();
    let is_lent = |state: &State| {
        let of = |handle| state.sockets.get(handle);
        handles.iter().filter_map(of).any(|socket| socket.lent.is_some())
    };
    while is_lent(&state) {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return false;
        }
        let waited = supervisor.circuits.returned.wait_timeout(state, left);
        (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
    }
    true
}

/// Unlocks `state`, and runs the tasks that were queued under the lock, in order.
///
/// `thread` says whether the calling thread may access guest memory and send to home. Work that the thread
/// may not do is passed to a worker thread.
fn run_tasks(supervisor: &Arc<SupervisorState>, mut state: MutexGuard<'_, State>, thread: ThreadKind) {
    let tasks = std::mem::take(&mut state.tasks);
    drop(state);
    if tasks.is_empty() {
        return;
    }
    match thread {
        ThreadKind::Link => supervisor.with_memory(Box::new(move |supervisor| {
            tasks.into_iter().for_each(|task| task.execute(supervisor, true));
        })),
        _ => tasks
            .into_iter()
            .for_each(|task| task.execute(supervisor, thread == ThreadKind::Unrestricted)),
    }
}

/// Schedules a wakeup at `time` for the thread that handles message-queue timeouts. Starts the thread if
/// necessary. Returns an error message on failure.
fn wake_at(supervisor: &Arc<SupervisorState>, time: Instant) -> Option<String> {
    let clock = supervisor.circuits.clock.get_or_init(|| clock::start(supervisor));
    clock.send(time).err().map(|error| error.to_string())
}

impl Task {
    fn execute(self, supervisor: &Arc<SupervisorState>, touches_memory: bool) {
        let failed = match self {
            Self::Answer(kind, id, payload) if id & FILE_ID == 0 => {
                let replied = match kind {
                    Kind::Call => calls::reply(supervisor, id, payload),
                    _ => calls::handle_reply(supervisor, id, payload),
                };
                match replied {
                    Ok(Some(task)) if touches_memory => {
                        task(supervisor);
                        None
                    }
                    Ok(task) => {
                        task.into_iter().for_each(|task| supervisor.with_memory(task));
                        None
                    }
                    Err(error) => Some(error.to_string()),
                }
            }
            Self::Answer(_, id, payload) => {
                let replied =
                    supervisor
                        .mount
                        .files
                        .handle_replied(&supervisor.mount, id & !FILE_ID, &payload);
                replied.err().map(|error| error.to_string())
            }
            Self::Cancel(id) => {
                let sent = supervisor.mount.writer.write_frame(Kind::Cancel, id, &[]);
                sent.err().map(|error| error.to_string())
            }
            Self::Send(kind, id, frame) => {
                let sent = supervisor.mount.writer.write_frame(kind, id, &[&frame]);
                // The request may have been cancelled before it was sent.
                let is_taken_back = id != 0 && supervisor.circuits.lock().note_sent(id);
                if is_taken_back {
                    return Self::Cancel(id).execute(supervisor, touches_memory);
                }
                sent.err().map(|error| error.to_string())
            }
            Self::Mark(way, mark) => {
                let passed = uncounted(|| supervisor.mount.home.mark(way, mark));
                passed.err().map(|error| error.to_string())
            }
            Self::ReportRead(number, bytes) => {
                match supervisor
                    .circuits
                    .traffic
                    .record_read(&supervisor.mount.writer, number, bytes)
                {
                    Ok(due) => due.and_then(|due| wake_at(supervisor, due)),
                    Err(error) => Some(error.to_string()),
                }
            }
            Self::ChannelClosed(way) => supervisor
                .mount
                .home
                .part(way)
                .err()
                .map(|error| error.to_string()),
            Self::Flush(channel) => {
                channel.flush();
                None
            }
            Self::Wake(handle) => {
                supervisor.mount.files.wake(handle);
                None
            }
            Self::WakeAt(time) => wake_at(supervisor, time),
            Self::Lent(number) => supervisor
                .mount
                .home
                .lent(number)
                .err()
                .map(|error| error.to_string()),
            Self::RequestRecall(number) => supervisor
                .mount
                .home
                .give_up(number)
                .err()
                .map(|error| error.to_string()),
            Self::Returned(number, returned) => match wire::encode(&returned) {
                Ok(state) => {
                    let send_result = supervisor.mount.home.returned(number, state);
                    send_result.err().map(|error| error.to_string())
                }
                Err(error) => Some(error.to_string()),
            },
        };
        if let Some(why) = failed {
            debug!("direct messaging between nodes: {why}");
        }
    }
}

/// Asserts that `result` is the first field of `HandleReply`, as `intercept_reply` assumes.
const _: () = assert!(std::mem::offset_of!(HandleReply, result) == 0);
