//! Connects to the agent, starting it on demand, and replacing one that has [other rights](crate::inheritance) than the caller.

use std::ffi::{CString, OsString};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use afield_home_sys::process::{self, Forked};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use thiserror::Error;

use crate::client::{self, ClientError};
use crate::inheritance::{Difference, Unsuitable, differences};
use crate::messages::Retirement;
use crate::runtime::{RuntimeDir, RuntimeError, remedy};

/// Maximum time to wait for the agent to listen on its socket after being started.
pub const START_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum number of agents that one command replaces. Commands with other rights may start theirs first.
const REPLACEMENTS_MAX: usize = 4;

/// Environment variable that passes a pipe's descriptor number to a newly started afield daemon. The daemon
/// writes to the pipe once it is listening.
pub const READY_VARIABLE: &str = "AFIELD_READY_FD";

/// An error while connecting to or starting the agent.
#[derive(Debug, Error)]
pub enum StartError {
    /// The kernel is too old for a home.
    #[error(transparent)]
    Kernel(#[from] afield_linux::features::Missing),
    /// The runtime directory is unusable.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// A file in the runtime directory is unusable.
    #[error("{}: {source}{}", path.display(), remedy(source))]
    Io {
        /// The path of the unusable file in afield's runtime directory.
        path: PathBuf,
        /// The underlying OS error.
        source: io::Error,
    },
    /// The agent is not running, and the caller did not allow starting it.
    #[error("the agent has ended")]
    None,
    /// The running agent would give the caller's job other rights, and cannot be replaced.
    #[error(transparent)]
    Unsuitable(#[from] Unsuitable),
    /// The process for the agent could not be created.
    #[error("agent: {0}")]
    Process(io::Error),
    /// The agent exited before it started listening.
    #[error("the agent did not start: {reason} (log: {})", log.display())]
    Ended {
        /// The last messages that the agent wrote before it exited.
        reason: String,
        /// The path of the file to which the agent logs.
        log: PathBuf,
    },
    /// The agent did not start listening in time.
    #[error("the agent does not answer within {} s: {reason} (log: {})", START_TIME_MAX.as_secs(), log.display())]
    Timeout {
        /// The last messages that the agent logged before the timeout expired.
        reason: String,
        /// The path of the file to which the agent logs.
        log: PathBuf,
    },
}

/// Connects to the agent for the caller's mount namespace and root. If none is running and `agent_arguments`
/// is given, starts one. Returns the socket and the agent's runtime directory.
pub fn connect(
    runtime: &RuntimeDir,
    agent_arguments: Option<&[OsString]>,
) -> Result<(OwnedFd, RuntimeDir), StartError> {
    runtime.prepare()?;
    if let Some(found) = find(runtime)? {
        return Ok(found);
    }
    let agent_arguments = agent_arguments.ok_or(StartError::None)?;
    afield_linux::features::check_home()?;

    let own = runtime.of_own_view();
    let runtime = match try_connect(runtime)? {
        // Another process may have started an agent since the check above.
        Some(_) if !runtime.is_exact && !runtime.has_own_view() => &own,
        _ => runtime,
    };
    match start_once(runtime, agent_arguments) {
        // The previous agent for this file system view has just removed its directory.
        Err(StartError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            start_once(runtime, agent_arguments)
        }
        result => result,
    }
}

/// Like [`connect`], for a job that is about to get the agent's rights. Replaces an idle agent whose rights are not the caller's. If
/// that agent is in use, fails or prints a warning, depending on the difference.
pub fn connect_for_job(
    runtime: &RuntimeDir,
    agent_arguments: Option<&[OsString]>,
) -> Result<(OwnedFd, RuntimeDir), StartError> {
    match replace(runtime, agent_arguments)? {
        Ok(connected) => Ok(connected),
        Err(unsuitable) if unsuitable.changes_rights() => Err(unsuitable.into()),
        Err(unsuitable) => {
            crate::print_notice(unsuitable);
            connect(runtime, agent_arguments)
        }
    }
}

/// Starts or replaces the agent for a job that follows, so that the job's logins and its place in the queue are with the right one.
/// Returns the agent's runtime directory. It is left to the job to report an agent that cannot be replaced.
pub fn prepare_for_job(runtime: &RuntimeDir, agent_arguments: &[OsString]) -> Result<RuntimeDir, StartError> {
    let replaced = replace(runtime, Some(agent_arguments))?;
    Ok(replaced.or_else(|_| connect(runtime, Some(agent_arguments)))?.1)
}

/// Connects to an agent that suits the caller, or describes the one that is in the way.
fn replace(
    runtime: &RuntimeDir,
    agent_arguments: Option<&[OsString]>,
) -> Result<Result<(OwnedFd, RuntimeDir), Unsuitable>, StartError> {
    let mut replaced = 0;
    loop {
        let (socket, found) = connect(runtime, agent_arguments)?;
        // An exact directory was chosen for another process. In a jail, the agent applies the job's rights itself.
        if runtime.is_exact || found.is_of_jail() {
            return Ok(Ok((socket, found)));
        }
        let mut differences = differences(socket.as_fd()).map_err(StartError::Process)?;
        if differences.is_empty() {
            return Ok(Ok((socket, found)));
        }
        if replaced == REPLACEMENTS_MAX {
            return Ok(Err(Unsuitable {
                differences,
                is_foreground: false,
            }));
        }

        // A successor could not start while the agent is still exiting.
        let lock = lock_start(&found)?;
        let answer = client::retire(socket, &found);
        drop(lock);

        match answer {
            Ok(Retirement::Ending) => {}
            Ok(Retirement::Declined {
                is_foreground,
                is_sandboxed,
            }) => {
                differences.extend(is_sandboxed.then_some(Difference::AgentSandboxed));
                // A user who runs an agent by hand has chosen its limits.
                differences.retain(|difference| !is_foreground || difference.changes_rights());
                if differences.is_empty() {
                    return connect(runtime, agent_arguments).map(Ok);
                }
                return Ok(Err(Unsuitable {
                    differences,
                    is_foreground,
                }));
            }
            // The caller's own request is refused by an agent of another version.
            Ok(Retirement::Nested) | Err(ClientError::Version { .. }) => {
                return connect(runtime, agent_arguments).map(Ok);
            }
            // Another command may have replaced the agent meanwhile.
            Err(error) => tracing::debug!("replacing the agent: {error}"),
        }
        replaced += 1;
    }
}

/// Connects to a running afield daemon that shares this process's mount namespace and root. Returns the
/// socket and the daemon's runtime directory, or `None` if no such daemon is listening.
fn find(runtime: &RuntimeDir) -> Result<Option<(OwnedFd, RuntimeDir)>, StartError> {
    if runtime.is_exact {
        return Ok(try_connect(runtime)?.map(|socket| (socket, runtime.clone())));
    }
    let own = runtime.of_own_view();
    if let Some(socket) = try_connect(&own)? {
        return Ok(Some((socket, own)));
    }
    let socket = try_connect(runtime)?.filter(|_| runtime.has_own_view());
    Ok(socket.map(|socket| (socket, runtime.clone())))
}

/// Connects to a running agent, without starting one. Prefers the agent that shares the caller's mount
/// namespace and root directory. Otherwise tries the agent whose socket is directly in the directory
/// `runtime`.
pub fn find_any(runtime: &RuntimeDir) -> Result<Option<(OwnedFd, RuntimeDir)>, StartError> {
    match find(runtime)? {
        Some(found) => Ok(Some(found)),
        None => Ok(try_connect(runtime)?.map(|socket| (socket, runtime.clone()))),
    }
}

/// Takes the lock under which agents are started and replaced.
fn lock_start(runtime: &RuntimeDir) -> Result<File, StartError> {
    runtime.prepare()?;
    let path = runtime.path().join("start.lock");
    let at = |source| StartError::Io {
        path: path.clone(),
        source,
    };
    let lock = std::fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(at)?;
    loop {
        match rustix::fs::flock(&lock, FlockOperation::LockExclusive) {
            Ok(()) => return Ok(lock),
            Err(Errno::INTR) => {}
            Err(errno) => return Err(at(errno.into())),
        }
    }
}

fn start_once(
    runtime: &RuntimeDir,
    agent_arguments: &[OsString],
) -> Result<(OwnedFd, RuntimeDir), StartError> {
    // The first holder of this lock starts the agent. Later holders find it running.
    let lock = lock_start(runtime)?;
    let socket = match try_connect(runtime)? {
        // Another process won the race, and its agent has a different file system view.
        Some(_) if !runtime.is_exact && !runtime.has_own_view() => {
            drop(lock);
            return start_once(&runtime.of_own_view(), agent_arguments);
        }
        Some(socket) => socket,
        None => {
            if let Some(why) = runtime.fallback_reason() {
                let path = runtime.path().display();
                crate::print_notice(format_args!("{why}; the agent uses {path}"));
            }
            // Earlier messages are those of previous agents.
            let log_start = std::fs::metadata(runtime.log()).map_or(0, |log| log.len());
            await_ready(runtime, start(runtime, agent_arguments)?, log_start)?;
            try_connect(runtime)?.ok_or_else(|| ended(runtime, log_start))?
        }
    };
    Ok((socket, runtime.clone()))
}

/// Connects to the socket of the agent. Returns `None` if no agent is listening.
fn try_connect(runtime: &RuntimeDir) -> Result<Option<OwnedFd>, StartError> {
    match UnixStream::connect(runtime.socket()) {
        Ok(socket) => Ok(Some(socket.into())),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
            ) =>
        {
            Ok(None)
        }
        Err(source) => Err(StartError::Io {
            path: runtime.socket(),
            source,
        }),
    }
}

/// Starts the agent, detached from the caller's terminal, POSIX session and process tree. Returns a pipe to
/// which the agent writes once it is listening.
fn start(runtime: &RuntimeDir, agent_arguments: &[OsString]) -> Result<OwnedFd, StartError> {
    let log_path = runtime.log();
    let at = |source| StartError::Io {
        path: log_path.clone(),
        source,
    };
    let log = std::fs::OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&log_path)
        .map_err(at)?;
    let null = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/null")
        .map_err(StartError::Process)?;
    let (ready, agents_ready) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)
        .map_err(|errno| StartError::Process(errno.into()))?;
    let strings = |words: Vec<Vec<u8>>| -> Vec<CString> {
        words
            .into_iter()
            .filter_map(|word| CString::new(word).ok())
            .collect()
    };
    let mut words = vec![b"afield".to_vec()];
    words.extend(agent_arguments.iter().map(|word| word.clone().into_vec()));
    let directory = runtime.path().as_os_str().to_owned().into_vec();
    words.extend([b"--runtime-dir".to_vec(), directory.clone()]);
    let arguments = strings(words);
    let mut environment = process::environment();
    environment.retain(|entry| {
        !entry.to_bytes().starts_with(b"AFIELD_RUNTIME_DIR=")
            && !entry
                .to_bytes()
                .starts_with(format!("{READY_VARIABLE}=").as_bytes())
    });
    environment.extend(strings(vec![
        [b"AFIELD_RUNTIME_DIR=".to_vec(), directory].concat(),
        format!("{READY_VARIABLE}=3").into_bytes(),
    ]));
    // Use no exit signal: a blocked `SIGCHLD` would stay pending and be forwarded to the guest.
    match process::fork_raw(0, false) {
        Err(errno) => return Err(StartError::Process(io::Error::from(errno))),
        Ok(Forked::Parent(child)) => {
            process::reap(child);
        }
        Ok(Forked::Child) => {
            process::new_session();
            match process::fork_raw(libc::SIGCHLD as u32, false) {
                Ok(Forked::Child) => {}
                Ok(Forked::Parent(_)) => process::exit(0),
                Err(_) => process::exit(1),
            }
            let targets = [
                null.as_raw_fd(),
                null.as_raw_fd(),
                log.as_raw_fd(),
                agents_ready.as_raw_fd(),
            ];
            process::only_descriptors(&targets);
            process::default_signals();
            process::set_umask(0o077);
            let _ = rustix::process::chdir("/");
            process::execute(c"/proc/self/exe", &arguments, &environment);
            process::exit(process::EXIT_OWN_FAILURE.into());
        }
    }
    drop(agents_ready);
    Ok(ready)
}

/// Waits until a newly started afield daemon is listening. The daemon writes one byte to the pipe `ready` on
/// success, or an error message on failure. End of file means that the daemon died.
fn await_ready(runtime: &RuntimeDir, ready: OwnedFd, log_start: u64) -> Result<(), StartError> {
    let deadline = Instant::now() + START_TIME_MAX;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let time = Timespec {
            tv_sec: left.as_secs() as i64,
            tv_nsec: i64::from(left.subsec_nanos()),
        };
        let mut polls = [PollFd::from_borrowed_fd(ready.as_fd(), PollFlags::IN)];
        match poll(&mut polls, Some(&time)) {
            Ok(0) => {
                return Err(StartError::Timeout {
                    reason: last_messages(runtime, log_start),
                    log: runtime.log(),
                });
            }
            Ok(_) => break,
            Err(Errno::INTR) => {}
            Err(errno) => return Err(StartError::Process(errno.into())),
        }
    }
    let mut report = [0; 4096];
    match rustix::io::read(&ready, &mut report) {
        Ok(1) => Ok(()),
        Ok(count @ 2..) => Err(StartError::Ended {
            reason: String::from_utf8_lossy(&report[..count]).into_owned(),
            log: runtime.log(),
        }),
        _ => Err(ended(runtime, log_start)),
    }
}

fn ended(runtime: &RuntimeDir, log_start: u64) -> StartError {
    StartError::Ended {
        reason: last_messages(runtime, log_start),
        log: runtime.log(),
    }
}

/// Returns the last log messages of the agent, joined into one line. Ignores everything before the file
/// offset `log_start`.
fn last_messages(runtime: &RuntimeDir, log_start: u64) -> String {
    const BYTES_MAX: u64 = 1024;
    let mut bytes = Vec::new();
    // An unreadable log counts as empty.
    let _ = File::open(runtime.log()).and_then(|mut log| {
        let tail = log.metadata()?.len().saturating_sub(BYTES_MAX);
        log.seek(SeekFrom::Start(tail.max(log_start)))?;
        log.take(BYTES_MAX).read_to_end(&mut bytes)
    });
    let text = crate::text::strip_os_error_codes(&String::from_utf8_lossy(&bytes));
    let lines: Vec<&str> = text
        .lines()
        .map(|line| line.trim_start_matches("afield: "))
        .filter(|line| !line.is_empty())
        .collect();
    match lines.is_empty() {
        true => "it logged nothing".to_owned(),
        false => lines.join("; "),
    }
}

/// Returns the descriptor on which this afield daemon must report that it is listening. Returns `None` unless
/// a client started the daemon on demand.
fn ready_number() -> Option<i32> {
    std::env::var(READY_VARIABLE).ok()?.parse().ok()
}

/// Returns whether a client has started this agent, and waits for its report.
pub fn is_on_demand() -> bool {
    ready_number().is_some()
}

/// Reports that the agent now accepts connections. The agent calls this to notify the process that started
/// it.
pub fn report_ready() {
    report(b"1");
}

/// Sends a startup error of the agent to the process that started the agent. Logging is not enough, since
/// that process could read the log before the error is written. Must not be called after [`report_ready`].
pub fn report_failure(error: &impl std::fmt::Display) {
    report(crate::text::strip_os_error_codes(&error.to_string()).as_bytes());
}

fn report(message: &[u8]) {
    let Some(number) = ready_number() else { return };
    if number > 2 {
        let ready = process::adopt(number);
        let _ = rustix::io::write(&ready, message);
    }
}
