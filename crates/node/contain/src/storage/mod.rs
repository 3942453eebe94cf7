//! The directory on a node in which one home's contained jobs have their temporary files.
//!
//! | path | contents |
//! |---|---|
//! | `jobs/MACHINE.BOOT.DEVICE.NAME/` | a job's `TMPDIR`. Its init holds an `flock` on it. |
//! | `kept/NAME/` | a *copy*: the files that a job has left in `/dev/shm` or `TMPDIR` |
//! | `kept/confined-DIGEST/NAME/` | the same for confined jobs, which see only the directory for their own rights |
//! | `projects/MACHINE.DIGEST.NUMBER/tmp/` | the `TMPDIR` of a project, which outlasts its containers as a cache |
//! | `sizes/NAME` | a symbolic link whose text has a copy's bytes and inodes |
//!
//! Several sessions share it. A process that creates or claims a job's directory holds an `flock` on `jobs`, and one that evicts
//! copies holds one on the whole directory.
//!
//! On a network file system, such a lock shows only on one client's mount. A job's directory is therefore removed only through
//! the same mount, or by the same machine after a reboot. Machines must differ in their host name or machine ID.

pub(crate) mod caches;
mod copies;
pub(crate) mod job;
pub mod location;

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use afield_content_cache::space::Amount;
use afield_content_cache::tree::{self, entries};
use afield_link::origin::OURS;
use afield_linux::own_files::{self, HOME_DIGITS, has_hex_name};
use afield_linux::{Pid, clone, process};

use self::caches::PROJECTS;
use self::copies::KEPT_TIME;

/// Where the sandbox has the directory.
pub const PATH: &str = "/.afield/roots/storage";
const JOBS: &str = "jobs";

const LOCK_TIME_MAX: Duration = Duration::from_mins(1);
const LOCK_INTERVAL: Duration = Duration::from_millis(1);

/// Must be called before a sandbox is forked, in which this machine's name and files are home's.
pub fn identify_machine() {
    LazyLock::force(&OURS);
}

/// Evicts files of `homes`, which share a file system, until its reserve is free. Returns whether they had any to evict.
///
/// The projects' `TMPDIR`s go before the copies, which are likelier to be results.
pub fn restore_reserve(homes: &[Storage]) -> io::Result<bool> {
    let (caches, copies) = (caches::restore_reserve(homes), copies::restore_reserve(homes));
    Ok(caches? | copies?)
}

/// One home's directory.
#[derive(Debug)]
pub struct Storage(pub PathBuf);

impl Storage {
    /// Lists those of all homes in a [`location`], in the order in which they may be locked.
    pub fn all_in(directory: &Path) -> io::Result<Vec<Self>> {
        let mut paths = entries(directory)?;
        paths.retain(|path| has_hex_name(path, "", HOME_DIGITS) || path.ends_with("embedded"));
        paths.sort();
        Ok(paths.into_iter().map(Self).collect())
    }

    /// Removes ended jobs' directories, and the copies and caches that are too old or too many. One that cannot be removed does not
    /// keep the others.
    pub fn sweep(&self) -> io::Result<()> {
        let mut result = Ok(());
        for job in entries(&self.0.join(JOBS))? {
            let removed = existing(self.is_abandoned(&job)).and_then(|is_abandoned| match is_abandoned {
                Some(true) => tree::remove(&job).map(drop),
                _ => Ok(()),
            });
            result = result.and(removed);
        }
        result.and(self.trim()).and(self.trim_caches())
    }

    pub fn measure_jobs(&self) -> io::Result<Amount> {
        let jobs = entries(&self.0.join(JOBS))?;
        jobs.iter()
            .try_fold(Amount::ZERO, |sum, job| Ok(sum.plus(tree::measure(job)?)))
    }

    /// Removes everything but the directories of jobs that may be running.
    pub fn remove(&self) -> io::Result<()> {
        self.sweep()?;
        self.remove_slots(|_| true)?;
        remove_if_empty(&self.0.join(PROJECTS))?;
        self.remove_copies()?;
        self.0
            .join(JOBS)
            .ancestors()
            .take(3)
            .try_for_each(remove_if_empty)
    }

    fn device(&self) -> io::Result<String> {
        Ok(fs::metadata(&self.0)?.dev().to_string())
    }

    fn new_job_path(&self) -> io::Result<PathBuf> {
        let name = format!(
            "{}.{}.{}.{:016x}",
            OURS.machine,
            OURS.boot,
            self.device()?,
            random()
        );
        Ok(self.0.join(JOBS).join(name))
    }

    fn is_abandoned(&self, job: &Path) -> io::Result<bool> {
        let is_ours = match Vec::from_iter(name_of(job).split('.'))[..] {
            [_, boot, device, _] if boot == OURS.boot => device == self.device()?,
            [machine, _, _, _] => machine == OURS.machine,
            // Release 0.5 does not name the machine.
            _ => has_hex_name(job, "", 16) && is_older(job, KEPT_TIME),
        };
        if !is_ours {
            return Ok(false);
        }

        let _claiming = lock(&self.0.join(JOBS))?;
        try_lock(&File::open(job)?)
    }
}

/// Forks have the same state in every generator that their parent has used.
pub(crate) fn random() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    fastrand::Rng::with_seed((now.tv_sec as u64) << 32 ^ now.tv_nsec as u64).u64(..)
}

fn try_lock(directory: &File) -> io::Result<bool> {
    match directory.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn lock(path: &Path) -> io::Result<File> {
    lock_within(path, LOCK_TIME_MAX)?.ok_or_else(|| {
        io::Error::new(
            ErrorKind::TimedOut,
            "another session has locked the node's temporary files",
        )
    })
}

/// Opens and locks a file, unless another process keeps it locked for all of `limit`.
pub(crate) fn lock_within(path: &Path, limit: Duration) -> io::Result<Option<File>> {
    let (file, deadline) = (File::open(path)?, Instant::now() + limit);
    while !try_lock(&file)? {
        if Instant::now() >= deadline {
            return Ok(None);
        }
        std::thread::sleep(LOCK_INTERVAL);
    }
    Ok(Some(file))
}

fn name_of(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}

fn is_older(path: &Path, limit: Duration) -> bool {
    let modified = fs::symlink_metadata(path).and_then(|status| status.modified());
    modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > limit))
}

/// Returns `None` if another process has removed the file.
pub(crate) fn existing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn remove_if_empty(directory: &Path) -> io::Result<()> {
    own_files::remove_if_empty(directory).map(drop)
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
                afield_linux::process::close_all_but(Vec::new());
                process::exit(Storage(PATH.into()).sweep().is_err().into())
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
