//! Lends a finished job's seccomp listener to later jobs.
//!
//! A build server, such as Gradle's daemon, keeps the seccomp filter of the job that started it. A later job
//! needs that filter's listener to intercept the server's `execve` calls and run its compilers on nodes.
//!
//! A [helper process](crate::standby) outlives the finished job and serves the listener between loans. The
//! helper lends it over a Unix socket to one job at a time, until that job disconnects. The socket is
//! abstract, so it vanishes with the helper. Both sides check the peer's user id.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_proto::channel::{self, ChannelError, Incoming, Received};
use afield_proto::runtime::RuntimeDir;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// Maximum number of seccomp listeners that a job borrows from finished jobs. A build server, such as
/// Gradle's daemon, keeps the seccomp filter of the job that started it. A later job needs that filter's
/// listener to intercept the server's `execve` calls.
///
/// This is also the `listen` backlog of the Unix socket to which borrowers connect.
const PEERS_MAX: usize = 128;

/// Returns the name prefix of the abstract sockets over which one job passes its seccomp listener to another.
/// The prefix depends on `runtime`, so only jobs with the same runtime directory find each other.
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
    afield_home_sys::process::peer_of(connection.as_fd())
        .is_ok_and(|(_, uid)| uid == rustix::process::geteuid().as_raw())
}

/// Creates the socket through which later jobs can borrow this job's seccomp listener. A build server may
/// outlive this job, and only this listener can intercept the server's `execve` calls.
pub fn offer(runtime: &RuntimeDir) -> io::Result<OwnedFd> {
    let (socket, name) = (socket()?, format!("{}{}", prefix(runtime), std::process::id()));
    rustix::net::bind(&socket, &SocketAddrUnix::new_abstract_name(name.as_bytes())?)?;
    rustix::net::listen(&socket, PEERS_MAX as i32)?;
    Ok(socket)
}

/// Lends a seccomp `listener` to another job, which connects to the socket `offer`. The borrowing job answers
/// the listener's notifications until the returned connection closes.
pub fn lend(offer: &OwnedFd, listener: BorrowedFd<'_>) -> Option<OwnedFd> {
    let connection = rustix::net::accept(offer).ok().filter(is_same_user)?;
    channel::send_control(connection.as_fd(), 0, &(), Some(listener)).ok()?;
    Some(connection)
}

/// A connection over which a job borrows an earlier job's seccomp listener. A build server can outlive the
/// job that started it, and only that job's listener can intercept the server's `execve` calls.
#[derive(Debug)]
pub struct Loan {
    pub connection: OwnedFd,
    incoming: Incoming,
}

impl Loan {
    /// Asks to borrow the seccomp listeners of finished jobs. Returns a connection to each process that holds
    /// one.
    ///
    /// A build server, such as Gradle's daemon, keeps the seccomp filter of the job that started it. A later
    /// job needs that filter's listener to intercept the server's `execve` calls and run its compilers on
    /// nodes.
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

    /// Receives the seccomp listener for processes that outlived an earlier job, such as a build server. Does
    /// not block, and returns `None` if the listener has not arrived yet. Fails if the sender has exited.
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
