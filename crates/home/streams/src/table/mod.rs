//! Read-ahead and write-behind, which let guests use sockets at home without a round trip for each call.
//!
//! Once a guest has used a TCP or UNIX connection a few times, home starts sending *updates* to the node
//! ([`afield_link::streams`]). An update carries new data, the EOF status and how many bytes the guest may
//! write. The node then completes a read or write itself if it can predict the result, and tells home
//! afterwards. Any other call goes to home and invalidates the node's cached state of the connection.
//!
//! **Ordering.** Home sends pending updates before any other message to the node. So if a guest hears from a
//! process at home that data has arrived, the guest can also read that data.
//!
//! Data never overtakes an earlier signal or poll event. If the deputy has yet to forward one, home
//! invalidates the node's cached state instead of sending data. The guest's next read then goes to the
//! deputy, which forwards the signal or event first.
//!
//! **Read-ahead.** Home peeks (`MSG_PEEK`) at up to about half of
//! [`WINDOW_BYTES`](afield_link::streams::WINDOW_BYTES). The data stays in home's kernel until the
//! guest has read it, so the TCP window, `FIONREAD` and `close` behave natively. If a similar amount has gone
//! unused, home reports only readiness. Home also enlarges the receive buffer, because the kernel sizes it
//! without knowing of the latency to the node.
//!
//! **Write-behind.** Home executes each write before it handles later messages from that node. If the kernel
//! accepts only part of the data, home buffers the rest. Later writes, closes and descriptor passing wait for
//! that buffer to drain. `shutdown` succeeds immediately, but takes effect only after the drain.
//!
//! **Limits.**
//!
//! - A TCP connection between two guests on one node gets write-behind only while both ends are streamed. The
//!   node then delivers the data itself (`flow::loopback`).
//! - A UNIX socket, or a FIFO that a guest has opened, gets write-behind only while a guest of the same node
//!   holds the reading end (`local`). A socket's read-ahead ends if ancillary data arrives.
//! - A connection gets neither feature if it was inherited, or passed to or from a process at home, because
//!   other processes may read it.
//! - Urgent data, `SO_RCVLOWAT`, `TCP_NOTSENT_LOWAT` and `TCP_ULP` also disable both features.
//!
//! **Inherited pipes, terminals and regular files** get write-behind if the node is remote. A job's exit
//! waits until all its output has been written. Inherited pipes also get read-ahead, using `tee`, as long as
//! no process at home may read them ([`crate::searches`]). A terminal keeps write-behind if the job opens it again, and the node gets its state (`terminals`).

mod confirmation;
mod holders;
mod local;
mod passing;
mod receipts;
mod recovery;
mod spool;
mod start;
mod terminals;
#[cfg(test)]
mod tests;
mod transfer;
mod updates;

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use afield_home_sys::stream::ChannelId;
use afield_linux::{Limit, Pid};
use afield_sync::{Condvar, Mutex, rank};
use rustix::event::{EventfdFlags, epoll, eventfd};

pub use self::passing::{Cancelled, Exit};
pub use self::terminals::JobTerminal;
use crate::flow::Flow;
pub use crate::output::OutputKind;
use crate::searches::CountedGuest;

/// The process at home that holds a guest's descriptors and receives its signals.
pub trait StreamDeputy: Send + Sync {
    fn pid(&self) -> Pid;
    fn parent(&self) -> Option<Pid>;
    /// Returns whether a signal or readiness event has yet to be forwarded to the guest.
    fn has_pending_events(&self) -> bool;
    /// Returns the record of the guest's side effects at home. It is needed to restart the program after a
    /// node failure, and is `None` if restarts are not enabled.
    fn journal(&self) -> Option<&Arc<afield_rerun::EffectJournal>> {
        None
    }
    /// Returns the writer of the undo log, if the job has periodic checkpoints.
    fn recorder(&self) -> Option<Arc<afield_rerun::files::ChangeRecorder>> {
        None
    }
}

/// Number of reads or writes on a guest's socket before read-ahead and write-behind start. For fewer, the
/// setup is not worth its cost.
const TRANSFERS_MIN: u32 = 3;

/// Maximum number of open files per node that get read-ahead or write-behind. Each needs a descriptor in the
/// agent, so the number is also capped at `RLIMIT_NOFILE / DESCRIPTORS_PART`.
const FLOWS_MAX: Limit = Limit::new(4096, 4);
const DESCRIPTORS_PART: u64 = 4;

/// A process that keeps a socket, pipe, terminal or file open: a guest, a child that is being forked, or the
/// agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Holder {
    /// The guest with this pid has the socket, pipe, terminal or file open.
    Guest(Pid),
    /// A child that a guest is forking, which will inherit the open file. The value is the ID of the pending
    /// fork request.
    Fork(u64),
    /// The agent keeps the file open while one guest passes its descriptor to another.
    Agent,
    /// The deputy with this pid is dead, but writes of its guest may still arrive.
    Drain(Pid),
}

/// Home's record of a connection, pipe, terminal or file that guests have open at home. Includes any
/// read-ahead and write-behind state.
#[derive(Debug, Default)]
struct Entry {
    holders: HashSet<Holder>,
    local: Option<SocketAddr>,
    /// True if this open file is eligible for read-ahead and write-behind. Inherited pipes, terminals and
    /// files start out eligible. A socket is eligible while only guests have it open and no TCP urgent data
    /// has arrived.
    own: bool,
    /// True if this entry describes a pipe, terminal or file that the job inherited from home.
    inherited: bool,
    /// True if a guest has migrated off the node while it had this socket, pipe, terminal or file open.
    taken_along: bool,
    transfers: u32,
    /// How many of the `transfers` were reads.
    reads: usize,
    /// Whether this is a TCP socket whose other end is a guest's too.
    has_guest_peer: bool,
    /// Number of the node's requests on this socket, pipe, terminal or file that home has not yet answered.
    asked: u32,
    /// The ID of the node's latest I/O request on this open file. Home includes it in each state update, so
    /// that the node knows which requests the update reflects.
    after: u64,
    /// True once the agent has asked a deputy for this open file's descriptor. The agent needs the descriptor
    /// to start read-ahead or write-behind.
    wanted: bool,
    /// The FIFO or socket that this entry reads, if the agent may write to it for other guests.
    receives: Option<ChannelId>,
    /// Number of asynchronous writes that have named this entry as their reader.
    appended: u64,
    flow: Option<Box<Flow>>,
}

impl Entry {
    /// Permanently disables read-ahead and write buffering for this socket, pipe, terminal or file.
    fn disable(&mut self) {
        self.own = false;
        if let Some(flow) = &mut self.flow {
            flow.disable();
        }
    }
}

#[derive(Debug, Default)]
struct StreamTable {
    entries: HashMap<u64, Entry>,
    /// The pipes that are read ahead while a process at home has them open too.
    shared_inputs: HashSet<u64>,
    /// The node's unanswered I/O requests. Maps each request's ID to the handle of its socket, pipe, terminal
    /// or file.
    asked: HashMap<u64, u64>,
    /// The IDs of unanswered requests that change a terminal, which other handles may refer to as well.
    terminal_changes: HashSet<u64>,
    terminals: terminals::Terminals,
    /// For each local address at home, the number of guest TCP connections that use it.
    locals: HashMap<SocketAddr, u32>,
    /// Handles of the guest TCP sockets from which home reads ahead, keyed by each socket's peer address.
    peers: HashMap<SocketAddr, Vec<u64>>,
    /// The handles of the entries that receive from each FIFO or socket, oldest first.
    readers: HashMap<ChannelId, Vec<u64>>,
    /// The guests' deputies, by pid.
    deputies: HashMap<Pid, Weak<dyn StreamDeputy>>,
    /// One for each of the `deputies`.
    counted: Vec<CountedGuest>,
    /// Handles of the sockets, pipes, terminals and files whose state may have changed since it was last sent
    /// to the node. The value is `true` if the kernel signalled an event on the file.
    dirty: HashMap<u64, bool>,
    /// Files for which home has yet to revoke the node's permission to buffer writes. Without the revocation,
    /// a guest that migrates to the node with such a file open could buffer writes that home no longer
    /// expects.
    ///
    /// Each item holds a file's handle, the ID of the node's last request on it, and whether it could be spooled. The
    /// `Streams::flows` counter must include these files, because home sends no revocations while it is zero.
    withdrawn: Vec<(u64, u64, bool)>,
    /// The handles that were inherited in the last moments, each with the time, oldest first.
    new_inherited: VecDeque<(Instant, u64)>,
    /// Handles of the sockets, pipes, terminals and files whose buffered writes have drained. Guest I/O that
    /// was queued behind those writes can now proceed.
    free: VecDeque<u64>,
    /// Guest exits deferred until their output has been written.
    exits: Vec<Exit>,
    /// The ID of the deferred I/O request now being forwarded to a deputy. Requests are deferred until
    /// buffered writes have drained. The flag is set if the guest cancels the request during forwarding.
    passing: Option<(u64, bool)>,
    /// By handle, the bytes that an output has not taken since its last receipt.
    unwritten: HashMap<u64, Arc<AtomicUsize>>,
    scratch: Vec<u8>,
}

/// Home's read-ahead and write-behind state for one node. It covers the sockets, pipes, terminals and files
/// that the node's guests have open.
#[derive(Debug)]
pub struct Streams {
    table: Mutex<StreamTable, rank::StreamTable>,
    /// Notified when a deputy has executed system calls that its guest made before a buffered write. Home
    /// delays such a write so that it cannot overtake those calls.
    confirmed: Condvar,
    entries: AtomicUsize,
    flows: AtomicUsize,
    /// The epoll instance that watches guests' sockets, pipes and terminals at home, so that their data and
    /// readiness can be pushed to the node.
    epoll: OwnedFd,
    wake: OwnedFd,
    unfinished: AtomicBool,
    /// Number of threads currently in `send_updates`. These threads send the node any pending changes to
    /// guests' open files, such as read-ahead data. While there is such a thread, the event loop need not be
    /// woken.
    active_senders: AtomicUsize,
    most_flows: usize,
    buffers_inherited: bool,
}

impl Streams {
    /// Creates an empty table of the sockets, pipes, terminals and files that guests have open at home.
    pub fn new() -> std::io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let wake = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        Ok(Self {
            table: Mutex::default(),
            confirmed: Condvar::new(),
            entries: AtomicUsize::new(0),
            flows: AtomicUsize::new(0),
            epoll,
            wake,
            unfinished: AtomicBool::new(false),
            active_senders: AtomicUsize::new(0),
            buffers_inherited: true,
            most_flows: descriptors.map_or(FLOWS_MAX.get(), |most| {
                FLOWS_MAX.get().min((most / DESCRIPTORS_PART) as usize)
            }),
        })
    }

    /// Returns an epoll instance and an eventfd for the event loop to poll. The epoll instance watches
    /// guests' sockets, pipes and terminals, and the eventfd wakes the loop.
    ///
    /// The eventfd cannot be part of the epoll set. Any thread that sends to the node drains the epoll
    /// events, and could thus swallow a wakeup.
    pub fn event_fds(&self) -> [BorrowedFd<'_>; 2] {
        [self.epoll.as_fd(), self.wake.as_fd()]
    }

    /// Returns true if home tracks no open file of this node's guests for read-ahead or write-behind.
    pub fn is_empty(&self) -> bool {
        self.entries.load(Ordering::Acquire) == 0
    }

    /// Returns true if the node may still need an update about guests' open files. An update carries
    /// read-ahead data, poll readiness, and how much guests may write without waiting for home.
    pub fn is_unfinished(&self) -> bool {
        self.unfinished.load(Ordering::SeqCst)
    }

    /// Sets whether inherited descriptors get read-ahead and write-behind, which delays their errors.
    pub fn buffering_inherited(mut self, buffers: bool) -> Self {
        self.buffers_inherited = buffers;
        self
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        let entries = std::mem::take(&mut self.table.lock().entries);
        entries
            .into_values()
            .filter_map(|entry| entry.flow)
            .for_each(|flow| flow.close());
    }
}

/// Normalizes an IPv4-mapped IPv6 address to IPv4, so that equal endpoints compare equal.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
