//! Lends the seccomp listener of a finished job to the supervisors of later jobs.
//!
//! A build server, such as Gradle's daemon, keeps the seccomp filter of the job that started it. That job's
//! [standby process](crate::standby) passes the filter's listener to one supervisor at a time, and serves it
//! again itself when the connection closes. Other supervisors wait in the socket's backlog. The socket is
//! abstract, so it vanishes with the standby process; both sides check the peer's user id.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_proto::channel::{self, ChannelError, Incoming, Received};
use afield_proto::runtime::RuntimeDir;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// Maximum number of jobs that may wait to borrow one finished job's seccomp listener. Also the maximum
/// number of such listeners that one job asks to borrow.
const PEERS_MAX: usize = 128;

/// Returns the name prefix of the abstract sockets on which finished jobs offer their seccomp listeners to
/// later jobs. Each runtime directory has its own prefix.
fn prefix(runtime: &RuntimeDir) -> String {
    let mut hasher = DefaultHasher::new();
    runtime.path().hash(&mut hasher);
    format!("afield-keeper-{:x}-", hasher.finish())
}

fn socket() -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(rustix::net::socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        flags,
        None,
    )?)
}

fn is_same_user(connection: &OwnedFd) -> bool {
    rustix::net::sockopt::socket_peercred(connection).is_ok_and(|peer| peer.uid == rustix::process::geteuid())
}

/// Creates the socket on which a job's standby process offers the job's seccomp listener to later
/// supervisors.
pub fn offer(runtime: &RuntimeDir) -> io::Result<OwnedFd> {
    let (socket, name) = (socket()?, format!("{}{}", prefix(runtime), std::process::id()));
    rustix::net::bind(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
    rustix::net::listen(&socket, PEERS_MAX as i32)?;
    Ok(socket)
}

/// Accepts a connection on `offer` from a later job's supervisor, sends it the seccomp `listener`, and
/// returns the connection. That supervisor answers the listener's notifications until the connection closes.
pub fn lend(offer: &OwnedFd, listener: BorrowedFd<'_>) -> Option<OwnedFd> {
    let connection = rustix::net::accept(offer).ok().filter(is_same_user)?;
    channel::send_control(connection.as_fd(), 0, &(), Some(listener)).ok()?;
    Some(connection)
}

/// A connection through which a supervisor borrows an earlier job's seccomp listener from that job's standby
/// process.
#[derive(Debug)]
pub struct Loan {
    pub connection: OwnedFd,
    incoming: Incoming,
}

impl Loan {
    /// Asks to borrow the seccomp listeners of all earlier jobs, by connecting to the standby processes that
    /// hold them.
    pub fn request_all(runtime: &RuntimeDir) -> Vec<Self> {
        let table = std::fs::read("/proc/net/unix").unwrap_or_default();
        let (table, prefix) = (String::from_utf8_lossy(&table), prefix(runtime));
        let names = table.lines().filter_map(|line| Some(line.split_once(" @")?.1));
        // Accepted connections are listed under the same name.
        let names: std::collections::BTreeSet<&str> =
            names.filter(|name| name.starts_with(&prefix)).collect();
        let connect = |name: &str| {
            let connection = socket().ok()?;
            rustix::net::connect(
                &connection,
                &SocketAddrUnix::new_abstract_name(name.as_bytes()).ok()?,
            )
            .ok()?;
            is_same_user(&connection).then(|| Self {
                connection,
                incoming: Incoming::default(),
            })
        };
        names.into_iter().filter_map(connect).take(PEERS_MAX).collect()
    }

    /// Receives the seccomp listener that this supervisor asked to borrow from an earlier job. Returns `None`
    /// unless the listener has just arrived, and fails if the process that lends it has exited.
    pub fn receive(&mut self) -> Result<Option<OwnedFd>, ChannelError> {
        if self.incoming.receive(self.connection.as_fd(), false)? == Received::End {
            return Err(ChannelError::Closed);
        }
        self.incoming
            .next_frame()?
            .map(|_| self.incoming.take_descriptor())
            .transpose()
    }
}
