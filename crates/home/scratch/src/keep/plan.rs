//! The record of a `--keep` in progress, from which it is undone or completed after a crash.
//!
//! The file has two lines of JSON: the [`Plan`], and the identities of the prepared files. Its name gives the
//! [`Phase`], so that a full disk cannot prevent a change of phase.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::swap::{Staged, Swap};
use super::update::Update;
use crate::journal::StoredPath;
use crate::{At, Error, ScratchStore, files};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Home's files are in their places, and the work directories hold only copies.
    Preparing,
    /// The work directories may hold home's files.
    Applying,
    /// All changes are durable.
    Applied,
}

impl Phase {
    fn file_name(self) -> &'static str {
        match self {
            Self::Preparing => "keep.preparing",
            Self::Applying => "keep.applying",
            Self::Applied => "keep.applied",
        }
    }

    pub fn of(store: &Path) -> Result<Option<Self>, Error> {
        for phase in [Self::Preparing, Self::Applying, Self::Applied] {
            if store
                .join("layer")
                .join(phase.file_name())
                .try_exists()
                .at(store)?
            {
                return Ok(Some(phase));
            }
        }
        Ok(None)
    }

    pub fn check_none(store: &Path) -> Result<(), Error> {
        Self::of(store)?.map_or(Ok(()), |_| Err(Error::Interrupted(store.to_owned())))
    }

    pub fn advance(self, store: &ScratchStore, next: Self) -> Result<(), Error> {
        let layer = &store.layer;
        rustix::fs::renameat(&layer.fd, self.file_name(), &layer.fd, next.file_name()).at(&store.path)?;
        layer.sync().at(&store.path)
    }

    pub fn end(self, store: &ScratchStore) -> Result<(), Error> {
        store.layer.remove(self.file_name().as_ref()).at(&store.path)
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Plan {
    /// A random number that makes temporary names unique.
    pub token: u64,
    /// In the order of execution.
    pub swaps: Vec<Swap>,
    pub updates: Vec<Update>,
    /// The inode numbers of home's files that get a new name.
    pub linked: HashSet<u64>,
    /// The modes of read-only directories, which a crash in [`files::as_owner`] leaves writable.
    pub modes_before: Vec<(StoredPath, u16)>,
    pub modes_after: Vec<(StoredPath, u16)>,
    /// The paths of the selected changes, unless all are selected.
    pub partial: Option<Vec<StoredPath>>,
    /// The prepared files, by the numbers of their swaps.
    #[serde(skip)]
    pub staged: HashMap<usize, Staged>,
}

impl Plan {
    /// Returns the name of the work directory in each anchor.
    pub fn work_name(&self) -> OsString {
        format!(".afield-keep-{:016x}", self.token).into()
    }

    /// Returns the name for a former version that cannot be put back.
    pub fn saved_name(&self, number: usize) -> OsString {
        format!("afield-saved-{:016x}-{number}", self.token).into()
    }

    pub fn anchors(&self) -> BTreeSet<&Path> {
        self.swaps.iter().map(|swap| &*swap.anchor).collect()
    }

    pub fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        let updated = self
            .updates
            .iter()
            .flat_map(|update| [&update.path, &update.original]);
        self.swaps.iter().map(|swap| &swap.path).chain(updated)
    }

    pub fn save(&self, store: &ScratchStore) -> Result<(), Error> {
        append(store, self, OFlags::CREATE | OFlags::EXCL)
            .map(drop)
            .at(&store.path)
    }

    pub fn save_staged(&self, store: &ScratchStore) -> Result<(), Error> {
        let file = append(store, &self.staged, OFlags::APPEND).at(&store.path)?;
        file.sync_data().at(&store.path)
    }

    pub fn load(store: &ScratchStore, phase: Phase) -> Result<Self, Error> {
        let path = store.path.join("layer").join(phase.file_name());
        let file = store.layer.get(phase.file_name().as_ref()).at(&path)?;
        // A user cannot undo root's steps, and root must not execute steps that `afield changes` does not list.
        if file.stat.stx_uid != rustix::process::geteuid().as_raw() {
            return Err(Error::OtherUser(file.stat.stx_uid));
        }

        let mut text = Vec::new();
        files::reader(&file.fd)
            .at(&path)?
            .read_to_end(&mut text)
            .at(&path)?;

        let mut lines = text.split(|&byte| byte == b'\n');
        match (serde_json::from_slice(lines.next().unwrap_or_default()), phase) {
            // Nothing is done before the first line is complete.
            (Err(_), Phase::Preparing) => Ok(Self::default()),
            (Ok(plan), Phase::Applying) => Ok(Self {
                staged: serde_json::from_slice(lines.next().unwrap_or_default()).at(&path)?,
                ..plan
            }),
            (plan, _) => plan.at(&path),
        }
    }
}

fn append(store: &ScratchStore, value: &impl Serialize, flags: OFlags) -> std::io::Result<File> {
    let flags = flags | OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let name = Phase::Preparing.file_name();
    let mut file = File::from(rustix::fs::openat(
        &store.layer.fd,
        name,
        flags,
        Mode::RUSR | Mode::WUSR,
    )?);
    file.write_all((serde_json::to_string(value)? + "\n").as_bytes())?;
    Ok(file)
}
