//! The node daemon: accepts homes over TCP and forks a process to serve each. That process holds the home's
//! *session*, which survives reconnects.
//!
//! A connection starts with a short cleartext preamble that selects a new or existing session, and is then
//! handed to that session's process. The process is forked before authentication, so that a slow peer delays
//! only itself. It performs the handshake, checks that the home's key is admitted, and reports the key to the
//! daemon. From then on the daemon checks `authorized_homes` periodically and ends the sessions of revoked
//! keys. It also ends idle sessions whose limits have changed, so that the next job gets the new ones.
//!
//! `SIGUSR1` or a first `SIGINT` *drains* the node: it accepts no new programs, homes move their guests away,
//! and it exits when the unmovable guests have finished. A first `SIGTERM`, as sent to a machine about to be
//! reclaimed, waits only until homes have moved what they can. A second `SIGTERM` or `SIGINT` ends all
//! sessions immediately. Homes are notified.

use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_content_cache::Policy;
use afield_guests::sys::process;
use afield_guests::sys::sockets::{Received, receive_with, send_with};
use afield_guests::sys::{namespaces, signals};
use afield_link::PROTOCOL;
use afield_link::carrier::Carrier;
use afield_link::invitation;
use afield_link::preamble::{Answer, PREAMBLE_BYTES, Preamble, PreambleError, SessionId};
use afield_link::secure::{self, Fingerprint, Identity, SecureStream};
use afield_link::stream::{self, Socket};
use afield_link::upgrade::{self, Side};
use afield_linux::Pid;
use afield_linux::clone;
use afield_linux::process::exit;
use afield_pause_points::PausePoint;
use afield_text::counted;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::FlockOperation;
use tracing::{debug, info, warn};

use crate::admission::{Admissions, Limits, QuotaTable, SESSIONS_MAX, invitations};
use crate::housekeeping::Housekeeper;
use crate::hub;
use crate::session::{self, SessionError, SessionOptions};
use crate::sys::wall;

/// Timeout for a home to authenticate.
const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// Timeout for a new TCP connection to send its initial cleartext header.
const PREAMBLE_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of connections to the node daemon that are not yet authenticated.
/// `UNAUTHENTICATED_PER_ADDRESS_MAX` is the limit for one IP address.
const UNAUTHENTICATED_MAX: usize = 64;
const UNAUTHENTICATED_PER_ADDRESS_MAX: usize = 16;

/// How often the daemon checks that the keys of connected homes are still authorized.
const ADMISSION_CHECK_PERIOD_NS: i64 = 500_000_000;

/// How often the daemon removes the undelivered writes that homes have not fetched in time.
const EXPIRY_PERIOD: Duration = Duration::from_hours(1);

/// How often a draining daemon checks for remaining guests.
const DRAIN_PERIOD_NS: i64 = 100_000_000;

/// Default time that homes get to evacuate their guests after `SIGTERM`. Batch systems send `SIGKILL` after 30
/// seconds.
pub const DRAIN_TIME_DEFAULT: Duration = Duration::from_secs(20);

/// How long the node daemon waits after asking a child process to disconnect from its home and exit. After
/// this time, the daemon kills the child.
const FAREWELL_TIME_MAX: Duration = Duration::from_secs(2);

/// How long a refused connection stays open, so that the home can read the reason for the refusal.
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(2);

/// Configuration of a node daemon.
#[derive(Debug)]
pub struct Options {
    /// The node name that homes display.
    pub name: String,
    /// The node's key pair.
    pub identity: Identity,
    /// Path of the file that lists the admitted homes.
    pub authorized_homes: PathBuf,
    /// Whether homes are admitted by logging in to the node's account.
    pub admits_by_login: bool,
    /// Maximum time that the node waits for a disconnected home to reconnect.
    pub grace: Duration,
    /// Time that homes get to evacuate their guests after `SIGTERM`.
    pub drain_time: Duration,
    /// Settings that make the node daemon exit when no home uses it. With `None`, an idle daemon keeps
    /// running.
    pub idle: Option<Idle>,
    /// Policy for caching homes' file contents on disk.
    pub cache_policy: Policy,
    /// The directory with homes' volumes.
    pub volumes: PathBuf,
    /// State directory of this node's coordination server, or `None` to disable that server. The server lets
    /// homes share locks, mailboxes (message queues) and service names.
    pub shared: Option<PathBuf>,
}

/// Conditions under which an idle daemon exits.
#[derive(Debug)]
pub struct Idle {
    /// Idle time after which the node daemon exits. The daemon is idle while it has no connections and serves
    /// no homes.
    pub time_max: Duration,
    /// Path of a lock file that keeps an idle node daemon from exiting. The process that relays a home's ssh
    /// connection holds the lock while it connects to the daemon.
    pub lock: PathBuf,
}

/// Serves connections on `listener` until the daemon is stopped or idle for too long. Calls `ready` with the
/// listening address.
///
/// The process must be single-threaded. The children that it forks to serve homes die with it.
pub fn listen(listener: TcpListener, options: &Options, ready: impl FnOnce(SocketAddr)) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    afield_devices::share_reservations()?;
    let mut daemon = Daemon {
        options,
        signals: signals::block_and_watch(&[libc::SIGCHLD, libc::SIGINT, libc::SIGTERM, libc::SIGUSR1])?,
        ledger: QuotaTable::new()?,
        sessions: Vec::new(),
        arriving: Vec::new(),
        admissions: Admissions::new(&options.authorized_homes),
        last_active: Instant::now(),
        interrupted: false,
        terminated: None,
        stopping: false,
    };
    ready(listener.local_addr()?);
    let mut housekeeper = Housekeeper::new(Some(options.cache_policy.clone()), options.volumes.clone());
    let mut expiry = Instant::now();
    loop {
        daemon.wait(&listener)?;
        if Instant::now() >= expiry {
            expiry = Instant::now() + EXPIRY_PERIOD;
            if let Err(error) = afield_undelivered::directory::expire(&options.volumes) {
                debug!("removing expired writes: {error}");
            }
        }
        if daemon.handle_signals() {
            break;
        }
        daemon.reap_sessions();
        daemon.read_pending();
        daemon.check_admissions();
        daemon.dispatch_pending(&listener);
        match listener.accept() {
            Ok((socket, peer)) => daemon.receive(socket, peer),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if daemon.is_done(&listener) {
                    break;
                }
                // This can take long, so it is left to the sessions if there are any.
                if daemon.arriving.is_empty() && !daemon.sessions.iter().any(|child| child.runs_guests) {
                    housekeeper.check();
                }
            }
            Err(error) => {
                // For example, out of descriptors. Wait for other connections to close.
                warn!("accept: {error}");
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }

    crate::priority::remove_unused_groups();
    Ok(())
}

/// An accepted TCP connection whose initial cleartext header has not fully arrived.
struct PendingConnection {
    socket: TcpStream,
    peer: SocketAddr,
    /// The bytes received so far of the connection's initial cleartext header. The header says whether the
    /// home is resuming an earlier connection.
    preamble: Vec<u8>,
    until: Instant,
}

impl PendingConnection {
    /// Reads more of a new connection's initial cleartext header without blocking, and returns the header
    /// once it is complete. On error, the caller must drop the connection.
    fn read_pending(&mut self) -> Result<Option<Preamble>, PreambleError> {
        let mut bytes = [0; PREAMBLE_BYTES];
        // Do not read past the preamble: the rest belongs to the session.
        let buffer = &mut bytes[self.preamble.len()..];
        match self.socket.read(buffer) {
            Ok(0) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            Ok(count) => self.preamble.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
        match <&[u8; PREAMBLE_BYTES]>::try_from(self.preamble.as_slice()) {
            Ok(whole) => Preamble::decode(whole).map(Some),
            Err(_) => Ok(None),
        }
    }
}

/// The node daemon's record of a child process that serves one home.
struct Child {
    session: SessionId,
    /// Socket for passing this child process a new TCP connection when its home reconnects.
    arrivals: UnixStream,
    pid: Pid,
    peer: IpAddr,
    /// This child process's index in the node's shared table of guest counts.
    place: usize,
    /// The node daemon's control socket to a child process that serves one home. The child sends its home's
    /// key fingerprint. The daemon sends requests to evacuate the guests or to exit.
    control: UnixStream,
    /// The home's key, once it is authenticated.
    key: Option<Fingerprint>,
    /// True if the home connected in order to run guests. A home can also connect to get its key authorized,
    /// or to share locks and mailboxes (message queues) with other homes.
    runs_guests: bool,
    /// The contents of `authorized_homes` when the home first connected. They are kept to detect later
    /// changes to the home's resource limits.
    admissions: Admissions,
    /// The time at which the node daemon asked this child process to exit.
    end_requested: Option<Instant>,
}

impl Child {
    /// Asks the home that this child process serves to migrate its guests off the node.
    fn vacate(&mut self) {
        if self.end_requested.is_none() {
            let _ = self.control.write_all(&[session::VACATE]);
        }
    }

    /// Asks this child of the node daemon to exit. The child first sends the reason `why` to the home that it
    /// serves.
    fn end(&mut self, why: &str, now: Instant) {
        let _ = self.control.write_all(why.as_bytes());
        let _ = self.control.shutdown(std::net::Shutdown::Write);
        self.end_requested = Some(now);
    }
}

struct Daemon<'a> {
    options: &'a Options,
    /// Signalfd for child exits and shutdown requests.
    signals: std::os::fd::OwnedFd,
    ledger: QuotaTable,
    sessions: Vec<Child>,
    arriving: Vec<PendingConnection>,
    admissions: Admissions,
    /// The time at which the node daemon last had a connection or was serving a home.
    last_active: Instant,
    /// True if the node daemon has received `SIGINT`. The first `SIGINT` lets guests migrate away, and a
    /// second stops the node at once.
    interrupted: bool,
    /// The time at which the node daemon received `SIGTERM`. From then on, guests have a limited time to
    /// migrate away.
    terminated: Option<Instant>,
    /// True if the node daemon is shutting down and no longer waits for guests to migrate away. The daemon
    /// then exits as soon as each home has been told about the shutdown.
    stopping: bool,
}

impl Daemon<'_> {
    /// Waits for a connection, a child process's exit or the next periodic check.
    fn wait(&self, listener: &TcpListener) -> io::Result<()> {
        let mut polls = vec![
            PollFd::new(listener, PollFlags::IN),
            PollFd::new(&self.signals, PollFlags::IN),
        ];
        let strangers = self.sessions.iter().filter(|child| child.key.is_none());
        polls.extend(strangers.map(|child| PollFd::new(&child.control, PollFlags::IN)));
        polls.extend(
            self.arriving
                .iter()
                .map(|one| PollFd::new(&one.socket, PollFlags::IN)),
        );

        // The daemon is not notified when the last guest exits, so it polls.
        let is_draining = self.ledger.is_draining();
        let limit = Timespec {
            tv_sec: 0,
            tv_nsec: if is_draining {
                DRAIN_PERIOD_NS
            } else {
                ADMISSION_CHECK_PERIOD_NS
            },
        };
        rustix::io::retry_on_intr(|| rustix::event::poll(&mut polls, Some(&limit)))?;
        Ok(())
    }

    /// Handles the node daemon's signals, and returns true if the daemon should exit. Also disconnects all
    /// homes once a draining node has no guests left.
    fn handle_signals(&mut self) -> bool {
        for signal in signals::read_signalfd(&self.signals) {
            let again = match signal {
                libc::SIGINT => std::mem::replace(&mut self.interrupted, true),
                libc::SIGTERM => self.terminated.replace(Instant::now()).is_some(),
                _ => false,
            };
            if again {
                self.stopping = true;
            }
            if signal != libc::SIGCHLD && !self.ledger.is_draining() {
                self.ledger.drain();
                for child in &mut self.sessions {
                    child.vacate();
                }
                let count = self.ledger.guests();
                if count == 0 {
                    continue;
                }
                let more = match signal {
                    libc::SIGINT => " (Ctrl-C again ends them at once)",
                    _ => "",
                };
                let text = format!(
                    "accepting no new programs; exiting when {} ended or moved to other nodes{more}\n",
                    counted(count, "guest has", "guests have")
                );
                // The terminal may have been closed.
                let _ = io::stdout().write_all(text.as_bytes());
            }
        }
        if let Some(since) = self.terminated
            && (self.ledger.is_vacated() || since.elapsed() >= self.options.drain_time)
        {
            self.stopping = true;
        }
        if !self.stopping && (!self.ledger.is_draining() || self.ledger.guests() > 0) {
            return false;
        }
        let now = Instant::now();
        for child in self
            .sessions
            .iter_mut()
            .filter(|child| child.end_requested.is_none())
        {
            child.end("its owner shut it down", now);
        }
        self.sessions.is_empty()
    }

    /// Returns true if the node daemon should exit, because its idle timeout has expired and no home is about
    /// to connect.
    fn is_done(&mut self, listener: &TcpListener) -> bool {
        let Some(idle) = &self.options.idle else {
            return false;
        };
        if !self.sessions.is_empty() || !self.arriving.is_empty() {
            self.last_active = Instant::now();
        }
        if self.last_active.elapsed() < idle.time_max {
            return false;
        }
        let Ok(lock) = std::fs::File::options().write(true).open(&idle.lock) else {
            // The directory was removed, so clients can no longer find this daemon.
            return true;
        };
        if rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            return false;
        }
        // The previous holder of the lock may have connected.
        let mut waiting = [PollFd::new(listener, PollFlags::IN)];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let done = rustix::event::poll(&mut waiting, Some(&now)) == Ok(0);
        if done {
            // Hold this lock until exit, which also releases the lock on the `daemon` file.
            std::mem::forget(lock);
        }
        done
    }

    /// Reaps the node daemon's exited children, and clears their guest counts in shared memory.
    fn reap_sessions(&mut self) {
        while let Some(pid) = process::reap_one() {
            if let Some(index) = self.sessions.iter().position(|child| child.pid == pid) {
                self.ledger.close(self.sessions.swap_remove(index).place);
            }
        }
    }

    /// Reads the key fingerprints of newly authenticated homes. Each home is authenticated by a child
    /// process, which sends the fingerprint to the node daemon.
    fn read_pending(&mut self) {
        for child in self.sessions.iter_mut().filter(|child| child.key.is_none()) {
            let mut key = [0; 32];
            // The key is written atomically, so a partial read cannot happen.
            if child.control.read_exact(&mut key).is_ok() {
                child.key = Some(Fingerprint::from_bytes(key));
            }
        }
    }

    /// Reloads `authorized_homes` and disconnects the homes whose keys were removed. If a home's resource
    /// limits have changed, also closes any of its connections that have no guests.
    fn check_admissions(&mut self) {
        let now = Instant::now();
        for child in &self.sessions {
            if child
                .end_requested
                .is_some_and(|notified_at| now - notified_at > FAREWELL_TIME_MAX)
            {
                let _ = signals::kill(child.pid, libc::SIGKILL);
            }
        }
        self.admissions.refresh();
        for child in self
            .sessions
            .iter_mut()
            .filter(|child| child.end_requested.is_none())
        {
            let Some(key) = child.key else { continue };
            // The list of a login's daemon is in a cache, whose loss revokes nothing.
            if !self.options.admits_by_login
                && let Some(why) = self.admissions.revocation(key)
            {
                info!("the session of {} ends: {why}", child.peer);
                child.end(&why, now);
            } else if child.runs_guests
                && let (Ok(old), Ok(new)) = (child.admissions.admit(key), self.admissions.admit(key))
                && old != new
                && self.ledger.is_idle(child.place)
            {
                child.end("its owner changed this home's limits", now);
            }
        }
    }

    /// Queues a new connection until its initial header has arrived. Drops the connection if too many others
    /// are unauthenticated.
    fn receive(&mut self, socket: TcpStream, peer: SocketAddr) {
        let strangers = self.sessions.iter().filter(|child| child.key.is_none());
        let all: Vec<IpAddr> = strangers
            .map(|child| child.peer)
            .chain(self.arriving.iter().map(|one| one.peer.ip()))
            .collect();
        let same = all.iter().filter(|other| **other == peer.ip()).count();
        if all.len() >= UNAUTHENTICATED_MAX || same >= UNAUTHENTICATED_PER_ADDRESS_MAX {
            debug!("too many concurrent connections: rejecting {peer}");
            return;
        }
        if let Err(error) = socket.set_nonblocking(true) {
            return warn!("connection of {peer}: {error}");
        }
        self.arriving.push(PendingConnection {
            socket,
            peer,
            preamble: Vec::with_capacity(PREAMBLE_BYTES),
            until: Instant::now() + PREAMBLE_TIME_MAX,
        });
    }

    /// Reads the initial header of each newly accepted connection. Once the header is complete, the
    /// connection is refused or handed to a child process. A reconnecting home gets its existing child;
    /// otherwise a new one is forked.
    fn dispatch_pending(&mut self, listener: &TcpListener) {
        let now = Instant::now();
        let mut index = 0;
        while index < self.arriving.len() {
            let one = &mut self.arriving[index];
            match one.read_pending() {
                Ok(None) if one.until > now => index += 1,
                Ok(None) => drop(self.arriving.swap_remove(index)),
                Err(error) => {
                    let one = self.arriving.swap_remove(index);
                    debug!("connection of {}: {error}", one.peer);
                }
                Ok(Some(preamble)) => {
                    let PendingConnection {
                        mut socket,
                        peer,
                        until,
                        ..
                    } = self.arriving.swap_remove(index);
                    if let Some(refusal) = self.refusal(&preamble) {
                        // The reply fits in the socket's empty send buffer.
                        let is_sent = refusal.write(&mut socket).is_ok();
                        // A home that has logged in to resume a session need not log in again for a new one.
                        if is_sent
                            && refusal == Answer::Unknown
                            && self.options.admits_by_login
                            && until > Instant::now()
                        {
                            let preamble = Vec::with_capacity(PREAMBLE_BYTES);
                            self.arriving.push(PendingConnection {
                                socket,
                                peer,
                                preamble,
                                until,
                            });
                        }
                    } else if let Err(error) = socket.set_nonblocking(false) {
                        warn!("connection of {peer}: {error}");
                    } else if preamble.session.is_none()
                        || [SessionId::HUB, invitation::SESSION].contains(&preamble.session)
                    {
                        self.begin(listener, socket, peer, preamble.session);
                    } else {
                        self.pass_on(preamble.session, &socket);
                    }
                }
            }
        }
    }

    fn refusal(&self, preamble: &Preamble) -> Option<Answer> {
        if preamble.protocol != PROTOCOL {
            let (theirs, older) = (preamble.protocol, Side::Node.older(preamble.protocol));
            warn!("a home speaks protocol {theirs}, this node {PROTOCOL}: {older}");
            return Some(Answer::Refused(upgrade::refusal(theirs)));
        }
        if preamble.session == SessionId::HUB {
            let why = "it does not share locks, mail and names: start it with `afield node --share`";
            return self
                .options
                .shared
                .is_none()
                .then(|| Answer::Refused(why.to_owned()));
        }
        let known = self
            .sessions
            .iter()
            .any(|child| child.session == preamble.session && child.end_requested.is_none());
        (!preamble.session.is_none() && preamble.session != invitation::SESSION && !known)
            .then_some(Answer::Unknown)
    }

    /// Passes a reconnecting home's TCP socket to the child process that was serving that home. `session`
    /// identifies the child.
    fn pass_on(&self, session: SessionId, socket: &TcpStream) {
        let child = self.sessions.iter().find(|child| child.session == session);
        if let Some(child) = child
            && let Err(error) = send_with(&child.arrivals, &[0], socket.as_fd())
        {
            // The session is not accepting, or its queue is full. The peer will retry.
            debug!("another connection for process {}: {error}", child.pid);
        }
    }

    /// Forks a child process to serve a new connection from a home.
    fn begin(&mut self, listener: &TcpListener, socket: TcpStream, peer: SocketAddr, requested: SessionId) {
        let is_free = |place: &usize| self.sessions.iter().all(|child| child.place != *place);
        let Some(place) = (0..SESSIONS_MAX).find(is_free) else {
            warn!("limit of {SESSIONS_MAX} sessions reached: rejecting {peer}");
            return;
        };
        let made = || {
            let (ours, control) = UnixStream::pair()?;
            let (our_arrivals, arrivals) = UnixStream::pair()?;
            ours.set_nonblocking(true)?;
            our_arrivals.set_nonblocking(true)?;
            let session = SessionId::random()?;
            Ok::<_, io::Error>((ours, our_arrivals, session, control, arrivals))
        };
        let (ours, our_arrivals, session, control, arrivals) = match made() {
            Ok(made) => made,
            Err(error) => return warn!("session of {peer}: {error}"),
        };
        let daemon = Pid::current();
        match clone::fork_with(0, libc::SIGCHLD, None) {
            Ok(Pid::NONE) => {
                close_on_fork(listener);
                // Keep signals from the daemon's terminal away from guests.
                let _ = rustix::process::setsid();
                drop((ours, our_arrivals));
                // Close the inherited descriptors of other sessions.
                self.sessions.clear();
                self.arriving.clear();
                let begun = SessionStart {
                    session,
                    place,
                    socket,
                    control,
                    arrivals,
                    requested,
                    admissions: self.admissions.clone(),
                };
                let served = namespaces::die_with_parent(Some(daemon))
                    .map_err(SessionError::from)
                    .and_then(|()| serve(self.options, self.ledger, begun));
                if let Err(error) = &served {
                    warn!("session of {peer}: {error}");
                }
                exit(i32::from(served.is_err()));
            }
            Ok(pid) => {
                info!("session of {peer} is process {pid}");
                self.sessions.push(Child {
                    session,
                    arrivals: our_arrivals,
                    pid,
                    peer: peer.ip(),
                    place,
                    control: ours,
                    key: None,
                    runs_guests: requested.is_none(),
                    admissions: self.admissions.clone(),
                    end_requested: None,
                });
            }
            Err(error) => warn!("session of {peer}: fork: {error}"),
        }
    }
}

/// Closes the node daemon's listening socket in a newly forked child.
fn close_on_fork(listener: &TcpListener) {
    use std::os::fd::AsRawFd;
    let number = listener.as_raw_fd() as u32;
    // The process ends without touching the listener again.
    let _ = afield_linux::process::close_range(number, number);
}

/// The initial state of a process that the node daemon forks to serve a home. `place` is the process's index
/// in the shared table of guest counts.
struct SessionStart {
    session: SessionId,
    place: usize,
    socket: TcpStream,
    /// The socket between the node daemon and the child process that serves one home. The child reports which
    /// home has authenticated. The daemon sends requests to evacuate guests or to exit.
    control: UnixStream,
    /// The socket on which the node daemon passes a reconnecting home's TCP connection to the child process
    /// that serves that home.
    arrivals: UnixStream,
    /// The ID that the home sent in its cleartext header to say why it connected. Zero means that the home
    /// wants to run guests. Reserved values have other purposes, such as getting the home's key authorized.
    requested: SessionId,
    admissions: Admissions,
}

/// Authenticates a newly connected home, and serves it if `authorized_homes` allows its key. A home may
/// instead present a one-time secret to get its key added to that file.
fn serve(options: &Options, ledger: QuotaTable, begun: SessionStart) -> Result<(), SessionError> {
    let SessionStart {
        session,
        place,
        mut socket,
        mut control,
        arrivals,
        requested,
        mut admissions,
    } = begun;
    let deadline = Instant::now() + HANDSHAKE_TIME_MAX;
    Answer::Accepted.write(&mut socket)?;
    let home_address = Some(socket.peer_addr()?);
    let secured = secure::accept(socket, &options.identity, deadline)?;
    let key = secured.peer;
    let stream = Arc::new(SecureStream::new(secured)?);
    if requested == invitation::SESSION {
        return Ok(invitations::serve(&options.authorized_homes, key, &*stream)?);
    }
    admissions.refresh();
    let admitted = admissions
        .admit(key)
        .and_then(|limits| match limits.closed(wall::moment()) {
            Some(why) => Err(why),
            None => Ok(limits),
        });
    if requested == SessionId::HUB {
        if admitted.is_ok() {
            control.write_all(key.bytes())?;
        }
        let admitted = admitted.map(drop);
        hub::serve(options.shared.as_deref(), admitted, key, stream, control)?;
        return Ok(());
    }
    let bounds = afield_link::resume::Limits {
        grace: options.grace,
        allows_rest: options.admits_by_login,
        ..Default::default()
    };
    let carrier = Carrier::begin_on_node(stream, bounds, session, deadline)?;
    let link = Socket::Carried(carrier.clone());
    let limits = match admitted {
        Ok(limits) => limits,
        Err(why) => {
            session::refuse(link, &options.name, &why, REFUSAL_TIME_MAX)?;
            return Err(SessionError::NotAdmitted(key));
        }
    };
    control.write_all(key.bytes())?;
    crate::journal::set_home_key(&key.to_string());
    restrict_cpus(&limits, ledger)?;
    let identity = options.identity.clone();
    let terms = SessionOptions {
        quota: ledger.open(place, key, limits.guests),
        limits,
        control: Some(control),
        key: Some(key),
        has_account: options.admits_by_login,
        authorized_homes: Some(options.authorized_homes.clone()),
        volumes: options.volumes.clone(),
        outage: afield_link::outage::OutageTerms {
            grace: Some(carrier.grace()),
            home_address,
            ..Default::default()
        },
        cache_policy: Some(options.cache_policy.clone()),
        arrivals: Some(Box::new(move || {
            take_connections(&arrivals, &carrier, &identity, key)
        })),
    };
    let (reader, writer) = stream::split(link)?;
    session::serve(reader, writer, &options.name, terms)
}

/// Resumes communication with home on a new socket each time home reconnects. The node daemon passes these
/// sockets over `arrivals`, and the peer must authenticate with the same `key`. Returns when the daemon
/// exits.
fn take_connections(arrivals: &UnixStream, carrier: &Carrier, identity: &Identity, key: Fingerprint) {
    while let Ok(Received {
        count: 1, descriptor, ..
    }) = receive_with(arrivals, &mut [0])
    {
        let Some(socket) = descriptor.map(TcpStream::from) else {
            continue;
        };
        PausePoint::SessionReconnect.reach();
        let identity = identity.clone();
        carrier.offer(move |deadline| {
            let mut socket = socket;
            Answer::Accepted.write(&mut socket)?;
            let secured = secure::accept(socket, &identity, deadline)?;
            if secured.peer != key {
                return Err(io::Error::other("another home"));
            }
            Ok(Arc::new(SecureStream::new(secured)?))
        });
    }
}

/// Restricts the calling thread and its future children to `limits.cpus` CPUs, if that limit is set.
fn restrict_cpus(limits: &Limits, ledger: QuotaTable) -> io::Result<()> {
    use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
    let Some(count) = limits.cpus else { return Ok(()) };
    let own = sched_getaffinity(None)?;
    let there: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|cpu| own.is_set(*cpu)).collect();
    let first = ledger.next_cpus(count) as usize;
    let mut lent = CpuSet::new();
    for step in 0..(count as usize).min(there.len()) {
        lent.set(there[(first + step) % there.len()]);
    }
    sched_setaffinity(None, &lent)?;
    Ok(())
}
