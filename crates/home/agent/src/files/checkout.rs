//! Tells the prefetcher what git knows about a job's directory.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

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
