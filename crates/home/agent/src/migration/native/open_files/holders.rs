//! Decides whether other processes at home may hold the open files of one that is leaving.
//!
//! A process that may not be inspected is suspected only if it is related closely enough to have inherited the file. Otherwise
//! nothing could move under `sshd` or `sudo`.

use std::cell::{OnceCell, RefCell};
use std::collections::{HashMap, HashSet};

use afield_checkpoint::tree;
use afield_descriptors::open_files;
use afield_link::migration::Tie;
use afield_linux::kcmp::other_open_file;
use afield_linux::proc::{self, Census, FileClass, Holders, Reference, parent};
use afield_linux::{Pid, ThreadFd};

/// Bounds a walk through a process's ancestors, which can change meanwhile.
const DEPTH_MAX: usize = 256;

/// The position of the session id in `/proc/PID/stat`.
const SESSION_FIELD: usize = 6;

/// How a process is related to the one that is leaving, closest first.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Relation {
    Descendant,
    Parent,
    /// It has the same name, and so may be a fork that has not called `execve`.
    Namesake,
    /// It is an ancestor, or in the same session.
    Distant,
    Unrelated,
}

/// The descriptors of all other processes. Reading them prolongs the pause, so that happens when they are first needed.
pub(super) struct Others {
    pid: Pid,
    /// The descriptors that the agent has duplicated from the process.
    copies: HashSet<u32>,
    census: OnceCell<Census>,
    relations: RefCell<HashMap<Pid, Relation>>,
}

impl Others {
    pub(super) fn new(pid: Pid, copies: HashSet<u32>) -> Self {
        Self {
            pid,
            copies,
            census: OnceCell::new(),
            relations: RefCell::default(),
        }
    }

    pub(super) fn of_pipe(&self, pipe: FileClass) -> Holders<'_> {
        self.census()
            .find_or_in_transit(|other| other.class == pipe, self.within(Relation::Parent))
    }

    pub(super) fn of_file(&self, number: u32, link: &[u8], is_inheritable: bool) -> Holders<'_> {
        // A descriptor that has been closed since the census may live on in a new process.
        let shares = |other: &Reference| {
            other.link == link
                && !other_open_file(
                    ThreadFd::new(self.pid, number),
                    ThreadFd::new(other.tid, other.number),
                )
        };
        let farthest = if is_inheritable {
            Relation::Distant
        } else {
            Relation::Namesake
        };
        self.census().find_or_in_transit(shares, self.within(farthest))
    }

    /// A tie can prevent the move, so suspecting the parent would keep every server under `sudo` at home.
    pub(super) fn tie(&self, entry: &super::Entry) -> Option<Tie> {
        let is_fork = |pid| {
            let mut line = std::iter::successors(Some(pid), |&pid| parent(pid))
                .take(DEPTH_MAX)
                .take_while(|&pid| pid != self.pid);
            line.all(|pid| tree::is_fork(pid) != Some(false))
        };
        let suspects = |pid| {
            (!entry.has_flag(libc::O_CLOEXEC) || is_fork(pid)) && self.within(Relation::Descendant)(pid)
        };
        let census = self.census();
        let others = census
            .references
            .iter()
            .filter(|other| other.pid != Pid::current() && other.link == entry.link);
        open_files::tie(
            ThreadFd {
                tid: self.pid,
                number: entry.number,
            },
            entry.class(),
            others,
            census.doubt(suspects),
        )
    }

    fn census(&self) -> &Census {
        self.census.get_or_init(|| {
            let (agent, mut census) = (Pid::current(), Census::of_machine(|pid| pid != self.pid));
            census
                .references
                .retain(|open| open.pid != agent || !self.copies.contains(&open.number));
            census
        })
    }

    fn within(&self, farthest: Relation) -> impl Fn(Pid) -> bool {
        move |pid| {
            *self
                .relations
                .borrow_mut()
                .entry(pid)
                .or_insert_with(|| self.relation(pid))
                <= farthest
        }
    }

    fn relation(&self, pid: Pid) -> Relation {
        let descends = |pid, from| {
            std::iter::successors(parent(pid), |&pid| parent(pid))
                .take(DEPTH_MAX)
                .any(|ancestor| ancestor == from)
        };
        let session = |pid| proc::stat_field(pid, SESSION_FIELD);

        if descends(pid, self.pid) {
            Relation::Descendant
        } else if pid != Pid::INIT && parent(self.pid) == Some(pid) {
            Relation::Parent
        } else if proc::name(pid).ok() == proc::name(self.pid).ok() {
            Relation::Namesake
        } else if session(pid) == session(self.pid) || pid != Pid::INIT && descends(self.pid, pid) {
            Relation::Distant
        } else {
            Relation::Unrelated
        }
    }
}
