//! Asks this machine's node daemons to refuse new programs and to exit once their guests are gone.
//!
//! Daemons are found by their `node-PID` files in the runtime directory. Such a file stays locked until the
//! daemon and its server processes have exited, so an unlocked file is stale.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Signal, kill_process};

/// Prefix of the daemons' pid file names.
const PREFIX: &str = "node-";

/// A daemon's locked pid file, removed on drop.
#[derive(Debug)]
pub struct PidFile {
    path: PathBuf,
    _lock: File,
}

impl PidFile {
    /// Creates and locks this process's pid file in `directory`.
    pub fn put(directory: &Path) -> io::Result<Self> {
        let path = directory.join(format!("{PREFIX}{}", std::process::id()));
        loop {
            let file = OpenOptions::new()
                .create(true)
                .truncate(false)
                .write(true)
                .mode(0o600)
                .open(&path)?;
            flock(&file, FlockOperation::LockExclusive)?;
            // Another process may have removed the file as stale before it was locked.
            if fs::metadata(&path)
                .is_ok_and(|there| file.metadata().is_ok_and(|ours| there.ino() == ours.ino()))
            {
                return Ok(Self { path, _lock: file });
            }
        }
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// A daemon that has been asked to exit once it has no guests.
#[derive(Debug)]
pub struct Draining(File, rustix::process::Pid);

impl Draining {
    /// Waits until the daemon has exited.
    pub fn wait(&self) -> io::Result<()> {
        Ok(rustix::io::retry_on_intr(|| {
            flock(&self.0, FlockOperation::LockShared)
        })?)
    }
}

/// Asks all daemons with this runtime directory to refuse new programs and exit once their guests are gone.
pub fn drain(directory: &Path) -> io::Result<Vec<Draining>> {
    let mut draining = Vec::new();
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(draining),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let pid = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        let Some(pid) = pid.and_then(|pid| rustix::process::Pid::from_raw(pid.parse().ok()?)) else {
            continue;
        };
        // A pid file is empty.
        if !entry.metadata().is_ok_and(|it| it.is_file() && it.len() == 0) {
            continue;
        }

        let file = File::options().read(true).write(true).open(entry.path())?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            // Stale file of a killed daemon.
            Ok(()) => fs::remove_file(entry.path())?,
            Err(Errno::WOULDBLOCK) => match kill_process(pid, Signal::USR1) {
                // `ESRCH`: the daemon was killed, and a session that holds the lock is about to exit.
                Ok(()) | Err(Errno::SRCH) => draining.push(Draining(file, pid)),
                Err(errno) => return Err(errno.into()),
            },
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(draining)
}

/// Gives node daemons up to `time` to evacuate their guests and exit. After that, sends them `SIGTERM`
/// repeatedly until they exit. A daemon kills its remaining guests on the second `SIGTERM`.
pub fn stop_after(daemons: &[Draining], time: Duration) {
    let begun = Instant::now();
    let is_alive = |daemon: &&Draining| {
        flock(&daemon.0, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK)
    };
    while daemons.iter().any(|daemon| is_alive(&daemon)) {
        for daemon in daemons
            .iter()
            .filter(|daemon| begun.elapsed() >= time && is_alive(daemon))
        {
            let _ = kill_process(daemon.1, Signal::TERM);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
