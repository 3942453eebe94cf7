//! Connects an ssh login to the account's node daemon, starting the daemon if necessary.
//!
//! Guests must survive a broken ssh connection, so they run under a daemon, which listens on loopback and
//! exits when idle. The command that ssh runs, called the bridge, relays bytes between its standard streams
//! and the daemon.
//!
//! A successful login authorizes home. The bridge adds home's key fingerprint to `authorized_homes`, and home
//! learns the node's fingerprint.
//!
//! Each combination of afield version, machine, batch job and allocated GPUs has one directory:
//!
//! | file | purpose |
//! |---|---|
//! | `lock` | held while a bridge connects, and while the daemon exits |
//! | `daemon` | locked while the daemon runs; contains its port and pid |
//! | `authorized_homes` | keys of the homes that have logged in |
//! | `log` | the daemon's log |
//!
//! Running sessions need none of these files. If they are removed, the next new session starts another daemon.

use std::cell::Cell;
use std::fs::{File, OpenOptions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Seek, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_content_cache::Policy;
use afield_context::threads::start;
use afield_devices::Allocation;
use afield_guests::sys::process::place;
use afield_guests::sys::signals;
use afield_link::secure::files::FileError;
use afield_link::secure::{Fingerprint, Identity};
use afield_linux::Pid;
use afield_linux::clone;
use afield_linux::process::exit;
use rustix::event::{PollFd, PollFlags};
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use thiserror::Error;
use tracing::{debug, warn};

use crate::listener::{self, Idle, Options};
use crate::locator::Locator;
use crate::{admission, journal, login_scope, logind, obstacles, shutdown};

/// How long a node daemon started over ssh waits without connections before it exits.
const IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// How long [`uninstall`] waits for daemons to exit. One that serves another home does not.
const UNINSTALL_TIME_MAX: Duration = Duration::from_secs(10);

const MARK_EXTENSION: &str = "shared";

/// Size of the buffer for copying data between a home's ssh connection and the node daemon.
const PIECE_BYTES: usize = 64 << 10;

/// An error while connecting an ssh login to the node daemon.
#[derive(Debug, Error)]
pub enum BridgeError {
    /// The daemon's state directory or a file in it could not be accessed.
    #[error("{}: {source}", path.display())]
    File {
        /// The path that could not be accessed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The daemon's state directory is not private to this user.
    #[error("{} is not a directory that only its owner may use: remove it", .0.display())]
    Unsafe(PathBuf),
    /// The `authorized_homes` file could not be updated.
    #[error(transparent)]
    Keys(#[from] FileError),
    /// The node's crash-recovery records could not be opened, or cleanup failed. Cleanup kills the processes
    /// left behind by a crashed daemon.
    #[error(transparent)]
    Journal(#[from] journal::JournalError),
    /// Some other I/O operation failed while starting or connecting to the node daemon.
    #[error("{what}: {source}")]
    Io {
        /// The operation that failed.
        what: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A setting of the machine or container denies the daemon's system calls. Holds the advice.
    #[error("{0}")]
    Denied(String),
    /// The daemon exited before listening. Holds the path of its log.
    #[error("the node's daemon did not start; {} may say why", .0.display())]
    NotStarted(PathBuf),
    /// The daemon failed to start and reported this reason.
    #[error("the node's daemon did not start: {0}")]
    Daemon(String),
}

/// Connects a home that has logged in to this machine over ssh to the node daemon, starting the daemon if
/// necessary.
#[derive(Debug)]
pub struct Bridge {
    directory: PathBuf,
    cache_policy: Policy,
    volumes: PathBuf,
}

impl Bridge {
    /// Prepares to relay a home's ssh connection to the node daemon. `directory` holds the daemon's state,
    /// and is created if missing. `keeping` is the daemon's policy for caching file contents.
    pub fn at(directory: PathBuf, keeping: Policy, volumes: PathBuf) -> Result<Self, BridgeError> {
        let at = |source| BridgeError::File {
            path: directory.clone(),
            source,
        };
        match std::fs::DirBuilder::new().mode(0o700).create(&directory) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(at(error)),
            _ => {}
        }
        let found = std::fs::symlink_metadata(&directory).map_err(at)?;
        let uid = rustix::process::geteuid().as_raw();
        if !found.is_dir() || found.uid() != uid || found.mode() & 0o077 != 0 {
            return Err(BridgeError::Unsafe(directory));
        }
        Ok(Self {
            directory,
            cache_policy: keeping,
            volumes,
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    fn open(&self, name: &str) -> Result<File, BridgeError> {
        let path = self.path(name);
        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600);
        options
            .open(&path)
            .map_err(|source| BridgeError::File { path, source })
    }

    /// Adds the key fingerprint `home` with `limits` to `authorized_homes` and connects to this user's node daemon,
    /// starting the daemon if necessary. The calling process must be single-threaded.
    pub fn reach(
        &self,
        identity: &Identity,
        name: &str,
        (grace, drain_time): (Duration, Duration),
        home: Fingerprint,
        limits: &str,
    ) -> Result<DaemonConnection, BridgeError> {
        let io = |what| move |source: io::Error| BridgeError::Io { what, source };
        let lock = self.open("lock")?;
        rustix::fs::flock(&lock, FlockOperation::LockExclusive).map_err(|errno| io("lock")(errno.into()))?;
        admission::add(
            &self.path("authorized_homes"),
            &account_options(limits),
            home,
            "by ssh",
        )?;
        let mut state = self.open("daemon")?;
        match rustix::fs::flock(&state, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => self.start(
                state.try_clone().map_err(io("daemon"))?,
                &lock,
                identity,
                name,
                (grace, drain_time),
            )?,
            Err(Errno::WOULDBLOCK) => {}
            Err(errno) => return Err(io("daemon")(errno.into())),
        }
        let mut text = String::new();
        state
            .rewind()
            .and_then(|()| state.read_to_string(&mut text))
            .map_err(io("daemon"))?;
        let mut words = text.split_whitespace();
        let port = words.next().and_then(|word| word.parse::<u16>().ok());
        let daemon = words.next().and_then(|word| word.parse().ok());
        let (Some(port), Some(daemon)) = (port, daemon) else {
            return Err(BridgeError::NotStarted(self.path("log")));
        };
        let locator = Locator::new(daemon, port).map_err(io("this machine's boot id"))?;
        let stream = locator.connect().map_err(io("the node's daemon"))?;
        Ok(DaemonConnection { stream, locator })
    }

    /// Returns whether this account's node daemon is running.
    pub fn is_running(&self) -> bool {
        // Without `lock`, another login could mistake this probe for the daemon.
        let (Ok(lock), Ok(state)) = (self.open("lock"), self.open("daemon")) else {
            return false;
        };
        rustix::fs::flock(&lock, FlockOperation::LockExclusive).is_ok()
            && rustix::fs::flock(&state, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK)
    }

    /// Forks the node daemon and waits until it is listening. The daemon inherits the caller's lock on the
    /// file `state`, which shows other processes that a daemon is running.
    fn start(
        &self,
        state: File,
        lock: &File,
        identity: &Identity,
        name: &str,
        (grace, drain_time): (Duration, Duration),
    ) -> Result<(), BridgeError> {
        let io = |what| move |source: io::Error| BridgeError::Io { what, source };
        state.set_len(0).map_err(io("daemon"))?;
        let (ready, ready_writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)
            .map_err(|errno| io("pipe")(errno.into()))?;

        // This is the first call that a container's default seccomp profile denies.
        let failed = |error: io::Error| match error.raw_os_error() {
            Some(libc::EAGAIN | libc::ENOMEM) => io("fork")(error),
            _ => obstacles::summary().map_or_else(|| io("fork")(error), BridgeError::Denied),
        };
        if clone::fork_with(0, libc::SIGCHLD, None).map_err(failed)? == Pid::NONE {
            drop(ready);
            // Close the inherited lock descriptor, which shares the parent's lock.
            let number = std::os::fd::AsRawFd::as_raw_fd(lock) as u32;
            let _ = afield_linux::process::close_range(number, number);
            let ready_writer = Cell::new(Some(ready_writer));
            let served = self.serve(state, identity, name, (grace, drain_time), &ready_writer);
            if let Err(error) = &served {
                warn!("{error}");
                // Report through the pipe too, since the log may be on a full disk.
                if let Some(ready_writer) = ready_writer.take() {
                    let _ = rustix::io::write(ready_writer, error.to_string().as_bytes());
                }
            }
            exit(i32::from(served.is_err()));
        }
        drop((state, ready_writer));
        let mut words = [0; 4096];
        match rustix::io::retry_on_intr(|| rustix::io::read(&ready, &mut words)) {
            Ok(1) => Ok(()),
            Ok(count @ 2..) => Err(BridgeError::Daemon(
                String::from_utf8_lossy(&words[..count]).into_owned(),
            )),
            _ => Err(BridgeError::NotStarted(self.path("log"))),
        }
    }

    /// Runs the node daemon for homes that connect over ssh. The daemon listens on loopback, and stops when
    /// its idle timeout expires.
    fn serve(
        &self,
        mut state: File,
        identity: &Identity,
        name: &str,
        (grace, drain_time): (Duration, Duration),
        ready: &Cell<Option<std::os::fd::OwnedFd>>,
    ) -> Result<(), BridgeError> {
        let io = |what| move |source: io::Error| BridgeError::Io { what, source };
        let log = self.open("log")?;
        log.set_len(0).map_err(io("log"))?;
        let null = OpenOptions::new()
            .read(true)
            .write(true)
            .open("/dev/null")
            .map_err(io("/dev/null"))?;
        for (file, number) in [(&null, 0), (&null, 1), (&log, 2)] {
            place(file, number).map_err(io("standard descriptors"))?;
        }
        rustix::process::setsid().map_err(|errno| io("setsid")(errno.into()))?;
        if let Err(error) = login_scope::leave() {
            warn!("this node may end with the login that has started it: {error}");
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(io("listen"))?;
        let ended = journal::enable(&self.path("sessions"))?;
        if ended > 0 {
            warn!(ended, "cleaned up stale sessions");
        }
        let options = Options {
            shared: None,
            name: name.to_owned(),
            identity: identity.clone(),
            authorized_homes: self.path("authorized_homes"),
            admits_by_login: true,
            grace,
            drain_time,
            idle: Some(Idle {
                time_max: IDLE_TIME_MAX,
                lock: self.path("lock"),
            }),
            cache_policy: self.cache_policy.clone(),
            volumes: self.volumes.clone(),
        };
        listener::listen(listener, &options, |address| {
            // If this fails, the waiting bridge finds no port.
            let _ = writeln!(state, "{} {}", address.port(), std::process::id());
            if let Some(ready) = ready.take() {
                let _ = rustix::io::write(ready, b"1");
            }
        })
        .map_err(io("listen"))
    }
}

/// Returns the options of a home on its own account, which has all devices unless its `limits` name some.
pub fn account_options(limits: &str) -> String {
    match limits.to_ascii_lowercase().contains("devices") {
        true => limits.to_owned(),
        false => format!("devices=all {limits}"),
    }
}

/// A connection to the node daemon.
#[derive(Debug)]
pub struct DaemonConnection {
    stream: TcpStream,
    pub locator: Locator,
}

/// Connects to a daemon that has served this home before, if it runs here.
pub fn resume(locator: &Locator) -> Option<DaemonConnection> {
    let connected = locator.is_here().then(|| locator.connect())?;
    let stream = connected
        .inspect_err(|error| debug!("daemon {locator}: {error}"))
        .ok()?;
    Some(DaemonConnection {
        stream,
        locator: locator.clone(),
    })
}

/// Copies standard input to the node daemon, and the daemon's output to standard output, until either side
/// closes.
///
/// On `SIGTERM`, `SIGUSR1` or a system shutdown, tells the daemon to evacuate its guests. A batch system
/// might not signal the daemon itself. Copying continues, because home needs the connection to migrate the
/// guests.
pub fn relay(way: &DaemonConnection) -> io::Result<()> {
    let DaemonConnection { stream, locator } = way;
    let daemon = locator.daemon.pid;
    // Ignore failure: if the daemon has exited, the bridge is about to exit too.
    let drain = move || drop(signals::kill(daemon, libc::SIGUSR1));
    let notices = signals::block_and_watch(&[libc::SIGTERM, libc::SIGUSR1])?;
    start("notices", move || {
        let mut polls = [PollFd::new(&notices, PollFlags::IN)];
        if rustix::io::retry_on_intr(|| rustix::event::poll(&mut polls, None)).is_ok() {
            drain();
        }
    })?;
    if logind::is_in_login() {
        start("shutdown", move || match shutdown::await_announcement() {
            Ok(lock) => {
                // The shutdown continues when this process exits.
                std::mem::forget(lock);
                drain();
            }
            Err(error) => debug!("a shutdown will not drain this node: {error}"),
        })?;
    }
    let (input, output) = (io::stdin(), io::stdout());
    let to_daemon = stream.try_clone()?;
    start("input", move || {
        pass(input.as_fd(), to_daemon.as_fd());
        // No more input follows, whether after EOF or an error.
        let _ = to_daemon.shutdown(Shutdown::Both);
    })?;
    pass(stream.as_fd(), output.as_fd());
    Ok(())
}

/// Copies from `from` to `to` until EOF or an error.
fn pass(from: impl AsFd, to: impl AsFd) {
    let mut piece = vec![0; PIECE_BYTES];
    while let Ok(count @ 1..) = rustix::io::retry_on_intr(|| rustix::io::read(&from, &mut piece)) {
        let mut rest = &piece[..count];
        while !rest.is_empty() {
            match rustix::io::retry_on_intr(|| rustix::io::write(&to, rest)) {
                Ok(written) => rest = &rest[written..],
                Err(_) => return,
            }
        }
    }
}

/// Removes the other versions of afield installed next to `program`, and their state directories. A version
/// is kept if its node daemon is running on any machine that shares the installation directory.
pub fn remove_other_versions(program: &Path) {
    remove_unused_copies(program, true);
}

/// Removes the installed copy `program` too, as soon as its daemons have noticed that they are idle. Returns the
/// copies that remain.
pub fn uninstall(program: &Path) -> Vec<PathBuf> {
    remove_when_idle(|| remove_unused_copies(program, false))
}

/// Removes the state directories in `local` as soon as their daemons are idle, and then the [marks](mark_shared) of
/// `machine` on their copies next to `program`. Returns the directories that remain.
pub fn uninstall_local(program: &Path, local: &Path, machine: &str) -> Result<Vec<PathBuf>, BridgeError> {
    let failed = |path: &Path, source| BridgeError::File {
        path: path.to_owned(),
        source,
    };
    let mut states = Vec::new();
    for entry in std::fs::read_dir(local).map_err(|source| failed(local, source))? {
        let path = entry.map_err(|source| failed(local, source))?.path();
        states.extend(copy_of(&path).map(|copy| (program.with_file_name(copy), path.clone())));
    }

    let kept = remove_when_idle(|| {
        let paths = states.iter().map(|(_, path)| path.clone());
        paths
            .inspect(|path| remove_unused(path))
            .filter(|path| path.exists())
            .collect()
    });

    for (copy, _) in &states {
        let (mark, is_used) = (
            mark_of(copy, Some(machine)),
            kept.iter().any(|path| copy_of(path) == copy_of(copy)),
        );
        if !is_used
            && let Err(source) = std::fs::remove_file(&mark)
            && source.kind() != io::ErrorKind::NotFound
        {
            return Err(failed(&mark, source));
        }
    }
    Ok(kept)
}

/// Repeats `remove`, which returns what remains, while that includes a state directory.
fn remove_when_idle(remove: impl Fn() -> Vec<PathBuf>) -> Vec<PathBuf> {
    let deadline = Instant::now() + UNINSTALL_TIME_MAX;
    loop {
        let kept = remove();
        if !kept.iter().any(|path| path.is_dir()) || Instant::now() >= deadline {
            return kept;
        }
        std::thread::sleep(IDLE_TIME_MAX / 10);
    }
}

/// Returns the copies that should have been removed, but remain.
fn remove_unused_copies(program: &Path, spares_own: bool) -> Vec<PathBuf> {
    let mut kept = Vec::new();
    let (Some(folder), Some(own)) = (
        program.parent(),
        program.file_name().and_then(|name| name.to_str()),
    ) else {
        return kept;
    };
    if !is_copy(own) {
        return kept;
    }

    let names: Vec<String> = std::fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    for other in names
        .iter()
        .filter(|name| is_copy(name) && !(spares_own && *name == own))
    {
        let prefix = format!("{other}.");
        let bridges: Vec<PathBuf> = names
            .iter()
            .filter(|name| name.starts_with(&prefix))
            .map(|name| folder.join(name))
            .collect();
        // Holding these locks prevents a daemon of that version from starting.
        let locks: Option<Vec<File>> = bridges.iter().map(|bridge| lock_unused(bridge)).collect();
        if locks.is_some() {
            let _ = std::fs::remove_file(folder.join(other));
            for bridge in &bridges {
                let _ = std::fs::remove_dir_all(bridge);
            }
        }
        kept.extend(
            bridges
                .into_iter()
                .chain([folder.join(other)])
                .filter(|path| path.exists()),
        );
    }
    kept
}

/// Keeps [`remove_other_versions`] from removing `program`. Call if its daemons have their state elsewhere, so that
/// other machines cannot tell whether it is running. Only a mark that names its `machine` is ever removed.
pub fn mark_shared(program: &Path, machine: Option<&str>) -> Result<(), BridgeError> {
    // The file passes for a state directory that cannot be locked.
    let path = mark_of(program, machine);
    let created = File::options().append(true).create(true).open(&path);
    created
        .map(drop)
        .map_err(|source| BridgeError::File { path, source })
}

fn mark_of(program: &Path, machine: Option<&str>) -> PathBuf {
    match machine {
        Some(machine) => program.with_extension(format!("{}.{MARK_EXTENSION}", file_name_of(machine))),
        None => program.with_extension(MARK_EXTENSION),
    }
}

/// Returns whether `path` is a file from [`mark_shared`].
pub fn is_mark(path: &Path) -> bool {
    path.extension()
        .is_some_and(|extension| extension == MARK_EXTENSION)
        && path.is_file()
}

/// Returns the name of the copy of afield that `path` is, or belongs to.
pub fn copy_of(path: &Path) -> Option<&str> {
    let name = path.file_name()?.to_str()?;
    name.split('.').next().filter(|name| is_copy(name))
}

pub(crate) fn file_name_of(machine: &str) -> String {
    machine.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-")
}

/// Removes the state directory `bridge` unless a daemon is running or starting there.
pub fn remove_unused(bridge: &Path) {
    if let Some(_lock) = lock_unused(bridge)
        && let Err(error) = std::fs::remove_dir_all(bridge)
    {
        debug!("{}: {error}", bridge.display());
    }
}

/// Returns whether `name` is that of an installed copy of afield: `node-` followed by its SHA-256.
fn is_copy(name: &str) -> bool {
    name.strip_prefix("node-")
        .is_some_and(|hash| hash.len() == 64 && hash.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// Locks the node daemon's state directory `bridge` if it is unused. Returns `None` if a daemon is running or
/// starting there.
fn lock_unused(bridge: &Path) -> Option<File> {
    let free = |name: &str| {
        // NFS grants an exclusive lock only on a file that is open for writing.
        let file = File::options().write(true).open(bridge.join(name)).ok()?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
        Some(file)
    };
    let lock = free("lock")?;
    free("daemon").map(|_| lock)
}

/// Returns the state directory of a node daemon started over ssh. The directory lies next to the executable
/// `program`, and is named after `program` and `machine`.
pub fn directory_of(program: &Path, machine: &str) -> PathBuf {
    let mut name = program.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}", file_name_of(machine)));

    // A daemon lends the GPUs of the login that started it, so it cannot serve another allocation.
    let allocation = Allocation::inherited();
    if allocation != Allocation::default() {
        let mut hasher = DefaultHasher::new();
        allocation.hash(&mut hasher);
        name.push(format!("-{:016x}", hasher.finish()));
    }
    program.with_file_name(name)
}
