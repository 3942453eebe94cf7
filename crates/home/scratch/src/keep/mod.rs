//! `afield changes --keep`: applies changes to home, either all of them or none.
//!
//! | module | purpose |
//! |---|---|
//! | `check` | turns the selected changes into a plan, and finds obstacles without writing |
//! | `times` | makes build tools notice kept edits |
//! | `plan` | the stored plan and its phases |
//! | `swap` | adds, replaces and removes names, reversibly |
//! | `update` | modifies files in place, reversibly |
//!
//! Nothing is deleted, at home or in the store, before all changes are durable. A failure is undone by the
//! same code that recovers from a crash.
//!
//! When root keeps changes, new files in root's directories belong to root, and those in the user's to the user. A
//! directory that has gained entries at home is never removed, and `chattr` flags are not applied.

mod check;
pub(crate) mod plan;
mod swap;
mod times;
mod update;

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode};
use rustix::io::Errno;

use crate::files::{self, Item};
use crate::journal::{FileId, Record, Snapshot, StoredPath};
use crate::selection::{self, check_selection};
use crate::writers::Writers;
use crate::{At, Change, Error, ScratchStore, store};
use check::Checked;
use plan::{Phase, Plan};

/// Number of files above which syncing their whole file system is cheaper than syncing each.
const SYNCED_FILES_MAX: usize = 256;

/// Losing a race need not mean a conflict: two layers may both add a directory.
const ATTEMPTS_MAX: u32 = 4;

/// The options of [`ScratchStore::keep`].
#[derive(Debug, Default)]
pub struct KeepOptions {
    /// Overwrites conflicting changes at home.
    pub force: bool,
    /// Stops after the checks.
    pub dry_run: bool,
    /// The user's working directory, in which to look for newer build results. With `None`, all
    /// modification times are preserved.
    pub project: Option<PathBuf>,
}

/// The result of [`ScratchStore::keep`].
#[derive(Debug)]
pub struct Kept {
    pub changes: Vec<Change>,
    /// Edited files that were given the current time, because home has newer files.
    pub touched: Vec<PathBuf>,
    /// Changed files that keep their time although home has newer files.
    pub older: Vec<PathBuf>,
}

/// A former version of a file that could not be put back, because its path has changed again.
#[derive(Debug)]
pub struct FormerVersion {
    pub path: PathBuf,
    pub saved_as: PathBuf,
}

/// The result of [`ScratchStore::recover`].
#[derive(Debug)]
pub enum Recovery {
    Completed,
    Undone(Vec<FormerVersion>),
}

impl ScratchStore {
    /// Applies the changes at or below `paths` and those that they depend on, and removes them from the
    /// store. An empty list selects all.
    pub fn keep(self, paths: &[PathBuf], options: &KeepOptions) -> Result<Kept, Error> {
        self.check_not_interrupted()?;

        for _ in 1..ATTEMPTS_MAX {
            match self.try_keep(paths, options) {
                Err(Error::Undone(cause, saved)) if matches!(*cause, Error::Raced(_)) && saved.is_empty() => {
                }
                result => return result,
            }
        }
        self.try_keep(paths, options)
    }

    /// Completes an interrupted `--keep` of the store at `path` if it had applied everything, and otherwise
    /// undoes it.
    pub fn recover(path: &Path) -> Result<Option<Recovery>, Error> {
        if Phase::of(path)?.is_none() {
            return Ok(None);
        }
        Self::open(path, true)?.map_or(Ok(None), |store| store.resolve())
    }

    /// Fails if a `--keep` has begun and not ended.
    pub fn check_not_interrupted(&self) -> Result<(), Error> {
        Phase::check_none(&self.path)
    }

    fn try_keep(&self, paths: &[PathBuf], options: &KeepOptions) -> Result<Kept, Error> {
        let survey = self.survey()?;
        let paths = &selection::resolve_links(self, &survey.changes, paths);
        // A path at which home already has the jobs' version is no mistake.
        let is_stored = |path: &PathBuf| {
            self.journal().is_hidden(path) || survey.stored.iter().any(|(stored, _)| stored == path)
        };
        let unknown: Vec<PathBuf> = paths.iter().filter(|path| !is_stored(path)).cloned().collect();
        check_selection(&survey.changes, &unknown)?;

        let total = survey.changes.len();
        let mut kept = Kept {
            changes: selection::to_keep(self, survey.changes, paths)?,
            touched: Vec::new(),
            older: Vec::new(),
        };
        self.check_conflicts(&mut kept.changes, paths, options.force)?;
        if let Some(project) = &options.project {
            self.adjust_times(&mut kept, project)?;
        }

        let mut checked = Checked::new(self, &kept.changes, &survey.equal)?;
        if options.dry_run {
            return Ok(kept);
        }

        let finished = kept.changes.iter().map(|change| StoredPath(change.path.clone()));
        checked.plan.partial = (kept.changes.len() < total).then(|| finished.collect());
        let unfinished = |error| Error::Unfinished(Box::new(error));
        match self.apply(&mut checked, options.force) {
            Ok(()) => self.finish(&checked.plan).map_err(unfinished)?,
            Err(cause) => match self.resolve().map_err(unfinished)? {
                Some(Recovery::Completed) => {}
                Some(Recovery::Undone(saved)) => return Err(Error::Undone(Box::new(cause), saved)),
                None => return Err(Error::Undone(Box::new(cause), Vec::new())),
            },
        }

        for (path, stat) in &survey.directory_times {
            // Only its owner may set the times of a directory such as `/tmp`.
            if (paths.is_empty() || paths.iter().any(|selected| path.starts_with(selected)))
                && let Err(errno) = self
                    .home
                    .get(path)
                    .and_then(|home| files::set_times(home.fd, stat))
            {
                tracing::debug!(?path, "cannot set a directory's times: {errno}");
            }
        }
        Ok(kept)
    }

    fn apply(&self, checked: &mut Checked<'_>, force: bool) -> Result<(), Error> {
        self.release_reserve()?;
        checked.plan.save(self)?;
        // Renaming or linking a file changes its ctime, which must not be a conflict after an undo.
        for &id in &checked.originals {
            if !self.journal().touched.contains_key(&id) {
                self.record(Record::Touch { id, rewrite: false }).at(&self.path)?;
            }
        }
        self.journal_file.sync_data().at(&self.path)?;

        swap::stage(self, checked)?;
        let plan = &checked.plan;
        for update in &plan.updates {
            update.back_up(self).at(&update.original)?;
        }
        plan.save_staged(self)?;
        Phase::Preparing.advance(self, Phase::Applying)?;

        for swap in &plan.swaps {
            swap.apply(self, plan)?;
        }

        let writers = (!force).then(Writers::default);
        for swap in &plan.swaps {
            swap.verify(self, plan, writers.as_ref())?;
        }
        for update in &plan.updates {
            update.apply(self, writers.as_ref())?;
        }

        self.sync_home(plan.paths())?;
        Phase::Applying.advance(self, Phase::Applied)
    }

    /// Completes or undoes the stored plan, if there is one.
    fn resolve(&self) -> Result<Option<Recovery>, Error> {
        let Some(phase) = Phase::of(&self.path)? else {
            return Ok(None);
        };

        let plan = Plan::load(self, phase)?;
        if phase == Phase::Applied {
            self.finish(&plan)?;
            return Ok(Some(Recovery::Completed));
        }

        let mut saved = Vec::new();
        if phase == Phase::Applying {
            for update in plan.updates.iter().rev() {
                saved.extend(update.undo(self, &plan).at(&update.original)?);
            }
            let writers = Writers::default();
            for swap in plan.swaps.iter().rev() {
                swap.undo(self, &plan, &writers, &mut saved).at(&swap.path)?;
            }
            self.sync_home(plan.paths())?;
            phase.advance(self, Phase::Preparing)?;
        }

        self.clean_up(&plan, &plan.modes_before)?;
        self.accept_new_identities(&plan)?;
        Phase::Preparing.end(self)?;
        Ok(Some(Recovery::Undone(saved)))
    }

    /// Prevents conflicts after an undo on overlayfs, where a file's first change gives it a new birth time.
    fn accept_new_identities(&self, plan: &Plan) -> Result<(), Error> {
        let swapped = plan.swaps.iter().filter_map(|swap| Some((&swap.path, swap.old?)));
        let updated = plan.updates.iter().map(|update| (&update.original, update.old));
        for (path, old) in swapped.chain(updated).filter(|(_, old)| !old.is_directory()) {
            let now = self
                .home
                .find(path)
                .at(path)?
                .map(|file| Snapshot::of(&file.stat));
            if let Some(now) = now.filter(|now| old.is_intact(now)) {
                self.accept(&old, now).at(&self.path)?;
            }
        }
        Ok(())
    }

    /// Deletes home's former files, and the applied changes from the store.
    fn finish(&self, plan: &Plan) -> Result<(), Error> {
        for update in plan
            .updates
            .iter()
            .filter(|update| plan.partial.is_some() && update.old.links > 1)
        {
            update.accept(self).at(&update.original)?;
        }
        self.clean_up(plan, &plan.modes_after)?;
        let Some(finished) = &plan.partial else {
            return store::clear(&self.path);
        };

        self.prune(&finished.iter().map(|path| path.0.clone()).collect::<Vec<_>>())?;
        Phase::Applied.end(self)
    }

    fn clean_up(&self, plan: &Plan, modes: &[(StoredPath, u16)]) -> Result<(), Error> {
        let directory = |path: &Path| {
            self.home
                .find(path)
                .at(path)
                .map(|file| file.filter(Item::is_directory))
        };
        for path in plan.anchors() {
            if let Some(anchor) = directory(path)? {
                anchor.remove_tree(&plan.work_name()).at(path)?;
            }
        }

        for update in &plan.updates {
            update.remove_backup(self).at(&self.path)?;
        }

        for (StoredPath(path), mode) in modes {
            if let Some(open) = directory(path)?.filter(|item| item.stat.stx_mode == mode | 0o700) {
                rustix::fs::chmod(files::proc_path(&open.fd), Mode::from_raw_mode((*mode).into()))
                    .at(path)?;
            }
        }
        Ok(())
    }

    /// Makes home's files at `paths` and their directory entries durable.
    fn sync_home<'a>(&self, paths: impl Iterator<Item = &'a PathBuf>) -> Result<(), Error> {
        let paths: HashSet<&Path> = paths.flat_map(|path| path.ancestors().take(2)).collect();
        let mut devices = HashSet::new();
        for path in &paths {
            if let Some(file) = self.home.find(path).at(path)?
                && matches!(file.file_type(), FileType::RegularFile | FileType::Directory)
            {
                let open = match files::reader(&file.fd) {
                    // Only a readable file can be synced.
                    Err(Errno::ACCESS | Errno::PERM | Errno::NOENT) => continue,
                    open => open.at(path)?,
                };
                let result = match paths.len() {
                    ..=SYNCED_FILES_MAX => rustix::fs::fsync(open),
                    _ if devices.insert(FileId::of(&file.stat).device) => rustix::fs::syncfs(open),
                    _ => Ok(()),
                };
                // Some file systems cannot sync a directory.
                if result != Err(Errno::INVAL) {
                    result.at(path)?;
                }
            }
        }
        Ok(())
    }
}
