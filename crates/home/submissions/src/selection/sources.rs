//! Finds the sources whose times would mislead a build at home, once a job's results have arrived with their own times.

use std::collections::{BTreeSet, HashSet};
use std::path::{Path, PathBuf};

use afield_installers::python::site_of;
use afield_snapshot::Stamp;
use afield_snapshot::changes::Change;

use super::project::is_code;
use super::{Request, Selection};
use crate::Result;
use crate::records::{Record, Use};
use crate::scan::Need;

pub struct Sources {
    tracked: HashSet<PathBuf>,
    /// The project's files, and the others that its jobs may have read, if they have changed since the submission.
    changed: Vec<(PathBuf, Stamp)>,
}

impl Sources {
    pub fn of(record: &Record, home: &Path, uses: &[Use], submitted_ns: i64) -> Result<Self> {
        let request = Request {
            project: record.project.0.clone(),
            home: home.to_owned(),
            is_declared: true,
            ..Request::default()
        };
        let mut selection = Selection::new(&request);
        selection.add_project()?;
        for path in &record.sent {
            selection.add_tree(path, "sent", &|_| true);
        }
        for used in uses {
            if let Use::File(path) = used
                && is_code(path)
                && site_of(path).is_none()
            {
                selection.scan.add_file(path, Need::Soon);
            }
        }

        let mut changed = Vec::new();
        for (directory, listed) in &selection.scan.directories {
            let directory = Path::new(directory);
            let is_own = directory.starts_with(&request.project);
            let items = listed.items.iter().filter(|(_, it)| {
                (is_own || it.need > Need::Unknown)
                    && !it.entry.is_directory()
                    && it.entry.stamp.changed_ns > submitted_ns
            });
            changed.extend(items.map(|(name, it)| (directory.join(name), it.entry.stamp)));
        }
        changed.retain(|(path, _)| !selection.repositories.iter().any(|it| path.starts_with(it)));
        Ok(Self {
            tracked: selection.tracked,
            changed,
        })
    }

    /// Returns the sources that were edited since the submission, and are not newer than a result from their old versions.
    pub fn edited(&self, until_ns: i64) -> BTreeSet<PathBuf> {
        let is_due = |(path, stamp): &&(PathBuf, Stamp)| {
            stamp.modified_ns <= until_ns && (self.tracked.contains(path) || is_code(path))
        };
        self.changed
            .iter()
            .filter(is_due)
            .map(|(path, _)| path.clone())
            .collect()
    }

    /// Returns whether a result replaces a source from which home may have built something since.
    pub fn is_overtaken(&self, change: &Change) -> bool {
        let Some(new) = change
            .new
            .as_ref()
            .filter(|it| change.base.is_some() && !it.is_directory())
        else {
            return false;
        };
        let is_later = |(_, stamp): &(PathBuf, Stamp)| stamp.changed_ns >= new.stamp.modified_ns;
        is_code(&change.path) || self.tracked.contains(&*change.path) && self.changed.iter().any(is_later)
    }
}
