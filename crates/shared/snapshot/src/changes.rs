//! The differences between a snapshot and its layer.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::{Entry, Kind, RawPath, Stamp};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub path: RawPath,
    /// The version that the jobs have left, without a hash. `None` if they have removed the file.
    pub new: Option<Entry>,
    /// Home's version at the submission, or after the last fetch.
    pub base: Option<Entry>,
    /// Whether `base` is from a fetch.
    pub is_refetched: bool,
    /// The place at home of a directory that both sides have created.
    pub moved_to: Option<RawPath>,
    /// False for a directory that is listed only because changes may be below it.
    pub is_pending: bool,
}

impl Change {
    pub fn is_directory(&self) -> bool {
        self.new.as_ref().is_some_and(Entry::is_directory)
    }

    pub fn bytes(&self) -> u64 {
        let file = self.new.as_ref().filter(|it| matches!(it.kind, Kind::File(_)));
        file.map_or(0, |it| it.stamp.size)
    }

    /// Returns one path for a database and its journals, which go home together. For any other file, that is its own.
    pub fn family(&self) -> PathBuf {
        match self.new.as_ref().or(self.base.as_ref()) {
            Some(file) if matches!(file.kind, Kind::File(_)) => {
                afield_patterns::family_of(&self.path, file.mode)
            }
            _ => self.path.0.clone(),
        }
    }

    /// Tells this change from later ones to the same path.
    pub fn version(&self) -> Option<Stamp> {
        let stamp = |new: &Entry| {
            if new.is_directory() {
                Stamp::default()
            } else {
                new.stamp
            }
        };
        self.new.as_ref().map(stamp)
    }

    pub fn settled(&self, outcome: Outcome) -> Settled {
        Settled {
            path: self.path.clone(),
            version: self.version(),
            outcome,
        }
    }
}

/// A change that home has dealt with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settled {
    pub path: RawPath,
    /// The change's [version](Change::version).
    pub version: Option<Stamp>,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Home now has this at the path.
    Applied(Option<Entry>),
    /// The change was discarded, or saved beside home's file.
    Unapplied,
    /// Home has put the directory there.
    Moved(RawPath),
}
