//! The messages that decide what becomes of a volume after a clean at home.

use std::ffi::OsString;
use std::fmt;

use serde::{Deserialize, Serialize};

/// A volume whose files are older than its project, or than the last clean of home's directory.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Outlasted {
    pub target: OsString,
    /// Whether the project is another one.
    pub is_replaced: bool,
}

impl fmt::Display for Outlasted {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = afield_text::shown_path(self.target.as_ref());
        match self.is_replaced {
            true => write!(formatter, "the project of {path} has been replaced"),
            false => write!(formatter, "{path} has been cleaned at home"),
        }
    }
}

/// A job's choices for those of its volumes that are [`Outlasted`]. It does not start if one is in none of the lists.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VolumeChoices {
    /// The project's build directories. They are emptied, even while the job runs, and replace home's programs.
    pub builds: Vec<OsString>,
    pub emptied: Vec<OsString>,
    pub kept: Vec<OsString>,
}
