//! Tells home which directories processes are in or have open, so that home keeps its descriptors of them.
//!
//! Home closes unused descriptors and reopens them by name, so it could not find a directory that has [moved](crate::moved_directories)
//! since. It sees neither a contained process's `chdir` nor an `O_PATH` open, and the node sees no end of either. A periodic scan of
//! `/proc` therefore finds them. A contained `chdir` is reported at once, since home may have closed that descriptor long before.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use afield_abi::fuse::AccessRequest;
use afield_file_client::request::Request;
use afield_fuse_device::RESERVED_BITS;
use afield_link::control::USED_DIRECTORIES_MAX;
use afield_linux::{Pid, proc};
use afield_sync::{Mutex, rank};

use crate::FuseServer;

/// The limits of the pause between scans. Home keeps a descriptor for ten seconds after its last use.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Within those limits, the pause is this many times as long as the scan.
const PAUSE_RATIO: u32 = 100;

/// Maximum number of `chdir`s that are reported between two scans. A program that makes more is walking a tree.
const ENTERED_MAX: usize = 256;

/// The silence from which nothing is reported, because a full link would hold up `chdir` until the end of an outage.
const SILENCE_MAX: Duration = Duration::from_secs(4);

/// Inode IDs, each with a guest that uses the directory.
type Directories = BTreeMap<u64, Pid>;

/// The lock is held while a report is sent, so that home gets them in order.
#[derive(Debug, Default)]
pub(crate) struct UsedDirectories(Mutex<State, rank::CachedOpensOrder>);

#[derive(Debug, Default)]
struct State {
    /// The result of the last scan. It also counts in the next, which can miss a process that is changing its parent.
    found: Directories,
    /// The last complete report.
    reported: Directories,
    /// The directories that were reported singly since. They count for each job, since home warns a shell of the projects that it enters.
    entered: BTreeSet<(u64, Pid)>,
}

impl FuseServer {
    /// Reports the directories in use whenever they change, for as long as the session lasts.
    pub fn report_used_directories(&self) {
        loop {
            let began = Instant::now();
            let found = self.scan_processes();
            let pause = (began.elapsed() * PAUSE_RATIO).clamp(PAUSE_MIN, PAUSE_MAX);

            self.report_scan(found);
            std::thread::sleep(pause);
        }
    }

    /// Call for an `ACCESS` request of a process in the contained job `job`. One for search permission may be a `chdir`.
    pub(crate) fn note_entering(&self, job: Pid, request: &Request<'_>) {
        let inode = request.header.inode;
        let searches = |access: AccessRequest| access.mask == libc::X_OK as u32;
        if !request.record().is_ok_and(searches) {
            return;
        }

        let mut state = self.used_directories.0.lock();
        let is_known = state.reported.get(&inode) == Some(&job) || state.entered.contains(&(inode, job));
        if !is_known && state.entered.len() < ENTERED_MAX && self.send_directories(vec![(inode, job)], false)
        {
            state.entered.insert((inode, job));
        }
    }

    /// Returns the directories that are in use now.
    pub(crate) fn scan_processes(&self) -> Directories {
        let (guests, mut found) = (&self.context.guests, Directories::new());
        for guest in guests.leaders() {
            for process in guests.processes_of(guest.pid) {
                found.extend(
                    self.directories_of(process)
                        .into_iter()
                        .map(|inode| (inode, guest.pid)),
                );
            }
        }
        found.retain(|inode, _| inode & RESERVED_BITS == 0);
        found
    }

    /// Returns nothing for a process that has exited. Sends no FUSE request.
    fn directories_of(&self, process: Pid) -> Vec<u64> {
        // The main thread may have exited, and each thread can have its own working directory.
        let threads = proc::threads(process).unwrap_or_default();
        let mut inodes = Vec::from_iter(threads.iter().filter_map(|&tid| self.tree.inode_of(tid, "cwd")));

        let table = threads.iter().find_map(|&tid| {
            let numbers = proc::descriptors(tid)
                .ok()
                .filter(|numbers| !numbers.is_empty())?;
            Some((tid, numbers))
        });
        if let Some((tid, numbers)) = table {
            // The slash excludes other kinds of file.
            let links = numbers.iter().map(|number| format!("fd/{number}/"));
            let links = links.chain(["root".to_owned()]);
            inodes.extend(links.filter_map(|link| self.tree.inode_of(tid, &link)));
        }
        inodes
    }

    fn report_scan(&self, found: Directories) {
        let state = &mut *self.used_directories.0.lock();
        let mut used = std::mem::replace(&mut state.found, found.clone());
        used.extend(found);
        used.extend(state.entered.iter().copied());

        let report = Vec::from_iter(used.clone().into_iter().take(USED_DIRECTORIES_MAX));
        if used.keys().eq(state.reported.keys()) || self.send_directories(report, true) {
            state.reported = used;
            state.entered.clear();
        }
    }

    /// Returns whether the report has been sent.
    fn send_directories(&self, directories: Vec<(u64, Pid)>, is_complete: bool) -> bool {
        let link = self.context.writer.status();
        if link.is_some_and(|link| link.is_resting || link.down.is_some() || link.silent >= SILENCE_MAX) {
            return false;
        }

        let sent = self.context.home.uses_directories(directories, is_complete);
        sent.inspect_err(|error| tracing::debug!("notifying home: {error}"))
            .is_ok()
    }
}
