//! Home's file service, which executes file requests from a node's kernel on home's file tree.
//!
//! Requests and replies are FUSE messages ([`afield_abi::fuse`]) carried over the link. The service
//! passes them through its [chain of layers](crate::chain) to home's file system, and returns home's results
//! and errors. All input is untrusted: every inode ID, handle, length and name is validated, and home's
//! kernel enforces permissions.
//!
//! One [`FileService`] serves one session, from any number of threads. A serving thread gets a private umask
//! and working directory, and should not be used for anything else.
//!
//! In `INIT`, the session must negotiate [`FLAGS_NEEDED`](init::FLAGS_NEEDED) and none of
//! [`FLAGS_EXCLUDED`](init::FLAGS_EXCLUDED).
//!
//! | module | purpose |
//! |---|---|
//! | `decode` | request parsing and reply construction |
//! | `inodes` | inode table and descriptor cache |
//! | `places` | files whose inode numbers are ambiguous |
//! | `tree` | inodes and paths through the chain of layers; sessions that share one |
//! | `used_directories` | descriptors of the directories that the node's processes use |
//! | `devices` | several home file systems under one mount |
//! | `credentials`, `callers` | impersonation of callers, and changes of their credentials |
//! | `write_behind`, `quota_groups` | writes acknowledged before they are executed |
//! | `deferred`, `collisions` | changes acknowledged before they are executed; other processes' changes at the same time |
//! | `late_changes`, `own_changes` | changes that the link has delayed, and who has changed a file last |
//! | `truncations` | the former contents of sources that a job has emptied and not yet written |
//! | `bytecode` | Python's cache, which other processes may remove at any time |
//! | `delegation`, `spares` | the files that a node holds; inodes for the files that it will create |
//! | `dates` | the times that a node has chosen for its changes |
//! | `link_sources` | the other files to which a node may defer hard links |
//! | `retained` | private temporary files and unlinked shared memory whose data is on the node |
//! | [`lock_memory`] | leases that keep mutexes and semaphores in one page cache |
//! | `lock_leases` | leases under which a node grants locks |
//! | `cache_policy` | what nodes may cache |
//! | [`stale_reads`] | files that guests have opened from the cache after a change |
//! | `shared` | changes by other clients of a shared file system |
//! | `contents`, `cache_file` | hashes and inline data for the content cache; what outlasts the agent |
//! | [`prefetch`] | replies sent before they are requested |
//! | `disclosure` | the files whose contents may be among those, and the ones that stay off a node's disk |
//! | `free_space` | results of `statfs` that come with an open or a lock |
//! | `frees` | the space of removed files on a full disk |
//! | `labels` | SELinux labels of new files |
//! | `atime`, `quiet` | effect of reads on the atime, and reads without one |
//! | `attributes`, `names`, `open`, `data`, `directory`, `xattr`, `locks`, `working_directory` | request handlers |

mod aliases;
mod atime;
mod attributes;
mod bytecode;
mod cache_file;
mod cache_policy;
mod callers;
mod cgroup;
mod changes;
mod collisions;
mod contents;
pub(crate) mod credentials;
mod data;
mod dates;
mod decode;
mod deferred;
mod delegation;
mod descriptor_budget;
mod devices;
mod directory;
mod disclosure;
mod free_space;
mod frees;
mod guest_watches;
mod hash;
pub mod init;
pub(crate) mod inodes;
mod labels;
mod late_changes;
mod link_sources;
mod lock_leases;
pub mod lock_memory;
pub mod locks;
mod loose_objects;
mod lost_names;
mod names;
mod open;
mod overlay_links;
mod own_changes;
mod owner_locks;
mod places;
mod post_op;
pub mod prefetch;
pub(crate) mod quiet;
mod quota_groups;
mod rest;
mod retained;
mod retries;
pub mod rights;
mod shared;
mod spares;
pub mod stale_reads;
pub(crate) mod sys;
#[cfg(test)]
mod tests;
pub(crate) mod tree;
mod truncations;
pub mod uploads;
mod used_directories;
mod working_directory;
mod write_behind;
mod xattr;

use std::ffi::CStr;
use std::io;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_abi::fuse::{
    ACCESS_JOB_START, AccessRequest, CreateRequest, FLUSH_ASYNC, FlushRequest, LOCK_ASYNC, LockRequest,
    OPEN_ASYNC, Opcode, OpenRequest, RequestHeader, SetAttributesRequest, WriteRequest, set_flag, write_flag,
};
use afield_link::deferred::{Delegation, WANTS_DIRECTORY, is_deferred, links_source};
use afield_link::lock_leases::LOCK_LEASE;
use afield_linux::{Limit, Pid};
use rustix::fs::AtFlags;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::chain::{Chain, Level};
use crate::coherence::mounts::Consistency;
use crate::coherence::{Coherence, DelegationGrant, FileSystem};
pub use aliases::Aliases;
pub use attributes::file_system_of;
use cache_policy::may_change;
pub use cache_policy::{CachePolicy, Validity};
pub use callers::Callers;
use changes::Changes;
pub use contents::{load_hashes, save_hashes};
use decode::{Reply, RequestCursor};
pub use deferred::Deferral;
use delegation::Delegations;
pub use descriptor_budget::DescriptorUsage;
pub use disclosure::{Index, ReadIndex, is_compiled, is_public_setting, is_sensitive, is_source};
pub use inodes::PathDescriptor;
pub use locks::{LOCK_OFD, LockKind, LockWait, get_lock_reply, is_record_lock, status_reply};
pub use names::Names;
pub use open::{Offer, OpenFiles, formats_for_node};
use post_op::PostOp;
pub use rest::ReleasedFiles;
pub use spares::SpareInodes;
pub use sys::ofd_lock;
pub use tree::{Occupancy, ShownFile, Tree};
pub use working_directory::{StartPaths, WorkingDirectoryPin};
pub use write_behind::{WriteTimer, allows_write_behind};

/// The result of a file operation in home's file server. An errno is returned to the guest that requested the
/// operation.
type Result<T> = std::result::Result<T, Errno>;

/// Maximum size of one read, write or directory listing.
pub const DATA_BYTES_MAX: usize = 1 << 20;

/// Maximum number of bytes that home copies for one `copy_file_range` call, to bound how long a thread is
/// busy. After a short copy, the guest calls again for the rest.
const COPY_BYTES_MAX: u64 = 128 << 20;

/// The ID of every request that the prefetcher makes. The kernel's IDs are even.
const PREFETCH_ID: u64 = 1;

/// Linux's maximum size of an xattr value or list.
const EXTENDED_BYTES_MAX: usize = 64 << 10;

/// Maximum number of cached inode descriptors, regardless of resource limits.
const BUDGET_MAX: Limit = Limit::new(64 << 10, 16);

/// The `inotify` events caused by reading a file.
const READING: u32 = libc::IN_OPEN | libc::IN_ACCESS | libc::IN_CLOSE_NOWRITE;

/// The agent's next step after the file service has handled a node's FUSE request.
#[derive(Debug)]
pub enum Outcome {
    /// Send the node the FUSE reply that was appended to the output buffer.
    Reply,
    /// Send nothing to the node: this FUSE request has no reply, and the output buffer is unchanged.
    NoReply,
    /// Forward a POSIX record lock request to the guest's deputy, since that process must own the lock. There
    /// is no FUSE reply yet; build it from the deputy's result with [`get_lock_reply`] or [`status_reply`].
    ///
    /// The deputy keeps `descriptor` open until a [`Flush`](Self::Flush) with the same `owner` and `inode`.
    /// Closing it then releases the locks.
    RecordLock {
        /// The ID of the node's FUSE lock request, which the reply must carry.
        unique: u64,
        /// The pid, at home, of the guest that made the record lock request.
        pid: Pid,
        /// Lock owner: the kernel's ID for the caller's descriptor table.
        owner: u64,
        /// Inode ID of the file.
        inode: u64,
        /// A descriptor of the open file on which the guest called `fcntl`.
        descriptor: OwnedFd,
        /// Whether the deputy must test, take or release the record lock.
        kind: LockKind,
        /// Range and type of the lock, with whence `SEEK_SET`.
        lock: libc::flock,
    },
    /// The guest is closing a descriptor of `inode`. Have its deputy release the POSIX record locks of
    /// `owner` on that inode, then send the FUSE reply.
    Flush {
        /// The pid, at home, of the guest that is closing the descriptor.
        pid: Pid,
        /// Lock owner: the kernel's ID for the caller's descriptor table.
        owner: u64,
        /// Inode ID of the file.
        inode: u64,
    },
    /// Guest `pid` is changing its working directory. Pass the new directory to its deputy, then send the
    /// FUSE reply.
    Directory {
        /// The pid, at home, of the guest that is changing its working directory.
        pid: Pid,
        /// An `O_PATH` descriptor of the new working directory.
        descriptor: OwnedFd,
        /// Keeps the new working directory reachable. Hold it as long as the process stays in that directory.
        occupied: WorkingDirectoryPin,
    },
    /// A job's first process, `pid`, is entering its initial working directory. The caller must record that
    /// directory, and must not send a FUSE reply.
    JobStart {
        /// Home pid of the job's first process.
        pid: Pid,
        /// A guard that keeps the job's initial working directory accessible after a rename or removal. Hold
        /// the guard as long as the process stays in that directory.
        occupied: WorkingDirectoryPin,
    },
    /// The guest must wait for a file lock, so there is no FUSE reply yet. Call [`LockWait::run`] on a
    /// dedicated thread to wait and build the reply.
    Wait(LockWait),
}

/// The optimizations that a session uses.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The node has a content cache, so `OPEN` replies carry hashes or contents.
    pub content_cache: bool,
    /// That cache may have what an earlier agent has sent.
    pub is_cache_warm: bool,
    /// Tells the node from others, also for later agents.
    pub node: String,
    /// Without this, no file counts as tracked.
    pub read_index: Option<ReadIndex>,
    /// Any file may be prefetched and stored. Only for simulations.
    pub has_no_secrets: bool,
    /// The node may have a copy of any file, and needs its path to find that.
    pub sends_paths: bool,
    /// The node reads large files below these directories from its own mounts.
    pub direct: Vec<std::path::PathBuf>,
    /// Home does extra work to save round trips: it prefetches, hashes ahead and allows deferred creations.
    pub speculates: bool,
    /// The node may cache parts of `/sys` and `/proc`.
    pub kernel_files: bool,
    /// The node's page size. It matters only if it exceeds home's.
    pub node_page_bytes: u64,
    /// Set if the node may download public files instead.
    pub uploads: Option<uploads::Uploads>,
}

/// What a [`FileService`] holds for its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    pub inodes: usize,
    pub handles: usize,
    /// The cached descriptors of inodes.
    pub descriptors: usize,
    pub link_sources: usize,
}

/// Decodes one session's FUSE requests and dispatches them. Each part uses only those listed before it.
#[derive(Debug)]
pub struct FileService {
    /// Inodes, layers and paths.
    pub tree: Arc<Tree>,
    /// Watches and invalidations.
    pub cache: Arc<CachePolicy>,
    /// The guests' credentials.
    pub callers: Callers,
    pub labels: labels::Labels,
    /// File handles.
    pub open_files: Arc<OpenFiles>,
    /// Directory entries.
    pub names: Names,
    /// Requests that the node has already acknowledged.
    pub deferral: Deferral,
    pub used_directories: used_directories::UsedDirectories,
    pub truncations: truncations::Truncations,
    delegations: Delegations,
    changes: Changes,
    dates: dates::Dates,
    free_space: free_space::FreeSpace,
    object_directories: loose_objects::ObjectDirectories,
}

impl FileService {
    /// Exports the directory `root` through the layers in `chain`. Without `coherence`, the node may cache nothing.
    ///
    /// Raises the process's soft limits on open files and file size to the hard limits.
    pub fn new(
        root: &Path,
        coherence: Option<&Arc<Coherence>>,
        chain: Chain,
        options: Options,
    ) -> io::Result<Self> {
        let files = raise_limit(Resource::Nofile);
        raise_limit(Resource::Fsize);

        // Leave the other half of the descriptors for open files and the agent.
        // A layer that redirects a file may need several descriptors for it.
        let share = if chain.redirects() { 6 } else { 2 };
        let tree = Tree::new(root, (files / share).min(BUDGET_MAX.get()), chain)?;
        Ok(Self::with_tree(tree, coherence, options))
    }

    fn with_tree(tree: Tree, coherence: Option<&Arc<Coherence>>, mut options: Options) -> Self {
        // An observing layer must see exactly what guests request.
        options.speculates &= !tree.inodes.chain.has(Level::Observe);

        let tree = Arc::new(tree);
        let cache = CachePolicy::new(&tree, coherence, options.kernel_files);
        let open_files = Arc::new(OpenFiles::new(&tree, &cache, &options));
        Self {
            callers: Callers::new(&tree, &cache),
            labels: labels::Labels::new(),
            names: Names::new(&tree, &cache, &open_files),
            deferral: Deferral::new(&tree, &cache, options.speculates),
            used_directories: used_directories::UsedDirectories::new(&tree),
            delegations: Delegations::new(&tree, &cache),
            truncations: truncations::Truncations::new(&tree, &cache, &open_files),
            changes: Changes::default(),
            dates: dates::Dates::default(),
            free_space: Default::default(),
            object_directories: Default::default(),
            tree,
            cache,
            open_files,
        }
    }

    /// Treats the root's file system as a shared one, for a simulation. Call before the first request.
    pub fn assume_shared(&self, client: Consistency) {
        self.tree.devices.assume(FileSystem::Shared(client));
    }

    /// Executes a node's FUSE request on home's files, and appends the FUSE reply, if any, to `reply`.
    pub fn handle(&self, request: &[u8], reply: &mut Vec<u8>) -> Outcome {
        let mut request = match RequestCursor::new(request) {
            Ok(request) => request,
            Err(None) => return Outcome::NoReply,
            Err(Some(header)) => {
                if Opcode::from_wire(header.opcode).is_some_and(has_no_reply) {
                    return Outcome::NoReply;
                }
                Reply::new(reply, header.unique).finish(Err(Errno::INVAL));
                return Outcome::Reply;
            }
        };

        let opcode = Opcode::from_wire(request.header.opcode);
        let (whole, start) = (request.clone(), reply.len());
        let mut answer = Reply::new(reply, request.header.unique);
        let mut result = match opcode {
            Some(opcode) => self.execute(opcode, &mut request, &mut answer),
            None => Err(Errno::NOSYS),
        };
        // A request that is executed in order would hold up the reports that it waits for.
        if let (Some(opcode), Err(Errno::NOSPC | Errno::DQUOT)) = (opcode, &result)
            && !self.needs_order(whole.clone())
            && self.names.frees.settle()
        {
            answer.cancel();
            answer = Reply::new(reply, request.header.unique);
            result = self.execute(opcode, &mut whole.clone(), &mut answer);
        }
        let retries = &self.deferral.collisions.late.retries;
        if let (Some(Opcode::Open | Opcode::GetAttributes), Err(Errno::STALE)) = (opcode, &result) {
            retries.expect(&whole.header);
        }
        if matches!(result, Ok(Outcome::Reply) | Err(_)) && self.is_barrier(whole.clone()) {
            self.cache.revalidate_for_lock();
        }

        match result {
            _ if opcode.is_some_and(has_no_reply) => {
                answer.cancel();
                Outcome::NoReply
            }
            Ok(outcome @ (Outcome::Reply | Outcome::Flush { .. } | Outcome::Directory { .. })) => {
                answer.finish(Ok(()));
                if opcode == Some(Opcode::Lookup) {
                    retries.note_lookup(&whole, &reply[start..]);
                }
                if let Some(opcode) = opcode {
                    self.open_files.assign_handle(&whole.header, &mut reply[start..]);
                    self.post_op().append(opcode, whole, reply, start);
                    if self.deferral.is_enabled && self.cache.coherence().is_some() {
                        self.free_space.append(&self.tree, opcode, &request.header, reply);
                    }
                    // Nothing can follow the names of a held directory.
                    if opcode == Opcode::Open && request.header.padding & WANTS_DIRECTORY != 0 {
                        let RequestHeader { pid, inode, .. } = request.header;
                        reply.extend(self.post_op().hold_parent(pid, inode).into_iter().flatten());
                    }
                }
                outcome
            }
            Ok(outcome) => {
                answer.cancel();
                outcome
            }
            Err(errno) => {
                answer.finish(Err(errno));
                Outcome::Reply
            }
        }
    }

    fn post_op(&self) -> PostOp<'_> {
        PostOp {
            tree: &self.tree,
            cache: &self.cache,
            open_files: &self.open_files,
            deferral: &self.deferral,
            delegations: &self.delegations,
            spares: &self.names.spares,
        }
    }

    /// Returns whether a request would change a removed link source, when the guest may mean its copy.
    fn changes_superseded(&self, opcode: Opcode, request: &RequestCursor<'_>) -> bool {
        let inode = match opcode {
            Opcode::Link if !links_source(&request.header) => request.clone().record().ok(),
            Opcode::Open | Opcode::SetAttributes | Opcode::SetExtended | Opcode::RemoveExtended => {
                changes::changes(opcode, request).then_some(request.header.inode)
            }
            _ => None,
        };
        let inode = inode.and_then(|inode| self.tree.inodes.get(inode).ok());
        inode.is_some_and(|inode| inode.is_superseded.load(Ordering::Acquire))
    }

    /// Returns whether a request can decide a race with another client of a shared file system.
    fn is_barrier(&self, mut request: RequestCursor<'_>) -> bool {
        use Opcode::{Link, MakeDirectory, MakeNode, RemoveDirectory, Rename, Rename2, SymbolicLink, Unlink};

        let header = request.header;
        let is_shared = || {
            self.tree
                .inodes
                .get(header.inode)
                .is_ok_and(|inode| inode.is_shared())
        };
        match Opcode::from_wire(header.opcode) {
            // A lock on a local file can guard shared ones.
            Some(Opcode::SetLock | Opcode::SetLockWait) => request
                .record()
                .is_ok_and(|it: LockRequest| it.lock.kind as i32 != libc::F_UNLCK),
            Some(Opcode::Create) => {
                is_shared()
                    && request
                        .record()
                        .is_ok_and(|it: CreateRequest| it.flags & libc::O_EXCL as u32 != 0)
            }
            Some(
                MakeDirectory | MakeNode | Link | SymbolicLink | Rename | Rename2 | Unlink | RemoveDirectory,
            ) => is_shared(),
            _ => false,
        }
    }

    /// Returns the latest time that the node may have had a file given, since 1970.
    pub fn latest_date(&self) -> std::time::Duration {
        self.dates.latest()
    }

    /// Returns the sizes of the tables, with which tests detect leaks.
    pub fn counts(&self) -> Counts {
        Counts {
            inodes: self.tree.inodes.count(),
            handles: self.open_files.count() + self.open_files.lock_leases.count(),
            descriptors: self.tree.inodes.open_count(),
            link_sources: self.deferral.sources.count(),
        }
    }

    /// Returns true for asynchronous FUSE requests that must be executed in arrival order:
    ///
    /// * writes, attribute changes, unlocks and opens that the node has already acknowledged to the guest;
    /// * the return of a delegation, and the request for a lease;
    /// * closes that other processes may be waiting for;
    /// * the request that sets a job's initial working directory.
    pub fn is_in_order(&self, request: &[u8]) -> bool {
        RequestCursor::new(request).is_ok_and(|request| self.needs_order(request))
    }

    /// Returns whether a request that is not [in order](Self::is_in_order) collides with another process's change. Call as it arrives. If so,
    /// [handle](Self::handle) it before the next.
    pub fn collides(&self, request: &[u8]) -> bool {
        RequestCursor::new(request).is_ok_and(|request| {
            let opcode = Opcode::from_wire(request.header.opcode);
            opcode.is_some_and(|opcode| self.deferral.collisions.examine(opcode, &request))
        })
    }

    fn needs_order(&self, mut request: RequestCursor<'_>) -> bool {
        match Opcode::from_wire(request.header.opcode) {
            _ if is_deferred(&request.header) => true,
            Some(Opcode::NotifyReply) => true,
            // An unlinked file's blocks are freed when its last descriptor is closed.
            Some(Opcode::Release | Opcode::Forget | Opcode::BatchForget)
                if self.names.frees.needs_order() && !self.cache.is_uncacheable(request.header.inode) =>
            {
                true
            }
            Some(Opcode::Write) => request.record::<WriteRequest>().is_ok_and(|record| {
                record.write_flags & (write_flag::BEHIND | write_flag::RETAINED | write_flag::SPILL) != 0
            }),
            Some(Opcode::SetAttributes) => request
                .record::<SetAttributesRequest>()
                .is_ok_and(|record| record.valid & set_flag::BEHIND != 0),
            Some(Opcode::SetLock | Opcode::SetLockWait) => request
                .record::<LockRequest>()
                .is_ok_and(|record| record.flags & (LOCK_ASYNC | LOCK_LEASE) != 0),
            Some(Opcode::Flush) => request
                .record::<FlushRequest>()
                .is_ok_and(|record| record.flags & FLUSH_ASYNC != 0),
            Some(Opcode::Release | Opcode::ReleaseDirectory) => self.open_files.closes_in_order(&mut request),
            // `IN_DELETE_SELF` fires only when the last reference to a deleted file is dropped.
            Some(Opcode::Forget | Opcode::BatchForget) => self.cache.guest_watches.has(libc::IN_DELETE_SELF),
            Some(Opcode::Open | Opcode::OpenDirectory) => request
                .record::<OpenRequest>()
                .is_ok_and(|record| record.open_flags & OPEN_ASYNC != 0),
            Some(Opcode::Access) => request
                .record::<AccessRequest>()
                .is_ok_and(|record| record.mask & ACCESS_JOB_START != 0),
            _ => false,
        }
    }

    /// Returns the delegations for whose return [`handle`](Self::handle) would wait.
    pub fn conflicts(&self, request: &[u8]) -> Vec<DelegationGrant> {
        let request = RequestCursor::new(request).ok();
        let opcode = request
            .as_ref()
            .and_then(|request| Opcode::from_wire(request.header.opcode));
        opcode.zip(request).map_or_else(Vec::new, |(opcode, request)| {
            let held = self.delegations.conflicts(opcode, &request);
            held.into_iter().map(|(_, grant)| grant).collect()
        })
    }

    fn take_back(&self, request: &mut RequestCursor<'_>) -> Result<()> {
        let delegation = Delegation::from_wire(request.record()?).ok_or(Errno::INVAL)?;
        let session = self.cache.coherence().ok_or(Errno::INVAL);
        match delegation {
            Delegation::Files => session?.holder.take_back(),
            Delegation::View(number) => session?.set_view(number),
            Delegation::Locks(inode) => self.open_files.lock_leases.end(inode),
            Delegation::Spares => self.names.spares.clear(),
            Delegation::Sources(latest) => self.deferral.sources.take_back(latest),
            Delegation::Clock(time) => self.deferral.collisions.late.set_time(time),
            Delegation::Readings(is_on) => session?.set_readings(is_on),
            Delegation::Date(date) => self.dates.set(date),
            Delegation::Pause => self.dates.pause(),
            Delegation::Watched(inode) => self.cache.guest_watches.add_place(inode),
            Delegation::Watches(instance) => self.cache.guest_watches.end(instance),
            Delegation::Reading(_) => return Err(Errno::INVAL),
        }
        Ok(())
    }

    fn execute(
        &self,
        opcode: Opcode,
        request: &mut RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<Outcome> {
        let header = request.header;
        if may_change(opcode) {
            if self.needs_order(request.clone()) {
                self.deferral.collisions.examine(opcode, request);
            }
            self.deferral.collisions.check(&header)?;
        }
        if self.changes_superseded(opcode, request) {
            // This makes the node's kernel look the path up again.
            return Err(Errno::STALE);
        }

        let _changing = match self.cache.coherence() {
            Some(session) if may_change(opcode) => Some(session.changing()),
            _ => None,
        };
        // A request that needs order would hold up its own node's returns.
        let may_wait = opcode != Opcode::Release && may_change(opcode) && !self.needs_order(request.clone());
        let still_held = self.delegations.recall_for(opcode, request, may_wait);
        let _counted = self
            .deferral
            .is_enabled
            .then(|| self.changes.begin(&self.tree, opcode, request));

        if self.labels.answer(&self.tree, opcode, request.clone(), reply)? {
            return Ok(Outcome::Reply);
        }
        let _label = self.labels.assume(opcode, header.pid)?;

        self.callers.note_caller(header.uid, header.gid);
        let _assumed = if needs_rights(opcode) {
            self.tree
                .credentials
                .assume(opcode, header.uid, header.gid, header.pid)?
        } else {
            None
        };

        let (whole, dating) = (request.clone(), self.dates.begin(&self.tree, opcode, request));
        self.truncations.note(opcode, request.clone());
        let outcome = match self.dispatch_beside_git(opcode, request, reply) {
            Err(errno) if collisions::is_redundant_removal(opcode, &header, errno) => Outcome::Reply,
            Err(errno) => {
                bytecode::excuse(self, (opcode, whole.clone()), errno, reply).map(|()| Outcome::Reply)?
            }
            Ok(outcome) => outcome,
        };
        if let Some(dating) = dating {
            self.dates.finish(&self.tree, &self.cache, dating, reply);
        }
        own_changes::note(&self.tree, opcode, whole.clone());
        self.deferral.collisions.late.note(opcode, whole.clone());
        if let Some(session) = self.cache.coherence() {
            for mark in still_held {
                let names = whole.clone().changed_names();
                session.record_intrusion(&mark, names.iter().map(|(_, name)| name.to_bytes()));
            }
        }
        Ok(outcome)
    }

    fn dispatch(
        &self,
        opcode: Opcode,
        request: &mut RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<Outcome> {
        let (tree, cache, open_files) = (&*self.tree, &*self.cache, &*self.open_files);
        let header = request.header;
        match opcode {
            Opcode::Lookup => self.names.lookup(request, reply)?,
            Opcode::Forget => self.names.forget(request)?,
            Opcode::BatchForget => self.names.batch_forget(request)?,
            Opcode::GetAttributes => attributes::get_attributes(tree, cache, open_files, request, reply)?,
            Opcode::SetAttributes => {
                return attributes::set_attributes(tree, cache, open_files, request, reply);
            }
            Opcode::Statx => attributes::statx(tree, cache, open_files, request, reply)?,
            Opcode::ReadLink => self.names.read_link(request, reply)?,
            Opcode::SymbolicLink => self.names.symbolic_link(request, reply)?,
            Opcode::MakeNode => self.names.make_node(request, reply)?,
            Opcode::MakeDirectory => self.names.make_directory(request, reply)?,
            Opcode::Unlink => self.names.remove(request, AtFlags::empty(), reply)?,
            Opcode::RemoveDirectory => self.names.remove(request, AtFlags::REMOVEDIR, reply)?,
            Opcode::Rename => self.names.rename(request)?,
            Opcode::Rename2 => self.names.rename2(request)?,
            Opcode::Link => self.names.link(&self.deferral.sources, request, reply)?,
            Opcode::Open => self.open_files.open(request, reply)?,
            Opcode::Create => self.names.create(&self.labels, request, reply)?,
            Opcode::TemporaryFile => self.open_files.temporary_file(request, reply)?,
            Opcode::Read => data::read(open_files, request, reply)?,
            Opcode::Write => return data::write(tree, open_files, request, reply),
            Opcode::FileSystem => attributes::file_system(tree, request, reply)?,
            Opcode::Release | Opcode::ReleaseDirectory => self.open_files.release(request)?,
            Opcode::Sync | Opcode::SyncDirectory => data::sync(open_files, request)?,
            Opcode::SetExtended => xattr::set_extended(tree, request)?,
            Opcode::GetExtended => xattr::get_extended(tree, request, reply)?,
            Opcode::ListExtended => xattr::list_extended(tree, request, reply)?,
            Opcode::RemoveExtended => xattr::remove_extended(tree, request)?,
            Opcode::OpenDirectory => self.open_files.open_directory(request, reply)?,
            Opcode::ReadDirectory => {
                directory::read_directory(tree, cache, open_files, request, reply, false)?
            }
            Opcode::ReadDirectoryPlus => {
                directory::read_directory(tree, cache, open_files, request, reply, true)?
            }
            Opcode::Access => return working_directory::access(tree, request),
            Opcode::Ioctl => data::ioctl(tree, cache, open_files, request, reply)?,
            Opcode::Poll => data::poll(open_files, request, reply)?,
            Opcode::Allocate => data::allocate(open_files, request)?,
            Opcode::Seek => data::seek(open_files, request, reply)?,
            Opcode::CopyRange => data::copy_range(open_files, request, reply, false)?,
            Opcode::CopyRange64 => data::copy_range(open_files, request, reply, true)?,
            Opcode::SyncFileSystem => attributes::sync_file_system(tree, request)?,
            Opcode::Flush => return self.open_files.flush(request),
            Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait => {
                cache.prepare_lock(header.inode);
                open_files.prepare_lock(request.clone())?;
                lock_memory::prepare_lock(self, request.clone())?;
                return locks::lock(self, request, opcode, reply);
            }
            Opcode::NotifyReply => self.take_back(request)?,
            Opcode::Interrupt | Opcode::Destroy => {}
            // The session handles `INIT` itself; the others do not apply here.
            Opcode::Init | Opcode::BlockMap | Opcode::SetupMapping | Opcode::RemoveMapping => {
                return Err(Errno::NOSYS);
            }
        }

        if matches!(opcode, Opcode::SetExtended | Opcode::RemoveExtended) {
            self.cache.notify_peers(header.inode, None);
        }
        Ok(Outcome::Reply)
    }
}

/// True for requests that never have a reply.
fn has_no_reply(opcode: Opcode) -> bool {
    matches!(
        opcode,
        Opcode::Forget | Opcode::BatchForget | Opcode::Interrupt | Opcode::NotifyReply
    )
}

/// Returns whether a request must run with the caller's credentials. Requests that involve no permission
/// check, such as reading an open file, need not.
fn needs_rights(opcode: Opcode) -> bool {
    !matches!(
        opcode,
        Opcode::Forget
            | Opcode::BatchForget
            | Opcode::GetAttributes
            | Opcode::Statx
            | Opcode::Read
            | Opcode::Release
            | Opcode::ReleaseDirectory
            | Opcode::ReadDirectory
            | Opcode::Sync
            | Opcode::SyncDirectory
            | Opcode::Flush
            | Opcode::Poll
            | Opcode::Seek
            | Opcode::Interrupt
            | Opcode::NotifyReply
    )
}

/// Raises a soft limit to the hard limit and returns the resulting value.
fn raise_limit(resource: Resource) -> usize {
    let limit = getrlimit(resource);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let current = match setrlimit(resource, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    current.map_or(usize::MAX, |limit| limit as usize)
}

/// A descriptor's `/proc/thread-self/fd` path, which resolves directly to its inode.
pub(crate) struct ProcPath([u8; Self::BYTES]);

impl ProcPath {
    const PREFIX: &[u8] = b"/proc/thread-self/fd/";
    /// Buffer size for a `/proc/thread-self/fd/N` path: the prefix, up to ten digits and a NUL.
    const BYTES: usize = Self::PREFIX.len() + 11;
}

pub(crate) fn proc_path(file: impl AsFd) -> ProcPath {
    let mut path = [0; ProcPath::BYTES];
    path[..ProcPath::PREFIX.len()].copy_from_slice(ProcPath::PREFIX);
    let number = file.as_fd().as_raw_fd().unsigned_abs();
    let digits = number.checked_ilog10().unwrap_or(0) as usize + 1;
    let mut rest = number;
    for place in path[ProcPath::PREFIX.len()..][..digits].iter_mut().rev() {
        *place = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    ProcPath(path)
}

impl Deref for ProcPath {
    type Target = CStr;

    fn deref(&self) -> &CStr {
        // The buffer's last byte is never written, so there is always a NUL.
        CStr::from_bytes_until_nul(&self.0).unwrap_or_default()
    }
}
