//! Finds the processes that hold an open file.
//!
//! A [`Census`] reads descriptor tables once, and then answers with [`Holders`]. Only [`Holders::None`] allows copying an object.
//!
//! Every machine has processes that the caller may not inspect, such as `sshd`. If all of them counted, no answer would ever be
//! known, so each search says which of them it suspects.
//!
//! Reading a table blocks while its process is in `execve`, so a thread that serves guests must take its census
//! [without links](Census::without_links).
//!
//! A move overlooks a memfd in transit, a hard link in another directory, and a process that may not be inspected, is
//! no close relative and has mapped none of the object's pages. A checkpoint overlooks all descriptors in transit, and
//! all processes that may not be inspected.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::io;

use super::{FdInfo, FileClass, Maps, MapsEntry, empty_if_gone};
use crate::{Errno, Pid, ThreadFd, kcmp};

/// What a descriptor is open for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccessMode {
    pub reads: bool,
    pub writes: bool,
}

/// One descriptor of one process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    /// The id by which the user knows the process.
    pub pid: Pid,
    /// A thread that uses the table, by its id in `/proc`.
    pub tid: Pid,
    pub number: u32,
    pub link: Vec<u8>,
    pub class: FileClass,
}

impl Reference {
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", self.tid, self.number)
    }

    /// Returns the access mode of the descriptor. If that is unknown, it counts as both reading and writing.
    pub fn access(&self) -> AccessMode {
        let mode = rustix::fs::lstat(self.path()).map(|link| link.st_mode);
        let mode = empty_if_gone(mode.map_err(io::Error::from)).unwrap_or(u32::MAX);
        AccessMode {
            reads: mode & libc::S_IRUSR != 0,
            writes: mode & libc::S_IWUSR != 0,
        }
    }

    /// Returns whether this may refer to the same object as the descriptor `own` of `class`. For a pipe, either end counts. Files
    /// are compared by their open file descriptions.
    pub fn may_share(&self, own: ThreadFd, class: FileClass) -> bool {
        self.class == class
            && (class.is_pipe_or_socket()
                || kcmp::shares_open_file(own, ThreadFd::new(self.tid, self.number)) != Some(false))
    }
}

/// Why a search may have missed a holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error("process {0} may not be inspected")]
    Hidden(Pid),
    #[error("process {0} has yet to receive some descriptors")]
    InTransit(Pid),
    #[error("/proc cannot be read: {0}")]
    Unreadable(Errno),
}

/// The answer of a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holders<'a> {
    None,
    /// The first that was found.
    Some(&'a Reference),
    Unknown(Doubt),
}

/// The descriptors of a set of processes.
#[derive(Debug, Default)]
pub struct Census {
    pub references: Vec<Reference>,
    hidden: Vec<Pid>,
    failure: Option<Errno>,
    /// A process with descriptors in a socket's queue.
    receiver: OnceCell<Option<Pid>>,
}

impl Census {
    /// Reads the tables of `processes`, each given by the user's id for it and by its id in `/proc`.
    pub fn of(processes: impl IntoIterator<Item = (Pid, Pid)>) -> Self {
        let mut census = Self::default();
        for (pid, leader) in processes {
            census.add(pid, leader);
        }
        census
    }

    /// Reads the tables of all processes that `is_wanted` accepts.
    pub fn of_machine(is_wanted: impl Fn(Pid) -> bool) -> Self {
        let (mut census, mut seen) = (Self::default(), HashSet::new());
        // The second pass finds children that have taken over a descriptor during the first.
        for _ in 0..2 {
            let pids = super::processes().inspect_err(|error| census.failure = Some(error.into()));
            for pid in pids
                .into_iter()
                .flatten()
                .filter(|&pid| seen.insert(pid) && is_wanted(pid))
            {
                census.add(pid, pid);
            }
        }
        census
    }

    /// Lists the descriptors of a thread with empty links. Unlike links, numbers can be read during an `execve`.
    pub fn without_links(tid: Pid) -> Self {
        let mut census = Self::default();
        let numbers = super::numbers_in(&format!("{tid}/fdinfo"));
        let read =
            numbers.map(|all| census.extend(tid, tid, all.into_iter().map(|number| (number, Vec::new()))));
        census.note(tid, read);
        census
    }

    /// Returns what `select` makes of a process's mappings, which hold their files as descriptors do. A process that may not be
    /// inspected has none.
    pub fn mappings<T>(leader: Pid, select: impl FnMut(MapsEntry<'_>) -> Option<T>) -> io::Result<Vec<T>> {
        let mut maps = empty_if_gone(Maps::of(leader))?;
        // The main thread may have exited before the others.
        if maps.0.is_empty()
            && let Some(tid) = empty_if_gone(super::threads(leader))?
                .into_iter()
                .find(|&tid| tid != leader)
        {
            maps = empty_if_gone(Maps::of(tid))?;
        }
        Ok(maps.iter().filter_map(select).collect())
    }

    fn add(&mut self, pid: Pid, leader: Pid) {
        let read = self.read_tables(pid, leader);
        self.note(pid, read);
    }

    fn extend(&mut self, pid: Pid, tid: Pid, links: impl IntoIterator<Item = (u32, Vec<u8>)>) {
        self.references
            .extend(links.into_iter().map(|(number, link)| Reference {
                pid,
                tid,
                number,
                class: FileClass::of(&link),
                link,
            }));
    }

    fn note(&mut self, pid: Pid, read: io::Result<()>) {
        match read.map_err(|error| Errno::from(&error)) {
            Ok(()) | Err(Errno::ENOENT | Errno::ESRCH) => {}
            Err(Errno::EACCES | Errno::EPERM) => self.hidden.push(pid),
            Err(errno) => self.failure = Some(errno),
        }
    }

    fn read_tables(&mut self, pid: Pid, leader: Pid) -> io::Result<()> {
        let mut read = Vec::new();
        for tid in super::threads(leader)? {
            // Without `kcmp`, this reads the table of every thread.
            if read.iter().any(|&other| kcmp::same_table(other, tid)) {
                continue;
            }

            let links = match super::links(tid) {
                Err(_) if is_exiting(tid) => continue,
                links => links?,
            };
            self.extend(pid, tid, links);
            read.push(tid);
        }
        Ok(())
    }

    /// Looks for a descriptor that `is_match` accepts. `suspects` tells whether a process that may not be inspected could have one.
    pub fn find(&self, is_match: impl Fn(&Reference) -> bool, suspects: impl Fn(Pid) -> bool) -> Holders<'_> {
        match self.references.iter().find(|reference| is_match(reference)) {
            Some(reference) => Holders::Some(reference),
            None => self.doubt(suspects).map_or(Holders::None, Holders::Unknown),
        }
    }

    /// Like [`Self::find`], for an object that is to be copied. Any descriptor in a socket's queue could refer to it.
    pub fn find_or_in_transit(
        &self,
        is_match: impl Fn(&Reference) -> bool,
        suspects: impl Fn(Pid) -> bool,
    ) -> Holders<'_> {
        match self.find(is_match, suspects) {
            Holders::None => self.in_transit().map_or(Holders::None, Holders::Unknown),
            found => found,
        }
    }

    /// Names the first process that has descriptors in a socket's queue.
    pub fn in_transit(&self) -> Option<Doubt> {
        let has_queue =
            |open: &&Reference| open.class.is_socket() && has_queued_descriptors(open.tid, open.number);
        let receiver = || Some(self.references.iter().find(has_queue)?.pid);
        self.receiver.get_or_init(receiver).map(Doubt::InTransit)
    }

    /// Returns why `references` may be incomplete.
    pub fn doubt(&self, suspects: impl Fn(Pid) -> bool) -> Option<Doubt> {
        let hidden = || {
            self.hidden
                .iter()
                .copied()
                .find(|&pid| suspects(pid))
                .map(Doubt::Hidden)
        };
        self.failure.map(Doubt::Unreadable).or_else(hidden)
    }
}

/// Returns whether a socket's receive queue holds descriptors (`SCM_RIGHTS`); true if that is unknown.
pub fn has_queued_descriptors(tid: Pid, socket: u32) -> bool {
    !empty_if_gone(FdInfo::of(tid, socket)).is_ok_and(|info| info.queued_descriptors() == 0)
}

/// The entries of a thread without memory belong to root, but it uses no descriptor again.
fn is_exiting(tid: Pid) -> bool {
    match super::bytes(&format!("{tid}/statm")) {
        Ok(sizes) => sizes.starts_with(b"0 "),
        Err(error) => matches!(Errno::from(&error), Errno::ENOENT | Errno::ESRCH),
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_search_has_three_answers() {
        let (own, (reader, _writer)) = (Pid::current(), io::pipe().unwrap());
        let class = FileClass::of_descriptor(own, reader.as_raw_fd() as u32).unwrap();
        let mut census = Census::of([(own, own)]);
        census.hidden.push(Pid::INIT);

        let with = |reads, writes| {
            move |end: &Reference| end.class == class && end.access() == AccessMode { reads, writes }
        };
        assert!(matches!(census.find(with(false, true), |_| true), Holders::Some(end) if end.pid == own));
        assert_eq!(census.find(with(true, true), |_| false), Holders::None);
        assert_eq!(
            census.find(with(true, true), |_| true),
            Holders::Unknown(Doubt::Hidden(Pid::INIT))
        );
    }
}
