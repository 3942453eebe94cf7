//! Decides what a restore does to files, without changing any.
//!
//! An undo log, if there is one, gives the steps back to the checkpoint. The open and mapped files are then
//! compared, as those steps would leave them, with their saved state.
//!
//! A longer file is cut back if it was open only for writing at its end. The restore is refused if a file that was open
//! for writing is shorter, except a log with `O_APPEND`, if one has changed despite a record lock, or if a directory
//! that was being listed has been replaced. It fails if a file other than standard output or error is missing. Any
//! other change causes a warning.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

use afield_home_sys::interrupt::Flag;
use afield_home_sys::object::record_lock;
use afield_link::wire::Inherited;
use afield_linux::{Errno, Pid};
use afield_rerun::files::{Action, ChangeLog, Coverage, LogDirectory, Piece, Plan, Status, Step, UndoError};
use afield_rerun::users;
use afield_text::counted;

use super::Options;
use super::files::{Writers, write_copy};
use crate::error::{Context, Error, item};
use crate::locks::LockKind;
use crate::record::{digest, tail_digest};
use crate::state::{Kind, SavedFile, State, Target, as_path, reads, shown, writes};
use crate::{Checkpoint, tree};

const REMEDY: &str = "`afield restore --keep-files` continues with the files as they are";

/// The `l_pid` of a lock that belongs to an open file. A holder in another pid namespace has 0, and one on another machine is negative.
const OPEN_FILE_LOCK: i32 = -1;

/// How the saved processes use a file.
#[derive(Clone, Default)]
struct Usage {
    /// Open only for writing, without `O_APPEND`, at its end: whatever follows will be overwritten.
    is_sequential: bool,
    writes_in_place: bool,
    is_partly_read: bool,
    has_record_lock: bool,
    /// The highest standard stream that it is.
    stream: Option<u32>,
    /// Set if a deputy holds it. Old checkpoints have no other identity.
    inode: Option<u64>,
}

fn usages(state: &State) -> Result<Vec<Usage>, Error> {
    let mut usages = vec![Usage::default(); state.files.len()];
    for process in &state.processes {
        for (number, target) in &process.descriptors {
            let (file, flags, offset, description) = match *target {
                Target::File { file, flags, offset } => (file, flags, offset, None),
                Target::Description(index) => {
                    let open = item(&state.descriptions, index)?;
                    let Kind::File { file, offset } = open.kind else {
                        continue;
                    };
                    (file, open.flags, offset, Some((index, open)))
                }
                Target::Portable(Inherited::Path {
                    ref path,
                    flags,
                    offset,
                }) => match state.files.iter().position(|saved| saved.path == *path) {
                    Some(file) => (file, flags, offset, None),
                    None => continue,
                },
                _ => continue,
            };

            let (saved, usage) = (item(&state.files, file)?, &mut usages[file]);
            let is_in_place = writes(flags) && flags & libc::O_APPEND as u32 == 0;
            usage.is_sequential |= is_in_place && !reads(flags) && offset as u64 >= saved.size;
            usage.writes_in_place |= is_in_place;
            usage.is_partly_read |= offset != 0;
            usage.has_record_lock |= process.locks.iter().any(|(locked, _)| locked == number);
            if let Some((index, open)) = description {
                usage.has_record_lock |= open.locks.iter().any(|lock| lock.kind != LockKind::Flock);
                usage.stream = usage.stream.max(state.standard_stream(index, 2));
                usage.inode = Some(open.identity.1);
            }
        }
    }
    Ok(usages)
}

/// A restore's planned changes to files, and its warnings about them.
#[derive(Default)]
pub(super) struct Changes {
    pub steps: Vec<Step>,
    pub notices: Vec<String>,
    pub writers: Writers,
    /// The undo logs that the restore makes obsolete.
    pub logs: Vec<ChangeLog>,
}

struct Survey<'a> {
    checkpoint: &'a Checkpoint,
    options: &'a Options,
    plan: Plan,
    /// Whether the plan undoes all of the job's changes, so that any other is another process's.
    is_complete: bool,
    /// Reasons to refuse, which `--keep-files` overrides.
    objections: Vec<String>,
    changes: Changes,
}

impl Changes {
    /// Call before entering a pid namespace, which hides the other processes that use the files.
    pub fn find(checkpoint: &Checkpoint, options: &Options) -> Result<Self, Error> {
        let (state, usages) = (&checkpoint.state, usages(&checkpoint.state)?);
        let mut survey = Survey {
            checkpoint,
            options,
            plan: Plan::default(),
            is_complete: false,
            objections: Vec::new(),
            changes: Self::default(),
        };
        survey.find_shared_outputs(&usages);
        survey.read_logs(&usages)?;

        for (index, (saved, usage)) in state.files.iter().zip(&usages).enumerate() {
            survey.compare(index, saved, usage)?;
        }
        for process in &state.processes {
            let what = format!("working directory {}", shown(&process.directory));
            let found = survey.plan.outcome(as_path(&process.directory)).context(&what)?;
            found.ok_or(rustix::io::Errno::NOENT).context(what)?;
        }
        survey.check_users();
        survey.check_writers();

        let Survey {
            mut changes,
            objections,
            ..
        } = survey;
        if !objections.is_empty() && !options.keep_files {
            changes.notices.iter().for_each(|text| super::notify(text));
            return Err(Error::Refused(format!("{}; {REMEDY}", objections.join("; "))));
        }
        changes.notices.extend(objections);
        Ok(changes)
    }
}

/// Returns whether others may print to this file too: afield itself, or a calling script.
fn takes_messages(saved: &SavedFile, usage: &Usage) -> bool {
    usage.stream == Some(2) || usage.stream == Some(1) && saved.sharer.is_some()
}

/// Returns the `l_pid` of another process's record lock on a file, if it has one. That is a pid only if it is positive.
fn lock_holder(path: &Path) -> io::Result<Option<i32>> {
    let file = match File::open(path) {
        // An earlier step gives the file this name.
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => return Ok(None),
        // A job may have made its own file unreadable.
        Err(error) if error.raw_os_error() == Some(libc::EACCES) => return Ok(None),
        file => file?,
    };

    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    match record_lock(&Flag::default(), file.as_fd(), libc::F_GETLK, &mut lock) {
        Ok(_) => Ok((lock.l_type != libc::F_UNLCK as i16).then_some(lock.l_pid)),
        // The file system has no locks.
        Err(Errno::ENOLCK | Errno::EOPNOTSUPP | Errno::ENOSYS) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

impl Survey<'_> {
    /// Finds the output files that belong to a calling script or a batch system rather than to the job.
    fn find_shared_outputs(&mut self, usages: &[Usage]) {
        let own: Vec<_> = tree::outputs(Pid::current()).collect();
        let files = self.checkpoint.state.files.iter().zip(usages).enumerate();
        let outputs: Vec<_> = files.filter(|(_, (_, usage))| usage.stream > Some(0)).collect();
        let own_size = |saved: &SavedFile| match rustix::fs::stat(as_path(&saved.path)) {
            Ok(found) if own.contains(&(found.st_dev, found.st_ino)) => Some(found.st_size as u64),
            _ => None,
        };
        // A repeated `> data` alone is more likely a mistake.
        let is_requeued = outputs
            .iter()
            .any(|(_, (saved, usage))| usage.stream == Some(2) && own_size(saved).is_some());

        for (index, (saved, usage)) in outputs {
            let is_emptied = own_size(saved).is_some_and(|size| size < saved.size);
            let is_log = match self.options.resumption {
                // The sharer may be a wrapper such as `time`, so standard output alone counts as data.
                Some(_) => usage.stream == Some(2) && saved.sharer.is_some(),
                None => {
                    saved.sharer.is_some_and(tree::is_alive)
                        || own_size(saved).is_some() && takes_messages(saved, usage)
                        || is_emptied && (is_requeued || !usage.writes_in_place)
                }
            };
            if is_log {
                self.changes.writers.logs.push(index);
            }
            if is_log && is_emptied {
                let (name, size) = (shown(&saved.path), counted(saved.size, "byte", "bytes"));
                self.changes.notices.push(format!(
                    "{name} has lost the {size} written before the checkpoint"
                ));
            }
        }
    }

    fn read_logs(&mut self, usages: &[Usage]) -> Result<(), Error> {
        let (state, directory) = (&self.checkpoint.state, LogDirectory::beside(&self.options.file));
        let opened = directory.open(state.taken_us).and_then(|logs| {
            let worst = logs.iter().try_fold(Coverage::Complete, |worst, log| {
                log.coverage().map(|own| own.max(worst))
            })?;
            Ok((logs, worst))
        });
        let coverage;
        (self.changes.logs, coverage) = opened.unwrap_or_else(|error| {
            self.objections.push(format!(
                "its undo log {} is unusable: {error}",
                directory.path().display()
            ));
            Default::default()
        });

        if self.changes.logs.is_empty() && state.has_log && !self.options.keep_files {
            self.changes.notices.push(format!(
                "its undo log {} is missing or used up, so its changes to files may happen twice",
                directory.path().display()
            ));
        }
        if self.changes.logs.is_empty() || self.options.keep_files {
            return Ok(());
        }

        let logs = &self.changes.writers.logs;
        let untouched: Vec<_> = logs
            .iter()
            .map(|index| as_path(&state.files[*index].path))
            .collect();
        let messages = state
            .files
            .iter()
            .zip(usages)
            .filter(|(saved, usage)| takes_messages(saved, usage));
        let messages: Vec<_> = messages
            .map(|(saved, _)| as_path(&saved.path))
            .chain(untouched.clone())
            .collect();

        let refuse = |why: &dyn std::fmt::Display| Err(Error::Refused(format!("{why}; {REMEDY}")));
        let mut warn = |why| {
            self.changes
                .notices
                .push(format!("{why}, so not all of its changes to files can be undone"))
        };
        match (coverage, Plan::for_checkpoint(&self.changes.logs, &messages)) {
            (Coverage::Broken, _) => return refuse(&"its undo log was full or could not be written"),
            (Coverage::Unflushed, _) => warn("home went down while the job ran"),
            // The other process may have been one of the job's.
            (Coverage::Partial, plan @ (Ok(_) | Err(UndoError::Conflict(_)))) => {
                warn("the job has run at home");
                self.plan = plan.unwrap_or_default();
            }
            (_, Ok(plan)) => (self.plan, self.is_complete) = (plan, true),
            (_, Err(error)) => return refuse(&error),
        }

        self.changes.steps = std::mem::take(&mut self.plan.steps);
        self.changes.steps.retain(|step| {
            !matches!(step.action, Action::Rewrite { .. }) || !untouched.contains(&&*step.path)
        });
        Ok(())
    }

    fn compare(&mut self, index: usize, saved: &SavedFile, usage: &Usage) -> Result<(), Error> {
        let (path, name) = (as_path(&saved.path), shown(&saved.path));
        let is_directory = saved.mode & libc::S_IFMT == libc::S_IFDIR;
        let is_embedded = saved.is_unlinked || saved.copy.is_some() && !saved.is_written;
        let is_virtual = path.starts_with("/proc") || path.starts_with("/sys");
        if is_embedded
            || is_virtual
            || !saved.is_regular() && !is_directory
            || self.changes.writers.logs.contains(&index)
        {
            return Ok(());
        }

        let Some((found, readable)) = self.plan.outcome(path).context(&name)? else {
            let is_still_open = self.options.resumption.is_some() && usage.inode.is_some();
            return match saved.copy {
                Some(_) => self.recreate(saved),
                None if is_still_open || usage.stream > Some(0) => Ok(()),
                None => Err(rustix::io::Errno::NOENT).context(name),
            };
        };
        let is_same = match saved.identity {
            Some(identity) => Some(identity.matches(&found.identity)),
            None => usage.inode.map(|inode| inode == found.identity.inode),
        };

        let is_touched =
            (found.size, (found.modified.0, found.modified.1.into())) != (saved.size, saved.modified);
        let is_replaced = is_same == Some(false);
        let changed = format!(
            "{name} has been {} since the checkpoint",
            if is_replaced { "replaced" } else { "modified" }
        );
        let current = readable.as_deref().unwrap_or(path);

        if let Some(expected) = &saved.digest {
            if readable
                .as_ref()
                .map_or(Ok(is_touched), |path| {
                    digest(path).map(|found| found != *expected)
                })
                .context(&name)?
            {
                return Err(Error::Refused(format!(
                    "{name}, which it has mapped, has changed since the checkpoint; put the former version back"
                )));
            }
        } else if is_directory {
            match (usage.is_partly_read, is_replaced) {
                // A position means nothing in another directory, even one with the same names.
                (true, true) => self.objections.push(format!("{changed}, and was being listed")),
                (true, false) if is_touched => self.changes.notices.push(changed),
                (false, true) => self.changes.notices.push(changed),
                _ => {}
            }
        } else if saved.is_shared_memory() && is_replaced {
            self.objections.push(changed);
        } else if saved.is_shared_memory() && !self.options.keep_files {
            let (status, pieces) = (
                Status {
                    size: saved.size,
                    ..found
                },
                self.stored_copy(saved)?,
            );
            self.changes.steps.push(
                Action::Rewrite {
                    found,
                    status,
                    pieces,
                }
                .at(path),
            );
        } else if !is_touched {
            self.changes.notices.extend(is_replaced.then_some(changed));
        } else if self.is_complete && takes_messages(saved, usage) {
            self.changes.writers.continued.push(index);
            if self.plan.shared.iter().any(|shared| shared == path) {
                self.changes
                    .notices
                    .push(format!("{name} also holds other output, and is not cut back"));
            }
        } else if self.is_complete && (readable.is_none() || usage.is_sequential) {
            self.objections.push(UndoError::Conflict(path.into()).to_string());
        } else if usage.has_record_lock {
            // A database trusts its cache while it holds the lock.
            self.objections.push(format!("{changed}, although it was locked"));
        } else if saved.is_written {
            self.compare_output(saved, usage, found, current, is_same, changed);
        } else {
            self.changes.notices.push(changed);
        }
        Ok(())
    }

    /// Deals with a file that is open for writing, and has changed in a way that no log explains.
    fn compare_output(
        &mut self,
        saved: &SavedFile,
        usage: &Usage,
        found: Status,
        current: &Path,
        is_same: Option<bool>,
        changed: String,
    ) {
        let (name, size) = (shown(&saved.path), saved.size);
        let has_tail = saved
            .tail
            .as_ref()
            .map(|tail| tail_digest(current, size).as_ref() == Some(tail));
        // An empty tail matches any file.
        let is_continuation = has_tail == Some(true) && is_same.unwrap_or(size > 0);
        let has_grown = found.size > size;

        // Appending damages nothing, and a log may have been rotated.
        let findings = match usage.writes_in_place || saved.is_mapped {
            true => &mut self.objections,
            false => &mut self.changes.notices,
        };

        if found.size < size {
            findings.push(format!(
                "{name} had {} at the checkpoint, but has only {}",
                counted(size, "byte", "bytes"),
                found.size
            ));
        } else if has_tail == Some(false) {
            findings.push(format!(
                "{name} no longer has the contents that it had at the checkpoint"
            ));
        } else if has_grown && saved.is_appended && !is_continuation {
            findings.push(changed);
        } else if has_grown && usage.is_sequential && !self.options.keep_files {
            let status = Status {
                size,
                modified: (saved.modified.0, saved.modified.1 as u32),
                ..found
            };
            self.changes.steps.push(
                Action::Rewrite {
                    found,
                    status,
                    pieces: Vec::new(),
                }
                .at(current),
            );
        } else if has_grown {
            self.changes.notices.push(format!(
                "{name} has grown from {size} to {} since the checkpoint; it is not cut back, because others may have written them",
 counted(found.size, "byte", "bytes")
            ));
        } else {
            self.changes.notices.push(changed);
        }
    }

    fn stored_copy(&self, saved: &SavedFile) -> Result<Vec<Piece>, Error> {
        let memory = rustix::fs::memfd_create("afield-copy", rustix::fs::MemfdFlags::CLOEXEC)
            .context("memfd_create")?;
        write_copy(
            self.checkpoint,
            saved,
            &mut File::options(),
            &crate::record::proc_path(&memory),
        )?;

        let length = Status::of(&memory).context("memfd")?.size;
        Ok(vec![Piece {
            source: Arc::new(memory.into()),
            start: 0,
            length,
            offset: 0,
        }])
    }

    /// Recreates a missing file of which the checkpoint has a copy, and its directories.
    fn recreate(&mut self, saved: &SavedFile) -> Result<(), Error> {
        let path = as_path(&saved.path);
        let status = |mode| Status {
            mode,
            owner: (
                rustix::process::geteuid().as_raw(),
                rustix::process::getegid().as_raw(),
            ),
            size: saved.size,
            modified: (saved.modified.0, saved.modified.1 as u32),
            ..Status::default()
        };

        let mut steps = vec![
            Action::create(
                status(libc::S_IFREG | saved.mode & 0o777),
                self.stored_copy(saved)?,
            )
            .at(path),
        ];
        for directory in path.ancestors().skip(1) {
            if self
                .plan
                .outcome(directory)
                .context(directory.display())?
                .is_none()
                && self.changes.steps.iter().all(|step| step.path != directory)
            {
                steps.push(Action::create(status(libc::S_IFDIR | 0o700), Vec::new()).at(directory));
            }
        }
        self.changes.steps.extend(steps.into_iter().rev());
        Ok(())
    }

    /// Objects to removing a file that another process has open for writing, whose output would be lost. Keeps the
    /// directories in which others are working.
    fn check_writers(&mut self) {
        let removed = self
            .changes
            .steps
            .iter()
            .filter_map(|Step { path, action }| match action {
                Action::Remove(Some(found)) => Some((&**path, found.identity)),
                Action::RemoveDirectory => Some((&**path, Status::at(path).ok()??.identity)),
                _ => None,
            });

        let (mut reported, mut kept) = (HashSet::new(), HashSet::new());
        let users = match users::find(&removed.collect::<Vec<_>>()) {
            Ok(users) => users,
            Err(doubt) => {
                return self
                    .objections
                    .push(format!("its new files may be in use: {doubt}"));
            }
        };
        for user in users {
            let (pid, name) = (user.pid, shown(user.path.as_os_str().as_encoded_bytes()));
            // The agent and the deputies may not have closed the job's files yet.
            if user.writes && !user.is_afield && reported.insert(user.path) {
                self.objections
                    .push(format!("process {pid} has {name} open for writing"));
            } else if user.is_inside && kept.insert(user.path.to_owned()) {
                self.changes
                    .notices
                    .push(format!("{name} stays, because process {pid} is working in it"));
            }
        }

        self.changes
            .steps
            .retain(|step| !matches!(step.action, Action::RemoveDirectory) || !kept.contains(&step.path));
    }

    /// Objects to changing files under a running process.
    fn check_users(&mut self) {
        let processes = self.checkpoint.state.processes.iter();
        let original = processes
            .filter(|_| self.options.resumption.is_none())
            .find_map(|process| tree::find((process.pid, process.start_time)));
        if original.is_some() {
            self.changes.logs.clear();
        }

        for Step { path, action } in &self.changes.steps {
            let name = shown(path.as_os_str().as_encoded_bytes());
            if let Some(pid) = original {
                return self.objections.push(format!(
                    "the original process {pid} is still running and writes to {name}"
                ));
            }
            if let Action::Rewrite { found, .. } | Action::Remove(Some(found)) = action
                && found.kind().is_file()
            {
                self.objections.extend(match lock_holder(path) {
                    Ok(None) => None,
                    Ok(Some(pid @ 1..)) => Some(format!("process {pid} has locked {name}")),
                    // A job that resumes still has its open files, and so their locks.
                    Ok(Some(OPEN_FILE_LOCK)) if self.options.resumption.is_some() => None,
                    Ok(Some(_)) => Some(format!("another process has locked {name}")),
                    Err(error) => Some(format!("another process may have locked {name}: {error}")),
                });
            }
        }
    }
}
