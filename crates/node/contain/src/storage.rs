//! The directory on a node in which one home's contained jobs have their temporary files.
//!
//! | path | contents |
//! |---|---|
//! | `jobs/NAME/` | a job's `TMPDIR`. Its init holds an `flock` on it. |
//! | `kept/NAME/` | the files that a job has left in `/dev/shm` or `TMPDIR` |
//!
//! Several sessions share it. A process that creates or claims a job's directory holds an `flock` on `jobs`.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_linux::{Pid, clone, process};

/// Where the sandbox has the directory.
pub const PATH: &str = "/.afield/roots/storage";
pub(crate) const KEPT: &str = "kept";
const JOBS: &str = "jobs";
const TEMPORARY: &str = "tmp";
const KEPT_TIME: Duration = Duration::from_secs(24 * 3600);

/// Creates the directory for `home` outside the sandbox, and returns its path.
pub fn create(home: &str) -> io::Result<PathBuf> {
    // `/tmp` is often in memory, and a home directory on a file server.
    let chosen = std::env::var_os("TMPDIR")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    let user = rustix::process::geteuid().as_raw();
    let private = chosen
        .unwrap_or("/var/tmp".into())
        .join(format!("afield-jobs-{user}"));

    DirBuilder::new().recursive(true).mode(0o700).create(&private)?;
    let found = fs::symlink_metadata(&private)?;
    if !found.is_dir() || found.uid() != user || found.mode() & 0o077 != 0 {
        return Err(io::Error::other(format!(
            "{} is not a private directory of this user",
            private.display()
        )));
    }

    // The guests of a node that runs as root have other IDs.
    let directory = private.join(home);
    fs::create_dir_all(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o777))?;
    Ok(directory)
}

/// Creates a job's directory. It is removed some time after the returned file is closed.
pub(crate) fn add_job() -> io::Result<(PathBuf, File)> {
    let jobs = Path::new(PATH).join(JOBS);
    fs::create_dir_all(&jobs)?;
    let _creating = lock(&jobs)?;

    let path = jobs.join(format!("{:016x}", random()));
    fs::create_dir(&path)?;
    let owner = lock(&path)?;

    // The job may lock the directory that it sees.
    let inner = path.join(TEMPORARY);
    fs::create_dir(&inner)?;
    fs::set_permissions(&inner, Permissions::from_mode(0o1777))?;
    Ok((inner, owner))
}

/// Moves `entries` of a job's `TMPDIR` into `kept/{name}`. Only the mount of its open directory `job` shows both.
pub(crate) fn keep(job: &File, entries: &[OsString], name: &str) -> io::Result<()> {
    let target = Path::new("../..").join(KEPT).join(name);
    rustix::fs::mkdirat(job, &target, 0o755.into())?;
    for entry in entries {
        rustix::fs::renameat(job, Path::new(TEMPORARY).join(entry), job, target.join(entry))?;
    }
    Ok(())
}

/// Forks have the same state in every generator that their parent has used.
pub(crate) fn random() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    fastrand::Rng::with_seed((now.tv_sec as u64) << 32 ^ now.tv_nsec as u64).u64(..)
}

fn lock(path: &Path) -> io::Result<File> {
    let directory = File::open(path)?;
    directory.lock()?;
    Ok(directory)
}

/// Removes ended jobs' files in the background. The sandbox's init has one.
#[derive(Debug, Default)]
pub struct Sweeper {
    process: Option<Pid>,
    is_due: bool,
}

impl Sweeper {
    /// Records that init has reaped a child, which may have been the init of a job.
    pub fn handle_exit(&mut self, child: Pid) {
        self.is_due |= self.process.take_if(|process| *process == child).is_none();
    }

    /// Starts a sweep if one is due. If no process can be created, it stays due.
    pub fn poll(&mut self) {
        if !self.is_due || self.process.is_some() {
            return;
        }

        match clone::fork_with(0, libc::SIGCHLD, None) {
            Ok(Pid::NONE) => {
                afield_guests::sys::process::close_all_but(Vec::new());
                let results = [sweep(JOBS, is_abandoned), sweep(KEPT, has_expired)];
                process::exit(results.iter().any(Result::is_err).into())
            }
            Ok(process) => {
                *self = Self {
                    process: Some(process),
                    is_due: false,
                }
            }
            Err(_) => {}
        }
    }
}

/// A directory that cannot be removed does not keep the others, and is tried again by the next sweep.
fn sweep(name: &str, is_removable: fn(&Path) -> io::Result<bool>) -> io::Result<()> {
    let mut result = Ok(());
    for entry in fs::read_dir(Path::new(PATH).join(name))? {
        let path = entry?.path();
        match is_removable(&path).and_then(|removes| {
            if removes {
                fs::remove_dir_all(&path)
            } else {
                Ok(())
            }
        }) {
            Err(error) if error.kind() != ErrorKind::NotFound => result = Err(error),
            _ => {}
        }
    }
    result
}

fn is_abandoned(job: &Path) -> io::Result<bool> {
    let _claiming = lock(&Path::new(PATH).join(JOBS))?;
    match File::open(job)?.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn has_expired(kept: &Path) -> io::Result<bool> {
    Ok(fs::metadata(kept)?
        .modified()?
        .elapsed()
        .is_ok_and(|age| age > KEPT_TIME))
}
