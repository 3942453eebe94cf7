//! Reads Python's installed distributions, and finds their wheels.
//!
//! A *site* is a `site-packages` or `dist-packages` directory. [`Distributions`] says which distribution owns a file in one.

mod distribution;
mod locks;
mod wheels;

use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::distribution::{Distribution, RecordedFile};
pub use self::locks::is_public_index;
pub(crate) use self::wheels::Wheels;
pub use self::wheels::{Origin, origins};
use crate::records::{Cache, FILES_MAX, Inputs};

/// Returns the nearest site that contains `path`, without a system call.
pub fn site_of(path: &Path) -> Option<&Path> {
    let mut ancestors = path.ancestors().skip(1);
    ancestors.find(|directory| directory.ends_with("site-packages") || directory.ends_with("dist-packages"))
}

/// Caches the distributions of a few sites, and notices installations and removals.
#[derive(Debug, Default)]
pub struct Distributions {
    sites: Cache<PathBuf, Vec<Arc<Distribution>>, 8>,
}

impl Distributions {
    /// Returns the distribution whose `RECORD` lists the file at the absolute `path`.
    ///
    /// The first call for a site reads all its records. Later ones cost a `stat` or two.
    pub fn owner(&mut self, path: &Path) -> Option<Arc<Distribution>> {
        let site = site_of(path)?;
        let relative = path.strip_prefix(site).ok()?.to_str()?;
        let find = |all: &[Arc<Distribution>]| all.iter().find(|one| one.lists(relative)).cloned();
        let owner = find(&self.in_site(site))?;
        if owner.inputs.are_unchanged() {
            return Some(owner);
        }

        // A record was replaced without a change to the site's directory.
        self.sites.remove(&site.to_owned());
        find(&self.in_site(site))
    }

    /// Returns the distributions in a site that have a `RECORD`.
    pub fn in_site(&mut self, site: &Path) -> Arc<Vec<Arc<Distribution>>> {
        let scan =
            |inputs: &mut Inputs, old: Option<&Vec<_>>| scan(site, inputs, old.map_or(&[], Vec::as_slice));
        self.sites.get(site.to_owned(), scan).0
    }
}

fn scan(site: &Path, inputs: &mut Inputs, old: &[Arc<Distribution>]) -> Vec<Arc<Distribution>> {
    let mut distributions = Vec::new();
    let mut file_count = 0;
    for name in inputs.list(site) {
        if !name.ends_with(".dist-info") || file_count >= FILES_MAX {
            continue;
        }

        let metadata = site.join(name);
        let unchanged = old
            .iter()
            .find(|one| one.metadata.as_os_str() == metadata.as_os_str() && one.inputs.are_unchanged());
        match unchanged
            .cloned()
            .or_else(|| Distribution::read(&metadata).map(Arc::new))
        {
            Some(distribution) => {
                file_count += distribution.files.len();
                distributions.push(distribution);
            }
            // Its installer may still be at work.
            None => inputs.add(&metadata.join("RECORD")),
        }
    }
    distributions
}
