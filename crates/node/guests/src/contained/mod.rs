//! The session's records of contained jobs.
//!
//! Such a job has one guest, its *relay*. The processes that run its programs are its *members*. They descend from the job's init, in
//! a pid namespace of their own or of their project. Home takes each request of a member for one of the relay.

pub mod addresses;
mod channel;
pub mod locks;
mod members;
pub mod translator;

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use afield_abi::usage::Usage;
use afield_link::contain::Foreground;
use afield_link::contain::ProjectRoot;
use afield_link::ports::{PortPair, PortReport, Ports};
use afield_linux::{Pid, pidfd, proc};
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Signal, pidfd_send_signal};
use serde::{Deserialize, Serialize};

pub use channel::Channel;
pub use members::Member;
pub(crate) use members::Members;

/// A directory among the proxy files. Its entry of the same name is a link to one of the two names below, depending on who follows it.
pub const TERMINAL_CHOICE: &str = "tty";
/// For a process in the session of the job's init, which stands for the caller's session at home.
pub const HOME_TERMINAL: &str = "home";
/// For any other, whose controlling terminal the node's kernel knows.
pub const NODE_TERMINAL: &str = "node";

/// A message from the session to a job's init.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToInit {
    /// The first message for a job that joins a project's container. It carries the job's ticket, and the relay receives it.
    Join,
    /// Home knows that the job has started, so the deputy accepts requests.
    Start,
    /// A signal for the deputy. Its `si_code` says whether it is meant for a whole process group.
    Signal { signal: i32, code: i32 },
    /// The deputy has this nice value.
    Priority(i8),
    /// The user has approved other ports for this shell.
    Ports(Ports),
    /// The relay has been stopped or resumed.
    Hold(Hold),
    /// Init is to answer this call.
    Call(MemberCall),
    /// Init is to complete this `rename` to the path of a removed volume. The message carries a channel for the result.
    Rename(MemberCall, OsString),
    /// The job must end with 125, for this reason.
    Fail(String),
}

/// The reasons for which a relay is stopped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub by_job_control: bool,
    pub by_afield: bool,
}

/// An intercepted call.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct MemberCall {
    /// The ID of the seccomp notification.
    pub id: u64,
    /// The calling thread in the node's pid namespace.
    pub outer_tid: Pid,
    /// The calling thread and its process, in the job's.
    pub tid: Pid,
    pub pid: Pid,
    /// Whether the thread waits in a ptrace stop instead of the notification, and so needs [`FromInit::Answered`].
    pub is_held: bool,
    /// See [`Job::has_other_user`].
    pub has_other_user: bool,
    pub number: u32,
    pub arguments: [u64; 6],
}

/// A message from a job's init to the session.
#[derive(Debug, Serialize, Deserialize)]
pub enum FromInit {
    /// Carries the root of a tmpfs whose files count towards the memory limit.
    MemoryMount(MountScope),
    /// The last message of the setup, which carries the members' seccomp listener.
    Ready,
    /// A message for the user.
    Notice(String),
    /// The job cannot continue, for this reason. The session tells the user, and only then kills it.
    Failed(String),
    Ports(PortReport),
    Foreground(Option<Foreground>),
    /// A member is about to listen on this port.
    Listening(u16),
    /// Home has begun to listen for one of the job's ports, or has stopped.
    Bound(PortPair),
    Unbound(PortPair),
    /// The content cache is to leave room for a copy of this size. The session then closes the descriptor that this carries.
    MakeRoom {
        bytes: u64,
        inodes: u64,
    },
    /// The job has no members left. The session answers on the channel that this carries whether it was its container's last.
    Leave,
    /// Init has sent the signals for a [`ToInit::Hold`].
    Held,
    /// The first process has ended with this wait status. [`Finished`](Self::Finished) may have to wait for home.
    Exited(i32),
    /// The answer to a held call. Without a result, the kernel executes it.
    Answered {
        id: u64,
        result: Option<i64>,
    },
    /// A signal has interrupted this call.
    Interrupted(MemberCall),
    /// The first process has stopped, possibly for a signal that came from home.
    Stopped {
        signal: i32,
        is_relayed: bool,
    },
    /// Something other than home has ended that stop.
    Continued,
    /// The relay is to end with this wait status. Any remaining members pass to its child `heir`.
    Finished {
        status: i32,
        usage: Usage,
        heir: Option<Pid>,
    },
}

/// Whose files a mount holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountScope {
    Job,
    /// The copies of what ended jobs have left.
    Session,
}

/// A contained job that has started.
#[derive(Debug)]
pub struct Job {
    /// In the node's pid namespace.
    pub init: Pid,
    init_descriptor: OwnedFd,
    /// In a project's container, the socket to that one's init. It kills the job when this is shut down, and then closes it.
    ticket: Option<OwnedFd>,
    /// The digest of the project's container that it is in.
    container: Option<u128>,
    started: Instant,
    pub channel: Channel<ToInit, FromInit>,
    /// The job's mount points in the order of mounting, and whether each shows home's files.
    mounts: Vec<(PathBuf, bool)>,
    /// See [`FromInit::MemoryMount`].
    pub memory_mounts: Vec<(MountScope, OwnedFd)>,
    /// See [`FromInit::Bound`].
    pub published: Mutex<Vec<PortPair>>,
    /// The job's ports that lead home.
    pub home_ports: Mutex<Vec<u16>>,
    /// The number of [`ToInit::Hold`] messages that init has yet to confirm.
    holds: AtomicUsize,
    /// See [`afield_link::contain::Containment::started_in`].
    pub started_in: Option<ProjectRoot>,
}

impl Job {
    pub fn new(
        (init, ticket, container): (Pid, Option<OwnedFd>, Option<u128>),
        channel: Channel<ToInit, FromInit>,
        mounts: Vec<(PathBuf, bool)>,
        memory_mounts: Vec<(MountScope, OwnedFd)>,
        started_in: Option<ProjectRoot>,
    ) -> io::Result<Self> {
        Ok(Self {
            init,
            init_descriptor: pidfd::open(init)?,
            ticket,
            container,
            started: Instant::now(),
            channel,
            mounts,
            memory_mounts,
            published: Mutex::default(),
            home_ports: Mutex::default(),
            holds: AtomicUsize::new(0),
            started_in,
        })
    }

    /// Sends a message without blocking. In a flood of signals, those that do not fit are dropped.
    pub fn tell(&self, message: &ToInit) {
        self.holds
            .fetch_add(matches!(message, ToInit::Hold(_)).into(), Ordering::SeqCst);
        if let Err(error) = self.channel.try_send(message) {
            tracing::debug!(
                "the init {} of a contained job does not get {message:?}: {error}",
                self.init
            );
            // A job that cannot be stopped must not run on.
            if !matches!(
                message,
                ToInit::Signal { .. } | ToInit::Priority(_) | ToInit::Ports(_)
            ) {
                self.kill();
            }
        }
    }

    /// Handles [`FromInit::Held`].
    pub fn confirm_hold(&self) {
        self.holds.fetch_sub(1, Ordering::SeqCst);
    }

    /// Waits until the members have got the signals that stop them with their relay.
    pub fn await_hold(&self, deadline: Instant) -> io::Result<()> {
        while self.holds.load(Ordering::SeqCst) > 0 && !self.has_ended() {
            if Instant::now() >= deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Kills all members.
    pub fn kill(&self) {
        let sent = match &self.ticket {
            Some(ticket) => rustix::net::shutdown(ticket, rustix::net::Shutdown::Write),
            None => pidfd_send_signal(&self.init_descriptor, Signal::KILL),
        };
        match sent {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(errno) => tracing::warn!("cannot kill the init {} of a contained job: {errno}", self.init),
        }
    }

    /// Returns whether all members are gone.
    pub fn has_ended(&self) -> bool {
        let is_ready = |file: &OwnedFd, events| {
            poll(&mut [PollFd::new(file, events)], Some(&Timespec::default())) == Ok(1)
        };
        is_ready(&self.init_descriptor, PollFlags::IN)
            && self
                .ticket
                .as_ref()
                .is_none_or(|ticket| is_ready(ticket, PollFlags::HUP))
    }

    /// Returns whether the job is in a project's container.
    pub fn is_shared(&self) -> bool {
        self.ticket.is_some()
    }

    /// Returns whether a member accesses files as another user than the job's, whose rights init, the relay and the deputy have.
    pub fn has_other_user(&self, tid: Pid) -> io::Result<bool> {
        let user = |tid| proc::Status::of(tid).map(|status| status.numbers::<u32>("Uid").pop());
        Ok(user(tid)? != user(self.init)?)
    }

    /// Lists init and all other members.
    pub fn processes(&self) -> Vec<Pid> {
        let (mut all, mut visited) = (vec![self.init], 0);
        while let Some(&parent) = all.get(visited) {
            all.extend(proc::children(parent));
            visited += 1;
        }
        all
    }

    /// Returns whether an absolute path without symbolic links leads to a file system of the node.
    pub fn is_on_node(&self, path: &Path) -> bool {
        let innermost = self.mounts.iter().rfind(|(point, _)| path.starts_with(point));
        innermost.is_some_and(|(_, is_homes)| !is_homes)
    }
}

/// Explains why a member that [has another user](Job::has_other_user) is refused `action`.
pub fn other_user_message(action: &str) -> String {
    format!(
        "a process of a contained job that has given up root cannot {action}: start the job as that user, or run without --contain"
    )
}
