//! Follows the processes that may rely on a file's old version, because the link has delayed another process's change to it.
//!
//! A formatter can read a file during an outage, wait in `fsync`, and overwrite the file when the node has long seen the change. Such a
//! request gets the [view](FormerView) from before the change, so that home refuses it. A process is cleared by reading the file
//! again, and so are its ancestors. One that has started since needs only that some process has done so. Home decides whether the change
//! was real, so a wrong suspicion costs nothing but a few frames.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_abi::fuse::{Opcode, Rename2Request, RenameRequest, SetAttributesRequest, WriteRequest, set_flag};
use afield_file_client::request::Request;
use afield_file_client::{Client, FormerView};
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_link::invalidation::Change;
use afield_linux::{Pid, proc};
use afield_sync::{Mutex, rank};

use crate::FuseServer;

/// How long a file stays suspect after a stall of under a second, or after a process has read it again.
const SHORT_TIME: Duration = Duration::from_secs(10);
const REREAD_TIME: Duration = Duration::from_secs(60);

/// Maximum number of ancestors that a read clears.
const ANCESTORS_MAX: usize = 64;

type Entry = (u64, Box<[u8]>);
type SuspectsByName = HashMap<Box<[u8]>, Suspect>;

#[derive(Debug, Default)]
pub(super) struct OldVersions {
    has_any: AtomicBool,
    /// By directory and name, since the new version may be another file.
    suspects: Mutex<HashMap<u64, SuspectsByName>, rank::FuseTable>,
}

#[derive(Debug)]
struct Suspect {
    view: FormerView,
    since: Instant,
    until: Option<Instant>,
    /// The guests at that time. A later job has not read the old version.
    guests: std::sync::Arc<[Pid]>,
    /// The processes that have read the new one, and their ancestors.
    cleared: HashSet<Pid>,
    /// Whether the file was only open. A lock then shows that the guest coordinates with the other writer.
    was_only_open: bool,
}

/// What a request does to the files that it names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Read,
    Overwrite,
}

impl OldVersions {
    /// Records the files among `changes` that guests have read, or are updating. Call before the changes are applied. Returns whether there are any.
    pub fn suspect(
        &self,
        server: &FuseServer,
        changes: &[Change<'_>],
        (read, is_late): (&HashSet<u64>, bool),
    ) -> bool {
        let guests: std::sync::Arc<[Pid]> = server.context.guests.lock().pids().into();
        let client = server.tree.cached();
        let (updated, cache) = (HashSet::from_iter(client.updated_inodes()), client.kernel_cache());

        let mut changed = Vec::new();
        for change in changes {
            match *change {
                Change::Everything => changed.extend(read.union(&updated)),
                Change::Contents { inode } => changed.push(inode),
                Change::Name { directory, name } => changed.extend(cache.cached_entry(directory, name)),
                Change::Attributes { .. } => {}
            }
        }
        changed.retain(|inode| !guests.is_empty() && (read.contains(inode) || updated.contains(inode)));
        let entries =
            Vec::from_iter((changed.iter()).filter_map(|inode| Some((cache.entry_of(*inode)?, inode))));
        let (number, now) = (client.view(), Instant::now());
        drop(client);

        let mut suspects = self.suspects.lock();
        for ((directory, name), inode) in entries {
            let names = suspects.entry(directory).or_default();
            let unread = names.get(&name).filter(|it| it.cleared.is_empty());
            let view = FormerView {
                number: unread.map_or(number, |it| it.view.number),
                is_late: is_late || unread.is_some_and(|it| it.view.is_late),
            };
            let suspect = Suspect {
                view,
                since: now,
                until: (!view.is_late).then(|| now + SHORT_TIME),
                guests: guests.clone(),
                cleared: HashSet::default(),
                was_only_open: !read.contains(inode),
            };
            names.insert(name, suspect);
        }
        self.has_any.store(!suspects.is_empty(), Ordering::Release);
        !changed.is_empty()
    }

    /// Returns whether a request for `inode` has to be [examined](Self::examine).
    pub fn may_concern(&self, server: &FuseServer, inode: u64) -> bool {
        self.has_any.load(Ordering::Acquire) && {
            let parents = server.tree.cached().kernel_cache().parents(inode);
            let suspects = self.suspects.lock();
            parents.iter().any(|directory| suspects.contains_key(directory))
        }
    }

    /// Records a request by thread `tid` of `job`. Returns the view that it must have, if it overwrites a file whose old version it may know.
    pub fn examine(
        &self,
        server: &FuseServer,
        request: &Request<'_>,
        (tid, job): (Pid, Pid),
    ) -> Option<FormerView> {
        if !self.has_any.load(Ordering::Acquire) {
            return None;
        }
        if matches!(request.opcode, Opcode::SetLock | Opcode::SetLockWait) {
            self.retain(|suspect| !suspect.was_only_open);
        }

        let how = use_of(request)?;
        let is_by_name = request.opcode.changes_names();
        let entries = (is_by_name || self.may_concern(server, request.header.inode))
            .then(|| entries_of(&server.tree.cached(), request))??;

        let mut suspects = self.suspects.lock();
        let views = entries.into_iter().filter_map(|(directory, name)| {
            let names = suspects.get_mut(&directory)?;
            let suspect = names.get_mut(&name).filter(|it| it.guests.contains(&job))?;
            let process = proc::Status::of(tid).ok()?.number("Tgid")?;

            if how == Use::Read {
                let lineage = std::iter::successors(Some(process), |pid| proc::parent(*pid));
                if !suspect.cleared.contains(&process) {
                    suspect.cleared.extend(lineage.take(ANCESTORS_MAX));
                }
                suspect.until.get_or_insert_with(|| Instant::now() + REREAD_TIME);
                return None;
            }

            let is_new = || proc::age_of(process).is_some_and(|age| age < suspect.since.elapsed());
            let is_cleared = suspect.cleared.contains(&process) || !suspect.cleared.is_empty() && is_new();
            // Either the job ends now, or the file is its own from here on.
            names.remove(&name).filter(|_| !is_cleared).map(|it| it.view)
        });
        views.min_by_key(|view| view.number)
    }

    /// Forgets what has expired, and what only ended jobs have read. Call once per second while home is in contact.
    pub fn tick(&self, server: &FuseServer) {
        if self.has_any.load(Ordering::Acquire) {
            let (guests, now) = (
                HashSet::from_iter(server.context.guests.lock().pids()),
                Instant::now(),
            );
            self.retain(|it| {
                it.until.is_none_or(|until| now < until) && it.guests.iter().any(|pid| guests.contains(pid))
            });
        }
    }

    fn retain(&self, stays: impl Fn(&Suspect) -> bool) {
        let mut suspects = self.suspects.lock();
        suspects.retain(|_, names| {
            names.retain(|_, suspect| stays(suspect));
            !names.is_empty()
        });
        self.has_any.store(!suspects.is_empty(), Ordering::Release);
    }
}

/// Returns whether an `open` with these `flags` lets the guest see the file's contents.
pub(super) fn reads(flags: u32) -> bool {
    flags as i32 & libc::O_ACCMODE != libc::O_WRONLY && flags as i32 & libc::O_TRUNC == 0
}

fn use_of(request: &Request<'_>) -> Option<Use> {
    let overwrites = match request.opcode {
        // Both records begin with the flags.
        Opcode::Open if reads(request.record().ok()?) => return Some(Use::Read),
        Opcode::Read => return Some(Use::Read),
        Opcode::Open | Opcode::Create => request.record::<i32>().ok()? & libc::O_TRUNC != 0,
        Opcode::Write => request.record::<WriteRequest>().ok()?.flags as i32 & libc::O_APPEND == 0,
        Opcode::SetAttributes => request.record::<SetAttributesRequest>().ok()?.valid & set_flag::SIZE != 0,
        opcode => matches!(opcode, Opcode::Unlink | Opcode::Rename | Opcode::Rename2),
    };
    overwrites.then_some(Use::Overwrite)
}

/// Returns the directory entries that a request uses.
fn entries_of(client: &Client, request: &Request<'_>) -> Option<Vec<Entry>> {
    let inode = request.header.inode;
    let (record_bytes, directories) = match request.opcode {
        Opcode::Unlink => (0, vec![inode]),
        Opcode::Create => (size_of::<afield_abi::fuse::CreateRequest>(), vec![inode]),
        // Both records begin with the new directory.
        Opcode::Rename => (size_of::<RenameRequest>(), vec![inode, request.record().ok()?]),
        Opcode::Rename2 => (size_of::<Rename2Request>(), vec![inode, request.record().ok()?]),
        _ => return Some(vec![client.kernel_cache().entry_of(inode)?]),
    };
    let names = request.body().get(record_bytes..)?.split(|byte| *byte == 0);
    Some(directories.into_iter().zip(names.map(Box::from)).collect())
}
