//! Gives the search for home's [outdated programs](BuildDirectory) the node's clock and git's index.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_confine::copies::{BuildDirectory, Destination, Judge, Source};
use afield_git::repository::{GitVariables, Repository, top_above};
use afield_git::{GitError, index};
use afield_link::copies::{Listing, Selection};

use super::Export;

impl Export {
    /// Renames home's programs of which the volume has newer ones, and returns the messages for the job.
    pub(crate) fn retire_programs(
        &self,
        build: &BuildDirectory,
        home: Destination,
        source: Source,
        answered: Option<(&Selection, Listing)>,
    ) -> Vec<String> {
        let judge = Judge {
            source,
            lead_ms: self.link.lead_ms(),
            tracked: &|directory| tracked_in(directory).map_err(io::Error::other),
        };
        build.retire_programs(home, &judge, answered)
    }
}

fn tracked_in(directory: &Path) -> Result<BTreeSet<PathBuf>, GitError> {
    let mut tracked = BTreeSet::new();
    if let Some(top) = top_above(directory, &GitVariables::default()) {
        let inner = directory.strip_prefix(top).unwrap_or(directory);
        index::list(&Repository::at(top)?, |name, _| {
            let member = Path::new(OsStr::from_bytes(name)).strip_prefix(inner);
            tracked.extend(member.map(Path::to_owned));
        })?;
    }
    Ok(tracked)
}
