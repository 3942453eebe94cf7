//! Tracks guests' sockets that are connected to mailboxes (afield's message queues). Decides whether the node
//! or home answers each operation on these sockets.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use afield_coordination::circuits::{Endpoint, Packet, Role};
use afield_link::control::MailSocket;
use afield_link::frame::FILE_ID;
use afield_link::wire::RESTART;

use super::Task;
use super::channel::{PeerMessage, PeerRoute};
use super::requests::{Read, ReceiveTimeout, Request, RequestKind, answer, ready, role_of};
use crate::SupervisorState;

/// The node's state for a guest's socket connected to a mailbox (an afield message queue).
#[derive(Debug)]
pub(super) struct Socket {
    /// The process that connected the socket.
    pub pid: u32,
    /// The last two components of the socket's address, as in `jobs/send`. They name an afield mailbox
    /// (message queue) and the client's role.
    pub place: String,
    /// The guest's calls on this socket that were forwarded to home and still await a reply.
    pub pending: Vec<PendingRequest>,
    /// Number of messages written to the socket; `read` counts those read from it.
    pub written: u64,
    pub read: u64,
    /// Whether the socket is blocking (no `O_NONBLOCK`).
    pub is_blocking: bool,
    /// Receive timeout (`SO_RCVTIMEO`).
    pub limit: ReceiveTimeout,
    /// True if all calls on this message-queue socket must go to home. Set once the socket may be shared with
    /// another process, or uses a feature that the node does not emulate.
    pub is_unlendable: bool,
    /// True if the guest that owns this socket is about to migrate. Calls on the socket must then go to home.
    pub is_leaving: bool,
    /// The owning process has closed the socket, but home does not know yet.
    pub is_closed: bool,
    pub lent: Option<Loan>,
}

/// A guest's call on a message-queue socket, forwarded to home and awaiting a reply.
#[derive(Debug)]
pub(super) struct PendingRequest {
    pub request: Request,
    /// True once the guest's call has been written to the connection to home. Until then, home cannot be
    /// asked to cancel the call.
    pub is_sent: bool,
    /// True if this read of a mailbox (message queue) socket is being cancelled at home, so that the node can
    /// answer the read itself.
    is_taken_back: bool,
    /// True if this forwarded call is being cancelled because a signal has interrupted the calling thread.
    is_cancelled: bool,
    /// True if this forwarded read is being cancelled because the socket's `SO_RCVTIMEO` has expired.
    pub is_timed_out: bool,
}

impl PendingRequest {
    /// Returns whether home must be asked to cancel this forwarded socket call. That is the case after a
    /// signal or timeout, or if the node will now answer the call itself.
    fn needs_cancel(&self) -> bool {
        self.is_taken_back || self.is_cancelled || self.is_timed_out
    }
}

/// The stage of a message-queue socket's delegation from home to the node. While a socket is delegated, the
/// node answers its reads and writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The node is waiting to take over a message-queue socket's reads and writes. Home has given permission,
    /// but has yet to answer the guest's earlier calls.
    Beginning,
    /// The node answers reads and writes on this message-queue socket. The socket's messages bypass home.
    Open,
    /// Home is taking back a message-queue socket that it had delegated to the node. The guest's calls on the
    /// socket wait until the handover is complete.
    Recalled,
}

#[derive(Debug)]
pub(super) struct Loan {
    pub number: u64,
    pub role: Role,
    pub stage: Stage,
    pub end: Endpoint,
    /// The ID of the node-to-node connection that carries this socket's messages. It is 0 if the sending and
    /// receiving guests are in the same sandbox on this node.
    pub route: u64,
    /// True once the other end of this guest-to-guest connection has announced that it is ready. Only then
    /// may the node send messages to that end directly, bypassing home.
    pub is_peer_open: bool,
    /// True once the node has asked home to resume answering calls on this message-queue socket.
    pub is_recall_requested: bool,
    /// The guest's reads that are blocked on the node until a message arrives on this socket.
    pub readers: VecDeque<(Request, Read)>,
    pub held: VecDeque<Request>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// Guests' sockets that are connected to afield mailboxes (message queues), by handle. A handle is the id
    /// under which a deputy holds a socket open.
    pub sockets: HashMap<u64, Socket>,
    /// Maps home's IDs for message-queue connections to keys in `sockets`. Contains only the connections that
    /// home has delegated to this node.
    pub ends: HashMap<u64, u64>,
    /// Connections to peer nodes, by the number that home assigned.
    pub routes: HashMap<u64, PeerRoute>,
    /// Time of the next check for timed-out reads.
    pub next_deadline: Option<Instant>,
    pub tasks: Vec<Task>,
}

/// Returns whether a guest still waits for the reply to request `id`.
fn is_awaited(supervisor: &SupervisorState, id: u64) -> bool {
    match id & FILE_ID {
        0 => supervisor.has_call(id),
        _ => supervisor.mount.files.awaits(id & !FILE_ID),
    }
}

impl Socket {
    /// Creates the state for a blocking socket connected by process `pid`.
    pub fn new(pid: u32, place: String) -> Self {
        Self {
            pid,
            place,
            pending: Vec::new(),
            written: 0,
            read: 0,
            is_blocking: true,
            limit: None,
            is_unlendable: false,
            is_leaving: false,
            is_closed: false,
            lent: None,
        }
    }
}

impl State {
    pub fn lent(&mut self, number: u64) -> Option<&mut Loan> {
        let handle = self.ends.get(&number)?;
        self.sockets.get_mut(handle)?.lent.as_mut()
    }

    /// Removes sockets whose guests exited without closing them.
    pub fn forget_ended(&mut self, supervisor: &SupervisorState) {
        self.sockets.retain(|_, socket| {
            socket.lent.is_some() || supervisor.mount.guests.leader_of(socket.pid).is_some()
        });
    }

    /// Asks home to resume serving message-queue socket `handle`. Does nothing unless home has delegated the
    /// socket's reads and writes to this node.
    pub fn request_recall(&mut self, handle: u64) {
        if let Some(lent) = self
            .sockets
            .get_mut(&handle)
            .and_then(|socket| socket.lent.as_mut())
            && !std::mem::replace(&mut lent.is_recall_requested, true)
        {
            self.tasks.push(Task::RequestRecall(lent.number));
        }
    }

    /// Handles a guest's call on a socket connected to an afield mailbox (message queue). The call is
    /// answered on the node, made to wait, or forwarded to home.
    pub fn route_request(
        &mut self,
        supervisor: &SupervisorState,
        handle: u64,
        mut request: Request,
        request_kind: RequestKind,
    ) {
        let Some(socket) = self.sockets.get_mut(&handle) else {
            return;
        };
        match request_kind {
            RequestKind::SetBlocking(waits) => socket.is_blocking = waits,
            RequestKind::EndsLending => socket.is_unlendable = true,
            RequestKind::Close => socket.is_closed |= request.pid == socket.pid,
            _ => {}
        }
        if let Some(read) = &mut request.read {
            read.is_blocking &= socket.is_blocking;
            let limit = socket.limit.filter(|_| read.is_blocking);
            request.deadline = limit.and_then(|limit| Instant::now().checked_add(limit));
        }
        let Some(lent) = socket.lent.as_mut().filter(|lent| lent.stage != Stage::Beginning) else {
            let is_over = socket.is_closed && socket.lent.is_none();
            self.send(handle, request);
            if is_over {
                self.sockets.remove(&handle);
            }
            return;
        };
        let is_served = lent.stage == Stage::Open && lent.held.is_empty();
        let answered = |result| Task::Answer(request.kind, request.id, answer(result));
        match request_kind {
            RequestKind::Passthrough | RequestKind::SetTimeout(_) | RequestKind::SetBlocking(_) => {
                return self.send(handle, request);
            }
            RequestKind::Poll(events) if is_served => {
                let there = ready(lent.end.has_next()) & events;
                return self.tasks.push(answered(there.into()));
            }
            RequestKind::Write(body) if is_served => {
                let length = body.len() as i64;
                match lent.end.write(body) {
                    Ok(packet) => {
                        let number = lent.number;
                        socket.written += 1;
                        let answer = answered(length);
                        // Wake the reader before answering the writer.
                        if let Some(packet) = packet {
                            self.send_to_peer(supervisor, number, packet);
                        }
                        self.tasks.push(answer);
                        // A server that has replied may receive the next call.
                        return self.serve(supervisor, handle);
                    }
                    Err(_) => lent.held.push_back(request),
                }
            }
            RequestKind::Read(_) if is_served && let Some(read) = request.read => {
                if !read.is_blocking && !lent.end.has_next() {
                    return self.tasks.push(answered(-i64::from(libc::EAGAIN)));
                }
                lent.readers.push_back((request, read));
                return self.serve(supervisor, handle);
            }
            _ => lent.held.push_back(request),
        }
        self.request_recall(handle);
    }

    /// Queues a guest's call on socket `handle` for sending to home. If a reply is expected, records the call
    /// as pending.
    fn send(&mut self, handle: u64, mut request: Request) {
        let frame = match request.read {
            // Keep the frame: a read may be pulled back to the node and sent again.
            Some(_) => request.frame.clone(),
            None => std::mem::take(&mut request.frame),
        };
        self.tasks.push(Task::Send(request.kind, request.id, frame));
        if request.id != 0
            && let Some(socket) = self.sockets.get_mut(&handle)
        {
            socket.pending.push(PendingRequest {
                request,
                is_sent: false,
                is_taken_back: false,
                is_cancelled: false,
                is_timed_out: false,
            });
        }
    }

    /// Records that call `id` on a guest's message-queue socket has been sent to home. Returns true if the
    /// call was cancelled while it waited to be sent, so that the caller must now send a cancellation.
    pub fn note_sent(&mut self, id: u64) -> bool {
        let mut all = self.sockets.values_mut().flat_map(|socket| &mut socket.pending);
        let Some(asked) = all.find(|asked| asked.request.id == id) else {
            return false;
        };
        asked.is_sent = true;
        asked.needs_cancel()
    }

    /// Handles a signal that interrupts a guest's call `id` on a message-queue socket. If the call is queued
    /// locally, it fails with `EINTR`. Returns false if the caller must still ask home to cancel the call.
    pub fn interrupt(&mut self, id: u64) -> bool {
        for socket in self.sockets.values_mut() {
            if let Some(asked) = socket.pending.iter_mut().find(|asked| asked.request.id == id) {
                // An unsent request is cancelled right after it is sent.
                let is_seen_to = !asked.is_sent || asked.needs_cancel();
                asked.is_cancelled = true;
                return is_seen_to;
            }
            let Some(lent) = &mut socket.lent else { continue };
            let reader = lent.readers.iter().position(|(request, _)| request.id == id);
            let held = lent.held.iter().position(|request| request.id == id);
            let request = match (reader, held) {
                (Some(place), _) => lent.readers.remove(place).map(|(request, _)| request),
                (None, Some(place)) => lent.held.remove(place),
                (None, None) => continue,
            };
            if let Some(request) = request {
                let answer = Task::Answer(request.kind, id, request.interrupted());
                self.tasks.push(answer);
            }
            return true;
        }
        false
    }

    /// Processes home's reply to a guest's call on a message-queue socket.
    ///
    /// Returns true if the reply only confirms that the node cancelled the call. Such a reply must not reach
    /// the guest. The node cancels a call on timeout, or in order to answer the call itself.
    pub fn handle_reply(&mut self, supervisor: &SupervisorState, id: u64, result: i64) -> bool {
        let of_id = |asked: &PendingRequest| asked.request.id == id;
        let find = |(handle, socket): (&u64, &Socket)| {
            let place = socket.pending.iter().position(of_id)?;
            Some((*handle, place))
        };
        let Some((handle, place)) = self.sockets.iter().find_map(find) else {
            return false;
        };
        let Some(socket) = self.sockets.get_mut(&handle) else {
            return false;
        };
        let asked = socket.pending.remove(place);
        let is_interrupted = [libc::EINTR, RESTART]
            .map(|errno| -i64::from(errno))
            .contains(&result);
        let is_own = (asked.is_taken_back || asked.is_timed_out) && !asked.is_cancelled && is_interrupted;
        if is_own && asked.is_timed_out {
            self.tasks.push(asked.request.expired());
        } else if is_own {
            match (&mut socket.lent, asked.request.read) {
                (Some(lent), Some(read)) => {
                    let until = asked.request.deadline;
                    lent.readers.push_back((asked.request, read));
                    self.schedule_deadline(until);
                }
                // The loan has already ended, so resend the request.
                _ => self.send(handle, asked.request),
            }
        } else if result >= 0 {
            socket.written += u64::from(asked.request.writes);
            socket.read += u64::from(asked.request.read.is_some_and(|read| !read.peeks));
            socket.limit = asked.request.limit.unwrap_or(socket.limit);
        }
        self.try_to_begin(supervisor, handle);
        is_own
    }

    /// Handles home's offer to delegate a guest's message-queue socket to this node. If the node accepts, it
    /// answers the socket's reads and writes, and messages bypass home. The node declines unless exactly one
    /// socket matches `wanted`.
    pub fn lend(&mut self, supervisor: &SupervisorState, number: u64, wanted: &MailSocket, way: u64) {
        self.forget_ended(supervisor);
        let Some(role) = wanted.endpoint.rsplit('/').next().and_then(role_of) else {
            self.tasks.push(Task::RequestRecall(number));
            return;
        };
        let is_it = |socket: &Socket| socket.pid == wanted.pid && socket.place == wanted.endpoint;
        let mut found = self.sockets.iter_mut().filter(|(_, socket)| is_it(socket));
        let count = |socket: &Socket| match role {
            Role::Sender | Role::Caller => socket.written,
            Role::Receiver | Role::Server => socket.read,
        };
        // A newer socket that home has not seen yet would have a lower message count.
        let only = match (found.next(), found.next()) {
            (Some((handle, socket)), None) if count(socket) >= wanted.messages && socket.lent.is_none() => {
                Some((*handle, socket))
            }
            _ => None,
        };
        let only = only.filter(|_| way == 0 || self.routes.contains_key(&way));
        let Some((handle, socket)) = only else {
            self.tasks.push(Task::RequestRecall(number));
            return;
        };
        socket.lent = Some(Loan {
            number,
            role,
            stage: Stage::Beginning,
            end: Endpoint::new(role),
            route: way,
            is_peer_open: false,
            is_recall_requested: false,
            readers: VecDeque::new(),
            held: VecDeque::new(),
        });
        self.ends.insert(number, handle);
        self.try_to_begin(supervisor, handle);
    }

    /// Starts answering calls on message-queue socket `handle` locally, if the socket is ready. Home must
    /// have delegated the socket to the node and answered all earlier calls on it.
    fn try_to_begin(&mut self, supervisor: &SupervisorState, handle: u64) {
        let Some(socket) = self.sockets.get_mut(&handle) else {
            return;
        };
        let Some(lent) = socket.lent.as_mut().filter(|lent| lent.stage == Stage::Beginning) else {
            return;
        };
        if socket.is_unlendable || socket.is_leaving {
            return self.request_recall(handle);
        }
        let is_back = matches!(lent.role, Role::Receiver | Role::Server);
        if is_back && socket.pending.iter().all(|asked| asked.request.read.is_some()) {
            for asked in socket.pending.iter_mut().filter(|asked| !asked.is_taken_back) {
                asked.is_taken_back = true;
                if asked.is_sent {
                    self.tasks.push(Task::Cancel(asked.request.id));
                }
            }
        }
        let is_answered = lent.role != Role::Caller || socket.written == socket.read;
        if !socket.pending.is_empty() || !is_answered {
            return;
        }
        lent.stage = Stage::Open;
        supervisor.mount.files.handles.set_served_locally(handle, true);
        let number = lent.number;
        self.tasks.push(Task::Lent(number));
        self.announce_open(supervisor, number);
    }

    /// Tells the other end of guest-to-guest connection `number` that this end is ready. The notification is
    /// an empty packet. Once both ends are ready, they exchange their queued messages directly, bypassing
    /// home.
    fn announce_open(&mut self, supervisor: &SupervisorState, number: u64) {
        let nothing = Packet {
            number: 0,
            done: 0,
            body: Vec::new(),
        };
        match self.lent(number).map_or(0, |lent| lent.route) {
            0 => self.deliver(supervisor, number ^ 1, nothing),
            way => self.send_on_route(supervisor, way, number ^ 1, &nothing),
        }
    }

    /// Sends `packet` to the other end of guest-to-guest connection `number`, on this node or another. Does
    /// nothing until that end has announced that it is ready.
    fn send_to_peer(&mut self, supervisor: &SupervisorState, number: u64, packet: Packet) {
        match self.lent(number).map(|lent| (lent.is_peer_open, lent.route)) {
            Some((true, 0)) => self.deliver(supervisor, number ^ 1, packet),
            Some((true, way)) => self.send_on_route(supervisor, way, number ^ 1, &packet),
            _ => {}
        }
    }

    fn send_on_route(&mut self, supervisor: &SupervisorState, way: u64, to: u64, packet: &Packet) {
        let Some(way) = self.routes.get_mut(&way) else {
            return;
        };
        // A frame that the link writer is holding back has not been counted yet.
        let traffic = (!supervisor.mount.writer.holds()).then(|| supervisor.circuits.traffic.frame_count());
        if let Some(mark) = way.queue_packet(to, packet, traffic) {
            self.tasks.push(Task::Mark(way.channel.number, mark));
        }
        self.tasks.push(Task::Flush(Arc::clone(&way.channel)));
    }

    /// Delivers a packet to message-queue connection `number` on this node. Completes the guest's reads that
    /// were waiting for a message.
    fn deliver(&mut self, supervisor: &SupervisorState, number: u64, packet: Packet) {
        let Some(lent) = self.lent(number).filter(|lent| lent.stage == Stage::Open) else {
            return;
        };
        let is_new = !std::mem::replace(&mut lent.is_peer_open, true);
        let heard = lent.end.handle_packet(packet);
        let packets: Vec<_> = match is_new {
            true => lent.end.retransmit().collect(),
            false => Vec::new(),
        };
        let Some(handle) = self.ends.get(&number).copied() else {
            return;
        };
        if is_new {
            // The peer may have opened later and missed this endpoint's announcement.
            self.announce_open(supervisor, number);
            packets
                .into_iter()
                .for_each(|packet| self.send_to_peer(supervisor, number, packet));
        }
        match heard {
            Ok(()) => self.serve(supervisor, handle),
            Err(_) => self.request_recall(handle),
        }
    }

    /// Handles a message received on the direct connection `number` to another node. The message is buffered
    /// if it would overtake that node's earlier traffic through home.
    pub fn handle_peer_message(&mut self, supervisor: &SupervisorState, number: u64, message: PeerMessage) {
        let Some(way) = self.routes.get_mut(&number) else {
            return;
        };
        match way.marks.receive(message) {
            Ok(Some(message)) => self.accept(supervisor, number, message),
            Ok(None) => {}
            Err(_) => self.close_channel(number),
        }
    }

    /// Delivers the messages held back on node-to-node connection `number`, up to sequence number `mark`.
    ///
    /// These messages must not overtake the peer node's earlier traffic through home. Call this when home
    /// relays `mark`, which shows that the earlier traffic has arrived.
    pub fn pass_mark(&mut self, supervisor: &SupervisorState, number: u64, mark: u64) {
        if let Some(way) = self.routes.get_mut(&number) {
            way.marks.record_relayed(mark);
        }
        while let Some(message) = self.routes.get_mut(&number).and_then(|way| way.marks.next()) {
            self.accept(supervisor, number, message);
        }
    }

    /// Delivers a message from another node to a guest's message-queue socket. `way` is the node-to-node
    /// connection on which the message arrived. The message is dropped unless home assigned that connection
    /// to the socket.
    fn accept(&mut self, supervisor: &SupervisorState, way: u64, message: PeerMessage) {
        if self.lent(message.end).is_some_and(|lent| lent.route == way) {
            self.deliver(supervisor, message.end, message.packet);
        }
    }

    /// Closes the node-to-node connection `number`. Also asks home to resume serving the guest sockets whose
    /// messages used the connection.
    pub fn close_channel(&mut self, number: u64) {
        let Some(way) = self.routes.remove(&number) else {
            return;
        };
        way.channel.close();
        self.tasks.push(Task::ChannelClosed(number));
        let is_by = |socket: &Socket| socket.lent.as_ref().is_some_and(|lent| lent.route == number);
        let sockets = self.sockets.iter().filter(|(_, socket)| is_by(socket));
        let handles: Vec<_> = sockets.map(|(handle, _)| *handle).collect();
        handles.into_iter().for_each(|handle| self.request_recall(handle));
    }

    /// Delivers available messages to a socket's blocked readers and wakes its pollers.
    fn serve(&mut self, supervisor: &SupervisorState, handle: u64) {
        let Some(socket) = self.sockets.get_mut(&handle) else {
            return;
        };
        let Some(lent) = &mut socket.lent else { return };
        while let Some((request, read)) = lent.readers.pop_front() {
            if !is_awaited(supervisor, request.id) {
                continue;
            }
            if read.peeks
                && let Some(body) = lent.end.peek()
            {
                let answer = Task::Answer(request.kind, request.id, read.answer(body));
                self.tasks.push(answer);
                continue;
            }
            let Some(body) = lent.end.read() else {
                lent.readers.push_front((request, read));
                break;
            };
            socket.read += 1;
            if matches!(lent.role, Role::Receiver | Role::Server) {
                self.tasks.push(Task::ReportRead(lent.number, body.len() as u32));
            }
            let answer = Task::Answer(request.kind, request.id, read.answer(&body));
            self.tasks.push(answer);
        }
        if lent.end.take_wakeup() {
            self.tasks.push(Task::Wake(handle));
        }
        let number = lent.number;
        let packet = lent.end.acknowledge();
        let until = lent
            .readers
            .iter()
            .filter_map(|(request, _)| request.deadline)
            .min();
        self.schedule_deadline(until);
        if let Some(packet) = packet {
            self.send_to_peer(supervisor, number, packet);
        }
    }

    /// Records that the node has stopped serving the mailbox (message queue) socket `handle`, so calls on it
    /// go to home. Stops tracking the socket if the guest has closed it.
    pub fn end_loan(&mut self, handle: u64) {
        let Some(socket) = self.sockets.get_mut(&handle) else {
            return;
        };
        socket.lent = None;
        // The process may reconnect to the same mailbox, and `lend` requires a unique match.
        if socket.is_closed {
            self.sockets.remove(&handle);
        }
    }

    /// Forwards to home the calls on message-queue socket `handle` that were waiting on the node. These
    /// include blocked reads. Returns false if there were none.
    pub fn send_held(&mut self, handle: u64) -> bool {
        let Some(socket) = self.sockets.get_mut(&handle) else {
            return false;
        };
        let Some(lent) = &mut socket.lent else {
            return false;
        };
        let readers = std::mem::take(&mut lent.readers)
            .into_iter()
            .map(|(request, _)| request);
        let requests: Vec<_> = readers.chain(std::mem::take(&mut lent.held)).collect();
        let is_some = !requests.is_empty();
        for request in requests {
            self.send(handle, request);
        }
        is_some
    }
}
