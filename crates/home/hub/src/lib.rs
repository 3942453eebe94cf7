//! Provides locks, mailboxes (named message queues) and service names to home's programs, wherever they run.
//!
//! This crate never depends on the agent; it reaches it through a trait in `hub::agent`.
//!
//! Clients connect to Unix sockets in the runtime directory of the agent. `hub.sock` accepts text requests.
//! An opened mailbox also has its own sockets (`mail_sockets`), where each packet is a message. One thread
//! owns all connections and the state machine that makes all decisions ([`afield_coordination::hub`]).
//!
//! A guest's connection is held by its deputy, so the connection survives migration and stays open while the
//! node is unreachable. Once a second, the thread therefore checks which clients are guests on unreachable
//! nodes, and reports them to the state machine.
//!
//! If the agent is killed, the holders of locks exit, and the next agent grants no locks for
//! [`AUTHORITY_SILENCE_MAX`].

mod agent;
mod cached_locks;
mod client;
mod event_queue;
mod mail_sockets;
mod tokens;

use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use afield_coordination::Connection;
use afield_coordination::events::Kind;
use afield_coordination::hub::{Hub, Now};
use afield_coordination::protocol::Line;
use afield_link::packets::AUTHORITY_SILENCE_MAX;
use afield_link::secure::Identity;
use afield_linux::Pid;
use afield_linux::own_files;
use rustix::event::{Timespec, epoll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

pub use agent::{Agent, GuestControl};
use cached_locks::CachedLocks;
use client::{Client, ReplyOutcome, Role};
pub use event_queue::EventQueue;
use mail_sockets::{MailSockets, SOCKETS};
use tokens::Tokens;

/// File name of the main socket of home's lock and message-queue service. The socket is in afield's runtime
/// directory.
const SOCKET: &str = "hub.sock";

/// Name of the file that reveals an unclean exit of the agent. The agent creates the file at startup and
/// removes it on exit. A leftover file means that programs may still hold locks granted by the previous
/// daemon.
const MARKER_FILE: &str = "hub.open";

/// Maximum number of concurrent connections to home's lock and message service.
const CLIENTS_MAX: usize = 16_384;

/// Maximum size in bytes of a packet that a client may send to any socket of home's lock and message service.
const SOCKET_BYTES_MAX: usize = 1 << 20;

/// Maximum number of consecutive requests handled from one client before serving others.
const TURN_MAX: u32 = 64;

/// Interval between checks of which clients are reachable.
const REACHABILITY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of events per `epoll_wait` call.
const EVENTS: usize = 64;

/// The epoll token of the main listening socket, on which clients connect to use locks and message queues.
const LISTENER: u64 = 0;
const EVENT_QUEUE: u64 = 1;
const FIRST_NUMBER: u64 = 2;

/// Usage counters of the service that provides locks and message queues at home. The service's thread updates
/// them for other threads to read.
#[derive(Debug, Default)]
pub struct CoordinationUsage {
    /// True while the lock and message-queue service has clients or stored messages. The agent does not count
    /// as idle during that time.
    pub in_use: AtomicBool,
    /// Total number of held locks, published services and stored messages.
    pub count: AtomicUsize,
}

/// State of the thread at home that provides locks, mailboxes (message queues) and service names to programs.
pub struct Service {
    agent: Weak<dyn Agent>,
    hub: Hub,
    epoll: OwnedFd,
    listener: OwnedFd,
    mail: MailSockets,
    event_queue: Arc<EventQueue>,
    holdings: Arc<CoordinationUsage>,
    tokens: Tokens,
    cached_locks: CachedLocks,
    clients: HashMap<u64, Client>,
    /// The guests that may not change home's files because a lock that they held has expired. Maps each pid
    /// to the node connection on which home refuses that guest's changes.
    fenced: HashMap<Pid, Weak<dyn GuestControl>>,
    /// IDs of the clients to read from without waiting for an epoll event. Home stopped reading from their
    /// sockets earlier, so unread requests may remain.
    ready_clients: Vec<u64>,
    /// Receive buffer for one packet.
    buffer: Vec<u8>,
    next_number: u64,
    /// The time before which no locks are granted, if home's previous daemon was killed. The delay lets
    /// programs notice that they have lost the locks that it granted.
    closed_until: Option<Instant>,
    started: Instant,
    last_checked: Instant,
}

/// Removes the sockets of the lock and message-queue service when the agent exits. Also removes
/// `MARKER_FILE`, which the next daemon would take as evidence of a crash.
pub fn remove_sockets(runtime: &Path) {
    let _ = own_files::remove_socket(&runtime.join(SOCKET));
    mail_sockets::remove_all(runtime);
    let _ = std::fs::remove_file(runtime.join(MARKER_FILE));
}

/// Returns the earliest time for granting locks, if home's previous daemon was killed. The delay lets the
/// earlier lock holders notice and exit.
///
/// A killed daemon is detected by a leftover `MARKER_FILE`. If there is none, creates the file and returns
/// `None`.
fn closed_until(runtime: &Path) -> io::Result<Option<Instant>> {
    let made = std::fs::File::create_new(runtime.join(MARKER_FILE));
    match made {
        Ok(_) => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            Ok(Some(Instant::now() + AUTHORITY_SILENCE_MAX))
        }
        Err(error) => Err(error),
    }
}

fn wall_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
}

/// Creates a listening `SOCK_SEQPACKET` socket at `path`.
fn listen(path: &Path) -> io::Result<OwnedFd> {
    own_files::remove_socket(path)?;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    rustix::net::listen(&socket, 128)?;
    Ok(socket)
}

impl Service {
    /// Creates home's lock and message service and starts listening on its main socket. `state` is the
    /// directory for data that must survive a reboot.
    pub fn new(
        agent: &Arc<dyn Agent>,
        state: &Path,
        event_queue: Arc<EventQueue>,
        usage: Arc<CoordinationUsage>,
    ) -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let runtime = agent.runtime();
        let listener = listen(&runtime.join(SOCKET))?;

        let add = |descriptor: &dyn AsFd, number| {
            let data = epoll::EventData::new_u64(number);
            epoll::add(&epoll, descriptor.as_fd(), data, epoll::EventFlags::IN)
        };
        add(&listener, LISTENER)?;
        add(&*event_queue, EVENT_QUEUE)?;
        let mut seed = [0; 8];
        rustix::rand::getrandom(&mut seed, rustix::rand::GetRandomFlags::empty())?;
        Ok(Self {
            agent: Arc::downgrade(agent),
            // Logical time can restart at 0, because the previous agent's log is gone.
            hub: Hub::new(u64::from_ne_bytes(seed), 0),
            epoll,
            listener,
            mail: MailSockets::new(runtime),
            event_queue,
            holdings: usage,
            tokens: Tokens::new(state),
            cached_locks: CachedLocks::default(),
            clients: HashMap::new(),
            fenced: HashMap::new(),
            ready_clients: Vec::new(),
            buffer: vec![0; SOCKET_BYTES_MAX],
            next_number: FIRST_NUMBER,
            closed_until: closed_until(runtime)?,
            started: Instant::now(),
            last_checked: Instant::now(),
        })
    }

    /// Runs the event loop of home's lock and message service until the process exits.
    pub fn serve(mut self) {
        loop {
            if let Err(error) = self.serve_once() {
                tracing::warn!("locks, mail and names: {error}");
                std::thread::sleep(Duration::from_millis(100));
            }
        }
    }

    fn serve_once(&mut self) -> io::Result<()> {
        let mut events = [const { MaybeUninit::<epoll::Event>::uninit() }; EVENTS];
        self.event_queue.set_awaited(!self.clients.is_empty());
        let timeout = self.timeout().map(|left| Timespec {
            tv_sec: left.as_secs() as i64,
            tv_nsec: i64::from(left.subsec_nanos()),
        });
        let (events, _) = match epoll::wait(&self.epoll, &mut events[..], timeout.as_ref()) {
            Ok(events) => events,
            Err(Errno::INTR) => return Ok(()),
            Err(errno) => return Err(errno.into()),
        };
        let now = self.now();
        // Record process events before handling those processes' requests.
        for event_queue::QueuedEvent {
            wall_ms,
            kind,
            pid,
            text,
        } in self.event_queue.take()
        {
            self.hub.record(Now { wall_ms, ..now }, kind, pid, text);
        }
        let mut accepted = Ok(());
        for event in events.iter() {
            match event.data.u64() {
                EVENT_QUEUE => {}
                LISTENER => accepted = accepted.and(self.accept(None)),
                number if self.mail.is_listener(number) => accepted = accepted.and(self.accept(Some(number))),
                // Client events are edge-triggered, so handle them even if an accept has failed.
                number => self.handle_client(now, number),
            }
        }
        if self.hub.deadline().is_some_and(|deadline| deadline <= now.time) {
            self.hub.advance(now);
        }
        self.open_locks(now);
        if self.last_checked.elapsed() >= REACHABILITY_INTERVAL {
            self.last_checked = Instant::now();
            self.check_reachability(now);
        }
        self.send_replies(now);
        for number in std::mem::take(&mut self.ready_clients) {
            self.handle_client(now, number);
        }
        self.holdings.count.store(self.hub.holdings(), Ordering::Release);
        self.holdings
            .in_use
            .store(self.hub.is_in_use(), Ordering::Release);
        accepted
    }

    fn now(&self) -> Now {
        Now {
            time: self.started.elapsed(),
            wall_ms: wall_ms(),
        }
    }

    /// Returns how long the lock and message service may sleep in `epoll_wait` before it has work to do, or
    /// `None` for no limit.
    fn timeout(&self) -> Option<Duration> {
        if !self.ready_clients.is_empty() {
            return Some(Duration::ZERO);
        }
        let due = self.hub.deadline();
        let due = due.map(|due| due.saturating_sub(self.started.elapsed()) + Duration::from_millis(1));
        let next_poll = (!self.clients.is_empty())
            .then(|| REACHABILITY_INTERVAL.saturating_sub(self.last_checked.elapsed()));
        let closed = self
            .closed_until
            .map(|until| until.saturating_duration_since(Instant::now()));
        due.into_iter().chain(next_poll).chain(closed).min()
    }

    /// Accepts pending connections to home's lock and message-queue service. `listener` is the epoll token of
    /// one queue's socket, or `None` for the service's main socket.
    fn accept(&mut self, listener: Option<u64>) -> io::Result<()> {
        loop {
            let socket = match listener.map(|number| self.mail.listener(number)) {
                Some(Some(mail)) => mail.socket.as_fd(),
                Some(None) => return Ok(()),
                None => self.listener.as_fd(),
            };
            let accepted = rustix::net::accept_with(socket, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK);
            let socket = match accepted {
                Ok(socket) => socket,
                Err(Errno::AGAIN) => return Ok(()),
                Err(Errno::INTR | Errno::CONNABORTED) => continue,
                Err(errno) => return Err(errno.into()),
            };
            let (pid, uid) = afield_home_sys::process::peer_of(socket.as_fd())?;
            if uid != rustix::process::geteuid().as_raw() || self.clients.len() >= CLIENTS_MAX {
                continue;
            }
            let (mailbox, role) = match listener.and_then(|number| self.mail.listener(number)) {
                Some(mail) => (Some(Arc::clone(&mail.mailbox)), mail.role),
                None => (None, Role::Protocol),
            };
            let number = self.next_number;
            self.next_number += 1;
            let data = epoll::EventData::new_u64(number);
            // Edge-triggered, so that a client that does not read costs nothing.
            let flags = epoll::EventFlags::IN
                | epoll::EventFlags::OUT
                | epoll::EventFlags::RDHUP
                | epoll::EventFlags::ET;
            epoll::add(&self.epoll, &socket, data, flags)?;
            self.hub.open(Connection(number), pid.get(), mailbox);
            let client = Client::new(socket, pid, role);
            if let Some(line) = client.first_request() {
                let now = self.now();
                self.hub.message(now, Connection(number), line, Vec::new());
            }
            self.clients.insert(number, client);
        }
    }

    /// Handles activity on a client's connection: requests, consumed messages or a disconnect.
    fn handle_client(&mut self, now: Now, number: u64) {
        let connection = Connection(number);
        for turn in 0.. {
            let Some(client) = self.clients.get_mut(&number) else {
                return;
            };
            if turn == TURN_MAX {
                self.ready_clients.push(number);
                return;
            }
            let Ok(message) = client.next(&mut self.buffer) else {
                break;
            };
            let Some((line, body)) = message else { return };
            let answer = self.prepare(now, &line);
            match (answer, self.clients.get_mut(&number)) {
                (Some(text), Some(client)) => {
                    if client.send(text.as_bytes(), &[]).is_err() {
                        break;
                    }
                }
                _ => self.hub.message(now, connection, &line, body),
            }
            // Send pending replies before reading the next request.
            self.send_replies(now);
        }
        // A message that the client has read stays consumed, even though the client then disconnected.
        if let Some(client) = self.clients.remove(&number) {
            if let Some(line) = client.last_request() {
                self.hub.message(now, connection, &line, Vec::new());
            }
            self.hub.close(now, connection);
        }
    }

    /// Performs any I/O that a client's lock or message-queue request `line` needs. Examples are reserving
    /// fencing tokens on disk and creating a queue's sockets.
    ///
    /// Returns the reply if this completes or fails the request. On `None`, the caller must pass the request
    /// to the state machine in `self.hub`.
    fn prepare(&mut self, now: Now, line: &str) -> Option<String> {
        let least = match line.split(' ').next() {
            Some("lock") if self.hub.wants_tokens() && self.closed_until.is_none() => 0,
            Some("raise") => {
                let token = Line::new(line).number::<u64>("token").ok().flatten();
                token.filter(|token| *token >= self.hub.tokens_end())?
            }
            Some("open") => return Some(self.open_mailbox(line)),
            Some("travel") => return Some(self.cache_lock(line)),
            _ => return None,
        };
        match self.tokens.reserve_above(least) {
            Ok(tokens) => {
                self.hub.add_tokens(now, tokens);
                None
            }
            Err(error) => Some(format!("error code=state\n{error}")),
        }
    }

    /// Starts granting locks once the grace period after a crash of the agent has ended. The delay gives the
    /// previous lock holders time to exit.
    fn open_locks(&mut self, now: Now) {
        if self.closed_until.is_some_and(|until| until <= Instant::now()) {
            self.closed_until = None;
            self.add_tokens(now);
        }
    }

    fn add_tokens(&mut self, now: Now) {
        match self.tokens.reserve() {
            Ok(tokens) => self.hub.add_tokens(now, tokens),
            // The next lock request reports the error to its client.
            Err(error) => tracing::warn!("{error}"),
        }
    }

    /// Handles a client's `travel` request, which asks home to cache a distributed lock. Home acquires the
    /// lock and keeps it for local programs until another home wants it. Returns the reply for the client.
    fn cache_lock(&self, line: &str) -> String {
        let Some(agent) = self.agent.upgrade() else {
            return "error code=agent\nthe agent ends".to_owned();
        };
        let identity = Identity::load_or_make(agent.key_file()).map_err(|error| error.to_string());
        let runtime = agent.runtime().to_owned();
        let kept = identity.and_then(|identity| {
            self.cached_locks
                .start_caching(Line::new(line), runtime, identity)
        });
        kept.map_or_else(|why| format!("error code=travel\n{why}"), |()| "ok".to_owned())
    }

    fn open_mailbox(&mut self, line: &str) -> String {
        let line = Line::new(line);
        let first_number = self.next_number;
        self.next_number += SOCKETS.len() as u64;
        let opened = line
            .name()
            .map_err(|error| error.to_string())
            .and_then(|name| self.mail.open(&name, first_number, &self.epoll));
        let id = line.value("id").map(|id| format!(" id={id}")).unwrap_or_default();
        match opened {
            Ok(directory) => format!("opened{id}\n{}", directory.display()),
            Err(why) => format!("error code=mailbox{id}\n{why}"),
        }
    }

    /// Sends clients the pending replies to their lock and message-queue requests.
    fn send_replies(&mut self, now: Now) {
        if self.closed_until.is_none() && self.hub.lacks_tokens() {
            self.add_tokens(now);
        }
        while let Some(output) = self.hub.poll() {
            let Some(client) = self.clients.get_mut(&output.connection.0) else {
                continue;
            };
            if output.line.starts_with("granted") && !std::mem::replace(&mut client.was_granted, true) {
                let sessions = self
                    .agent
                    .upgrade()
                    .map(|agent| agent.sessions())
                    .unwrap_or_default();
                if let Some(session) = sessions.iter().find(|session| session.has_guest(client.pid)) {
                    session.grant(client.pid);
                }
            }
            // A loss is queued before the grant to the next holder.
            if let Some(session) = client.session.as_ref().and_then(Weak::upgrade)
                && Line::new(&output.line).verb() == "lost"
            {
                session.fence(client.pid);
                self.fenced.insert(client.pid, Arc::downgrade(&session));
            } else if output.line.starts_with("granted")
                && let Some(session) = self
                    .fenced
                    .remove(&client.pid)
                    .and_then(|session| session.upgrade())
            {
                session.unfence(client.pid);
            }
            match client.answer(&output.line, output.body) {
                ReplyOutcome::Sent => {}
                ReplyOutcome::ResumeReading => self.ready_clients.push(output.connection.0),
                ReplyOutcome::Close => {
                    self.clients.remove(&output.connection.0);
                    self.hub.close(now, output.connection);
                }
            }
        }
    }

    /// Checks which clients of home's lock and message service are guests on unreachable nodes. Each change
    /// in reachability is reported to the service's state machine.
    fn check_reachability(&mut self, now: Now) {
        let Some(agent) = self.agent.upgrade() else {
            return;
        };
        let sessions = agent.sessions();
        for (number, client) in &mut self.clients {
            if let Some(session) = sessions.iter().find(|session| session.has_guest(client.pid)) {
                client.session = Some(Arc::downgrade(session));
            }
            let is_lost = client
                .session
                .as_ref()
                .and_then(Weak::upgrade)
                .is_some_and(|session| session.is_down());
            if is_lost != std::mem::replace(&mut client.is_unreachable, is_lost) {
                let connection = Connection(*number);
                match is_lost {
                    true => self.hub.mark_unreachable(now, connection),
                    false => self.hub.mark_reachable(now, connection),
                }
                let what = if is_lost {
                    "cannot be reached"
                } else {
                    "can be reached again"
                };
                self.hub
                    .record(now, Kind::Link, client.pid.get(), what.to_owned());
            }
        }
    }
}
