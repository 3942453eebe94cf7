//! The two processes that serve a job with `--contain` on its node.
//!
//! ```text
//! sandbox's init ── relay ── job's init ── first process ── …
//!                   a guest  └ members: own pids, mounts, network, IPC and host name ┘
//! ```
//!
//! The *relay* is an ordinary guest with the deputy's pid. It copies data between home's terminal, sockets and `inotify` instances and
//! their counterparts in the job. Ordering, spooling, restrictions and `--node-network` therefore apply as to any other guest.
//!
//! The job's *init* has no seccomp filter. It sets up the namespaces, reaps and signals the other members, and answers those of their
//! calls that need the relay. Members use home's files and inherited descriptors directly, through the FUSE server.
//!
//! The jobs of a project can share all but their mounts, in one [`container`].
//!
//! Both processes are forks of the session that never execute a program, so their memory must never reach home. This crate never
//! uses the link.
//!
//! # The end of a job
//!
//! When the first process has ended, the relay sends what is left, and the session reports that process's status as the relay's. If other
//! members remain, the relay forks first. Its child, the *heir*, takes them over, with a deputy of its own. It also takes over
//! the connections to published ports that do not end in time, as a kernel keeps sending from the sockets of a process that has exited.
//!
//! Until the job is prepared, a failure is the answer to home's request to start it. After that, the relay reports its failures to init, and
//! init to the session. The session tells the user, kills both, and reports status 125. It does the same if init dies without a word.
//!
//! # Differences from Linux
//!
//! `docs/reference/contained-jobs.md` lists those that programs commonly meet. These are the rarer ones.
//!
//! | case | difference |
//! |---|---|
//! | A signal whose handler lacks `SA_RESTART` arrives at the start of an intercepted call, such as `getcwd`, a lock, or `rmdir` in a job with volumes. | `EINTR` |
//! | The job is frozen and thawed. | `wait` with `WCONTINUED` reports each child. A parent can also see the stop of one that is just starting or ending. |
//! | A process at home renames the working directory. | `getcwd` fails with `ENOENT` for a few round trips, until the node has looked up the new name. |
//! | The link in `/proc/self/fd` of an inherited descriptor | It can be opened, but does not show the name. |
//! | `PR_SET_DUMPABLE` with 0 | `EPERM`, except in `timeout` |
//! | A script has started the job, which has a terminal. | A zombie leads its process group. |
//! | A member signals its own group. | The caller at home does not get the signal. |
//! | A member reads home's terminal after the first process has ended. | `EIO`, as in the background |
//! | `/dev/tty` of a job that uses home's terminal | It is a symbolic link. |
//! | `F_OFD_GETLK` | It names no holder. |
//! | The absolute path of one of home's sockets exceeds 107 bytes. | `ENAMETOOLONG` |
//! | An `inotify` descriptor | It is a socket. Each `read` returns one event, and `FIONREAD` gives the size of that. |
//! | `postmaster.pid`, `.s.PGSQL.N.lock`, `mysqld.sock.lock` or `.XN-lock` among home's files | `EPERM`, with a message |
//!
//! With `ulimit -f 0`, a write to an inherited pipe, socket or terminal raises `SIGXFSZ`. Under a debugger or with
//! `io_submit`, such a write that exceeds the limit fails with `EFBIG` and a message.
//!
//! If a member or the node's batch system continues the stopped first process, the job continues at home too. On a
//! restricted node, it waits for a `SIGCONT` at home.
//!
//! A lent node offers only TCP, UDP, Unix and routing sockets, without kernel TLS or other line disciplines. Its cgroup
//! files show runtimes the `memory=` limit, with a usage of 0.
//!
//! A member that has changed from root to another user has no supplementary groups for home's files. It cannot connect
//! to home's named sockets, use ACLs, or reopen an inherited file or change its attributes.
//!
//! Adding a regular file to `epoll` is refused, as natively, but slowly; Go tries that with each file that it opens.
//! `sd_notify` ignores `MAINPID`. `nice afield run` applies to the whole job, and `renice` at home to its first
//! process.

pub mod container;
mod init;
mod messages;
mod relay;
mod services;
pub mod storage;
mod sys;
mod terminal_numbers;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::path::PathBuf;
use std::time::Duration;

use afield_guests::contained::{Channel, ToInit};
use afield_link::contain::Containment;
use afield_link::wire::SpawnError;
use afield_linux::{Errno, Pid, clone};
use rustix::event::{PollFd, PollFlags, Timespec};

pub use init::connections::{PROMPT_TIME, is_unconnected, join, join_late};
pub use init::ending::is_shell;
pub use init::mounts::{
    MOUNT_POINTS, homes_mounts, link_ptmx, make_read_only, mirrored_temporary, temporary_directory,
};
pub use init::names::failure as failed_query;
pub use init::network::configure as configure_network;
pub use relay::Relay;
pub use services::notify_socket;
pub use terminal_numbers::HomeNumbers;

use crate::container::Entry;

/// The status of a job that afield itself has ended.
const OWN_FAILURE: i32 = 125;

/// The namespaces of a container.
const NAMESPACES: i32 =
    libc::CLONE_NEWPID | libc::CLONE_NEWNS | libc::CLONE_NEWNET | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS;
const NAMESPACES_STEP: &str =
    "creating the namespaces for --contain (see the limits in /proc/sys/user there)";

/// The settings of a job that is about to start.
#[derive(Debug)]
pub struct Settings<'a> {
    pub containment: &'a Containment,
    /// The deputy's pid.
    pub pid: Pid,
    /// The path in the sandbox of the proxy file for home's terminal.
    pub terminal: Option<String>,
    /// Likewise for standard input, if that is the terminal.
    pub input: Option<String>,
    /// Likewise for every inherited descriptor of the terminal.
    pub terminal_proxies: BTreeSet<String>,
    /// A number above all of the job's inherited descriptors.
    pub first_free: RawFd,
    /// The most that each of the job's file systems in memory may hold.
    pub memory_bytes: Option<u64>,
    /// Whether home can use the node's account anyway.
    pub has_account: bool,
    /// The directory that the job would use for temporary files at home.
    pub home_temporary: Option<PathBuf>,
}

/// The steps by which a fork of the job's init becomes the first process.
pub trait Program {
    /// Sets up what the program inherits, and returns the listener of its seccomp filter. `hidden` is the directory of proxy files.
    fn prepare(&self, hidden: &OwnedFd) -> Result<OwnedFd, SpawnError>;

    fn execute(&self) -> !;
}

/// Starts a job's init and prepares its first process. The caller, which must be single-threaded and block all signals, then becomes
/// the relay. `session` is init's channel to the session.
pub fn start(settings: &Settings, session: OwnedFd, program: &dyn Program) -> Result<Relay, SpawnError> {
    sys::use_one_arena();
    let (channel, theirs) = Channel::pair().step("socketpair")?;

    let session = Channel::from(session);
    let entry = settings.containment.project.as_ref().map(|_| {
        let (_, received): (ToInit, _) = session.receive_with().step("receiving the ticket")?;
        Entry::receive(
            received
                .descriptor
                .ok_or(Errno::EMFILE)
                .step("receiving the ticket")?,
        )
    });
    let entry = entry.transpose()?;

    let fork =
        |namespaces: i32| clone::fork_with((namespaces | libc::CLONE_UNTRACED) as u64, libc::SIGCHLD, None);
    let init = match &entry {
        Some(entry) => entry.fork(|| fork(libc::CLONE_NEWNS)),
        None => fork(NAMESPACES),
    };
    if init.step(NAMESPACES_STEP)? == Pid::NONE {
        init::run(settings, session, theirs, entry, program);
    }

    drop((session, theirs, entry));
    Relay::new(settings, channel)
}

/// Names the step of a job's start that has failed.
pub trait Step<T> {
    fn step(self, step: &str) -> Result<T, SpawnError>;
}

impl<T, E: Into<Errno>> Step<T> for Result<T, E> {
    fn step(self, step: &str) -> Result<T, SpawnError> {
        self.map_err(|error| SpawnError {
            step: step.into(),
            errno: error.into(),
        })
    }
}

/// Calls `poll`, and returns the events of each descriptor.
fn wait(mut polls: Vec<PollFd<'_>>, limit: Option<Duration>) -> io::Result<Vec<PollFlags>> {
    let limit = limit.and_then(|limit| Timespec::try_from(limit).ok());
    rustix::io::retry_on_intr(|| rustix::event::poll(&mut polls, limit.as_ref()))?;
    Ok(polls.iter().map(PollFd::revents).collect())
}

/// Waits for up to `limit` until a read would not block, and returns whether that is so.
fn is_readable(file: impl AsFd, limit: Duration) -> io::Result<bool> {
    Ok(wait(vec![PollFd::new(&file, PollFlags::IN)], Some(limit))? != [PollFlags::empty()])
}

fn spawn(body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    // The box saves compiling the start of a thread again for each closure.
    let body: Box<dyn FnOnce() + Send> = Box::new(body);
    std::thread::Builder::new()
        .stack_size(256 << 10)
        .spawn(body)
        .map(drop)
}
