//! Keeps files that may hold secrets out of a [scan](super::sequential), even if [`disclosure`](crate::files::disclosure) allows them:
//! people commit secrets too.
//!
//! Such a file is hidden, as `.env` is, or only its owner may read it. Leaving them all out would cost a round trip for each
//! `.gitignore`, and for each file of a user whose umask is 077. So what guests open shows which of them are ordinary.

use std::collections::HashSet;
use std::ffi::CString;

use rustix::fs::Statx;

use crate::files::disclosure::is_private;
use crate::files::inodes::Inode;

const HIDDEN_NAMES_MAX: usize = 256;

/// The lead of private files over others from which they count as ordinary, and the most that is remembered.
const PRIVATE_LEAD_MIN: u8 = 8;
const PRIVATE_LEAD_MAX: u8 = 16;

/// The kinds of files that guests have asked for.
#[derive(Debug, Default)]
pub(super) struct Secrets {
    hidden_names: HashSet<CString>,
    /// By how many the private files outnumber the others among the latest opens.
    private_lead: u8,
}

impl Secrets {
    pub(super) fn note_open(&mut self, file: &Inode, stat: &Statx) {
        if self.hidden_names.len() >= HIDDEN_NAMES_MAX {
            self.hidden_names.clear();
        }
        self.hidden_names.extend(file.name().filter(|_| is_hidden(file)));

        self.private_lead = if is_private(stat) {
            PRIVATE_LEAD_MAX.min(self.private_lead + 1)
        } else {
            self.private_lead.saturating_sub(1)
        };
    }

    /// Returns whether `file` must wait until a guest opens it.
    pub(super) fn include(&self, directory: &Inode, file: &Inode, stat: &Statx) -> bool {
        let has_known_name = || file.name().is_some_and(|name| self.hidden_names.contains(&name));
        let is_among_private_files = self.private_lead >= PRIVATE_LEAD_MIN && !is_hidden(directory);
        is_hidden(file) && !has_known_name() || is_private(stat) && !is_among_private_files
    }
}

pub(super) fn is_hidden(inode: &Inode) -> bool {
    inode.name().is_none_or(|name| name.to_bytes().starts_with(b"."))
}
