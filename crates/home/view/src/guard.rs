//! Applies a view to requests, and reports what a restricted node is denied.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::{Access, View};

/// A request that a restricted node's grant does not cover.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Denial {
    Read(PathBuf),
    Write(PathBuf),
}

/// Receives each denial, with the name of the node whose grant caused it.
type Sink = Box<dyn Fn(&str, Denial) + Send + Sync>;

/// Decides the requests of one session. Errors are errno values.
pub struct Guard {
    view: View,
    sink: Sink,
}

impl Guard {
    /// Creates a guard that passes denials to `sink`, which must not block.
    pub fn new(view: View, sink: impl Fn(&str, Denial) + Send + Sync + 'static) -> Guard {
        Guard {
            view,
            sink: Box::new(sink),
        }
    }

    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the access to `path` without reporting anything, for directory listings and prefetching.
    pub fn access(&self, path: &Path) -> Access {
        self.view
            .rule_sets()
            .map(|rules| rules.access(path))
            .min()
            .unwrap_or(Access::Write)
    }

    /// Checks a request that needs `wanted` access to `path`. Creating or removing a directory entry needs write
    /// access to the entry's own path, not to its parent.
    pub fn check(&self, path: &Path, wanted: Access) -> Result<(), i32> {
        let access = self.access(path);
        if access >= wanted {
            return Ok(());
        }
        if let Some(cause) = self
            .view
            .restrictions
            .iter()
            .find(|grant| grant.rules.access(path) < wanted)
        {
            let denial = if wanted == Access::Write {
                Denial::Write
            } else {
                Denial::Read
            };
            (self.sink)(&cause.node, denial(path.to_owned()));
        }
        Err(match (access, wanted) {
            (Access::Read, _) => libc::EROFS,
            (Access::Traverse, _) | (_, Access::Write) => libc::EACCES,
            _ => libc::ENOENT,
        })
    }

    /// Checks the source or the target of a rename. Moving a directory must not take a hidden or read-only file out
    /// of its rule, or put another file in its place.
    pub fn check_rename(&self, path: &Path) -> Result<(), i32> {
        self.check(path, Access::Write)?;
        let mut below = self.view.rule_sets().flat_map(|rules| rules.within(path));
        if below.any(|(_, access)| access < Access::Write) {
            Err(libc::EBUSY)
        } else {
            Ok(())
        }
    }
}

impl Default for Guard {
    fn default() -> Guard {
        Guard::new(View::default(), |_, _| {})
    }
}

impl std::fmt::Debug for Guard {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Guard").field(&self.view).finish()
    }
}
