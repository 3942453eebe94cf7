//! Prepares the files of a lost run for the next one. No request of the lost run may still be executing.

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_linux::proc::Doubt;
use afield_linux::{Pid, lease};
use rustix::fs::{Mode, OFlags};

use super::{Kind, Output};
use crate::files::{
    Action, BackupStore, Location, Status, Step, Transaction, UndoError, set_attributes, shown,
};
use crate::journal::Word;
use crate::{EffectJournal, Severity, users};

/// The time that a dying agent or deputy has to close the lost run's files.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a program's files keep it from running again.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("its list of files is unreadable: {0}")]
    List(io::Error),
    #[error("{}: {source}", shown(path))]
    File { path: PathBuf, source: io::Error },
    #[error("the agent died in the middle of a change to its files")]
    Interrupted,
    #[error("process {pid} is using {}", shown(path))]
    InUse { pid: Pid, path: PathBuf },
    #[error("another process is using {}", shown(.0))]
    HiddenUser(PathBuf),
    #[error("the file system does not tell whether another process is using {}", shown(.0))]
    NoLease(PathBuf),
    #[error("its files may be in use: {0}")]
    UnknownUsers(#[from] Doubt),
    #[error("{} is unfinished, and the job has no access to the store of saved bytes", shown(.0))]
    NoStore(PathBuf),
    #[error("its unfinished files cannot be moved away: {0}")]
    Move(UndoError),
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> Obstacle {
    move |source| Obstacle::File {
        path: path.into(),
        source,
    }
}

impl EffectJournal {
    pub(super) fn rule_out_conflict(&self, path: &Path) {
        let reason = format!("another process has changed {}", path.display());
        self.rule_out(Severity::Noticeable, &reason);
    }
}

/// Moves a lost program's unfinished or temporary files to a new directory in `store`, and returns that. If the
/// files do not allow a rerun, rules one out instead, and moves nothing.
pub fn set_aside(journal: &EffectJournal, store: Option<&Path>) -> Option<PathBuf> {
    let result = intact_outputs(journal).and_then(|outputs| match journal.is_build_step() {
        true => after_build_step(journal, &outputs, store),
        false => after_other_program(journal, &outputs, store),
    });
    result.unwrap_or_else(|obstacle| {
        journal.rule_out(Severity::Noticeable, &obstacle.to_string());
        None
    })
}

/// Returns the files that are as the program left them. Any other rules out a rerun, except for a build step's
/// output that is gone.
fn intact_outputs(journal: &EffectJournal) -> Result<Vec<Output>, Obstacle> {
    let is_exact = journal.get(Word::UnfinishedChanges) == 0;
    if !is_exact && !journal.is_build_step() {
        return Err(Obstacle::Interrupted);
    }

    let mut intact = Vec::new();
    for output in journal.outputs().map_err(Obstacle::List)? {
        let (path, left) = (output.path(), &output.status);
        let is_same = |found: &Status| {
            left.identity == found.identity
                && (left.is_same_version(found) || !is_exact && output.writers > 0)
        };

        match Status::at(path).map_err(failed(path))? {
            _ if output.kind == Kind::Removed => {
                journal.rule_out(
                    Severity::Noticeable,
                    &format!("it has removed {}", path.display()),
                );
            }
            None if journal.is_build_step() => {}
            // A further link is another process's way to keep the file.
            Some(status) if is_same(&status) && (status.links == 1 || journal.is_build_step()) => {
                intact.push(Output { status, ..output });
            }
            _ => journal.rule_out_conflict(path),
        }
    }
    Ok(intact)
}

fn after_build_step(
    journal: &EffectJournal,
    outputs: &[Output],
    store: Option<&Path>,
) -> Result<Option<PathBuf>, Obstacle> {
    // A closed file may be incomplete too: a dying node closes it, or the step has yet to edit it.
    let is_repeatable = journal.is_repeatable();
    for output in outputs {
        if output.kind == Kind::InPlace && (is_repeatable || output.writers > 0) {
            let outdated = Status {
                modified: (0, 0),
                ..output.status
            };
            let file = Location::of(output.path()).and_then(|location| location.pin());
            file.and_then(|file| set_attributes(file, &outdated))
                .map_err(failed(output.path()))?;
        }
    }

    // Temporary files that stay are untidy, but no reason to fail a build.
    if let Some(store) = store.filter(|_| is_repeatable)
        && let Err(error) = save(
            outputs.iter().filter(|output| output.kind == Kind::Temporary),
            store,
        )
    {
        tracing::debug!("a lost build step's temporary files stay: {error}");
    }
    Ok(None)
}

fn after_other_program(
    journal: &EffectJournal,
    outputs: &[Output],
    store: Option<&Path>,
) -> Result<Option<PathBuf>, Obstacle> {
    let Some(first) = outputs.first().filter(|_| journal.is_repeatable()) else {
        return Ok(None);
    };

    // Guests of other jobs show as the agent, which holds their files.
    let files: Vec<_> = outputs
        .iter()
        .map(|output| (output.path(), output.status.identity))
        .collect();
    if let Some(user) = users::find(&files)?.first() {
        return Err(Obstacle::InUse {
            pid: user.pid,
            path: user.path.into(),
        });
    }

    let store = store.ok_or_else(|| Obstacle::NoStore(first.path().into()))?;
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    for output in outputs.iter().filter(|output| output.status.kind().is_file()) {
        await_unused(output.path(), deadline)?;
    }
    save(outputs.iter(), store).map_err(Obstacle::Move)
}

/// Checks for the users that `/proc` does not show.
fn await_unused(path: &Path, deadline: Instant) -> Result<(), Obstacle> {
    let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    loop {
        let is_used = match rustix::fs::open(path, flags, Mode::empty()) {
            Ok(file) => lease::has_users(file.as_fd()).ok_or_else(|| Obstacle::NoLease(path.into()))?,
            Err(rustix::io::Errno::AGAIN) => true,
            Err(errno) => return Err(failed(path)(errno.into())),
        };
        match is_used {
            false => return Ok(()),
            true if Instant::now() >= deadline => return Err(Obstacle::HiddenUser(path.into())),
            true => std::thread::sleep(Duration::from_millis(10)),
        }
    }
}

/// Moves all of `outputs` to the store, or none.
fn save<'a>(outputs: impl Iterator<Item = &'a Output>, store: &Path) -> Result<Option<PathBuf>, UndoError> {
    let removal = |output: &Output| match output.status.kind().is_dir() {
        true => Action::RemoveDirectory.at(output.path()),
        false => Action::Remove(Some(output.status)).at(output.path()),
    };
    let mut steps: Vec<Step> = outputs.map(removal).collect();
    steps.sort_by(|one, other| other.path.cmp(&one.path));

    let mut transaction = Transaction::new(Some(BackupStore::new(store.into())));
    if let Err(error) = transaction.apply(&steps) {
        // A file that cannot be put back is still in the store.
        for error in transaction.revert(None) {
            tracing::warn!("{error}");
        }
        return Err(error);
    }

    let saved = transaction
        .store
        .as_ref()
        .and_then(BackupStore::directory)
        .map(Path::to_owned);
    if let Some(Err(error)) = transaction.store.map(BackupStore::trim) {
        tracing::debug!("{} is not trimmed: {error}", store.display());
    }
    Ok(saved)
}
