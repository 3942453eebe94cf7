//! Performs the I/O for [`Core`], the state machine of a home-node session. A session is a stream of frames
//! that survives reconnections.
//!
//! Any thread may write: it queues its frame in the core and passes the core's output to the connection
//! without blocking. Any thread may read, one at a time. A maintenance thread does the rest: it resumes
//! writing when the socket becomes writable, reads acknowledgements while the frame readers are busy, sends
//! pings, drops lost connections and, at home, reconnects.
//!
//! A writer blocks only for space in the core's send queues, and gets an error if the session ends.
//!
//! Both ends send a ping every 2 s. A connection that is silent for 7 s is considered lost, and home
//! reconnects: TCP, preamble, TLS, and a proof (HMAC over both nonces) that both ends know the session
//! secret. Each attempt has a higher epoch. The old connection stays in use until the new one is
//! authenticated, so an address change or a half-open connection does no harm. A session that stays
//! disconnected for the grace period (`link.grace_seconds`) is dead on both sides.

mod compression;
mod connection;
mod frames;
mod handshake;
mod maintenance;
mod rest;
#[cfg(test)]
mod tests;

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, io};

use afield_sync::{Condvar, Mutex, rank};
use ring::rand::{SecureRandom, SystemRandom};
use rustix::event::{EventfdFlags, epoll, eventfd};
use thiserror::Error;

use crate::byte_stream::ByteStream;
use crate::frame::{FrameError, Kind};
use crate::preamble::SessionId;
use crate::resume::handshake::Handshake;
use crate::resume::proof::{ConnectionParameters, Nonce, Secret};
use crate::resume::{Class, Core, Limits, Phase, ProtocolError, Time, Traffic};
pub(crate) use frames::Push;
pub use handshake::HandshakeError;
use handshake::run_handshake;

/// Size of the buffer for one read from the connection.
const READ_BYTES: usize = 256 << 10;

/// Minimum frame size at which a sender first reads the peer's pending acknowledgements. Reading them frees
/// space in the retransmission buffer. The read is skipped if fewer than `UNACKNOWLEDGED_BYTES_HIGH` bytes
/// are unacknowledged.
const BULK_BYTES_MIN: usize = 32 << 10;
const UNACKNOWLEDGED_BYTES_HIGH: usize = 1 << 20;

/// The interval at which to look for capacity on a full link. It is a small part of the time that the queued data lasts.
pub const CONGESTION_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Timeout for setting up a connection between home and a node, including the handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of reconnection attempts that a node authenticates concurrently for one home-node session.
const CANDIDATES_MAX: usize = 8;

/// The reason why a session between home and a node ended.
#[derive(Debug, Error, Clone)]
pub enum CloseReason {
    /// Home or the node closed the link between them.
    #[error("the other side closed the link")]
    Closed,
    /// The link between home and the node is permanently lost. Either the reconnection timeout expired, or
    /// reconnecting is impossible.
    #[error("{0}")]
    Dead(String),
    /// The peer violated the protocol.
    #[error("{0}")]
    Protocol(#[from] ProtocolError),
}

/// Error from a reconnection attempt.
#[derive(Debug, Error)]
pub enum RedialError {
    /// Home failed to reconnect to the node, but a later attempt may succeed.
    #[error("{0}")]
    Temporary(String),
    /// Like `Temporary`, but no attempt will succeed until the user has logged in.
    #[error("{0}")]
    NeedsLogin(String),
    /// Reconnecting failed permanently; further attempts would fail too.
    #[error("{0}")]
    Permanent(String),
}

/// Callback that reconnects home to a node by a deadline. Returns a stream that is ready for the handshake
/// that resumes their session.
pub type Dial = Box<dyn FnMut(SessionId, Instant) -> Result<Arc<dyn ByteStream>, RedialError> + Send>;

/// Connection state and statistics of a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Time since the connection was lost; `None` while connected.
    pub down: Option<Duration>,
    /// Why the connection was lost, or why the last attempt to reconnect failed; `None` while connected.
    pub cause: Option<String>,
    /// Whether reconnecting waits for the user to log in.
    pub needs_login: bool,
    /// Whether the link [rests](Carrier::rest).
    pub is_resting: bool,
    /// Time since data last arrived. A reachable peer sends at least once per [`Limits::ping_interval`]. Zero during a rest.
    pub silent: Duration,
    /// Smoothed and minimum round-trip time.
    pub round_trip: Option<(Duration, Duration)>,
    /// Number of round-trip samples.
    pub round_trip_count: u64,
    /// The peer's wall clock, which is behind by the link's delay in one direction.
    pub peer_wall_ms: Option<u64>,
    /// Traffic counters.
    pub traffic: Traffic,
}

/// One end of a session between home and a node. The session carries frames and survives reconnections.
/// Clones share the same state.
#[derive(Clone)]
pub struct Carrier {
    shared: Arc<Shared>,
}

impl fmt::Debug for Carrier {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Carrier").finish_non_exhaustive()
    }
}

struct Shared {
    inner: Mutex<Inner, rank::LinkState>,
    /// The read buffer. Its lock is held while reading from the connection and feeding the data to the
    /// protocol state machine.
    read_buffer: Mutex<Box<[u8]>, rank::LinkReadBuffer>,
    /// Signalled when the send queues may have free space.
    space_available: Condvar,
    /// Signalled when the link's background thread, which runs timers and reconnects, has finished.
    finished: Condvar,
    /// Epoll instance watching the connection and the `arrived` eventfd; readable when a frame may be
    /// available.
    ready: OwnedFd,
    /// Eventfd that wakes the threads waiting to read frames. Polling the socket is not enough, because
    /// another thread may already have read and queued the frames. The eventfd is readable while such frames
    /// are queued, and after the home-node session has ended.
    arrived: OwnedFd,
    /// Eventfd that wakes the thread that runs the link's timers and reconnects.
    wake: OwnedFd,
    /// Eventfd that wakes a sending thread from `poll`. When the send queue is full, one sender polls the
    /// connection until there is space.
    wake_writer: OwnedFd,
    /// The time at which this end of the home-node link was created. The link protocol's timestamps are
    /// relative to it.
    began: Instant,
    session: SessionId,
    secret: Secret,
    candidates: AtomicUsize,
}

struct Inner {
    core: Core,
    compression: compression::Policy,
    stream: Option<Arc<dyn ByteStream>>,
    /// Incremented whenever the connection is lost or replaced.
    generation: u64,
    /// Whether the socket's send buffer is full. If so, the link's background thread waits for the socket to
    /// become writable.
    blocked: bool,
    /// Whether a sender is polling the connection while it waits for send queue space. If so, the link's
    /// maintenance thread need not poll.
    writer_is_polling: bool,
    /// Whether the background thread knows that queued data waits for acknowledgements.
    awaits_acknowledgements: bool,
    close_reason: Option<CloseReason>,
    /// Whether the `arrived` eventfd is currently signalled. That eventfd tells the link's readers that
    /// frames are queued or that the home-node session has ended.
    signalled: bool,
    /// Deadline for notifying the peer, if this end is closing the home-node session.
    closing_until: Option<Instant>,
    /// The callback with which home reconnects to the node. It is stored here until the link's background
    /// thread takes it.
    dial: Option<Dial>,
    /// Whether a lost connection is replaced without being asked for.
    redials: bool,
    /// Whether a thread waits for a pong or for the next attempt to reconnect. `space_available` wakes it.
    awaits_contact: bool,
    /// Whether the thread that runs the link's timers and reconnects has been started.
    maintenance_started: bool,
    finished: bool,
    /// The reason the last connection or reconnection attempt failed.
    disconnect_reason: String,
    /// Whether the last attempt to reconnect has failed for lack of a login.
    needs_login: bool,
}

/// Maximum time spent notifying the peer that the home-node session is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Carrier {
    /// Starts a new session with a node by running home's side of the session handshake. `stream` must be an
    /// established connection to the node, with any TLS handshake complete. `dial` is used to reconnect.
    pub fn begin_at_home(
        stream: Arc<dyn ByteStream>,
        limits: Limits,
        dial: Dial,
        deadline: Instant,
    ) -> Result<Self, HandshakeError> {
        let outcome = run_handshake(&*stream, Handshake::home_new(limits.clone()), deadline, || 0)?;
        let (session, secret) = outcome.new_session.ok_or(ProtocolError::Handshake)?;
        Ok(Self::start(
            limits,
            session,
            secret,
            stream,
            &outcome.agreed,
            Some(dial),
        )?)
    }

    /// Runs the node's side of the handshake for a new session with home. `session` is the id by which the
    /// node's daemon knows the session. Home chooses how long the session survives a disconnection, up to
    /// `limits.grace`.
    pub fn begin_on_node(
        stream: Arc<dyn ByteStream>,
        mut limits: Limits,
        session: SessionId,
        deadline: Instant,
    ) -> Result<Self, HandshakeError> {
        let secret = Secret(nonce()?);
        let greeting = Handshake::node_new(limits.clone(), session, secret);
        let outcome = run_handshake(&*stream, greeting, deadline, || 0)?;
        limits.grace = limits.grace.min(outcome.grace.unwrap_or(limits.grace));
        Ok(Self::start(
            limits,
            session,
            secret,
            stream,
            &outcome.agreed,
            None,
        )?)
    }

    fn start(
        limits: Limits,
        session: SessionId,
        secret: Secret,
        stream: Arc<dyn ByteStream>,
        agreed: &ConnectionParameters,
        dial: Option<Dial>,
    ) -> io::Result<Self> {
        let ready = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let (arrived, wake, help) = (eventfd(0, flags)?, eventfd(0, flags)?, eventfd(0, flags)?);
        let number = epoll::EventData::new_u64(0);
        epoll::add(&ready, &arrived, number, epoll::EventFlags::IN)?;
        let carrier = Self {
            shared: Arc::new(Shared {
                inner: Mutex::new(Inner {
                    core: Core::new(limits, Time::ZERO),
                    compression: compression::Policy::default(),
                    stream: None,
                    generation: 0,
                    blocked: false,
                    writer_is_polling: false,
                    awaits_acknowledgements: false,
                    close_reason: None,
                    signalled: false,
                    closing_until: None,
                    dial,
                    redials: true,
                    awaits_contact: false,
                    maintenance_started: false,
                    finished: false,
                    disconnect_reason: String::new(),
                    needs_login: false,
                }),
                read_buffer: Mutex::new(vec![0; READ_BYTES].into_boxed_slice()),
                space_available: Condvar::new(),
                finished: Condvar::new(),
                ready,
                arrived,
                wake,
                wake_writer: help,
                began: Instant::now(),
                session,
                secret,
                candidates: AtomicUsize::new(0),
            }),
        };
        carrier.shared.adopt(stream, agreed)?;
        Ok(carrier)
    }

    /// Starts the thread that runs the link's timers and replaces lost connections; call only once. This is a
    /// separate step so that the process can stay single-threaded until then.
    pub fn start_maintenance(&self) -> io::Result<()> {
        let dial = {
            let mut inner = self.shared.lock();
            inner.maintenance_started = true;
            inner.dial.take()
        };
        let shared = Arc::clone(&self.shared);
        std::thread::Builder::new()
            .name("link timers".to_owned())
            .stack_size(256 << 10)
            .spawn(move || shared.run_maintenance(dial))?;
        Ok(())
    }

    /// Returns the public id of this session between home and a node.
    pub fn session(&self) -> SessionId {
        self.shared.session
    }

    /// Returns how long this end waits for a reconnection.
    pub fn grace(&self) -> Duration {
        self.shared.lock().core.limits().grace
    }

    /// See [`Core::expect_urgent`].
    pub(crate) fn expect_urgent(&self) {
        self.shared.lock().core.expect_urgent();
    }

    /// See [`Core::set_spool_bytes`].
    pub(crate) fn set_spool_bytes(&self, bytes: usize) {
        let mut inner = self.shared.lock();
        inner.core.set_spool_bytes(bytes);
        self.shared.wake_writers(&inner);
    }

    /// Returns the link's connection state and statistics.
    pub fn status(&self) -> Status {
        let now = self.shared.now();
        let inner = self.shared.lock();
        let down = match inner.core.phase() {
            Phase::Down(since) => Some(now.saturating_sub(since)),
            Phase::Up | Phase::Closed | Phase::Dead => None,
        };

        Status {
            down,
            cause: down.map(|_| inner.disconnect_reason.clone()),
            needs_login: down.is_some() && inner.needs_login,
            is_resting: inner.core.is_resting(),
            silent: inner.core.silent(now),
            round_trip: inner.core.round_trip(),
            round_trip_count: inner.core.round_trip_count(),
            peer_wall_ms: inner.core.peer_wall_ms(now),
            traffic: inner.core.traffic(),
        }
    }

    /// Returns a descriptor that polls as readable when a frame may be available. The same descriptor stays
    /// valid across reconnections.
    pub fn socket(&self) -> BorrowedFd<'_> {
        self.shared.ready.as_fd()
    }

    /// Drops the connection as a failure would. After a [`shutdown`](Self::shutdown) without a new one, the peer keeps the session.
    pub fn disconnect(&self) {
        let why = "the connection was given up".to_owned();
        self.shared.drop_connection(&mut self.shared.lock(), why);
    }

    /// Closes the home-node session in both directions. Threads on this side see the close immediately; the
    /// peer sees it after receiving all frames sent earlier.
    pub fn shutdown(&self) {
        let mut inner = self.shared.lock();
        if inner.close_reason.is_some() {
            return;
        }
        inner.core.close();
        inner.closing_until = Some(Instant::now() + CLOSE_TIMEOUT);
        self.shared.pump(&mut inner);
        self.shared.end(&mut inner, CloseReason::Closed);
    }

    /// Waits until the peer has been notified that the home-node session is closing. Attempts to notify the
    /// peer stop after one second, and this call waits at most two.
    pub fn finish(&self) {
        let inner = self.shared.lock();
        let waits = |inner: &mut Inner| inner.maintenance_started && !inner.finished;
        let _ = self
            .shared
            .finished
            .wait_timeout_while(inner, 2 * CLOSE_TIMEOUT, waits);
    }

    /// Tries to resume the node's session with home on a newly accepted connection.
    ///
    /// A new thread calls `secure` with a deadline to set up the transport, normally TLS, and then
    /// authenticates the peer as home. Until the peer is authenticated, the session keeps its old connection.
    pub fn offer(&self, secure: impl FnOnce(Instant) -> io::Result<Arc<dyn ByteStream>> + Send + 'static) {
        if self.shared.candidates.fetch_add(1, Ordering::SeqCst) >= CANDIDATES_MAX {
            self.shared.candidates.fetch_sub(1, Ordering::SeqCst);
            return;
        }
        let shared = Arc::clone(&self.shared);
        let started = std::thread::Builder::new()
            .name("link handshake".to_owned())
            .stack_size(256 << 10)
            .spawn(move || {
                shared.try_candidate(secure);
                shared.candidates.fetch_sub(1, Ordering::SeqCst);
            });
        if started.is_err() {
            self.shared.candidates.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

/// Error from sending or receiving a frame.
#[derive(Debug, Error)]
pub enum CarrierError {
    /// The session between home and the node has ended.
    #[error(transparent)]
    Ended(#[from] CloseReason),
    /// The frame is invalid.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// No frame arrived before the timeout.
    #[error("timed out")]
    Timeout,
}

/// Decides whether a piggybacked frame may overtake bulk data in the send queue.
///
/// Cache invalidations may not, because they must arrive after the file data that they invalidate. Socket and
/// pipe state updates may, because they never refer to bulk data.
fn piggyback_class(kind: Kind) -> Class {
    match kind {
        Kind::Invalidate => Class::Fence,
        _ => Class::Ordered,
    }
}

fn nonce() -> io::Result<Nonce> {
    let mut bytes = [0; 32];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| io::Error::other("cannot get random bytes from the kernel"))?;
    Ok(bytes)
}

impl Inner {
    fn has_buffered(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.has_buffered())
    }

    fn handle_probe(&mut self, id: u64, now: Time) -> Result<(), FrameError> {
        if id % 2 == 1 {
            let (_, least) = self.core.round_trip().unwrap_or_default();
            self.compression.finish_probe(now, id, least);
        } else if self.close_reason.is_none() && self.core.has_capacity(Class::Ordered, 0) {
            // A reader must not block on the send queue, so the probe stays unanswered if that is full.
            self.core.send(Class::Ordered, Kind::Probe, id + 1, &[])?;
        }
        Ok(())
    }
}
