//! The container that the jobs of one project share.
//!
//! ```text
//! sandbox's init ─┬─ container's init (pid 1)
//!                 ├─ relay ── job's init ── first process ── …
//!                 └─ relay ── job's init ── first process ── …
//! ```
//!
//! The container's init owns the namespaces for pids, network, IPC and host name, and the file systems of `/dev/shm`, `/dev/pts` and
//! `TMPDIR`. Each job keeps a relay, an init, a seccomp filter and a mount namespace of its own. Its init is a subreaper, so its members
//! are exactly that init's descendants. A daemon thus stays a member of the job that has started it, whichever job it works for.
//!
//! For each job, the session sends one end of a new socket pair to the container's init. The other is the job's *ticket*:
//!
//! | event on the ticket | meaning |
//! |---|---|
//! | `ToJob` messages | They carry the namespaces and mounts to the relay, which forks the job's init into them. |
//! | `FromJob::Joined` | That init exists, and has no children yet. |
//! | The session or that init shuts it down for writing. | The job is to be killed. |
//! | The container's init closes its end. | No process of the job is left. |
//!
//! The container ends when it has no job, and the session has closed the channel for tickets.
//!
//! Jobs of one container are not protected from each other: a member can signal any other, as on one machine. It can also kill a job's
//! init, which ends that job with 125, or stop it, which keeps home's signals other than `SIGKILL` from that job.
//!
//! Daemons can use a directory without waiting for home only while all running jobs of the container name it in `own`.
//! `afield explain` counts their waits for files as those of each running job.

mod host_name;
mod init;
mod jobs;
mod resources;

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use afield_guests::contained::Channel;
use afield_link::wire::SpawnError;
use afield_linux::{Errno, Pid, pidfd};
use rustix::net::Shutdown;
use rustix::thread::{ThreadNameSpaceType, move_into_link_name_space, move_into_thread_name_spaces};
use serde::{Deserialize, Serialize};

pub use self::host_name::HostName;
pub use self::init::start;
use crate::Step;

/// The settings of a new container.
#[derive(Debug, Serialize, Deserialize)]
pub struct ContainerSettings {
    /// See [`afield_link::contain::Project::digest`].
    pub digest: u128,
    pub host_name: String,
    /// The most that each of its file systems in memory may hold.
    pub memory_bytes: Option<u64>,
    /// Whether its `TMPDIR` must stay off the node's disk.
    pub has_secrets: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum ToJob {
    Welcome(Result<Welcome, SpawnError>),
    /// It carries the next descriptor of an [`Entry`], in the order of the fields.
    Descriptor,
}

#[derive(Debug, Serialize, Deserialize)]
enum FromJob {
    /// It has the pid of the job's init, and carries a pidfd for that.
    Joined(Pid),
    /// The job is the container's last, and has no members left. The descriptor that this carries is closed once `TMPDIR` is free.
    Vacated,
}

/// The description of its container that a job receives.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Welcome {
    /// Whether `TMPDIR` outlasts the container. Otherwise it is in memory.
    pub is_lasting: bool,
    /// A random number that names the copies of the container's files.
    pub number: u64,
    /// The pid of the container's first job.
    pub first_pid: Pid,
    /// A message for the user of the first job.
    pub notice: Option<String>,
    /// Whether the descriptors include [`Entry::master`].
    has_master: bool,
}

/// Detached copies of the container's mounts.
pub(crate) struct SharedMounts {
    pub shared_memory: OwnedFd,
    pub terminals: OwnedFd,
    pub temporary: OwnedFd,
}

/// All that a job needs in order to join a container.
pub(crate) struct Entry {
    pids: OwnedFd,
    /// Those for the network, IPC and the host name.
    namespaces: [OwnedFd; 3],
    pub mounts: SharedMounts,
    /// That of an unused terminal with the number of home's.
    pub master: Option<OwnedFd>,
    pub welcome: Welcome,
    pub ticket: Ticket,
}

/// A job's channel to the init of its container.
pub(crate) struct Ticket(Channel<FromJob, ToJob>);

impl Entry {
    pub fn receive(ticket: OwnedFd) -> Result<Self, SpawnError> {
        const STEP: &str = "joining the project's container";
        let ticket = Channel::<FromJob, ToJob>::from(ticket);
        let ToJob::Welcome(welcome) = ticket.receive().step(STEP)? else {
            return Err(Errno::EPROTO).step(STEP);
        };
        let welcome = welcome?;

        let next = || {
            let (_, received) = ticket.receive_with().step(STEP)?;
            received.descriptor.ok_or(Errno::EMFILE).step(STEP)
        };
        Ok(Self {
            pids: next()?,
            namespaces: [next()?, next()?, next()?],
            mounts: SharedMounts {
                shared_memory: next()?,
                terminals: next()?,
                temporary: next()?,
            },
            master: welcome.has_master.then(next).transpose()?,
            welcome,
            ticket: Ticket(ticket),
        })
    }

    pub fn descriptors(&self) -> impl Iterator<Item = RawFd> {
        let mounts = &self.mounts;
        let others = [
            &self.pids,
            &mounts.shared_memory,
            &mounts.terminals,
            &mounts.temporary,
        ];
        let files = self.namespaces.iter().chain(others).chain(&self.master);
        files
            .map(AsRawFd::as_raw_fd)
            .chain([self.ticket.0.as_fd().as_raw_fd()])
    }

    /// Runs `fork` so that its child gets a pid in the container.
    pub fn fork(&self, fork: impl FnOnce() -> io::Result<Pid>) -> io::Result<Pid> {
        let own = pidfd::open(Pid::current())?;
        move_into_link_name_space(self.pids.as_fd(), None)?;
        let child = fork()?;

        // The relay could otherwise create neither threads nor its heir.
        if child != Pid::NONE {
            move_into_thread_name_spaces(own.as_fd(), ThreadNameSpaceType::PROCESS_ID)?;
        }
        Ok(child)
    }

    /// Makes the caller, which [`fork`](Self::fork) has created, the init of a job in the container.
    pub fn join(&self) -> io::Result<()> {
        for namespace in &self.namespaces {
            move_into_link_name_space(namespace.as_fd(), None)?;
        }

        let own = Pid::current();
        rustix::process::set_child_subreaper(own.to_rustix())?;
        self.ticket.0.send_with(&FromJob::Joined(own), pidfd::open(own)?)
    }
}

impl Ticket {
    /// Lets the next container have `TMPDIR`, although this one's last job may still be sending data.
    pub fn vacate(&self) -> io::Result<()> {
        let (done, theirs) = Channel::<(), ()>::pair()?;
        self.0.send_with(&FromJob::Vacated, theirs)?;
        done.await_close()
    }

    /// Has the job's members killed, and then its init.
    pub fn end_job(&self) -> io::Result<()> {
        Ok(rustix::net::shutdown(&self.0, Shutdown::Write)?)
    }
}
