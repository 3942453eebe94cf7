//! The Python distributions whose names the node may look up in a public index.
//!
//! They come from the key `download` of the jobs' projects. They are no part of a view, because a download changes nothing that a job sees.

use std::collections::BTreeSet;

use super::Export;

/// Maximum number of names in a session. Further distributions are uploaded.
const NAMES_MAX: usize = 1024;

impl Export {
    /// Adds the normalized names of a job that is about to start. They stay until the session ends.
    pub(crate) fn add_downloadable_names(&self, names: &BTreeSet<String>) {
        let mut all = self.download_names.lock();
        for name in names {
            if all.len() < NAMES_MAX {
                all.insert(name.clone());
            }
        }
    }

    pub(crate) fn downloadable_names(&self) -> BTreeSet<String> {
        self.download_names.lock().clone()
    }
}
