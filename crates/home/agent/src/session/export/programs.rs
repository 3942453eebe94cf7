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
use afield_text::{printable, shown_path};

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
        build.retire_programs(home, &self.judge(source), answered)
    }

    /// Renames the volume's programs of which home has newer ones. The node is asked only once after each build at home.
    pub(crate) fn retire_on_node(
        &self,
        build: &BuildDirectory,
        home: Destination,
    ) -> Result<Option<String>, String> {
        let known = &self.confinement.loan().home_builds_ns;
        let mut known_ns = known.lock().get(&build.target).copied().unwrap_or_default();
        let source = |request| self.ask_for_copy(request);
        let notice = build.retire_on_node(home, &self.judge(&source), &mut known_ns);
        known.lock().insert(build.target.clone(), known_ns);

        notice.map_err(|cause| {
            let path = shown_path(&build.target);
            printable(&format!(
                "cannot tell whether the node's programs in {path} are older than home's: {cause}"
            ))
        })
    }

    fn judge<'a>(&self, source: Source<'a>) -> Judge<'a> {
        Judge {
            source,
            lead_ms: self.link.lead_ms(),
            tracked: &|directory| tracked_in(directory).map_err(io::Error::other),
        }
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
