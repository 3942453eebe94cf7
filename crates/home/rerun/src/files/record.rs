//! Logs how to undo each change that a guest makes to home's files. If the guest's node is lost, the changes
//! are undone before the program restarts.

use std::collections::{HashMap, HashSet};
use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use afield_export::chain::{Attribute, Entry, File, Handle, Intent, Layer, NewFile, Next, Result};
use afield_home_sys::thread::lock;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;

use super::{Change, Identity, Status, append, check_space, is_used_early};
use crate::journal::Word;
use crate::{Journal, Severity};

/// Writes an undo log of a program's changes to home's files, so that the program can be restarted if its
/// node is lost. The log covers all of the program's processes, on any node, until the next restart.
#[derive(Debug)]
pub struct Recorder {
    journal: Arc<Journal>,
    /// The program's restart count when this undo-log writer was created. The writer stops logging once the
    /// count changes.
    attempt: u64,
    /// The files that the program may change without further undo-log entries. Locked during each change, so
    /// that changes are logged in order.
    owned: Mutex<Owned>,
}

/// The files that a program has created, truncated or hard-linked. They determine whether a further change
/// needs an undo-log entry, and whether it can be undone.
#[derive(Debug, Default)]
struct Owned {
    /// The directory entries that the program has created.
    names: HashSet<PathBuf>,
    /// The files that the program has created or truncated, each with its number of handles that are open for
    /// writing.
    contents: HashMap<Identity, u32>,
    /// The existing files that the program has hard-linked. Modifying one rules out an automatic restart,
    /// because the undo log restores files by path and these files have several paths.
    linked: HashSet<Identity>,
}

impl Recorder {
    /// Creates a writer for the undo log in `journal`. Each start or restart of the program needs a new
    /// writer.
    pub fn new(journal: Journal) -> Self {
        Self {
            attempt: journal.reruns(),
            journal: Arc::new(journal),
            owned: Mutex::default(),
        }
    }

    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
    }

    fn is_recording(&self) -> bool {
        self.journal.is_reversible() && self.journal.reruns() == self.attempt
    }

    fn rule_out(&self, action: &str, path: &Path) {
        self.journal.rule_out(
            Severity::Noticeable,
            &format!("it has {action} {}", path.display()),
        );
    }

    /// Rules out an automatic restart if a step in writing the undo log has failed. Returns the step's value,
    /// or `None` on error. The guest's file operation proceeds either way.
    fn check<T, E: Into<io::Error>>(&self, result: std::result::Result<T, E>) -> Option<T> {
        let reason = |error: E| format!("its changes to files cannot be undone: {}", error.into());
        result
            .map_err(|error| self.journal.rule_out(Severity::Noticeable, &reason(error)))
            .ok()
    }

    fn log(&self, change: &Change) {
        self.check(append(&self.journal, change, &mut io::empty()));
    }

    /// Appends `change` to the program's undo log, together with the current contents of `file`, so that a
    /// rollback can restore them.
    fn save(&self, next: Next<'_>, file: &File, status: Status, change: &Change) -> io::Result<()> {
        check_space(self.journal.get(Word::LogLength).saturating_add(status.size))?;
        match status.kind() {
            FileType::RegularFile if status.size > 0 => {
                let open = next
                    .open(file, OFlags::NOATIME)
                    .or_else(|_| next.open(file, OFlags::RDONLY))?;
                append(
                    &self.journal,
                    change,
                    &mut std::fs::File::from(open.as_fd().try_clone_to_owned()?),
                )
            }
            FileType::RegularFile | FileType::Directory => append(&self.journal, change, &mut io::empty()),
            FileType::Symlink => append(&self.journal, change, &mut next.read_link(file)?.as_bytes()),
            _ => Err(io::Error::other("it has removed a special file")),
        }
    }

    /// Runs `change`, which writes undo-log entries and modifies a file. If `change` fails, removes those
    /// entries from the log.
    fn transaction<T>(&self, change: impl FnOnce(&mut Owned) -> Result<T>) -> Result<T> {
        let mut owned = lock(&self.owned);
        let length = self.journal.get(Word::LogLength);
        change(&mut owned).inspect_err(|_| self.journal.set(Word::LogLength, length))
    }

    fn path(&self, next: Next<'_>, entry: &Entry<'_>) -> PathBuf {
        self.check(next.entry_path(entry)).unwrap_or_default()
    }

    /// Runs `create`, which adds the directory entry `entry`, and records the addition in the undo log.
    fn add<T>(&self, next: Next<'_>, entry: &Entry<'_>, create: impl FnOnce() -> Result<T>) -> Result<T> {
        self.transaction(|owned| {
            // If the agent died before withdrawing the log entry, the existing file would be removed.
            match next.stat_entry(entry) {
                Err(Errno::NOENT) => {}
                Err(errno) => return Err(errno),
                Ok(_) => return Err(Errno::EXIST),
            }
            let path = self.path(next, entry);
            self.log(&Change::Created(path.clone().into()));
            let created = create()?;
            if let Some(stat) = self.check(next.stat_entry(entry)) {
                self.log(&Change::Owned(Status::of(stat).identity));
            }
            owned.names.insert(path);
            Ok(created)
        })
    }

    /// Logs how to recreate a directory entry that is about to be removed or replaced.
    fn save_entry(&self, next: Next<'_>, owned: &Owned, entry: &Entry<'_>, path: &Path) {
        if let Ok(file) = next.lookup(entry)
            && let Some(status) = self.check(next.stat(&file)).map(Status::of)
            // Undoing a rename needs the directory that the file came from.
            && (status.kind() == FileType::Directory || !owned.names.contains(path))
        {
            self.check(self.save(next, &file, status, &Change::Removed(path.into(), status)));
        }
    }

    /// Runs `open`, which opens an existing file for writing, and records that in the undo log.
    fn rewrite<T>(
        &self,
        next: Next<'_>,
        file: &File,
        flags: OFlags,
        open: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        self.transaction(|owned| {
            let status = Status::of(next.stat(file)?);
            self.log(&Change::Owned(status.identity));
            if owned.contents.contains_key(&status.identity) {
                return open();
            }
            let path = self.check(next.path(file)).unwrap_or_default();
            let is_setting = path.starts_with("/proc") || path.starts_with("/sys");
            if flags.contains(OFlags::APPEND) {
                self.rule_out("appended to", &path);
            } else if is_setting
                || owned.linked.contains(&status.identity)
                || status.size > 0 && !flags.contains(OFlags::TRUNC)
            {
                self.rule_out("modified", &path);
            } else {
                self.check(self.save(next, file, status, &Change::Truncated(path.into(), status)));
            }
            open()
        })
    }

    /// Wraps a file that was opened for writing, so that its attributes are added to the undo log when it is
    /// closed. A rollback uses them to detect later changes by other processes.
    fn track(self: Arc<Self>, file: &File, handle: Box<dyn Handle>) -> Box<dyn Handle> {
        let Some(stat) = self.check(Next::HOST.stat(file)) else {
            return handle;
        };
        *lock(&self.owned)
            .contents
            .entry(Status::of(stat).identity)
            .or_default() += 1;
        Box::new(Written {
            handle,
            file: Arc::clone(file),
            recorder: self,
        })
    }
}

/// A file that a restartable program has open for writing. Its attributes are added to the program's undo log
/// when it is closed.
#[derive(Debug)]
struct Written {
    handle: Box<dyn Handle>,
    file: File,
    recorder: Arc<Recorder>,
}

impl AsFd for Written {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.handle.as_fd()
    }
}

impl Handle for Written {}

impl Drop for Written {
    fn drop(&mut self) {
        let mut owned = lock(&self.recorder.owned);
        if self.recorder.is_recording()
            && let Ok(status) = Next::HOST.stat(&self.file).map(Status::of)
            && let Some(writers) = owned.contents.get_mut(&status.identity)
        {
            *writers = writers.saturating_sub(1);
            if *writers == 0 {
                self.recorder.log(&Change::Closed(status));
            }
        }
    }
}

/// The file-system layer that logs how to undo guests' changes to home's files. It sits below all other
/// layers. `F` maps a guest's pid to its undo-log writer, or to `None` if the guest's changes are not logged.
pub struct RecordingLayer<F>(pub F);

impl<F> fmt::Debug for RecordingLayer<F> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RecordingLayer")
    }
}

impl<F: Fn(u32) -> Option<Arc<Recorder>>> RecordingLayer<F> {
    fn recorder(&self, next: Next<'_>) -> Option<Arc<Recorder>> {
        self.0(next.pid()).filter(|recorder| recorder.is_recording())
    }

    /// Marks the requesting program as unsafe to rerun after a node failure, unless that program created
    /// `file`.
    ///
    /// Call for attribute changes that cannot be undone. Files that the program created are exempt because
    /// they are deleted before a rerun.
    fn require_new(&self, next: Next<'_>, file: &File) {
        if let Some(recorder) = self.recorder(next)
            && let Some(path) = recorder.check(next.path(file))
            && !lock(&recorder.owned).names.contains(&path)
        {
            recorder.rule_out("changed the attributes of", &path);
        }
    }
}

impl<F: Fn(u32) -> Option<Arc<Recorder>> + Send + Sync> Layer for RecordingLayer<F> {
    fn open(&self, next: Next<'_>, file: &File, flags: OFlags) -> Result<Box<dyn Handle>> {
        if Intent::of_open(flags) == Intent::Change
            && let Some(recorder) = self.recorder(next)
        {
            let handle = recorder.rewrite(next, file, flags, || next.open(file, flags))?;
            return Ok(recorder.track(file, handle));
        }
        next.open(file, flags)
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let Some(recorder) = self.recorder(next) else {
            return next.create(entry, flags, mode);
        };
        if flags.contains(OFlags::APPEND) {
            // Other programs are likely to append to the same file.
            recorder.rule_out("appended to", &recorder.path(next, entry));
        }
        let (file, handle) = recorder.add(next, entry, || next.create(entry, flags, mode))?;
        let handle = recorder.track(&file, handle);
        Ok((file, handle))
    }

    fn create_unnamed(
        &self,
        next: Next<'_>,
        directory: &File,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let (file, mut handle) = next.create_unnamed(directory, flags, mode)?;
        if let Some(recorder) = self.recorder(next) {
            handle = recorder.track(&file, handle);
        }
        Ok((file, handle))
    }

    fn make(&self, next: Next<'_>, entry: &Entry<'_>, new: NewFile<'_>) -> Result<()> {
        match self.recorder(next) {
            Some(recorder) => recorder.add(next, entry, || next.make(entry, new)),
            None => next.make(entry, new),
        }
    }

    fn link(&self, next: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        match self.recorder(next) {
            Some(recorder) => {
                let identity = Status::of(next.stat(file)?).identity;
                recorder.add(next, entry, || next.link(file, entry))?;
                lock(&recorder.owned).linked.insert(identity);
                Ok(())
            }
            None => next.link(file, entry),
        }
    }

    fn remove(&self, next: Next<'_>, entry: &Entry<'_>, flags: AtFlags) -> Result<()> {
        let Some(recorder) = self.recorder(next) else {
            return next.remove(entry, flags);
        };
        recorder.transaction(|owned| {
            let path = recorder.path(next, entry);
            // rustc unlinks the old file just before it renames the new one, which readers could notice.
            let has_replacement = || {
                owned
                    .names
                    .iter()
                    .any(|name| name.extension() == path.extension())
            };
            if recorder.attempt > 0
                && is_used_early(&path)
                && !owned.names.contains(&path)
                && has_replacement()
            {
                return Err(Errno::BUSY);
            }
            recorder.save_entry(next, owned, entry, &path);
            next.remove(entry, flags)?;
            owned.names.remove(&path);
            Ok(())
        })
    }

    fn rename(&self, next: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        let Some(recorder) = self.recorder(next) else {
            return next.rename(from, to, flags);
        };
        recorder.transaction(|owned| {
            let (source, target) = (recorder.path(next, from), recorder.path(next, to));
            let status = Status::of(next.stat_entry(from)?);
            // Renaming a file to one of its own names does nothing.
            if next
                .stat_entry(to)
                .is_ok_and(|stat| Status::of(stat).identity == status.identity)
            {
                return next.rename(from, to, flags);
            }
            if flags.contains(RenameFlags::EXCHANGE) {
                recorder.rule_out("exchanged", &target);
            } else if flags.is_empty() {
                recorder.save_entry(next, owned, to, &target);
            }
            recorder.log(&Change::Renamed {
                from: source.clone().into(),
                to: target.clone().into(),
                file: status.identity,
            });
            next.rename(from, to, flags)?;
            match owned.names.remove(&source) {
                true => owned.names.insert(target),
                false => owned.names.remove(&target),
            };
            if status.kind() == FileType::Directory {
                owned.names.retain(|name| !name.starts_with(&source));
            }
            Ok(())
        })
    }

    fn set_attribute(&self, next: Next<'_>, file: &File, attribute: Attribute<'_>) -> Result<()> {
        let set = || next.set_attribute(file, attribute);
        match (self.recorder(next), attribute) {
            (None, _) => set(),
            (Some(recorder), Attribute::Size(_)) => recorder.rewrite(next, file, OFlags::TRUNC, set),
            (Some(_), Attribute::Owner(..)) => {
                self.require_new(next, file);
                set()
            }
            (Some(recorder), Attribute::Mode(_) | Attribute::Times(_)) => recorder.transaction(|owned| {
                let status = Status::of(next.stat(file)?);
                let path = recorder.check(next.path(file)).unwrap_or_default();
                if owned.linked.contains(&status.identity) && !owned.contents.contains_key(&status.identity) {
                    recorder.rule_out("modified", &path);
                }
                recorder.log(&Change::Owned(status.identity));
                recorder.log(&Change::Touched(path.into(), status));
                set()
            }),
        }
    }

    fn set_xattr(
        &self,
        next: Next<'_>,
        file: &File,
        name: &CStr,
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        self.require_new(next, file);
        next.set_xattr(file, name, value, flags)
    }

    fn remove_xattr(&self, next: Next<'_>, file: &File, name: &CStr) -> Result<()> {
        self.require_new(next, file);
        next.remove_xattr(file, name)
    }
}
