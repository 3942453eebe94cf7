//! Records the node's per-home server processes (*sessions*) on disk. They can then be killed if the node
//! daemon or the agent crashes.
//!
//! Before creating its sandbox, each session writes a file that names its processes and its home. A new
//! session kills the sessions left by earlier runs of that home's agent, except those that continue as
//! orphans (`keeper`). A starting node daemon kills the sessions of dead node daemons.
//!
//! Everything in a sandbox dies with the session process, so killing that is enough. The sandbox's init is
//! listed only because it briefly outlives the session, until its parent-death signal arrives.
//!
//! A process is identified by pid, start time, boot ID and pid namespace, so a stale entry matches no
//! process. The files therefore need not survive a system crash and are not synced. An unreadable one is
//! ignored; its session dies by itself, at the latest when the connection to home ends.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_linux::atomic_file::{self, Options};
use afield_linux::proc::{self, Stat};
use afield_linux::{Pid, own_files, pidfd};
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::FlockOperation;
use rustix::process::{Signal, pidfd_send_signal};
use thiserror::Error;
use tracing::warn;

/// Maximum wait for a killed process to exit.
const END_TIME_MAX: Duration = Duration::from_secs(5);

/// The file that a process locks while it changes the records.
const LOCK: &str = "lock";

/// Maximum number of bytes read from a crash-recovery file. Such files list the processes to kill after a
/// crash.
const ENTRY_BYTES_MAX: u64 = 4096;

/// Maximum number of homes whose latest epoch is stored on disk. A home's epoch increases each time its
/// afield daemon starts.
const HOMES_MAX: usize = 1024;

/// The node's crash-recovery records, and the key fingerprint of the home being served. The records list the
/// processes to kill after a crash. `None` until `enable` is called.
static JOURNAL: Mutex<Option<(SessionJournal, String)>> = Mutex::new(None);

/// Makes the node daemon and its children keep crash-recovery records in `directory`. Also kills the server
/// processes that dead node daemons left behind, and returns their number.
pub fn enable(directory: &Path) -> Result<usize, JournalError> {
    let journal = SessionJournal::open(directory)?;
    let ended = journal.recover()?;
    *JOURNAL.lock() = Some((journal, "-".to_owned()));
    Ok(ended)
}

/// Sets the public key fingerprint that identifies the connected home in the node's crash-recovery records.
/// The home must already be authenticated.
pub fn set_home_key(key: &str) {
    if let Some((_, known)) = &mut *JOURNAL.lock() {
        key.clone_into(known);
    }
}

/// Records on disk that the calling process serves `home`, for cleanup after a crash. Returns `None` if crash
/// recovery is not enabled.
///
/// `epoch` increases with each start of the agent. Processes that still serve an earlier epoch of `home` are
/// killed first, except those that `continues` selects.
pub fn enter(
    home: u64,
    epoch: u64,
    continues: impl Fn(Process) -> bool,
) -> Result<Option<Registration>, JournalError> {
    let kept = JOURNAL.lock();
    let Some((journal, key)) = &*kept else {
        return Ok(None);
    };
    let owner = Owner {
        key: key.clone(),
        home,
        epoch,
    };
    journal.enter(owner, continues).map(Some)
}

/// A failure to update the node's crash-recovery records or to kill leftover processes. The node then cannot
/// serve the connecting home.
#[derive(Debug, Error)]
pub enum JournalError {
    /// The directory of crash-recovery records, or a file in it, could not be accessed.
    #[error("journal {}: {source}", path.display())]
    Io {
        /// The path that could not be accessed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The connection comes from an outdated instance of the agent. A more recently started instance has
    /// already connected.
    #[error("this is incarnation {epoch} of a home that is at incarnation {latest} already")]
    Stale {
        /// The outdated generation number that the connecting home sent. The number increases each time the
        /// agent starts.
        epoch: u64,
        /// The highest generation number that this node has recorded for the agent. The number increases each
        /// time that agent starts.
        latest: u64,
    },
    /// The process with this pid could not be killed. It is left over from a home's earlier connection.
    #[error("process {0}, left over from an earlier incarnation of this home, does not end")]
    Unkillable(Pid),
}

/// A process identity that is safe against pid reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    /// The process's pid. Pids are reused, so it identifies the process only together with `start`.
    pub pid: Pid,
    /// Start time in clock ticks since boot.
    pub start: u64,
}

impl Process {
    /// Identifies the live process with this pid, if any.
    pub fn of(pid: Pid) -> Option<Self> {
        let stat = Stat::of(pid).ok()?;
        let start = stat.field(22)?;
        (!stat.is_in("ZX")).then_some(Self { pid, start })
    }

    /// Opens a pidfd for the process if it is still alive.
    fn open(self) -> Option<OwnedFd> {
        let descriptor = pidfd::open(self.pid).ok()?;
        // Check the identity after opening, so that the pidfd cannot refer to a reused pid.
        (Self::of(self.pid) == Some(self)).then_some(descriptor)
    }

    /// Returns whether the process is still alive.
    pub fn is_alive(self) -> bool {
        Self::of(self.pid) == Some(self)
    }

    /// Signals the process and waits for it to exit. Returns false if it does not.
    fn end(self, signal: Signal) -> bool {
        let Some(descriptor) = self.open() else {
            return true;
        };
        if pidfd_send_signal(&descriptor, signal).is_err() {
            return !self.is_alive();
        }
        let deadline = Instant::now() + END_TIME_MAX;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let limit = Timespec {
                tv_sec: left.as_secs() as i64,
                tv_nsec: i64::from(left.subsec_nanos()),
            };
            let mut polls = [PollFd::new(&descriptor, PollFlags::IN)];
            match rustix::event::poll(&mut polls, Some(&limit)) {
                Ok(0) => return !self.is_alive(),
                Ok(_) => return true,
                Err(_) if left.is_zero() => return !self.is_alive(),
                Err(_) => {}
            }
        }
    }
}

/// Identifies a home, and one run of that the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// Fingerprint of the home's key. Homes with different keys never affect each other.
    pub key: String,
    /// ID that distinguishes homes that authenticate with the same key.
    pub home: u64,
    /// The generation number of the agent. The number increases each time that agent starts.
    pub epoch: u64,
}

impl Owner {
    fn is_same_home(&self, other: &Self) -> bool {
        (&self.key, self.home) == (&other.key, other.home)
    }

    /// Returns a fixed-length file name for this home. The name consists of a hash of the home's key
    /// fingerprint, followed by the home's ID.
    fn name(&self) -> String {
        // FNV-1a.
        let hash = self.key.bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        format!("{hash:016x}{:016x}", self.home)
    }
}

/// An on-disk record of the node processes that serve one connection from a home. It is used to kill them if
/// they are left behind after a crash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The kernel's boot ID when this record was written. The recorded pids are valid only during that boot.
    pub boot: String,
    /// Inode number of the pid namespace to which this crash-recovery record's pids belong.
    pub namespace: u64,
    /// The node daemon that accepted the home's connection.
    pub daemon: Process,
    /// The process that the node daemon forked to serve the home.
    pub session: Process,
    /// The sandbox's init process, once it exists.
    pub init: Option<Process>,
    /// The home that the recorded processes serve.
    pub owner: Owner,
}

impl Entry {
    fn write(&self) -> String {
        let process = |name: &str, process: Process| format!("{name} {} {}\n", process.pid, process.start);
        let Owner { key, home, epoch } = &self.owner;
        let mut text = format!(
            "afield session 1\nboot {}\nnamespace {}\n",
            self.boot, self.namespace
        );
        text += &process("daemon", self.daemon);
        text += &process("session", self.session);
        if let Some(init) = self.init {
            text += &process("init", init);
        }
        text + &format!("owner {key} {home:x} {epoch}\nend\n")
    }

    /// Parses a file that lists processes to kill after a crash. Returns `None` unless `text` is a complete
    /// output of `Entry::write`.
    pub fn read(text: &str) -> Option<Self> {
        let mut lines = text.lines().peekable();
        let process = |words: &str| {
            let (pid, start) = words.split_once(' ')?;
            let (pid, start) = (pid.parse().ok()?, start.parse().ok()?);
            // Reject the system's init and values that would denote a process group.
            (Pid::as_raw(pid) > 1).then_some(Process { pid, start })
        };
        if lines.next()? != "afield session 1" {
            return None;
        }
        let boot = lines.next()?.strip_prefix("boot ")?.to_owned();
        let namespace = lines.next()?.strip_prefix("namespace ")?.parse().ok()?;
        let daemon = process(lines.next()?.strip_prefix("daemon ")?)?;
        let session = process(lines.next()?.strip_prefix("session ")?)?;
        let init = match lines.peek()?.strip_prefix("init ") {
            Some(words) => {
                lines.next();
                Some(process(words)?)
            }
            None => None,
        };
        let mut owner = lines.next()?.strip_prefix("owner ")?.split(' ');
        let owner_read = Owner {
            key: owner.next()?.to_owned(),
            home: u64::from_str_radix(owner.next()?, 16).ok()?,
            epoch: owner.next()?.parse().ok()?,
        };
        let whole = owner.next().is_none() && lines.next()? == "end" && lines.next().is_none();
        whole.then_some(Self {
            boot,
            namespace,
            daemon,
            session,
            init,
            owner: owner_read,
        })
    }

    fn end(&self) -> Result<(), JournalError> {
        // Only a session that has a sandbox can have writes to save.
        let can_save = self.init.is_some() && !proc::is_stopped(self.session.pid);
        if can_save && !self.session.end(crate::keeper::END_SIGNAL) {
            warn!(pid = %self.session.pid, "killing a session that has not saved its writes in time");
        }
        for process in [Some(self.session), self.init].into_iter().flatten() {
            if !process.end(Signal::KILL) {
                return Err(JournalError::Unkillable(process.pid));
            }
        }
        Ok(())
    }
}

/// An on-disk list of the node's per-home server processes. It is used to kill leftover ones after a crash.
/// Node daemons that use the same directory share the list.
#[derive(Debug, Clone)]
pub struct SessionJournal {
    directory: PathBuf,
    boot: String,
    namespace: u64,
    daemon: Process,
}

impl SessionJournal {
    /// Opens or creates `directory`, which holds records of the processes to kill after a crash. New records
    /// name the calling process as the node daemon.
    pub fn open(directory: &Path) -> Result<Self, JournalError> {
        let failed = |source| JournalError::Io {
            path: directory.to_owned(),
            source,
        };
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
            .map_err(failed)?;
        let metadata = fs::metadata(directory).map_err(failed)?;
        if metadata.uid() != rustix::process::geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
            let why = io::Error::other("other users have access to it");
            return Err(failed(why));
        }
        let boot = proc::boot_id().map_err(failed)?;
        let namespace = fs::metadata("/proc/self/ns/pid").map_err(failed)?.ino();
        let daemon = Process::of(Pid::current()).ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
        Ok(Self {
            directory: directory.to_owned(),
            boot,
            namespace,
            daemon,
        })
    }

    /// Kills the per-home server processes left by dead node daemons, and returns their number. Call this at
    /// daemon startup.
    pub fn recover(&self) -> Result<usize, JournalError> {
        let _turn = lock(&self.directory.join(LOCK))?;
        let mut ended = 0;
        for (path, entry) in self.entries() {
            if entry.daemon.is_alive() {
                continue;
            }
            if entry.session.is_alive() {
                warn!(pid = %entry.session.pid, "found a stale session of a dead daemon");
                ended += 1;
            }
            entry.end()?;
            remove(&path);
        }
        Ok(ended)
    }

    /// Records on disk that the calling process serves the agent `owner`, for cleanup after a crash. First
    /// kills any processes that still serve an older instance of that agent, except those that `continues` selects.
    ///
    /// # Errors
    ///
    /// Fails if a newer instance of that daemon is already recorded, or if the records cannot be updated.
    pub fn enter(
        &self,
        owner: Owner,
        continues: impl Fn(Process) -> bool,
    ) -> Result<Registration, JournalError> {
        let _turn = lock(&self.directory.join(LOCK))?;
        self.note_epoch(&owner)?;
        for (path, entry) in self.entries() {
            if entry.owner.is_same_home(&owner)
                && entry.owner.epoch < owner.epoch
                && !continues(entry.session)
            {
                entry.end()?;
                remove(&path);
            } else if !entry.session.is_alive() {
                remove(&path);
            }
        }
        let path = self.directory.join(format!("session.{}", std::process::id()));
        let session = Process::of(Pid::current()).ok_or(JournalError::Unkillable(Pid::current()))?;
        let registration = Registration {
            path,
            entry: Entry {
                boot: self.boot.clone(),
                namespace: self.namespace,
                daemon: self.daemon,
                session,
                init: None,
                owner,
            },
        };
        registration.save()?;
        Ok(registration)
    }

    /// Returns the crash-recovery records from the current boot and pid namespace. Deletes the files of all
    /// other records.
    fn entries(&self) -> Vec<(PathBuf, Entry)> {
        let Ok(files) = fs::read_dir(&self.directory) else {
            return Vec::new();
        };
        let named = |file: &fs::DirEntry| {
            let name = file.file_name().to_string_lossy().into_owned();
            own_files::has_numbered_name(name.as_ref(), "session.")
                || name.starts_with("session.") && name.ends_with(atomic_file::TEMPORARY_SUFFIX)
        };
        let mut entries = Vec::new();
        for file in files.flatten().filter(named) {
            let path = file.path();
            match read_short(&path).as_deref().and_then(Entry::read) {
                Some(entry) if (&entry.boot, entry.namespace) == (&self.boot, self.namespace) => {
                    entries.push((path, entry));
                }
                Some(_) => remove(&path),
                None if own_files::check_replaceable(&path, b"afield session").is_err() => {}
                None => {
                    warn!(path = %path.display(), "removing an unreadable journal file");
                    remove(&path);
                }
            }
        }
        entries
    }

    /// Records on disk the generation number (epoch) of a home's agent. Fails if a higher number is already
    /// recorded for that home.
    fn note_epoch(&self, owner: &Owner) -> Result<(), JournalError> {
        let path = self.directory.join(format!("epoch.{}", owner.name()));
        let latest = read_short(&path).and_then(|text| text.trim().parse::<u64>().ok());
        match latest {
            Some(latest) if latest > owner.epoch => {
                return Err(JournalError::Stale {
                    epoch: owner.epoch,
                    latest,
                });
            }
            Some(latest) if latest == owner.epoch => return Ok(()),
            Some(_) => {}
            None => self.forget_oldest(),
        }
        write_atomically(&path, &format!("{}\n", owner.epoch))
    }

    /// Deletes the oldest `epoch.*` files, so that one more fits within `HOMES_MAX`. Each such file records
    /// the latest generation number of one the agent.
    fn forget_oldest(&self) {
        let Ok(files) = fs::read_dir(&self.directory) else {
            return;
        };
        let mut epochs: Vec<_> = files
            .flatten()
            .filter(|file| own_files::has_hex_name(&file.path(), "epoch.", 32))
            .filter_map(|file| Some((file.metadata().ok()?.modified().ok()?, file.path())))
            .collect();
        epochs.sort();
        let many = epochs.len().saturating_sub(HOMES_MAX - 1);
        for (_, path) in epochs.into_iter().take(many) {
            remove(&path);
        }
    }
}

/// A file that lists the node's processes to kill after a crash. It names the process that serves one home,
/// and the init of that home's sandbox.
///
/// Dropping this value does not remove the file. Another afield process removes it once the serving process
/// is gone.
#[derive(Debug)]
pub struct Registration {
    path: PathBuf,
    entry: Entry,
}

impl Registration {
    /// Records the sandbox's init process on disk, so it can be killed after a crash.
    pub fn note_init(&mut self, pid: Pid) -> Result<(), JournalError> {
        // Another session would remove the temporary file as a leftover.
        let _turn = lock(&self.path.with_file_name(LOCK))?;
        self.entry.init = Process::of(pid);
        self.save()
    }

    fn save(&self) -> Result<(), JournalError> {
        write_atomically(&self.path, &self.entry.write())
    }
}

fn lock(path: &Path) -> Result<fs::File, JournalError> {
    let failed = |source| JournalError::Io {
        path: path.to_owned(),
        source,
    };
    let file = fs::File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(path)
        .map_err(failed)?;
    rustix::fs::flock(&file, FlockOperation::LockExclusive).map_err(|errno| failed(errno.into()))?;
    Ok(file)
}

fn read_short(path: &Path) -> Option<String> {
    use std::io::Read;
    let mut text = String::new();
    let file = fs::File::open(path).ok()?;
    file.take(ENTRY_BYTES_MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Replaces a file's contents atomically.
fn write_atomically(path: &Path, text: &str) -> Result<(), JournalError> {
    atomic_file::replace(path, text.as_bytes(), Options::PLAIN).map_err(|source| JournalError::Io {
        path: path.to_owned(),
        source,
    })
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        warn!(path = %path.display(), "{error}");
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    fn sleeper() -> Child {
        Command::new("sleep").arg("100").spawn().unwrap()
    }

    fn owner(key: &str, home: u64, epoch: u64) -> Owner {
        Owner {
            key: key.to_owned(),
            home,
            epoch,
        }
    }

    /// Writes a fake crash-recovery record and returns its path. The record claims that `daemon` forked the
    /// process `session` to serve the home `owner`.
    fn plant(journal: &SessionJournal, session: &Child, daemon: Process, owner: Owner) -> PathBuf {
        let registration = Registration {
            path: journal.directory.join(format!("session.{}", session.id())),
            entry: Entry {
                boot: journal.boot.clone(),
                namespace: journal.namespace,
                daemon,
                session: Process::of(Pid::of(session)).unwrap(),
                init: None,
                owner,
            },
        };
        registration.save().unwrap();
        registration.path
    }

    fn has_ended(child: &mut Child) -> bool {
        child.try_wait().unwrap().is_some()
    }

    #[test]
    fn a_new_incarnation_ends_the_old_ones_sessions_and_only_those() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path().join("journal");
        let journal = SessionJournal::open(&folder).unwrap();
        let mut sessions: Vec<Child> = (0..4).map(|_| sleeper()).collect();
        let owners = [
            owner("a", 1, 6),
            owner("a", 2, 6),
            owner("b", 1, 6),
            owner("a", 1, 7),
        ];
        for (session, owner) in sessions.iter().zip(owners) {
            plant(&journal, session, journal.daemon, owner);
        }
        let registration = journal.enter(owner("a", 1, 7), |_| false).unwrap();
        assert!(has_ended(&mut sessions[0]));
        for session in &mut sessions[1..] {
            assert!(!has_ended(session));
        }
        // An agent with a superseded epoch is refused.
        assert!(matches!(
            journal.enter(owner("a", 1, 6), |_| false),
            Err(JournalError::Stale { epoch: 6, latest: 7 })
        ));
        assert!(registration.path.exists());
        for session in &mut sessions[1..] {
            session.kill().unwrap();
            session.wait().unwrap();
        }
        // The next session removes the files of exited ones.
        journal.enter(owner("a", 1, 7), |_| false).unwrap();
        assert_eq!(journal.entries().len(), 1);
    }

    #[test]
    fn daemon_cleans_up_after_a_dead_predecessor() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path().join("journal");
        let journal = SessionJournal::open(&folder).unwrap();
        let (mut orphan, mut kept, mut other) = (sleeper(), sleeper(), sleeper());
        let mut daemon = sleeper();
        let dead = Process::of(Pid::of(&daemon)).unwrap();
        daemon.kill().unwrap();
        daemon.wait().unwrap();
        plant(&journal, &orphan, dead, owner("a", 1, 1));
        plant(&journal, &kept, journal.daemon, owner("a", 1, 1));
        // A process that has reused the pid must not be killed.
        let path = plant(&journal, &other, dead, owner("a", 1, 1));
        let text = fs::read_to_string(&path).unwrap();
        let start = Process::of(Pid::of(&other)).unwrap().start;
        fs::write(
            &path,
            text.replace(&format!(" {start}\n"), &format!(" {}\n", start - 1)),
        )
        .unwrap();
        for (name, text) in [
            ("session.x", "noise"),
            ("session.1", ""),
            ("session.y", "afield session 1\n"),
        ] {
            fs::write(folder.join(name), text).unwrap();
        }
        fs::write(folder.join("session.z"), [0xff; 9000]).unwrap();
        assert_eq!(journal.recover().unwrap(), 1);
        assert!(has_ended(&mut orphan));
        assert!(!has_ended(&mut kept) && !has_ended(&mut other));
        assert_eq!(journal.entries().len(), 1);
        assert!(folder.join("session.x").exists() && !folder.join("session.1").exists());
        for child in [&mut kept, &mut other] {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Truncated crash-recovery files are rejected. No corrupted file yields a pid that would make cleanup
    /// kill init or a process group.
    #[test]
    fn damaged_files_are_refused() {
        let process = |pid| Process { pid, start: 12345 };
        let entry = Entry {
            boot: "1b4e28ba-2fa1-11d2-883f-0016d3cca427".to_owned(),
            namespace: 4_026_531_836,
            daemon: process(Pid::new(1000)),
            session: process(Pid::new(2000)),
            init: Some(process(Pid::new(2001))),
            owner: owner("SHA256:abc", 0xfeed, 3),
        };
        let text = entry.write();
        assert_eq!(Entry::read(&text), Some(entry));
        for cut in 0..text.len() - 1 {
            assert_eq!(Entry::read(&text[..cut]), None, "{cut}");
        }
        let mut random = fastrand::Rng::with_seed(9);
        for _ in 0..50_000 {
            let mut bytes = text.clone().into_bytes();
            for _ in 0..random.u8(1..=3) {
                let at = random.usize(..bytes.len());
                bytes[at] = b" \n0123456789-xend"[random.usize(..17)];
            }
            if let Some(read) = std::str::from_utf8(&bytes).ok().and_then(Entry::read) {
                for process in [Some(read.daemon), Some(read.session), read.init]
                    .into_iter()
                    .flatten()
                {
                    assert!(process.pid.as_raw() > 1);
                }
            }
        }
    }
}
