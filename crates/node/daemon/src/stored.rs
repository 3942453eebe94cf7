//! Measures and removes what a node stores for one home.

use std::io;
use std::path::{Path, PathBuf};

use afield_contain::storage::{Storage, location};
use afield_content_cache::{StoreError, tree};
use afield_devices::Volumes;
use afield_link::resources::{StorageRequest, Stored};
use afield_link::secure::Fingerprint;
use afield_undelivered::directory::Directory;

use crate::bridge;
use crate::cache::HomeCache;

pub use afield_contain::storage::location::{
    candidates as temporary_candidates, in_use as temporary_directories,
};

/// Returns the name of a home's directories. `home` is `None` on the embedded node.
pub(crate) fn directory_name(home: Option<Fingerprint>) -> String {
    home.map_or("embedded".to_owned(), |key| key.to_hex())
}

/// Identifies one home's files.
#[derive(Debug, Clone)]
pub struct HomeFiles {
    /// Not set for the embedded node.
    pub cache: Option<HomeCache>,
    /// The directory with all homes' volumes.
    pub volumes: PathBuf,
}

/// Adds a path to an error.
pub fn at(path: &Path) -> impl Fn(io::Error) -> StoreError {
    |source| StoreError::Directory {
        path: path.to_owned(),
        source,
    }
}

/// Returns the size of a file or tree, which need not exist.
pub fn measure(path: &Path) -> Result<u64, StoreError> {
    Ok(tree::measure(path).map_err(at(path))?.bytes)
}

impl HomeFiles {
    fn home(&self) -> Option<Fingerprint> {
        self.cache.as_ref().map(|cache| cache.home)
    }

    fn storages(&self) -> impl Iterator<Item = Storage> {
        let directories = location::in_use(&self.volumes).into_iter();
        let paths = directories.map(|path| path.join(directory_name(self.home())));
        paths.filter(|path| path.exists()).map(Storage)
    }

    pub(crate) fn serve(&self, request: StorageRequest) -> Result<Stored, StoreError> {
        let (mut stored, clears) = (Stored::default(), request == StorageRequest::Clear);
        if let Some(cache) = &self.cache {
            stored.cache = cache.usage(clears)?.bytes;
        }
        for storage in self.storages() {
            let failed = at(&storage.0);
            stored.copies += storage.measure_copies().map_err(&failed)?.bytes;
            let projects = if clears {
                storage.clear_caches()
            } else {
                storage.measure_caches()
            };
            stored.projects += projects.map_err(&failed)?.bytes;
            match clears {
                true => storage.clear().map_err(failed)?,
                false => stored.temporary += storage.measure_jobs().map_err(failed)?.bytes,
            }
        }
        if clears {
            return Ok(stored);
        }

        let volumes = Volumes::new(&self.volumes, self.home());
        let folders = volumes
            .folders()
            .map_err(io::Error::other)
            .map_err(at(volumes.path()))?;
        stored.volumes = folders
            .iter()
            .map(|folder| measure(folder))
            .sum::<Result<_, _>>()?;
        if let Some(home) = self.home() {
            stored.undelivered = measure_writes(Directory::new(&self.volumes, home).path())?;
        }

        let program = std::env::current_exe().map_err(at("/proc/self/exe".as_ref()))?;
        let is_copy = |path: &Path| bridge::copy_of(path).is_some();
        if let Some(directory) = program.parent().filter(|_| is_copy(&program)) {
            stored.program = measure_contents(directory, is_copy)?;
        }
        Ok(stored)
    }

    /// Removes the cache and the temporary files with their directories. Returns those in which jobs may be running.
    pub fn purge(&self) -> Result<Vec<PathBuf>, StoreError> {
        self.cache.iter().try_for_each(HomeCache::remove)?;
        for storage in self.storages() {
            storage.remove().map_err(at(&storage.0))?;
        }
        Ok(self.storages().map(|storage| storage.0).collect())
    }
}

/// Returns the size of the undelivered writes in a directory, without the records of sessions and grants.
pub fn measure_writes(directory: &Path) -> Result<u64, StoreError> {
    measure_contents(directory, |path| {
        path.extension()
            .is_some_and(|kind| kind == "writes" || kind == "open")
    })
}

/// Returns the size of those entries of a directory that `counts` accepts. The directory need not exist.
pub fn measure_contents(directory: &Path, counts: impl Fn(&Path) -> bool) -> Result<u64, StoreError> {
    let entries = tree::entries(directory).map_err(at(directory))?;
    entries
        .iter()
        .filter(|path| counts(path))
        .map(|path| measure(path))
        .sum()
}
