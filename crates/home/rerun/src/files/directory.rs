//! The undo logs beside a checkpoint file: `FILE.undo/SEQUENCE-TIME/log`.
//!
//! A log begins while the job is stopped for the checkpoint with that time. The checkpoint reaches the disk
//! later, if at all, so undoing to a checkpoint takes its own log and all later ones.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{ChangeLog, Status};

/// The directory that holds a checkpoint file's undo logs. It need not exist.
#[derive(Debug)]
pub struct LogDirectory(PathBuf);

impl LogDirectory {
    pub fn beside(checkpoint: &Path) -> Self {
        let mut path = fs::canonicalize(checkpoint).unwrap_or_else(|_| checkpoint.into());
        path.as_mut_os_string().push(".undo");
        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns each log's sequence number, checkpoint time and directory, oldest first.
    fn list(&self) -> io::Result<Vec<(u64, u64, PathBuf)>> {
        let Some(status) = Status::at(&self.0)? else {
            return Ok(Vec::new());
        };

        // Another user's log could make a restore write anything.
        if !status.kind().is_dir()
            || status.owner.0 != rustix::process::geteuid().as_raw()
            || status.mode & 0o022 != 0
        {
            return Err(io::Error::other("it is not a private directory of this user"));
        }

        let mut logs = Vec::new();
        for entry in fs::read_dir(fs::canonicalize(&self.0)?)? {
            let entry = entry?;
            if let Some((sequence, time)) = entry.file_name().to_string_lossy().split_once('-')
                && let (Ok(sequence), Ok(time)) = (sequence.parse(), time.parse())
            {
                logs.push((sequence, time, entry.path()));
            }
        }
        logs.sort();
        Ok(logs)
    }

    /// Begins a log of the changes after the checkpoint taken at `taken_us`.
    pub fn begin(&self, taken_us: u64) -> io::Result<ChangeLog> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let sequence = self.list()?.last().map_or(0, |(last, ..)| last.saturating_add(1));
        let directory = self.0.join(format!("{sequence}-{taken_us}"));
        fs::create_dir(&directory)?;

        // A log without a header would spoil the earlier ones. `atomic_file` does not serve here: the log stays open for reading
        // and writing, and every release recognizes an unfinished one by the name `new`.
        let (temporary, path) = (directory.join("new"), directory.join("log"));
        let mut log = ChangeLog::new(Arc::new(File::create_new(&temporary)?), directory);
        log.initialize()?;
        fs::rename(temporary, path)?;
        Ok(log)
    }

    /// Opens the logs of the changes after the checkpoint taken at `taken_us`, if there are any.
    pub fn open(&self, taken_us: u64) -> io::Result<Vec<ChangeLog>> {
        let mut logs = Vec::new();
        for (.., directory) in self
            .list()?
            .into_iter()
            .skip_while(|(_, time, _)| *time != taken_us)
        {
            match File::open(directory.join("log")) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                file => logs.push(ChangeLog::new(Arc::new(file?), directory)),
            }
        }
        Ok(logs)
    }

    /// Removes the logs that precede the checkpoint taken at `taken_us`, or all of them.
    pub fn remove_before(&self, taken_us: Option<u64>) -> io::Result<()> {
        let obsolete = self
            .list()?
            .into_iter()
            .take_while(|(_, time, _)| Some(*time) != taken_us);
        // A name such as `2024-01` is no evidence.
        let is_log = |directory: &PathBuf| {
            ["log", "new"].iter().any(|name| directory.join(name).is_file())
                || directory.read_dir().is_ok_and(|mut names| names.next().is_none())
        };
        self.remove_each(obsolete.map(|(.., directory)| directory).filter(is_log))
    }

    /// Removes logs whose changes have been undone.
    pub fn remove(&self, logs: &[ChangeLog]) -> io::Result<()> {
        self.remove_each(logs.iter().map(|log| log.directory.clone()))
    }

    fn remove_each(&self, mut directories: impl Iterator<Item = PathBuf>) -> io::Result<()> {
        // A restore and the restored job's next checkpoint may both remove a log. NFS retains open files.
        let tolerate = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty | io::ErrorKind::ResourceBusy => {
                Ok(())
            }
            _ => Err(error),
        };
        directories.try_for_each(|directory| fs::remove_dir_all(directory).or_else(tolerate))?;
        fs::remove_dir(&self.0).or_else(tolerate)
    }
}
