//! Tells the repository for which a file was approved from another that is later at the same path.
//!
//! Like a volume's project, it is known by an inode number and a birth time, since a copy or a clone has all of its contents. Without
//! birth times, as on NFS, a new repository that also reuses the inode number goes unnoticed.

use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use afield_link::secure::files::FileError;

use crate::project::Checkout;
use crate::project::NAME;

/// The entries that make their directory the top of a checkout.
const MARKERS: [&str; 3] = [".git", ".jj", ".hg"];

/// A file, whatever its path. Device numbers would change with each boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    pub inode: u64,
    /// 0 if the file system does not say.
    pub birth_ns: u64,
}

impl Identity {
    fn of(path: &Path) -> io::Result<Self> {
        path.metadata().map(|file| Self {
            inode: file.ino(),
            birth_ns: birth_ns(&file),
        })
    }

    fn is_at(self, path: &Path) -> bool {
        Self::of(path).is_ok_and(|found| {
            let births = [self.birth_ns, found.birth_ns];
            self.inode == found.inode && (births[0] == births[1] || births.contains(&0))
        })
    }
}

/// For whom an approval was given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The project is `levels` below the top of this repository's checkouts.
    Repository { identity: Identity, levels: usize },
    /// The project's directory, which was in no repository.
    Directory(Identity),
    /// Any checkout or directory that existed at this time, in nanoseconds.
    BornBy(u64),
}

/// Returns the owner of the entries in `list` that name none. They cannot be for what was made after the list's last change.
pub fn unnamed(list: &Path) -> Result<Owner, FileError> {
    let now = nanoseconds(SystemTime::now());
    let changed = list.metadata().and_then(|file| {
        // A list that predates its own birth was restored from a backup, probably along with the projects.
        let modified = nanoseconds(file.modified()?);
        Ok(if modified < birth_ns(&file) { now } else { modified })
    });

    match changed {
        Ok(time) => Ok(Owner::BornBy(time)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Owner::BornBy(now))
        }
        Err(source) => Err(FileError::Io {
            path: list.into(),
            source,
        }),
    }
}

/// The owners whose approvals are for one project.
pub struct Owners {
    root: PathBuf,
    /// The files that identify its repository. There are several if Git and Jujutsu share a checkout.
    repositories: Vec<PathBuf>,
    levels: usize,
}

impl Owners {
    /// `root` is the project's directory.
    pub fn of(root: &Path) -> Self {
        let mut tops = root.ancestors().enumerate();
        let (levels, repositories) = tops
            .find_map(|(levels, top)| {
                let shared = Checkout::at(top).map(|checkout| checkout.repository);
                let found = Vec::from_iter(shared.into_iter().chain(markers(top)));
                (!found.is_empty()).then_some((levels, found))
            })
            .unwrap_or_default();

        Self {
            root: root.into(),
            repositories,
            levels,
        }
    }

    /// Returns the owner for a new approval.
    pub fn preferred(&self) -> io::Result<Owner> {
        match self.repositories.first() {
            Some(repository) => Ok(Owner::Repository {
                identity: Identity::of(repository)?,
                levels: self.levels,
            }),
            None => Identity::of(&self.root).map(Owner::Directory),
        }
    }

    /// Returns whether what `owner` had in the directory `approved` is the project, as it now is in the directory `root`.
    pub fn include(&self, owner: Owner, approved: &Path, root: &Path) -> bool {
        match owner {
            Owner::Repository { identity, levels } => {
                let [place, own] = [approved, root].map(|path| path.iter().rev().take(levels));
                levels == self.levels
                    && place.eq(own)
                    && self.repositories.iter().any(|it| identity.is_at(it))
            }
            // `git init` does not make it another project, but a clone into it does, whose file is younger than its marker.
            Owner::Directory(identity) => {
                let birth = |path: &Path| Identity::of(path).ok().map(|found| found.birth_ns);
                let file = birth(&root.join(NAME));
                identity.is_at(root)
                    && !markers(root).any(|it| birth(&it).is_some_and(|time| Some(time) < file))
            }
            // A switch of branches may have made the directory again, but not the checkout's marker.
            Owner::BornBy(time) => {
                let markers = root.ancestors().nth(self.levels).into_iter().flat_map(markers);
                let mut parts = markers.chain([root.to_owned()]);
                parts.any(|path| Identity::of(&path).is_ok_and(|found| found.birth_ns <= time))
            }
        }
    }
}

fn markers(top: &Path) -> impl Iterator<Item = PathBuf> {
    MARKERS
        .iter()
        .map(|name| top.join(name))
        .filter(|path| path.exists())
}

fn birth_ns(file: &Metadata) -> u64 {
    file.created().map_or(0, nanoseconds)
}

fn nanoseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .map_or(0, |span| span.as_nanos() as u64)
}
