//! Records a job's appends and reads since its last periodic checkpoint, which matter when it resumes.
//!
//! The agent keeps a *resume file* for each such job, so that the job can resume even if the agent dies. It holds
//! lines of JSON: the schedule, then the length of each file that the job has opened for appending.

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

/// The logs of this agent's jobs, by the pid of each job's first process. The file services of all sessions
/// write to them.
static LOGS: Mutex<BTreeMap<u32, Weak<EffectLog>>> = Mutex::new(BTreeMap::new());

/// When a file was opened for appending, in microseconds since the Unix epoch, with its path and length.
type Append = (u64, Vec<u8>, u64);

/// A job's appends and reads since the checkpoint from which it resumes.
#[derive(Debug, Default)]
pub struct Effects {
    /// The files that the job has opened for appending, each with its earlier length.
    pub(crate) appended: Vec<(Vec<u8>, u64)>,
    /// Whether the job may have read from the pipe or socket that is its standard input.
    pub(crate) has_read_input: bool,
}

/// The contents of a job's resume file.
#[derive(Debug)]
pub struct ResumeFile {
    pub schedule: Schedule,
    appends: Vec<Append>,
}

impl ResumeFile {
    /// Reads and removes a resume file.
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

    /// Returns the effects that followed the checkpoint taken at `taken_us`.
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

/// Writes a job's resume file.
#[derive(Debug)]
pub struct EffectLog {
    path: PathBuf,
    pub schedule: Schedule,
    state: Mutex<LogState>,
}

#[derive(Debug, Default)]
struct LogState {
    /// The resume file, once the job has a checkpoint.
    file: Option<File>,
    appends: Vec<Append>,
    /// The paths recorded since the job was last stopped for a checkpoint.
    recent: HashSet<Vec<u8>>,
}

impl EffectLog {
    /// Starts recording for process `pid` and its descendants, until the log is dropped or replaced.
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

    /// Begins a new interval. Call while the job is stopped for a checkpoint.
    pub fn mark(&self) {
        lock(&self.state).recent.clear();
    }

    /// Replaces the resume file, once the checkpoint taken at `taken_us` is on disk.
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

    /// Cleans up after a job that has ended. If the resume file is gone already, the job has lost its node
    /// without resuming, and its checkpoint stays for the user.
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

/// A layer of the file service that enters files in a job's [`EffectLog`] when it opens them for appending.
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
    /// Returns `None` if the kernel does not report reads from pipes.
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

    /// Returns whether no process has read from the pipe since the watch began.
    pub fn is_unread(&self) -> bool {
        rustix::io::ioctl_fionread(&self.0) == Ok(0)
    }
}
