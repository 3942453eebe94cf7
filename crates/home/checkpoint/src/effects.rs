//! Tracks a job's file appends and input reads since its last periodic checkpoint. If the job resumes from
//! that checkpoint, the appends must be undone, and input read from a pipe is lost.
//!
//! Home's daemon keeps a *resume file* for each such job, so that the job can resume even if the daemon dies.
//! The file holds lines of JSON: the checkpoint schedule, then the length of each file that the job has
//! opened for appending.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};

use afield_export::chain::{self, Entry, Handle, Layer, Next};
use afield_home_sys::thread::lock;
use afield_proto::checkpoint::{Schedule, now_us};
use rustix::fs::{Mode, OFlags, inotify};

use crate::tree;

/// Maximum number of appended files that are recorded for one job between two checkpoints.
const APPENDED_MAX: usize = 1 << 16;

/// The logs of file appends, one for each job with periodic checkpoints. The key is the pid of the job's
/// first process. The map is global because home has one file server per node, and all of them write to these
/// logs.
static LOGS: Mutex<BTreeMap<u32, Weak<EffectLog>>> = Mutex::new(BTreeMap::new());

/// A record of a job opening a file for appending: the time in microseconds since the Unix epoch, the file's
/// path, and its length at that time.
type Append = (u64, Vec<u8>, u64);

/// A job's file appends and reads of standard input since its last checkpoint. If the job resumes from that
/// checkpoint, the appends must be undone, and input read from a pipe is lost.
#[derive(Debug, Default)]
pub struct Effects {
    /// The files that the job has opened for appending since its last checkpoint. Each entry holds the path,
    /// and the file's length at the first such open.
    pub(crate) appended: Vec<(Vec<u8>, u64)>,
    /// Whether the job may have read from the pipe or socket that is its standard input.
    pub(crate) has_read_input: bool,
}

/// The contents of the file that lets a job resume from a checkpoint even if home's daemon dies. It holds the
/// checkpoint schedule, and lists the files that the job opened for appending.
#[derive(Debug)]
pub struct ResumeFile {
    pub schedule: Schedule,
    appends: Vec<Append>,
}

impl ResumeFile {
    /// Reads and deletes the file at `path`. Home's daemon wrote it so that a job can resume from a
    /// checkpoint after a failure.
    pub fn take(path: &Path) -> io::Result<Self> {
        let text = fs::read_to_string(path)?;
        fs::remove_file(path)?;
        let mut lines = text.lines();
        Ok(Self {
            schedule: serde_json::from_str(lines.next().unwrap_or_default())?,
            // The agent may have died within the last line, before the job got the file.
            appends: lines.flat_map(serde_json::from_str).collect(),
        })
    }

    /// Returns a job's side effects since the checkpoint taken at `taken_us`. Each file opened for appending
    /// is listed with its length at the first such open. `has_read_input` says whether the job may also have
    /// consumed standard input.
    pub fn effects(&self, taken_us: u64, has_read_input: bool) -> Effects {
        let mut seen = HashSet::new();
        let first = self
            .appends
            .iter()
            .filter(|(time, path, _)| *time >= taken_us && seen.insert(path.clone()));
        Effects {
            appended: first.map(|(_, path, length)| (path.clone(), *length)).collect(),
            has_read_input,
        }
    }
}

/// An on-disk log of a job's checkpoint schedule and of the files that the job has appended to. With this
/// log, the job can resume from its last checkpoint even if home's daemon dies.
#[derive(Debug)]
pub struct EffectLog {
    path: PathBuf,
    pub schedule: Schedule,
    state: Mutex<LogState>,
}

#[derive(Debug, Default)]
struct LogState {
    /// The on-disk copy of the job's checkpoint schedule and of `appends`. It lets the job resume from a
    /// checkpoint even if home's daemon dies. `None` until the job's first checkpoint.
    file: Option<File>,
    appends: Vec<Append>,
    /// The files opened for appending since the job last stopped for a checkpoint. Only the first such open
    /// of each file is logged.
    recent: HashSet<Vec<u8>>,
}

impl EffectLog {
    /// Starts logging the files that process `pid` and its descendants open for appending, so that a restore
    /// can truncate them again. Logging ends when the result is dropped or another log begins for `pid`.
    pub fn begin(pid: u32, path: PathBuf, schedule: Schedule) -> Arc<Self> {
        let log = Arc::new(Self {
            path,
            schedule,
            state: Mutex::default(),
        });
        let mut logs = lock(&LOGS);
        logs.retain(|_, log| log.strong_count() > 0);
        logs.insert(pid, Arc::downgrade(&log));
        log
    }

    /// Starts a new checkpoint interval in the log of the job's file appends. Call while the job is stopped
    /// for a checkpoint.
    ///
    /// The log records a file's length at its first `O_APPEND` open in each interval, so that a restore can
    /// truncate the file to that length.
    pub fn mark(&self) {
        lock(&self.state).recent.clear();
    }

    /// Rewrites the job's on-disk log of file appends, dropping entries older than `taken_us`. Call once the
    /// checkpoint taken at that time is on disk. A job that resumes from that checkpoint needs to undo only
    /// later appends.
    pub fn publish(&self, taken_us: u64) -> io::Result<()> {
        let (mut state, temporary) = (lock(&self.state), self.path.with_extension("new"));
        state.appends.retain(|(time, ..)| *time >= taken_us);
        let file = File::create(&temporary)?;
        write_line(&file, &self.schedule)?;
        state
            .appends
            .iter()
            .try_for_each(|append| write_line(&file, append))?;
        fs::rename(temporary, &self.path)?;
        state.file = Some(file);
        Ok(())
    }

    /// Deletes a finished job's periodic checkpoint, and the log used to undo the job's file appends on a
    /// restore.
    ///
    /// The checkpoint is kept if `schedule.is_kept` is set, or if the log is missing. A missing log means
    /// that the job lost its node and did not resume, so the user may still need the checkpoint.
    pub fn finish(&self) {
        if fs::remove_file(&self.path).is_ok() && !self.schedule.is_kept {
            let _ = fs::remove_file(&self.schedule.file);
        }
    }

    fn record(&self, path: Vec<u8>, length: u64) {
        let mut state = lock(&self.state);
        if state.appends.len() < APPENDED_MAX && state.recent.insert(path.clone()) {
            let append = (now_us(), path, length);
            // If the runtime directory is full, this file is not cut back.
            let _ = state.file.as_ref().map(|file| write_line(file, &append));
            state.appends.push(append);
        }
    }
}

fn write_line(mut file: &File, value: &impl serde::Serialize) -> io::Result<()> {
    file.write_all((serde_json::to_string(value)? + "\n").as_bytes())
}

/// A layer of home's file server that records a file's length in the job's [`EffectLog`] whenever the job
/// opens the file with `O_APPEND`. A restore from a checkpoint truncates the file to that length.
#[derive(Debug)]
pub struct AppendLayer;

impl AppendLayer {
    fn record(next: Next<'_>, file: &chain::File, flags: OFlags) {
        if !flags.contains(OFlags::APPEND) || lock(&LOGS).values().all(|log| log.strong_count() == 0) {
            return;
        }
        let mut lineage = std::iter::successors(Some(next.pid()), |pid| tree::parent(*pid));
        if let Some(log) = lineage.find_map(|pid| lock(&LOGS).get(&pid).and_then(Weak::upgrade))
            && let (Ok(path), Ok(status)) = (next.path(file), next.stat(file))
        {
            log.record(path.into_os_string().into_vec(), status.stx_size);
        }
    }
}

impl Layer for AppendLayer {
    fn open(&self, next: Next<'_>, file: &chain::File, flags: OFlags) -> chain::Result<Box<dyn Handle>> {
        next.open(file, flags)
            .inspect(|_| Self::record(next, file, flags))
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> chain::Result<(chain::File, Box<dyn Handle>)> {
        next.create(entry, flags, mode)
            .inspect(|(file, _)| Self::record(next, file, flags))
    }
}

/// Detects reads from a pipe, without keeping it open.
#[derive(Debug)]
pub struct ReadWatch(OwnedFd);

impl ReadWatch {
    /// Starts watching `pipe` for reads, using inotify. Returns `None` if the kernel does not report reads
    /// from pipes.
    pub(crate) fn new(pipe: &OwnedFd) -> Option<Self> {
        let instance = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK).ok()?;
        let watch = |pipe: &OwnedFd| {
            let flags = inotify::WatchFlags::ACCESS | inotify::WatchFlags::ONESHOT;
            inotify::add_watch(
                &instance,
                format!("/proc/thread-self/fd/{}", pipe.as_raw_fd()),
                flags,
            )
            .ok()
        };
        let (probe, writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).ok()?;
        watch(&probe)?;
        rustix::io::write(&writer, &[0]).ok()?;
        rustix::io::read(&probe, &mut [0]).ok()?;
        rustix::io::read(&instance, &mut [0; 256]).ok()?;
        watch(pipe)?;
        Some(Self(instance))
    }

    /// Returns true if no process has read from the monitored pipe since `self` was created.
    pub fn is_unread(&self) -> bool {
        rustix::io::ioctl_fionread(&self.0) == Ok(0)
    }
}
