//! Finds the processes outside a checkpoint that share an open file with the saved ones. A restore would give those a copy.
//!
//! If an ancestor has the file too, the saved processes have probably just inherited it, as every child of `make` does its jobserver.
//! That is only reported. Any other holder, such as an orphan, takes part in their work, and prevents the checkpoint.
//!
//! There is also only a warning if a child is left out, if a periodic checkpoint finds a shared file that has a name,
//! or if a guest is saved without the rest of its job.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::os::fd::AsRawFd;

use afield_home_sys::proc;
use afield_linux::proc::{AccessMode, Census, FileClass, Holders, Reference};
use afield_linux::{Pid, ThreadFd};

use super::descriptions::OpenFile;
use crate::error::{Context, Error};
use crate::state::{Kind, State, reads, writes};
use crate::tree;

/// Bounds a walk through a process's ancestors, which can change meanwhile.
const DEPTH_MAX: usize = 256;

/// The processes that are not saved, other than afield's helpers. Their descriptors are read when they are first needed.
pub(super) struct Outsiders {
    saved: Vec<Pid>,
    ancestors: HashSet<Pid>,
    /// The other guests of the saved guests' jobs. A deputy may lack the files that its guest has not used yet.
    guests: Vec<Pid>,
    /// The executable of the helpers.
    afield: Vec<u8>,
    census: OnceCell<Census>,
}

/// The outsiders that share an open file.
pub(super) enum Sharers {
    None,
    /// An ancestor, and perhaps its other descendants. Also stands for an unknown answer.
    Inherited(String),
    Other(Pid),
}

impl Outsiders {
    pub fn new(state: &State, guests: Vec<Pid>) -> Result<Self, Error> {
        let ancestors = std::iter::successors(tree::parent(state.root), |pid| tree::parent(*pid));
        Ok(Self {
            saved: state.processes.iter().map(|process| process.pid).collect(),
            ancestors: ancestors.take(DEPTH_MAX).collect(),
            guests,
            afield: proc::link("self/exe").context("reading /proc/self/exe")?,
            census: OnceCell::new(),
        })
    }

    /// Returns whether one may have an object open. Its data then outlives the saved processes, and restoring it would duplicate it.
    pub fn may_hold(&self, is_match: impl Fn(&Reference) -> bool) -> bool {
        self.find(is_match) != Holders::None
    }

    /// Returns those from which a restore would separate `open`, which is saved as `kind`.
    pub fn sharers(&self, open: &OpenFile, kind: &Kind) -> Sharers {
        let is_file = matches!(kind, Kind::File { .. }) && open.file_type.is_file();
        let is_unnamed = is_file && !open.has_path();
        let only_appends = !reads(open.flags) && open.flags & libc::O_APPEND as u32 != 0;
        let has_offset = is_file && !only_appends && open.flags & libc::O_PATH as u32 == 0;
        if !(is_unnamed || has_offset || matches!(kind, Kind::End { .. } | Kind::Channel { .. })) {
            return Sharers::None;
        }

        let (own, class) = (
            ThreadFd::new(Pid::current_thread(), open.file.as_raw_fd() as u32),
            FileClass::of(&open.link),
        );
        let is_same_inode = |other: &Reference| {
            rustix::fs::stat(other.path()).is_ok_and(|file| (file.st_dev, file.st_ino) == open.identity)
        };
        // Without `kcmp`, the access mode at least rules out a reader of a log.
        let is_same_file = |other: &Reference| {
            other.may_share(own, class)
                && (!is_file
                    || other.access()
                        == AccessMode {
                            reads: reads(open.flags),
                            writes: writes(open.flags),
                        })
        };
        let shares = |other: &Reference| {
            other.link == open.link && (is_same_file(other) || is_unnamed && is_same_inode(other))
        };

        match (
            self.find(|other| self.ancestors.contains(&other.pid) && shares(other)),
            self.find(shares),
        ) {
            (Holders::Some(ancestor), _) => Sharers::Inherited(format!("process {}", ancestor.pid)),
            (_, Holders::Some(other)) => Sharers::Other(other.pid),
            (_, Holders::Unknown(doubt)) => Sharers::Inherited(format!("any other process ({doubt})")),
            (_, Holders::None) => match self.guests.iter().find(|pid| !self.ancestors.contains(pid)) {
                Some(pid) => Sharers::Inherited(format!("any other guest, such as {pid}")),
                None => Sharers::None,
            },
        }
    }

    fn find(&self, is_match: impl Fn(&Reference) -> bool) -> Holders<'_> {
        let census = self.census.get_or_init(|| {
            let is_afield =
                |pid| proc::link(&format!("{pid}/exe")).is_ok_and(|program| program == self.afield);
            Census::of_machine(|pid| {
                !self.saved.contains(&pid) && (!is_afield(pid) || self.guests.contains(&pid))
            })
        });
        census.find(is_match, |_| false)
    }
}
