//! Notices that the user has cleaned home's directory behind a volume.
//!
//! A clean removes or replaces the directory, or takes all that `rm -rf DIR/*` would. To be noticed, it needs something to remove,
//! so a project's volumes get their directories. A build directory also gets an empty one inside, which git does not show. Beside
//! results, that would disturb wildcards.
//!
//! Home records the time of the last clean, and each volume the time of the last that it has followed. A clean therefore reaches
//! every node, and stays pending until a job has dealt with it. `docs/internals/formats.md` has the record's format.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use afield_link::resources::Project;
use afield_link::secure::files::{self, FileError, OthersAccess};
use afield_view::volumes::{hidden_directory, project_at, project_of};
use rustix::fs::{Mode, mkdirat};
use serde::{Deserialize, Serialize};

use super::kinds::is_editor_cache;
use crate::no_follow;

/// The empty directory in a build directory.
const MARK: &str = "afield-volume";

/// cargo writes this only to a directory that it has created, and `cargo clean --target-dir` refuses one without it.
pub(super) const CACHE_TAG: &str = "CACHEDIR.TAG";
const CACHE_TAG_TEXT: &str = "Signature: 8a477f597d28d172789f06886806bc55\n";

/// The kind of files that a project keeps in a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    /// It may be the only copy of something.
    Results,
    Build,
    CargoBuild,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct Record {
    cleaned_ns: u64,
    seen: Seen,
    /// The last job's project, whose file may be missing on this branch: its levels above, inode number and birth time.
    project: Option<(u16, u64, u64)>,
    /// Some build directories can be recognized only until they are cleaned.
    purpose: Option<Purpose>,
}

/// The state of home's directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct Seen {
    /// Its inode number and birth time, if it exists.
    identity: Option<(u64, u64)>,
    is_filled: bool,
    is_marked: bool,
}

impl Seen {
    fn of(directory: &Path) -> io::Result<Self> {
        let Some(found) = hidden_directory(directory)? else {
            return Ok(Self::default());
        };
        let is_marked = directory.join(MARK).is_dir();
        Ok(Self {
            identity: Some((found.inode, found.birth_ns)),
            is_filled: is_marked || has_visible_entry(directory)?,
            is_marked,
        })
    }

    fn has_lost(self, former: Self) -> bool {
        former.identity.is_some() && self.identity != former.identity
            || former.is_filled && !self.is_filled
            || former.is_marked && !self.is_marked
    }
}

/// Editors recreate their own files at once, so those do not count.
fn has_visible_entry(directory: &Path) -> io::Result<bool> {
    let entries = match directory.read_dir() {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(false);
        }
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        if !name.as_bytes().starts_with(b".") && !is_editor_cache(name.as_ref()) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Record {
    /// Takes in the present state of `directory`.
    fn observe(&mut self, directory: &Path) -> Result<(), FileError> {
        let seen = match Seen::of(directory) {
            // The user cannot clean it either.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(()),
            seen => seen.map_err(at(directory))?,
        };
        if seen.has_lost(self.seen) {
            let now_ns = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
            self.cleaned_ns = now_ns.max(self.cleaned_ns.saturating_add(1));
        }
        // Home may have configured a build there.
        if seen != self.seen {
            self.purpose.take_if(|purpose| *purpose == Purpose::Results);
        }
        self.seen = seen;
        Ok(())
    }

    fn is_for(&self, project: Project) -> bool {
        self.project == Some((project.levels, project.inode, project.birth_ns))
    }

    fn purpose_in(&self, project: Project) -> Option<Purpose> {
        self.purpose.filter(|_| self.is_for(project))
    }
}

/// The file with a directory's record.
struct RecordFile(PathBuf);

impl RecordFile {
    fn of(directory: &Path, state: &Path) -> Self {
        let hash = blake3::hash(directory.as_os_str().as_bytes());
        Self(state.join("cleans").join(&hash.to_hex()[..32]))
    }

    /// Returns the record if it is up to date. A repeated job thus takes no lock, and writes nothing.
    fn current(&self, directory: &Path) -> Result<Option<Record>, FileError> {
        let stored = match files::read(&self.0, OthersAccess::Read) {
            Err(error) if error.is_missing() => Record::default(),
            text => self.parse(&text?)?,
        };
        let mut record = stored;
        record.observe(directory)?;
        Ok((record == stored).then_some(record))
    }

    fn change(&self, change: impl FnOnce(&mut Record) -> Result<(), FileError>) -> Result<Record, FileError> {
        files::change(&self.0, |text| {
            let mut record = self.parse(text)?;
            change(&mut record)?;
            let text = serde_json::to_string(&record).map_err(|error| at(&self.0)(error.into()))?;
            Ok((text, record))
        })
    }

    fn parse(&self, text: &str) -> Result<Record, FileError> {
        if text.is_empty() {
            return Ok(Record::default());
        }
        serde_json::from_str(text).map_err(|_| FileError::Content {
            path: self.0.clone(),
            why: "it is damaged, or from a newer afield: upgrade afield, or remove that file".to_owned(),
        })
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> FileError {
    |source| FileError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Remembers the state of home's `directory`. Returns the time of its last clean, for [`Project::cleaned_ns`].
pub fn note_directory(directory: &Path, state: &Path) -> Result<u64, FileError> {
    Ok(observed(directory, state)?.cleaned_ns)
}

fn observed(directory: &Path, state: &Path) -> Result<Record, FileError> {
    let file = RecordFile::of(directory, state);
    match file.current(directory)? {
        Some(record) => Ok(record),
        None => file.change(|record| record.observe(directory)),
    }
}

/// Remembers the state of home's `directory` after afield has changed it. If that has emptied it, the user has not.
pub fn note_own_change(directory: &Path, state: &Path) -> Result<(), FileError> {
    let change = |record: &mut Record| {
        let cleaned_ns = record.cleaned_ns;
        record.observe(directory)?;
        record.cleaned_ns = cleaned_ns;
        Ok(())
    };
    RecordFile::of(directory, state).change(change).map(drop)
}

/// Returns the project for which jobs now use the volume at `target`, with its last clean.
pub fn claim_of(target: &Path, state: &Path) -> Result<Project, FileError> {
    let record = observed(target, state)?;
    let recorded = record
        .project
        .and_then(|(levels, ..)| project_at(target, levels.into()).ok());
    let project = recorded
        .filter(|it| record.is_for(*it))
        .map_or_else(|| project_of(target), Ok);
    Ok(Project {
        cleaned_ns: record.cleaned_ns,
        ..project.map_err(at(target))?
    })
}

/// Returns whether a clean of a build directory would be noticed in any case.
pub fn is_marked(directory: &Path) -> bool {
    directory.join(MARK).is_dir()
}

/// Gives the next clean of a project's `directory` something to remove. Returns its purpose, which is slow to `recognize`.
pub fn mark_directory(
    directory: &Path,
    project: Project,
    state: &Path,
    recognize: impl FnOnce() -> Purpose,
) -> Result<Purpose, FileError> {
    let file = RecordFile::of(directory, state);
    if let Some(record) = file.current(directory)?
        && let Some(purpose) = record.purpose_in(project)
        && (record.seen.is_marked || purpose == Purpose::Results && record.seen.identity.is_some())
    {
        return Ok(purpose);
    }

    let mut purpose = Purpose::Results;
    file.change(|record| {
        record.observe(directory)?;
        purpose = record.purpose_in(project).unwrap_or_else(recognize);

        // The user has nothing to clean where afield can create nothing.
        if let Err(error) = make(directory, purpose) {
            use ErrorKind::{NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem};
            if !matches!(
                error.kind(),
                NotFound | NotADirectory | PermissionDenied | ReadOnlyFilesystem
            ) {
                return Err(at(directory)(error));
            }
        }

        record.observe(directory)?;
        record.project = Some((project.levels, project.inode, project.birth_ns));
        record.purpose = Some(purpose);
        Ok(())
    })?;
    Ok(purpose)
}

/// Also makes the parents, which would be read-only in the job. It could then not check out the module that they belong to.
fn make(directory: &Path, purpose: Purpose) -> io::Result<()> {
    let missing = Vec::from_iter(directory.ancestors().take_while(|path| !path.exists()));
    missing.iter().rev().try_for_each(|path| make_directory(path))?;

    if purpose == Purpose::CargoBuild && !missing.is_empty() {
        let parent = no_follow::directory(directory)?;
        match File::create_new(no_follow::pinned(&parent).join(CACHE_TAG)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            file => file?.write_all(CACHE_TAG_TEXT.as_bytes())?,
        }
    }
    match purpose {
        Purpose::Results => Ok(()),
        Purpose::Build | Purpose::CargoBuild => make_directory(&directory.join(MARK)),
    }
}

fn make_directory(path: &Path) -> io::Result<()> {
    let (parent, name) = no_follow::parent(path)?;
    match mkdirat(parent, name, Mode::from_raw_mode(0o777)) {
        Err(rustix::io::Errno::EXIST) => Ok(()),
        made => Ok(made?),
    }
}
