//! Implements `afield run --spread`, which starts a job at home and places each program that the job executes
//! on a machine with free capacity.
//!
//! This crate never talks to a node except through the agent.
//!
//! The *supervisor* process chooses the machines. It is the parent of the job's first process. A seccomp
//! filter notifies it of the job's `execve` calls, and of calls that read resource usage.
//!
//! A program chosen for a node is first executed at home, so that a parent in `vfork` resumes and `execve`
//! reports its usual errors. The supervisor then uses ptrace to make the process execute afield, which starts
//! the program on the node ([`order`]). The pid, parent, descriptors and environment are preserved. Programs
//! that stay at home start without ptrace.
//!
//! The filter cannot be removed, and `execve` would fail if nothing answered it. A `standby` process
//! therefore answers once the supervisor is gone. The agent cannot take that role, because it may
//! be stopped.
//!
//! The supervisor starts that daemon before the job. A daemon started from within the job would inherit the
//! filter and pass it to all its guests.
//!
//! # Differences from Linux
//!
//! `execve`, `sem_open`, and calls for CPU affinity or children's usage wait briefly for afield, and so can
//! fail with `EINTR` if a signal's handler lacks `SA_RESTART`.
//!
//! A pool's worker that uses a semaphore on a node resets a blocked or ignored `SIGBUS`.
//!
//! Without a supervisor, the first process at home of a job that has lost a worker is traced from then on,
//! and can no longer be moved, frozen or debugged.

mod abandoned;
mod accounting;
mod agent;
mod balance;
mod caller;
mod commands;
mod event_loop;
mod filter;
mod jobs;
mod lending;
pub mod order;
mod placing;
mod programs;
mod redirect;
mod report;
mod rerun;
mod semaphores;
mod servers;
mod signals;
mod standby;
mod surplus;
mod sys;
mod ties;
mod watchers;
mod workers;

use std::convert::Infallible;
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, IntoRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use afield_confine::jail::Jail;
use afield_home_sys::process::{self, Forked};
use afield_home_sys::signals as masks;
use afield_linux::Pid;
use afield_linux::seccomp::{LISTENER_REMEDY, LISTENER_TAKEN};
use afield_proto::channel::{self, ChannelError, Incoming};
use afield_proto::client;
use afield_proto::place::NamedNode;
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::strip_os_error_codes;
use afield_sched::{Pins, ProgramSummary};
use rustix::fs::{Mode, OFlags};
use thiserror::Error;

pub use caller::parent;
use event_loop::Supervisor;
pub use jobs::python::install_python_module;
pub use jobs::{Jobs, ParseJobsError};
pub use report::{Reporting, Verbosity};

/// The configuration of a job whose programs are distributed over nodes.
#[derive(Debug, Clone)]
pub struct Spread {
    /// The nodes available to the job, each with its user-visible name.
    pub nodes: Vec<NamedNode>,
    /// Whether programs that compute wait for a node instead of running at home.
    pub avoids_home: bool,
    /// The sandbox for those of the job's processes that run at home. Required if any of the job's nodes has
    /// only limited access to home.
    pub jail: Option<Jail>,
    /// True if the user asked for extra diagnostic messages with `afield run --verbose`.
    pub verbose: bool,
    /// The status line, summary and timeline that the user wants.
    pub reporting: Reporting,
    /// The CPU count that the job's tools see.
    pub jobs: Jobs,
    /// The directory of the module that gives that count to Python; see [`install_python_module`].
    pub python_module: Option<PathBuf>,
    /// Maximum number of times that a program is restarted after losing its node, even if that repeats side
    /// effects (`run --retry`).
    pub retries: u32,
    /// The store for the files that lost programs have not finished.
    pub store: PathBuf,
    /// The job may exit with status 0 although it has lost a process with its node.
    pub allows_lost_workers: bool,
    /// The directory that holds the socket of the agent.
    pub runtime: RuntimeDir,
    /// Programs that the user has pinned to home or to nodes.
    pub pins: Pins,
    /// The file that records programs' resource usage in past runs. The scheduler uses this history to choose
    /// machines.
    pub profiles: PathBuf,
    /// The command-line arguments for starting the agent if it is not running. An empty list means
    /// that the daemon is not started.
    pub agent_arguments: Vec<OsString>,
}

/// Why a job was not started.
#[derive(Debug, Error)]
pub enum SpreadError {
    /// Creating a process, descriptor or other kernel resource failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The underlying OS error.
        source: io::Error,
    },
    /// The job cannot be spread over nodes, because it was started inside another afield job. It has
    /// inherited a seccomp filter with a listener, and the kernel allows only one such filter.
    #[error("its programs are already being spread")]
    Supervised,
    /// The job's first process could not install the seccomp filter.
    #[error("the kernel does not let programs be sent to nodes: seccomp: {0} (see `afield doctor`)")]
    Filter(String),
    /// The job uses an untrusted node, so its processes at home need a sandbox, which could not be set up.
    #[error("{0}")]
    Jail(String),
}

/// Returns the files in which spread jobs keep what they have learned, and their Python module. Omits a user's file of such a name.
pub fn records(profiles: &Path, python_module: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let files = [
        (profiles.to_owned(), placing::PROFILES_SIGNATURE),
        (
            profiles.with_file_name(placing::HOLDERS_FILE),
            placing::HOLDERS_SIGNATURE,
        ),
        (
            python_module.join(jobs::python::MODULE_FILE),
            jobs::python::MODULE_SIGNATURE,
        ),
    ];
    files.into_iter().filter_map(|(path, signature)| {
        afield_linux::own_files::check_replaceable(&path, signature)
            .ok()
            .map(|()| path)
    })
}

/// Reads the recorded resource usage of programs from the file `profiles`, and returns summaries by
/// descending CPU time.
pub fn program_summaries(profiles: &Path) -> Vec<ProgramSummary> {
    placing::read(profiles).unwrap_or_default().by_name()
}

fn failed(what: &'static str) -> impl Fn(io::Error) -> SpreadError {
    move |source| SpreadError::Io { what, source }
}

/// Starts a job at home, and chooses a machine for each program that the job executes. The calling process
/// exits with the job's status.
///
/// `execute` runs in a forked child. It must execute the job's first program, or print an error and return an
/// exit code.
///
/// The caller must be single-threaded, and must not have changed its inherited signal dispositions, signal
/// mask or descriptors.
pub fn run(spread: Spread, execute: impl FnOnce() -> u8) -> Result<Infallible, SpreadError> {
    process::tune_allocator();
    occupy_standard_descriptors().map_err(failed("/dev/null"))?;
    // Start the agent first, so that it does not inherit the filter.
    let agent = agent::AgentConnection::open(&spread).map_err(afield_linux::features::explain);
    // Without an agent the job runs at home, but still under this process.
    if agent.is_err() {
        afield_linux::features::check_supervisor()
            .map_err(io::Error::other)
            .map_err(failed("spreading"))?;
    }

    let pass = random()?;
    let (ours, theirs) = UnixStream::pair().map_err(failed("sockets"))?;
    // The user knows the job by the supervisor's pid, so `SIGKILL` must reach the program.
    let pid = Pid::current();
    let first = || {
        process::end_with_parent(libc::SIGKILL);
        if Pid::current_parent() != pid {
            return process::EXIT_OWN_FAILURE;
        }

        // Building the jail makes calls that the filter would hold up.
        let entered = spread.jail.iter().try_for_each(Jail::enter);
        let outcome = filter::install(pass, &spread);
        let report: StartReport = match &outcome {
            Ok(_) => entered.map(|()| 0),
            Err(error) => Ok(error.raw_os_error().unwrap_or(libc::EIO)),
        };
        let message =
            channel::send_control(theirs.as_fd(), 0, &report, outcome.ok().as_ref().map(AsFd::as_fd));
        match report == Ok(0) && message.is_ok() {
            true => execute(),
            false => process::EXIT_OWN_FAILURE,
        }
    };
    let (child, ours, inherited) = InheritedSignals::fork(ours, first)?;
    drop(theirs);
    let listener = match take_listener(&ours, &spread.runtime) {
        Ok(listener) => listener,
        Err(why) => {
            process::kill_and_reap(child);
            inherited.restore();
            spread.jail.iter().for_each(Jail::remove);
            return Err(why);
        }
    };
    drop(ours);

    // Only now is this process known not to be a guest, which trying `ptrace` would send home.
    if let Err(missing) = afield_linux::features::check_dispatch() {
        afield_proto::print_notice(format!("programs stay at home, because {missing}"));
    }
    outlive(&spread, child);
    serve(spread, child, Some(listener), pass, Some(agent))
}

/// Starts a job that is not spread as a child of the calling process, which prints its summary.
///
/// `execute` runs in the forked child, and must either become the job's first deputy or return an exit code.
///
/// The caller exits with the job's status, and the job is killed if the caller dies. The preconditions of
/// [`run`] apply.
pub fn supervise(spread: Spread, execute: impl FnOnce() -> u8) -> Result<Infallible, SpreadError> {
    process::tune_allocator();
    occupy_standard_descriptors().map_err(failed("/dev/null"))?;
    let pass = random()?;
    let (ours, theirs) = UnixStream::pair().map_err(failed("sockets"))?;
    let pid = Pid::current();
    let first = || {
        process::end_with_parent(libc::SIGKILL);
        // Wait until the supervisor has closed its inherited descriptors, so that peers notice when the job
        // closes them.
        let is_ready = rustix::io::read(theirs, &mut [0]) == Ok(0);
        match is_ready && Pid::current_parent() == pid {
            true => execute(),
            false => process::EXIT_OWN_FAILURE,
        }
    };
    let (child, ours, _) = InheritedSignals::fork(ours, first)?;
    outlive(&spread, child);
    // The supervisor closes it along with the inherited descriptors.
    std::mem::forget(ours);
    serve(spread, child, None, pass, None)
}

/// Arranges that a `wait` for this process returns only after `child` has ended.
fn outlive(spread: &Spread, child: Pid) {
    if let Err(error) = agent::offer_exit_gate(spread, child)
        && spread.verbose
    {
        afield_proto::print_notice(format!(
            "after SIGKILL, the job may briefly outlive its pid: {error}"
        ));
    }
}

/// Assigns a job's programs to machines until the job ends, then exits with the job's status.
fn serve(
    spread: Spread,
    child: Pid,
    listener: Option<OwnedFd>,
    pass: u64,
    agent: Option<Result<agent::AgentConnection, String>>,
) -> ! {
    // Under Yama, the agent reaches the job's processes through this one.
    masks::allow_any_tracer();

    match Supervisor::new(spread, child, listener, pass, agent).and_then(Supervisor::serve) {
        Ok(status) => process::die(status),
        Err(error) => {
            process::kill_and_reap(child);
            afield_proto::print_notice(strip_os_error_codes(&format!("supervisor: {error}")));
            process::exit(process::EXIT_OWN_FAILURE.into())
        }
    }
}

/// The signal mask and `SIGCHLD` disposition with which afield was started. afield changes these settings for
/// its own use, and restores them in the job's first process.
struct InheritedSignals {
    mask: masks::Set,
    ignores_children: bool,
}

impl InheritedSignals {
    /// Forks the job's first process. The child closes the parent's socket `ours`, and runs `first` with the
    /// caller's original signal settings. The result of `first` is the child's exit code.
    fn fork(ours: UnixStream, first: impl FnOnce() -> u8) -> Result<(Pid, UnixStream, Self), SpreadError> {
        let inherited = Self {
            mask: masks::set_blocked(masks::ALL),
            ignores_children: masks::ignored() & masks::only(libc::SIGCHLD) != 0,
        };
        match process::fork().map_err(io::Error::from) {
            Err(source) => {
                masks::set_blocked(inherited.mask);
                Err(failed("fork")(source))
            }
            Ok(Forked::Parent(child)) => {
                if inherited.ignores_children {
                    // The supervisor needs its children's exit statuses.
                    let _ = masks::set_disposition(libc::SIGCHLD, masks::Disposition::Default, 0);
                }
                Ok((child, ours, inherited))
            }
            Ok(Forked::Child) => {
                drop(ours);
                masks::set_blocked(inherited.mask);
                process::exit(first().into())
            }
        }
    }

    fn restore(self) {
        if self.ignores_children {
            let _ = masks::set_disposition(libc::SIGCHLD, masks::Disposition::Ignore, 0);
        }
        masks::set_blocked(self.mask);
    }
}

/// Fills closed standard descriptors with `/dev/null`, so that afield's own files cannot take their numbers.
fn occupy_standard_descriptors() -> io::Result<()> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC;
    loop {
        let null = rustix::fs::open("/dev/null", flags, Mode::empty())?;
        if null.as_raw_fd() > 2 {
            return Ok(());
        }
        // Leak it: close-on-exec removes it when the job's first program starts.
        let _ = null.into_raw_fd();
    }
}

/// The setup result that a job's first process sends to its parent. `Ok(0)` means success, and any other `Ok`
/// value is the errno from installing the seccomp filter. `Err` says why the process could not enter its
/// sandbox.
type StartReport = Result<i32, String>;

fn take_listener(socket: &UnixStream, runtime: &RuntimeDir) -> Result<OwnedFd, SpreadError> {
    let filter = |why: &dyn std::fmt::Display| SpreadError::Filter(why.to_string());
    let mut incoming = Incoming::default();
    let frame = incoming.wait_frame(socket.as_fd()).map_err(|error| match error {
        ChannelError::Closed => filter(&"its first process died"),
        error => filter(&error),
    })?;
    match afield_link::wire::decode::<StartReport>(&frame.payload).map_err(|error| filter(&error))? {
        Ok(0) => incoming.take_descriptor().map_err(|error| filter(&error)),
        Ok(libc::EBUSY) if is_afield(runtime) => Err(SpreadError::Supervised),
        Ok(libc::EBUSY) => Err(filter(&format!("{LISTENER_TAKEN}; {LISTENER_REMEDY}"))),
        Ok(errno) => Err(filter(&io::Error::from_raw_os_error(errno))),
        Err(why) => Err(SpreadError::Jail(strip_os_error_codes(&why))),
    }
}

/// Returns true if the calling process is a guest, or if one of its ancestors runs the same afield
/// executable.
fn is_afield(runtime: &RuntimeDir) -> bool {
    let own = Pid::current();
    if client::ps(runtime).is_ok_and(|guests| guests.iter().any(|guest| guest.pid == own)) {
        return true;
    }
    let program = |pid: Pid| {
        let program = std::fs::metadata(format!("/proc/{pid}/exe")).ok()?;
        Some((program.dev(), program.ino()))
    };
    let this = program(own);
    let parents = std::iter::successors(parent(own), |pid| parent(*pid));
    this.is_some()
        && parents
            .take_while(|pid| *pid > Pid::INIT)
            .any(|pid| program(pid) == this)
}

/// Returns a random token that marks an `execve` call as made by afield. The job's seccomp filter looks for
/// the token in an unused argument, where no other program will put it by accident.
pub fn random() -> Result<u64, SpreadError> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .map_err(|errno| failed("random numbers")(errno.into()))?;
    Ok(u64::from_ne_bytes(bytes))
}
