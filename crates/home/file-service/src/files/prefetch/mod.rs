//! Prefetching: home sends replies to FUSE requests that a node is expected to make.
//!
//! Home executes each predicted request like a real one, with the file server's credentials. Lookup counts
//! therefore rise, file handles are opened, and cacheable inodes are watched for changes. The node releases
//! what it does not use. Only replies that stay valid until invalidated are sent for guests.
//!
//! A node normally gets no invalidations for its own changes to files. But a change made while home prepares
//! replies could make them stale, so home then follows those replies with invalidations.
//!
//! These events trigger prefetching:
//!
//! * Executing a program prefetches what that program requested in earlier runs on any node. The requests,
//!   but not their results, are saved in the file `files.asked`. On a first run, home prefetches the ELF
//!   interpreter, the libraries and `ld.so.cache`.
//! * Opening a session, or giving it other volumes, prefetches the paths on which the sandbox `mounts` something.
//! * Starting a job prefetches the path to its working directory. A contained job also gets the `edits` since the last one.
//! * Looking up a symlink prefetches its target and the path to the target.
//! * Listing a directory prefetches the targets of its symlinks, unless reading them would update their
//!   atime.
//! * Looking up a name prefetches the directory's listing, with attributes if there are at most 192 entries.
//!   Attributes are omitted for files changed in the last two seconds. Home might have to open those files,
//!   and a program watching them would notice.
//! * Looking up several files of a larger directory prefetches the attributes of others.
//! * Making the same query, such as `getxattr`, on several files in a directory prefetches it for the other
//!   files there that the node knows.
//! * Opening a directory's files in order prefetches the next files and their contents, apart from `secrets`.
//! * Touching a package prefetches its small files. Importing an installed Python module instead prefetches those that it `imports`.
//! * Opening a source file in a small checkout prefetches the tracked ones like it. A new worktree gets what jobs have used in its siblings.
//! * Walking a tree, by listing its directories or by looking up its files, prefetches the listings of the next directories.
//! * Removing a part of an own tree does too, and lets the job hold them.
//! * Linking files into an own tree lets the node defer links to the other files that it knows.
//!
//! Whatever the trigger, a file's contents go only if `disclosure` allows that.
//!
//! One detector, `scans`, decides for lookups, queries and opens within a directory how much to send.
//!
//! Home sends prefetched replies before it answers the triggering request, so the node has them when the
//! guest continues.

mod checkouts;
mod edits;
mod imports;
mod lookups;
mod mounts;
mod order;
mod own_process;
mod packages;
mod removals;
mod replay;
mod round;
mod scans;
mod secrets;
mod sequential;
mod siblings;
mod sources;
mod trace_file;
mod traces;
mod walk;

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use afield_abi::fuse::{
    AccessRequest, EntryReply, GetExtendedRequest, OPEN_FOR_EXECUTION, Opcode, OpenRequest, ReadRequest,
    ReplyHeader, RequestHeader,
};
use afield_link::contents::CHUNK_BYTES;
use afield_link::invalidation::{self, Change};
use afield_link::prefetch::CHUNK_MAX;
use afield_link::shortcuts::{Shortcut, Shortcuts};
use afield_linux::Pid;
use afield_sync::{Mutex, rank};
use rustix::fs::OFlags;
use tracing::trace;
use zerocopy::FromBytes;

use super::changes::Position;
use super::decode::RequestCursor;
use super::disclosure::{Advance, Disclosure};
use super::{FileService, READING};
use crate::chain::{Level, Next};
use crate::coherence::LogPosition;
pub use checkouts::Checkout;
use round::Round;
pub use traces::Program;
use traces::{TraceEntry, TracedOperation, Traces};

/// Number of bytes of prefetched FUSE replies that home collects before sending them to the node as one
/// batch.
const PAYLOAD_BYTES: usize = 12 << 10;

/// Minimum time before home prefetches a program's files or a directory again for the same node.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of entries in a table of recently prefetched programs or directories. Each connection to a
/// node has its own tables.
const RECENT_MAX: usize = 1 << 14;

/// Number of directory entries whose attributes cost about as much as a round trip.
const ENTRIES_PER_MISS: usize = 64;

/// Maximum size of the prefetcher's map from files to the programs that opened them. Each connection to a
/// node has its own map.
const OPENED_MAX: usize = 4096;

/// Maximum number of path components that prefetching follows when it resolves a path or walks up a directory
/// tree.
const DEPTH_MAX: usize = 64;

/// Size limit for the paths that prefetching records or resolves. Longer paths are skipped.
const PATH_BYTES_MAX: usize = 4096;

/// The `open` flags that are compatible with prefetching. An open with any other flag is never prefetched,
/// because guests could not share its FUSE file handle.
const SHARED_FLAGS: u32 = OFlags::NONBLOCK
    .union(OFlags::DIRECTORY)
    .union(OFlags::NOFOLLOW)
    .union(OFlags::CLOEXEC)
    .union(OFlags::LARGEFILE)
    .bits()
    | OPEN_FOR_EXECUTION;

/// The file requests recorded from each program's earlier runs, shared by the prefetchers for all nodes.
static TRACES: LazyLock<Mutex<Traces>> = LazyLock::new(Mutex::default);

/// Loads the saved history of each program's file requests from `path`. Prefetching uses the history to
/// predict requests.
///
/// # Errors
///
/// Fails if the file is unreadable or malformed.
pub fn load_traces(path: &Path) -> io::Result<()> {
    *TRACES.lock() = trace_file::read(path)?;
    Ok(())
}

/// Saves each program's recorded file requests to `path`. The agent uses them for prefetching after a
/// restart.
///
/// Returns the number of requests ever recorded. Pass the previous result as `known`: if it is still current,
/// nothing is written.
///
/// # Errors
///
/// Fails if the file cannot be written.
pub fn save_traces(path: &Path, known: u64) -> io::Result<u64> {
    let traces = TRACES.lock();
    let additions = traces.additions;
    match additions == known {
        true => Ok(known),
        false => trace_file::write(path, &traces).map(|()| additions),
    }
}

/// Limits on the number and total size of the FUSE replies prefetched at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrefetchBudget {
    /// Maximum number of prefetched replies; 0 disables prefetch.
    pub answers_max: usize,
    /// Maximum total size of the prefetched replies.
    pub bytes_max: usize,
    /// The shortcuts that are switched off, at home and on the node.
    pub disabled: Shortcuts,
}

impl PrefetchBudget {
    /// Disables prefetch.
    pub const NONE: Self = Self {
        answers_max: 0,
        bytes_max: 0,
        disabled: Shortcuts::NONE,
    };

    /// Returns whether both limits are zero.
    pub fn is_zero(&self) -> bool {
        (self.answers_max, self.bytes_max) == (0, 0)
    }
}

/// Home's state for prefetching file data and metadata to one node.
#[derive(Debug)]
pub struct Prefetcher {
    files: Arc<FileService>,
    budget: PrefetchBudget,
    /// Whether metadata is prefetched for a queried file's siblings. For example, once a guest has read an
    /// xattr of several files, home answers for the rest of the directory. Applies even if other prefetching
    /// is disabled.
    siblings: bool,
    /// Time of the last prefetch for each program.
    recent_programs: Mutex<HashMap<Program, Instant>>,
    /// The same for shared file systems.
    shared_programs: Mutex<HashMap<Program, Instant>>,
    /// The parts of those programs' traces that exceeded the budget.
    replays: Mutex<HashMap<Program, replay::Replay>>,
    /// Maps a directory's inode ID to the time at which home prefetched its listing to the node.
    listed: Mutex<HashMap<u64, Instant>>,
    /// Number of misses of each of the [`HABITS`](siblings::HABITS).
    habit_misses: [AtomicU64; siblings::HABITS.len()],
    packages: Mutex<packages::Packages>,
    imports: Mutex<imports::Imports>,
    checkouts: Mutex<checkouts::Checkouts>,
    edits: Mutex<edits::Edits, rank::FileTable>,
    removals: Mutex<removals::Removals>,
    store: Mutex<sources::Store>,
    /// Whether a guest has looked up its own `/proc/PID/cgroup`.
    reads_cgroups: AtomicBool,
    sequential: Mutex<sequential::SequentialState, rank::FileTable>,
    walks: Mutex<walk::Walks, rank::FileTable>,
    held_names: Mutex<lookups::HeldNames, rank::FileTable>,
    scans: Mutex<scans::Scans, rank::Scans>,
    /// The program that most recently opened each inode.
    opened: Mutex<HashMap<u64, Program>>,
}

/// A batch of FUSE replies that home sends to a node before the node has made the corresponding requests.
#[derive(Debug)]
pub struct PrefetchBatch {
    /// The prefetched FUSE replies to send to the node, in the [`afield_link::prefetch`] wire format.
    pub payload: Vec<u8>,
    /// The shortcut that has predicted them. Its number is the ID of the frame.
    pub source: Shortcut,
    begun: Option<LogPosition>,
    changes: Position,
    /// IDs of the inodes that this batch's prefetched replies concern.
    inodes: HashSet<u64>,
}

impl Prefetcher {
    /// Creates the prefetcher for a session. Unless the service [speculates](super::Options::speculates),
    /// only siblings' metadata is prefetched.
    pub fn new(files: &Arc<FileService>, budget: PrefetchBudget) -> Self {
        Self {
            files: Arc::clone(files),
            budget: if files.deferral.is_enabled {
                budget
            } else {
                PrefetchBudget {
                    disabled: budget.disabled,
                    ..PrefetchBudget::NONE
                }
            },
            siblings: !budget.is_zero() && !files.tree.inodes.chain.has(Level::Observe),
            recent_programs: Mutex::default(),
            shared_programs: Mutex::default(),
            replays: Mutex::default(),
            listed: Mutex::default(),
            habit_misses: Default::default(),
            packages: Mutex::default(),
            imports: Mutex::default(),
            checkouts: Mutex::default(),
            edits: Mutex::default(),
            removals: Mutex::default(),
            store: Mutex::default(),
            reads_cgroups: AtomicBool::default(),
            sequential: Mutex::default(),
            walks: Mutex::default(),
            held_names: Mutex::default(),
            scans: Mutex::default(),
            opened: Mutex::default(),
        }
    }

    fn is_off(&self) -> bool {
        self.budget.answers_max == 0
    }

    fn uses(&self, shortcut: Shortcut) -> bool {
        !self.budget.disabled.contains(shortcut)
    }

    fn disclosure(&self) -> &Disclosure {
        &self.files.open_files.contents.disclosure
    }

    /// Returns what has last been allowed to go in advance of the file `inode`.
    fn last_advance(&self, inode: u64) -> Advance {
        let inode = self.files.tree.inodes.get(inode);
        inode.map_or(Advance::Nothing, |inode| *inode.advance.lock())
    }

    /// Returns what may go in advance of the file `inode` now.
    fn advance(&self, inode: u64) -> Advance {
        let inode = self.files.tree.inodes.get(inode);
        inode.map_or(Advance::Nothing, |inode| self.disclosure().advance(&inode).0)
    }

    /// Records that a job starts in `directory`. Call before anything is prefetched for it.
    pub fn note_job(&self, directory: &Path) {
        self.disclosure().note_job(directory);
    }

    /// Returns how many requests of a scan have reached home.
    fn misses(&self, directory: u64, visit: scans::Visit) -> usize {
        self.scans
            .lock()
            .get(&(directory, visit), Instant::now())
            .map_or(0, |scan| scan.misses)
    }

    /// Passes the replies to a guest's likely next requests to `send`. Call before sending the `reply` to its current
    /// `request`. `asking` is the guest's program, and `executed` the one that the request opens for `execve`.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn before_reply<E>(
        &self,
        (asking, executed): (Option<&Program>, Option<&Program>),
        request: &[u8],
        reply: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        // This comes first, since only a program without any recorded request gets its libraries predicted.
        if let Some(program) = executed {
            self.prefetch_program(program, &mut send)?;
            return self.record_request(asking, request, reply, send);
        }

        self.record_request(asking, request, reply, &mut send)?;
        if self.prefetch_imports(asking, request, &mut send)? {
            return Ok(());
        }
        self.own_cgroup(request, reply).map_or(Ok(()), &mut send)?;
        self.prefetch_sources(request, reply, &mut send)?;
        self.prefetch_store(request, reply, &mut send)?;
        self.prefetch_removal(request, &mut send)?;
        self.prefetch_siblings(request, &mut send)?;
        self.prefetch_lookups(request, reply, &mut send)?;
        self.prefetch_walk(request, reply, &mut send)?;
        self.prefetch_sequential(asking, request, reply, &mut send)?;
        self.prefetch_listings(asking, request, reply, send)
    }

    /// Returns true if home remembers prefetching this directory's listing. Otherwise, records that the
    /// listing is being prefetched now.
    fn is_listed(&self, directory: u64) -> bool {
        let mut listed = self.listed.lock();
        if listed.contains_key(&directory) {
            return true;
        }
        evict_expired(&mut listed);
        listed.insert(directory, Instant::now());
        false
    }

    /// Returns the program's path if this FUSE request successfully opened a program for `execve`. Always
    /// returns `None` if prefetching is off.
    pub fn executed(&self, request: &[u8], reply: &[u8]) -> Option<Program> {
        if self.is_off() || ReplyHeader::read_from_prefix(reply).is_ok_and(|(header, _)| header.error != 0) {
            return None;
        }
        let mut request = RequestCursor::new(request).ok()?;
        let opens = Opcode::from_wire(request.header.opcode) == Some(Opcode::Open);
        let flags = request.record::<OpenRequest>().ok().filter(|_| opens)?.flags;
        (flags & OPEN_FOR_EXECUTION != 0).then(|| self.path_of(request.header.inode))?
    }

    /// Returns the program whose executable is `inode`. Always returns `None` if prefetching is off.
    pub fn program_of(&self, inode: u64) -> Option<Program> {
        (!self.is_off()).then(|| self.path_of(inode))?
    }

    /// Records a FUSE request so that its reply can be prefetched when `program` runs again. Skips requests
    /// that cannot be replayed for other nodes. If `program` is `None`, as for kernel read-ahead, the request
    /// is recorded for the program that opened the file.
    ///
    /// If an earlier run has made the request too, passes the replies to what followed it to `send`.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    fn record_request<E>(
        &self,
        program: Option<&Program>,
        request: &[u8],
        reply: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.is_off() {
            return Ok(());
        }

        let inode = RequestHeader::ref_from_prefix(request).map_or(0, |(header, _)| header.inode);
        let opener = self.opened.lock().get(&inode).cloned();
        let Some(program) = program.or(opener.as_ref()) else {
            return Ok(());
        };
        let Some(ask) = self.trace_entry(request, reply) else {
            return Ok(());
        };

        if let TracedOperation::Open { .. } | TracedOperation::Listing = ask.operation {
            self.note_open(inode);
        }
        if let TracedOperation::Open { .. } = ask.operation {
            let mut opened = self.opened.lock();
            if opened.len() >= OPENED_MAX {
                opened.clear();
            }
            opened.insert(inode, Arc::clone(program));
        }
        trace!("{} asks {ask:?}", String::from_utf8_lossy(program));
        self.replay_shared(program, inode, &mut send)?;
        self.resume_replay(program, &ask.path, send)?;

        // Record each chunk separately, so that trace entries do not depend on read sizes.
        match ask.operation {
            TracedOperation::Pieces(first, end) => {
                let mut traces = TRACES.lock();
                for piece in first..end {
                    let operation = TracedOperation::Pieces(piece, piece + 1);
                    let path = ask.path.clone();
                    traces.add(program, TraceEntry { path, operation });
                }
            }
            _ => TRACES.lock().add(program, ask),
        }
        Ok(())
    }

    /// Converts a FUSE request to a form that names the file by path. Unlike inode IDs, paths remain valid
    /// when home replays the request to prefetch for another node.
    fn trace_entry(&self, request: &[u8], reply: &[u8]) -> Option<TraceEntry> {
        let mut request = RequestCursor::new(request).ok()?;
        let (header, body) = ReplyHeader::read_from_prefix(reply).ok()?;
        let errno = header.error.saturating_neg();
        let opcode = Opcode::from_wire(request.header.opcode)?;
        if errno != 0 && !matches!(opcode, Opcode::Access | Opcode::GetExtended) {
            return None;
        }

        let operation = match opcode {
            Opcode::Lookup => TracedOperation::Name,
            Opcode::ReadLink => TracedOperation::Link,
            Opcode::Open => {
                let OpenRequest { flags, .. } = request.record().ok()?;
                if flags & !SHARED_FLAGS != 0 {
                    return None;
                }
                TracedOperation::Open {
                    executes: flags & OPEN_FOR_EXECUTION != 0,
                }
            }
            Opcode::OpenDirectory => TracedOperation::Listing,
            Opcode::Access => {
                let AccessRequest { mask, .. } = request.record().ok()?;
                let asks = mask & !(libc::R_OK | libc::X_OK) as u32 == 0;
                (asks && matches!(errno, 0 | libc::EACCES)).then_some(TracedOperation::Access(mask))?
            }
            Opcode::GetExtended => {
                let _: GetExtendedRequest = request.record().ok()?;
                let name = request
                    .text()
                    .ok()
                    .filter(|name| *name != afield_link::prefetch::ANY_XATTR)?;
                matches!(errno, libc::ENODATA | libc::EOPNOTSUPP)
                    .then(|| TracedOperation::Extended(name.to_bytes().into()))?
            }
            Opcode::Read => {
                let is_data = |read: &ReadRequest| read.read_flags & afield_abi::fuse::READ_HASHES == 0;
                let offset = request.record().ok().filter(is_data)?.offset;
                let end = offset.checked_add(body.len() as u64)?;
                let [first, end] = [offset / CHUNK_BYTES as u64, end.div_ceil(CHUNK_BYTES as u64)];
                let end = u32::try_from(end).ok()?;
                (first < u64::from(end) && end <= CHUNK_MAX)
                    .then_some(TracedOperation::Pieces(first as u32, end))?
            }
            _ => return None,
        };

        let mut path = self.path_of(request.header.inode)?.to_vec();
        if let TracedOperation::Name = operation {
            let name = request.component().ok()?.to_bytes();
            if matches!(name, b"." | b"..") || self.files.tree.inodes.chain.has(Level::Translate) {
                return None;
            }
            if path.len() > 1 {
                path.push(b'/');
            }
            path.extend_from_slice(name);
        }
        let path = path.into();
        Some(TraceEntry { path, operation })
    }

    /// Returns an inode's absolute path, if it has a cached descriptor.
    fn path_of(&self, inode: u64) -> Option<Program> {
        let descriptor = self.files.tree.inodes.get(inode).ok()?.resident()?;
        let path = self.files.tree.layers().path(&descriptor.file).ok()?;
        // Traces are saved to disk, so they must not contain decrypted names.
        if self.files.tree.inodes.chain.has(Level::Translate)
            && Next::HOST.path(&descriptor.file).ok()? != path
        {
            return None;
        }
        let path = path.as_os_str().as_bytes();
        (path.starts_with(b"/") && path.len() < PATH_BYTES_MAX).then(|| path.into())
    }

    fn is_link(&self, inode: u64) -> bool {
        inode != 0
            && self
                .files
                .tree
                .inodes
                .get(inode)
                .is_ok_and(|inode| inode.identity.kind == libc::S_IFLNK)
    }

    /// Prefetches directory listings after a FUSE lookup, `opendir` or `mkdir`, and passes them to `send`.
    ///
    /// The parent directory is listed, and so is a directory that the lookup found. If the lookup found a
    /// symlink, its target is prefetched. Anything recently sent to the node is skipped.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    fn prefetch_listings<E>(
        &self,
        program: Option<&Program>,
        request: &[u8],
        reply: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let Ok((header, _)) = RequestHeader::read_from_prefix(request) else {
            return Ok(());
        };
        let opcode = Opcode::from_wire(header.opcode);
        if self.is_off()
            || !matches!(
                opcode,
                Some(Opcode::Lookup | Opcode::OpenDirectory | Opcode::MakeDirectory)
            )
        {
            return Ok(());
        }

        let found = reply.get(size_of::<ReplyHeader>()..).unwrap_or_default();
        let found = EntryReply::read_from_prefix(found).map_or(0, |(entry, _)| entry.inode);
        let note = |inode, operation| {
            if let (Some(program), Some(path)) = (program, self.path_of(inode)) {
                let path = (*path).into();
                TRACES.lock().add(program, TraceEntry { path, operation });
            }
        };

        if self.is_link(found)
            && is_due(&self.listed, found)
            && let Some(mut round) = Round::new(self, Shortcut::Symlinks)
        {
            // Record the link in the trace now, since the node will not request it.
            note(found, TracedOperation::Link);
            round.follow(header.inode, found);
            round.finish(&mut send)?;
        }

        // A new directory is empty, as the reply already states.
        let found = if opcode == Some(Opcode::Lookup) { found } else { 0 };
        let is_directory = |inode| {
            self.files
                .tree
                .inodes
                .get(inode)
                .is_ok_and(|inode| inode.is_directory())
        };
        for inode in [header.inode, found] {
            let is_due = self.uses(Shortcut::Listings) && is_directory(inode) && is_due(&self.listed, inode);
            // A current listing or handle would have answered this. Other names may have gone too, as after `make clean`.
            let is_outdated = opcode != Some(Opcode::MakeDirectory) && found == 0 && inode != 0;
            if !is_due && !is_outdated {
                continue;
            }
            let Some(mut round) = Round::new(self, Shortcut::Listings) else {
                break;
            };
            match is_due {
                true => round.list(inode),
                false => _ = round.list_within(inode, 1..=ENTRIES_PER_MISS),
            }
            if !round.answers.payload.is_empty() {
                note(inode, TracedOperation::Names);
                send(round.take_batch())?;
            }
        }

        if found != 0
            && let Some(mut round) = Round::new(self, Shortcut::Habits)
        {
            round.answer_habits(found);
            round.finish(&mut send)?;
        }
        let touched = if is_directory(found) { found } else { header.inode };
        match opcode {
            Some(Opcode::Lookup) => self.prefetch_package(program, touched, &mut send),
            // A program like `find` reads no files.
            Some(Opcode::OpenDirectory) if !self.is_walked() => {
                self.prefetch_package(program, touched, &mut send)
            }
            _ => Ok(()),
        }
    }

    /// Prefetches the lookup of each component of `path`, a new job's working directory, and passes the
    /// replies to `send`. Does nothing if the path no longer leads to that directory.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn prefetch_working_directory<E>(
        &self,
        (pid, path): (Pid, &[u8]),
        send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.is_off() || self.files.names.starts.is_unreachable(pid) {
            return Ok(());
        }
        let Some(mut round) = Round::new(self, Shortcut::WorkingDirectory) else {
            return Ok(());
        };
        round.resolve(path, DEPTH_MAX);
        round.finish(send)
    }

    /// Appends to `payload` the cache invalidations for a batch of prefetched replies. Files may have changed
    /// while the batch was being built, so the node must receive the invalidations directly after it.
    pub fn prefetch_trailer(&self, answers: &PrefetchBatch, payload: &mut Vec<u8>) {
        if let (Some(session), Some(begun)) = (self.files.cache.coherence(), answers.begun) {
            session.trailer(begun, None, payload);
        }
        let changed = self.files.changes.since(answers.changes, &answers.inodes);
        let mut inodes = changed.iter();
        if !inodes.all(|inode| invalidation::append(payload, Change::Contents { inode: *inode }).is_ok()) {
            // The earlier invalidations may have filled the payload, and this one includes them.
            payload.clear();
            let _ = invalidation::append(payload, Change::Everything);
        }
    }
}

/// If a table of recent prefetches is full, removes the entries that are older than `REPEAT_INTERVAL`.
fn evict_expired<K: Eq + Hash>(lately: &mut HashMap<K, Instant>) {
    if lately.len() >= RECENT_MAX {
        evict(lately, |when| when.elapsed() < REPEAT_INTERVAL);
    }
}

/// Makes room in a full table. If most entries are recent, all go, or each further insertion would visit them again.
fn evict<K, V>(table: &mut HashMap<K, V>, is_recent: impl Fn(&V) -> bool) {
    table.retain(|_, value| is_recent(value));
    if table.len() > RECENT_MAX / 2 {
        table.clear();
    }
}

/// Returns true if the program or inode `what` has not been prefetched within `REPEAT_INTERVAL`. If so,
/// records in `lately` that it is being prefetched now.
fn is_due<K: Eq + Hash>(lately: &Mutex<HashMap<K, Instant>>, what: K) -> bool {
    let mut lately = lately.lock();
    evict_expired(&mut lately);
    let now = Instant::now();
    let is_due = match lately.get(&what) {
        Some(when) => now.duration_since(*when) >= REPEAT_INTERVAL,
        None => true,
    };
    if is_due {
        lately.insert(what, now);
    }
    is_due
}

impl PrefetchBatch {
    fn begin(files: &FileService, source: Shortcut) -> Self {
        Self {
            source,
            payload: Vec::new(),
            begun: files.cache.coherence().map(|session| session.begin()),
            changes: files.changes.position(),
            inodes: HashSet::new(),
        }
    }

    fn new(files: &FileService, source: Shortcut) -> Option<Self> {
        files.changes.settled()?;
        Some(Self::begin(files, source))
    }
}
