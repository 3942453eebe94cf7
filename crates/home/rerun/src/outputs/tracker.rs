//! Keeps the list of a program's files while it runs. A failure never fails the guest's operation, but rules out a
//! rerun.

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use afield_sync::{Mutex, rank};

use super::{Kind, Output};
use crate::files::{FileIdentity, Status, moved};
use crate::journal::Word;
use crate::{EffectJournal, Severity};

/// Follows the changes to files of one run of a program and its descendants, on any node.
#[derive(Debug)]
pub struct Tracker {
    journal: Arc<EffectJournal>,
    /// The number of reruns before this run.
    attempt: u64,
    state: Mutex<State, rank::OutputTracker>,
}

#[derive(Debug, Default)]
struct State {
    files: HashMap<FileIdentity, Tracked>,
    /// The slots of the entries of [`Kind::Removed`].
    removed: HashMap<PathBuf, u64>,
    free_slots: Vec<u64>,
    slot_count: u64,
    /// Whether the run is lost, so that it is home that closes its files.
    is_lost: bool,
}

#[derive(Debug)]
struct Tracked {
    output: Output,
    slot: u64,
    /// The number of unfinished changes to the file.
    changes: u32,
}

/// The locked list. Its methods record changes that have happened.
pub(super) struct List<'a> {
    pub journal: &'a EffectJournal,
    state: &'a mut State,
}

/// An unfinished change. If the agent dies before it drops this, the deputy knows that the list is not exact.
pub(super) struct Unfinished<'a>(Option<&'a EffectJournal>);

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if let Some(journal) = self.0 {
            journal.word(Word::UnfinishedChanges).fetch_sub(1, SeqCst);
        }
    }
}

/// An unfinished change to the contents or attributes of a file. Dropping it records the resulting state.
pub(super) struct Changing<'a, F: AsFd> {
    tracker: &'a Tracker,
    file: F,
    /// Whether the file is in the list, or has no name.
    pub is_own: bool,
    _unfinished: Unfinished<'a>,
}

impl<F: AsFd> Drop for Changing<'_, F> {
    fn drop(&mut self) {
        self.tracker.update(|list| {
            let status = Status::of(&self.file)?;
            list.modify(status.identity, |file| {
                (file.output.status, file.changes) = (status, file.changes.saturating_sub(1));
            })
        });
    }
}

impl Tracker {
    /// Creates the tracker for the run that is about to start.
    pub fn new(journal: EffectJournal) -> Self {
        Self {
            attempt: journal.reruns(),
            journal: Arc::new(journal),
            state: Mutex::default(),
        }
    }

    pub fn journal(&self) -> &Arc<EffectJournal> {
        &self.journal
    }

    /// Call before home closes the files of a lost run. The program has not finished those.
    pub fn note_loss(&self) {
        self.state.lock().is_lost = true;
    }

    /// Returns whether the list can still matter. A build step's does even if it cannot run again, because its
    /// unfinished outputs must not look up to date.
    pub(super) fn is_active(&self) -> bool {
        let journal = &self.journal;
        journal.reruns() == self.attempt
            && journal.is_automatic()
            && (journal.is_build_step() || journal.is_repeatable())
    }

    /// Runs `step` on the list, unless that no longer matters.
    pub(super) fn update<T>(&self, step: impl FnOnce(&mut List<'_>) -> io::Result<T>) -> Option<T> {
        let (journal, state) = (&*self.journal, &mut *self.state.lock());
        let result = self.is_active().then(|| step(&mut List { journal, state }))?;

        let fail = |error: &io::Error| {
            journal.rule_out(
                Severity::Noticeable,
                &format!("its files cannot be listed: {error}"),
            );
        };
        result.inspect_err(fail).ok()
    }

    /// Announces a change. Drop the result once the list reflects it.
    pub(super) fn begin(&self) -> Unfinished<'_> {
        let journal = self.is_active().then_some(&*self.journal);
        journal.inspect(|journal| _ = journal.word(Word::UnfinishedChanges).fetch_add(1, SeqCst));
        Unfinished(journal)
    }

    /// Announces a change to the contents or attributes of `file`, and checks that it is as the program left it.
    pub(super) fn changing<F: AsFd>(&self, file: F) -> Changing<'_, F> {
        let unfinished = self.begin();
        let is_own = self.update(|list| {
            let status = Status::of(&file)?;
            let Some(known) = list.state.files.get_mut(&status.identity) else {
                return Ok(status.links == 0);
            };

            known.changes += 1;
            if known.changes == 1 && !known.output.status.is_same_version(&status) {
                list.journal.rule_out_conflict(known.output.path());
            }
            Ok(true)
        });

        Changing {
            tracker: self,
            file,
            is_own: is_own != Some(false),
            _unfinished: unfinished,
        }
    }
}

impl List<'_> {
    /// Rules out a rerun, because the program has done `action` to `path`.
    pub fn rule_out(&self, action: &str, path: &Path) -> io::Result<()> {
        let reason = format!("it has {action} {}", path.display());
        self.journal.rule_out(Severity::Noticeable, &reason);
        Ok(())
    }

    /// Returns the entry of a file that the program has created or truncated.
    pub fn get(&self, file: FileIdentity) -> Option<&Output> {
        self.state.files.get(&file).map(|file| &file.output)
    }

    /// Returns whether the program has written the metadata of a Rust crate.
    pub fn has_crate_metadata(&self) -> bool {
        let mut paths = self.state.files.values().map(|file| file.output.path());
        paths.any(|path| path.extension().is_some_and(|extension| extension == "rmeta"))
    }

    /// Adds an entry for a file that the program has created, truncated or removed.
    pub fn insert(&mut self, output: Output) -> io::Result<()> {
        self.refill(output.path())?;
        // Inode numbers are reused.
        self.forget(output.status.identity)?;

        let slot = self.state.free_slots.pop().unwrap_or(self.state.slot_count);
        self.state.slot_count = self.state.slot_count.max(slot + 1);
        self.journal.put_output(slot, Some(&output))?;

        if output.kind == Kind::Removed {
            self.state.removed.insert(output.path.into(), slot);
        } else {
            let (identity, changes) = (output.status.identity, 0);
            self.state.files.insert(
                identity,
                Tracked {
                    output,
                    slot,
                    changes,
                },
            );
        }
        Ok(())
    }

    /// Drops the entry of a file that has lost its name.
    pub fn forget(&mut self, file: FileIdentity) -> io::Result<()> {
        let slot = self.state.files.remove(&file).map(|file| file.slot);
        self.free(slot)
    }

    /// Records that the program has put a file of its own at `path`.
    fn refill(&mut self, path: &Path) -> io::Result<()> {
        let slot = self.state.removed.remove(path);
        self.free(slot)
    }

    fn free(&mut self, slot: Option<u64>) -> io::Result<()> {
        self.state.free_slots.extend(slot);
        slot.map_or(Ok(()), |slot| self.journal.put_output(slot, None))
    }

    fn modify(&mut self, file: FileIdentity, change: impl FnOnce(&mut Tracked)) -> io::Result<()> {
        // The file may have been removed while it was open.
        self.state.files.get_mut(&file).map_or(Ok(()), |file| {
            change(file);
            self.journal.put_output(file.slot, Some(&file.output))
        })
    }

    /// Records that the program has renamed its own file or directory.
    pub fn rename(&mut self, from: &Path, to: &Path, kind: Kind) -> io::Result<()> {
        for file in self.state.files.values_mut() {
            if let Some(path) = moved(file.output.path(), from, to) {
                (file.output.path, file.output.kind) = (path.into(), kind);
                self.journal.put_output(file.slot, Some(&file.output))?;
            }
        }
        self.refill(to)
    }

    /// Records that the program has opened its own file for writing again.
    pub fn reopen(&mut self, file: FileIdentity) -> io::Result<()> {
        self.modify(file, |Tracked { output, .. }| {
            output.writers += 1;
            if output.kind == Kind::Published {
                output.kind = Kind::InPlace;
            }
        })
    }

    /// Records that a handle for writing has been closed.
    pub fn close(&mut self, file: FileIdentity) -> io::Result<()> {
        if self.state.is_lost {
            return Ok(());
        }

        // A finished file is a result, on which others may act.
        if let Some(output) = self.get(file).filter(|output| output.writers == 1)
            && !self.journal.is_build_step()
        {
            self.rule_out("written", output.path())?;
        }
        self.modify(file, |file| {
            file.output.writers = file.output.writers.saturating_sub(1)
        })
    }
}
