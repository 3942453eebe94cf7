//! Finds and reads the lock files of an environment's project.
//!
//! `uv.lock` and `pylock.toml` record the addresses of wheels. Poetry's lock file records none, but it says which packages are private.
//!
//! # References
//! <https://packaging.python.org/en/latest/specifications/pylock-toml/>

use std::path::Path;

use afield_archives::normalized_name;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::records::{self, Inputs};

/// The levels from a site up to its environment: `lib/python3.14/site-packages`.
const SITE_LEVELS: usize = 3;

/// How far above an environment its project may be. A workspace's member may have `packages/member/.tox/py314`.
const PROJECT_LEVELS_MAX: usize = 4;

const LOCKS_MAX: usize = 8;

/// Where the addresses of PyPI's and PyTorch's packages and indexes begin.
const PUBLIC_INDEXES: [&str; 4] = [
    "https://pypi.org/",
    "https://files.pythonhosted.org/",
    "https://download.pytorch.org/",
    "https://download-r2.pytorch.org/",
];

#[derive(Debug, Deserialize)]
struct Lock {
    #[serde(default, alias = "package")]
    packages: Vec<Package>,
}

/// A package, with the keys of all formats.
#[derive(Debug, Deserialize)]
pub(super) struct Package {
    pub name: String,
    #[serde(default)]
    pub wheels: Vec<Download>,
    sdist: Option<Download>,
    /// Of uv and Poetry, which leaves it out for PyPI.
    source: Option<Registry>,
    /// The rest are of `pylock.toml`.
    index: Option<String>,
    vcs: Option<IgnoredAny>,
    directory: Option<IgnoredAny>,
    archive: Option<Download>,
}

#[derive(Debug, Deserialize)]
struct Registry {
    /// Missing for a repository, a URL or a local path.
    #[serde(alias = "url")]
    registry: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Download {
    /// Missing for a local file.
    pub url: Option<String>,
    pub size: Option<u64>,
}

impl Package {
    /// Returns true if anything says that the package has not come from a public index.
    pub fn is_private(&self) -> bool {
        let downloads = self.wheels.iter().chain(&self.sdist).chain(&self.archive);
        let mut addresses = downloads
            .map(|download| download.url.as_deref())
            .chain(self.source.iter().map(|source| source.registry.as_deref()))
            .chain(self.index.as_deref().map(Some));
        self.vcs.is_some()
            || self.directory.is_some()
            || !addresses.all(|address| address.is_some_and(is_public_index))
    }
}

/// Returns true if `address` is at PyPI or PyTorch's index, whose names are no secret.
pub fn is_public_index(address: &str) -> bool {
    PUBLIC_INDEXES.iter().any(|public| address.starts_with(public))
}

/// The contents of a project's lock files.
#[derive(Debug, Default)]
pub(super) struct Locks {
    /// With normalized names.
    pub packages: Vec<Package>,
    /// Whether a lock file could not be read. It may say that any package is private.
    pub is_incomplete: bool,
}

/// Reads the lock files in the nearest directory above the site's environment that has any.
pub(super) fn read(site: &Path, inputs: &mut Inputs) -> Locks {
    let mut locks = Locks::default();
    for directory in site.ancestors().skip(SITE_LEVELS + 1).take(PROJECT_LEVELS_MAX) {
        let mut names = inputs.list(directory);
        names.retain(|name| is_lock(name));
        locks.is_incomplete = names.len() > LOCKS_MAX;
        for name in names.iter().take(LOCKS_MAX) {
            let path = directory.join(name);
            let text = inputs.read(&path);
            match text.and_then(|text| records::usable(&path, toml::from_str::<Lock>(&text))) {
                Some(lock) => locks.packages.extend(lock.packages),
                None => locks.is_incomplete = true,
            }
        }
        if !names.is_empty() {
            break;
        }
    }

    for package in &mut locks.packages {
        package.name = normalized_name(&package.name);
    }
    locks
}

fn is_lock(name: &str) -> bool {
    matches!(name, "uv.lock" | "poetry.lock") || (name.starts_with("pylock.") && name.ends_with(".toml"))
}
