//! Tells the prefetcher what git knows about a job's directory and files.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::hash::BuildHasher;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use afield_file_service::files::Index;
use afield_file_service::files::prefetch::Checkout;
use afield_git::index;
use afield_git::repository::Repository;

#[derive(Debug)]
struct GitCheckout(afield_git::Checkout);

/// Returns the innermost of the user's checkouts that has `directory`.
pub fn containing(directory: &Path) -> Option<Arc<dyn Checkout>> {
    Some(Arc::new(GitCheckout(afield_git::Checkout::containing(
        directory,
    )?)))
}

impl Checkout for GitCheckout {
    fn root(&self) -> &Path {
        &self.0.root
    }

    fn other_roots(&self) -> Vec<PathBuf> {
        self.0.named_roots().filter(|root| root != self.root()).collect()
    }

    fn tracked(&self, is_wanted: &mut dyn FnMut(&Path) -> bool) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let visit = |name: &[u8], mode: u32| {
            let path = Path::new(OsStr::from_bytes(name));
            // A job may have written the index.
            let is_inner = || path.components().all(|part| matches!(part, Component::Normal(_)));
            if mode & libc::S_IFMT == libc::S_IFREG && is_inner() && is_wanted(path) {
                files.push(path.to_owned());
            }
        };

        match Repository::at(self.root()).and_then(|repository| index::list(&repository, visit)) {
            Ok(()) => files,
            Err(error) => {
                tracing::debug!("tracked files are not prefetched: {error}");
                Vec::new()
            }
        }
    }
}

/// Maximum number of a checkout's paths that count as tracked.
const TRACKED_MAX: usize = 1 << 20;

/// The inode number and ctime of an index, which git replaces with each change.
type IndexVersion = (u64, i64, i64);

#[derive(Debug, Default)]
struct GitIndex {
    file: PathBuf,
    version: Option<IndexVersion>,
    /// The hashes of the paths, under the set's own random key.
    paths: HashSet<u64>,
}

fn version_of(index: &Path) -> Option<IndexVersion> {
    let status = index.metadata().ok()?;
    Some((status.ino(), status.ctime(), status.ctime_nsec()))
}

/// Reads the index of the checkout or submodule whose top directory is `top`.
pub fn read_index(top: &Path) -> Arc<dyn Index> {
    let owner = |path: &Path| path.symlink_metadata().ok().map(|status| status.uid());
    // Anyone can make `/tmp/.git`.
    if owner(top) != owner(&top.join(".git")) {
        return Arc::new(GitIndex::default());
    }

    let read = |repository: Repository| {
        let (version, mut paths) = (version_of(&repository.index), HashSet::new());
        index::list(&repository, |name, mode| {
            let is_wanted = mode & libc::S_IFMT == libc::S_IFREG || mode == index::SUBMODULE;
            if is_wanted && repository.tree == top && paths.len() < TRACKED_MAX {
                paths.insert(paths.hasher().hash_one(name));
            }
        })?;
        let file = repository.index;
        Ok(GitIndex { file, version, paths })
    };
    let index = Repository::at(top).and_then(read);
    Arc::new(index.unwrap_or_else(|error| {
        tracing::debug!("no file counts as tracked: {error}");
        GitIndex::default()
    }))
}

impl Index for GitIndex {
    fn tracks(&self, inner: &Path) -> bool {
        let hash = self.paths.hasher().hash_one(inner.as_os_str().as_bytes());
        self.paths.contains(&hash)
    }

    fn is_current(&self) -> bool {
        self.version.is_some() && self.version == version_of(&self.file)
    }
}
