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

/// Limit on the connections for borrowing finished jobs' seccomp listeners. At most this many jobs wait for
/// one listener, and one job asks for at most this many listeners.
const PEERS_MAX: usize = 128;

/// Returns the name prefix of the abstract sockets for borrowing finished jobs' seccomp listeners. Each
/// runtime directory has its own prefix.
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

/// Creates the socket from which later jobs can borrow this job's seccomp listener. They need it to intercept
/// `execve` in processes that outlive this job.
pub fn offer(runtime: &RuntimeDir) -> io::Result<OwnedFd> {
    let (socket, name) = (socket()?, format!("{}{}", prefix(runtime), std::process::id()));
    rustix::net::bind(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
    rustix::net::listen(&socket, PEERS_MAX as i32)?;
    Ok(socket)
}

/// Lends the seccomp `listener` to a later job that has connected to `offer`. Returns the accepted
/// connection. That job's supervisor answers the seccomp notifications until the connection closes.
pub fn lend(offer: &OwnedFd, listener: BorrowedFd<'_>) -> Option<OwnedFd> {
    let connection = rustix::net::accept(offer).ok().filter(is_same_user)?;
    channel::send_control(connection.as_fd(), 0, &(), Some(listener)).ok()?;
    Some(connection)
}

/// A connection for borrowing an earlier job's seccomp listener. The peer is a helper process that keeps the
/// listener open after that job ends.
#[derive(Debug)]
pub struct Loan {
    pub connection: OwnedFd,
    incoming: Incoming,
}

impl Loan {
    /// Asks to borrow the seccomp listeners of earlier jobs. Each listener is kept open by a helper process;
    /// this returns a connection to each helper.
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

    /// Receives a seccomp listener borrowed from an earlier job, without blocking. Returns `None` if no
    /// listener is waiting on the socket. Fails if the lending process has exited.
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
