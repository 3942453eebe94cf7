//! Serves the `/proc` entries that depend on the reader or on a process's location.
//!
//! Guests see home's `/proc`, including other processes and the machine's identity. A guest's `/proc/PID` is
//! therefore the deputy's directory, which shows the right parent, file names and mounts.
//!
//! Only the node's kernel knows the guest's memory, threads and descriptors. The FUSE server presents those
//! entries as symlinks into the sandbox's own procfs, which is mounted under `/.afield`. As a result, `fd/3`
//! and `exe` are real magic links. `stat` and `status` combine fields from both machines (see `merge`).
//! A guest reaches its own entries without waiting for home (see `own`).
//!
//! The sandbox's init mounts the node's CPU and memory files ([`NODE_FACTS`]) over home's.

mod merge;
mod own;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use afield_abi::fuse::{Attributes, EntryReply, Opcode, ROOT_INODE, ReadRequest, RequestHeader};
use afield_context::facts::{CacheEffect, FactQuery};
use afield_context::tracer::{Correction, TracerCommand};
use afield_file_client::request::{Request, attributes_reply, data_reply, error_reply};
use afield_fuse_device::{HIDDEN_PROC, PROC};
use afield_guests::GuestThread;
use afield_guests::descriptors::{HIDDEN_DIRECTORY, current_call};
use afield_guests::links::file_link;
use afield_guests::sys::memory;
use afield_link::invalidation::FOREVER_SECONDS;
use afield_linux::arch::nr;
use afield_linux::proc::CurrentCall;
use afield_linux::{Errno, Pid};
use afield_proxies::Outcome;
use afield_sync::{Mutex, rank};
use afield_tree::UncertainName;
use zerocopy::{FromBytes, IntoBytes};

use crate::FuseServer;
use crate::dispatch::complete;

pub use merge::Merged;
pub use own::look_up_own;
pub(super) use own::{follow_self, reads_self};

/// The files in `/proc` that describe the node's CPUs and memory, including the settings that govern a guest's
/// mappings.
pub const NODE_FACTS: [&str; 10] = [
    "cpuinfo",
    "meminfo",
    "stat",
    "loadavg",
    "vmstat",
    "uptime",
    "sys/vm/overcommit_memory",
    "sys/vm/overcommit_ratio",
    "sys/vm/max_map_count",
    "sys/vm/mmap_min_addr",
];

/// The entries of a guest's `/proc/PID` that afield implements as symlinks into the node's procfs. The order
/// matters: `exe`, `root` and `cwd` must come first, because the code recognizes them by index.
const NODE_ENTRIES: [&str; 32] = [
    "exe",
    "root",
    "cwd",
    "arch_status",
    "auxv",
    "clear_refs",
    "cmdline",
    "comm",
    "coredump_filter",
    "environ",
    "fd",
    "fdinfo",
    "io",
    "map_files",
    "maps",
    "mem",
    "numa_maps",
    "oom_adj",
    "oom_score",
    "oom_score_adj",
    "pagemap",
    "personality",
    "sched",
    "schedstat",
    "smaps",
    "smaps_rollup",
    "stack",
    "statm",
    "syscall",
    "task",
    "timers",
    "wchan",
];

/// Number of leading `NODE_ENTRIES` for which the node, not home, answers `readlink`. These entries are
/// `/proc/PID/exe` and `/proc/PID/root`.
const LINKS: usize = 2;

/// Number of leading `NODE_ENTRIES` that are symlinks in Linux's own procfs: `exe`, `root` and `cwd`. The
/// remaining entries are normally files or directories, although afield serves them as symlinks.
const NATIVE_LINKS: usize = 3;

/// Inode ID of `/proc/self`.
const SELF: u64 = PROC | 1 << 32;
/// Inode ID of `/proc/thread-self`.
const THREAD_SELF: u64 = PROC | 2 << 32;
/// The number of the first `/proc/PID` symlink in [`NODE_ENTRIES`]. The symlinks are numbered consecutively,
/// and each one's number is part of its inode ID.
///
/// Numbers 1 and 2 are taken by `/proc/self` and `/proc/thread-self`.
const FIRST_NAME: u64 = 3;

/// Maximum number of bytes read from a deputy's `/proc/PID/stat`, `status`, `io` or `limits`. The node
/// fetches the file in one read and merges it with the guest's.
const MERGED_BYTES_MAX: u32 = 16 << 10;

/// The part of the FUSE server that serves `/proc/self` and guests' `/proc/PID` entries.
#[derive(Debug, Default)]
pub struct Proc {
    /// Home's inode ID of `/proc`, once it has been looked up.
    root: AtomicU64,
    /// Guests' `/proc/PID` directories and their `stat`, `status`, `io` and `limits` files, by home's inode
    /// ID.
    known: Mutex<HashMap<u64, ProcInode>, rank::FuseTable>,
    /// The cached text of open `/proc/PID/stat`, `status`, `io` and `limits` files, by home's file handle.
    /// The cache keeps the text consistent when a guest reads a file in several parts.
    texts: Mutex<HashMap<u64, Vec<u8>>>,
}

/// What an inode in home's `/proc` represents: a guest's `/proc/PID` directory, or a file in that directory.
#[derive(Debug, Clone, Copy)]
enum ProcInode {
    /// The `/proc/PID` directory of the guest with this pid.
    Directory(Pid),
    /// The `stat`, `status`, `io` or `limits` file of the guest with this pid.
    File(Pid, Merged),
}

/// The target of a pending FUSE lookup in `/proc`. When home replies with an inode ID, this value tells the
/// node which file or directory the ID denotes.
#[derive(Debug, Clone, Copy)]
pub struct ProcLookup {
    target: Target,
    /// How to cache the reply for a guest's directory; see [`look_up_own`].
    effect: CacheEffect,
}

#[derive(Debug, Clone, Copy)]
enum Target {
    Root,
    Known(ProcInode),
}

/// A read of a guest's `/proc/PID/stat`, `status`, `io` or `limits` that is waiting for home. The result
/// combines fields from the guest's `/proc` entry on the node and the deputy's entry at home.
#[derive(Debug)]
pub struct MergedRead {
    file: Merged,
    /// The text of the guest's `/proc/PID` file as read from the node's kernel, or `None` if the guest has
    /// exited.
    node_text: Option<String>,
    /// Whether the guest is reading a file in its own `/proc/PID` directory.
    own: bool,
    offset: u64,
    size: u32,
    /// Home's handle of the open file.
    handle: u64,
}

impl MergedRead {
    /// Returns the bytes that this FUSE read asks for, given the `/proc` file's complete text `whole`.
    fn part<'a>(&self, whole: &'a [u8]) -> &'a [u8] {
        let start = usize::try_from(self.offset).map_or(whole.len(), |offset| offset.min(whole.len()));
        let end = start.saturating_add(self.size as usize).min(whole.len());
        &whole[start..end]
    }
}

/// The source of the data for a read of `/proc/PID/stat`, `status`, `io` or `limits`. The node either asks
/// home or uses text cached by an earlier read.
#[derive(Debug)]
pub enum Read {
    /// The deputy's `/proc/PID` file must be fetched from home and merged with the guest's.
    Merge(MergedRead),
    /// Answer the read with these bytes, without asking home. An earlier read has cached the `/proc` file's
    /// text.
    Rest(Vec<u8>),
}

/// A `/proc` symlink, such as `/proc/self`, that the node serves without asking home. The variant and its
/// fields are encoded in the symlink's inode ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Link {
    Own,
    OwnThread,
    /// A thread's `/proc/TID` entry, which can be looked up but does not appear in listings of `/proc`.
    Thread(Pid),
    /// The symlink `/proc/PID/NAME`. The fields are the index of `NAME` in [`NODE_ENTRIES`], and the pid.
    Name(usize, Pid),
}

impl Link {
    fn inode(self) -> u64 {
        match self {
            Self::Own => SELF,
            Self::OwnThread => THREAD_SELF,
            Self::Thread(tid) => PROC | u64::from(tid),
            Self::Name(index, pid) => PROC | (FIRST_NAME + index as u64) << 32 | u64::from(pid),
        }
    }

    fn of(inode: u64) -> Option<Self> {
        let number = inode as u32;
        match (inode & !PROC) >> 32 {
            0 => Some(Self::Thread(Pid::new(number))),
            1 => Some(Self::Own),
            2 => Some(Self::OwnThread),
            index => {
                let index = (index - FIRST_NAME) as usize;
                (index < NODE_ENTRIES.len()).then_some(Self::Name(index, Pid::new(number)))
            }
        }
    }
}

impl Proc {
    /// Identifies the `/proc` file or directory that a FUSE lookup asks for. Recognizes `/proc` itself, a
    /// guest's `/proc/PID`, and a guest's `stat`, `status`, `io` and `limits`. Returns `None` for anything
    /// else.
    pub fn classify_lookup(&self, server: &FuseServer, request: &Request<'_>) -> Option<ProcLookup> {
        let name = request.name().ok()?;
        let inode = request.header.inode;
        let uncached = |target| ProcLookup {
            target,
            effect: CacheEffect::None,
        };
        if inode == ROOT_INODE {
            return (name == b"proc").then_some(uncached(Target::Root));
        }
        if inode == self.root.load(Ordering::Acquire) {
            let pid = std::str::from_utf8(name).ok()?.parse().ok()?;
            // A guest that arrives reopens its files before it runs.
            server.context.guests.process(pid)?;
            // Another guest's pid may be reused before home replies.
            let is_own = server
                .context
                .guests
                .find_inner(request.header.pid)
                .is_some_and(|own| own.pid == pid);
            return Some(ProcLookup {
                target: Target::Known(ProcInode::Directory(pid)),
                effect: match is_own {
                    true => server.context.facts.begin_query(FactQuery::ProcDirectory),
                    false => CacheEffect::None,
                },
            });
        }
        let Some(&ProcInode::Directory(pid)) = self.known.lock().get(&inode) else {
            return None;
        };
        let file = Merged::named(name)?;
        Some(uncached(Target::Known(ProcInode::File(pid, file))))
    }

    /// Records the inode that home has returned for a `/proc` lookup.
    pub fn found(&self, server: &FuseServer, sought: ProcLookup, entry: &EntryReply) {
        let inode = entry.inode;
        if let Target::Known(ProcInode::Directory(pid)) = sought.target {
            server
                .context
                .facts
                .replied(pid, sought.effect, 0, entry.as_bytes());
        }

        match sought.target {
            Target::Root => self.root.store(inode, Ordering::Release),
            Target::Known(what) => {
                self.known.lock().insert(inode, what);
            }
        }
    }

    /// Stops tracking the given `/proc` inodes. Called when the kernel sends `FUSE_FORGET` for them.
    pub fn forget(&self, inodes: impl Iterator<Item = u64>) {
        let mut known = self.known.lock();
        if !known.is_empty() {
            inodes.for_each(|inode| {
                known.remove(&inode);
            });
        }
    }

    /// If `inode` is a guest's `/proc/PID` directory, returns that guest's pid.
    fn process_of(&self, server: &FuseServer, inode: u64) -> Option<Pid> {
        match self.known.lock().get(&inode) {
            Some(&ProcInode::Directory(pid)) => {
                (server.context.guests.process(pid) == Some(true)).then_some(pid)
            }
            _ => None,
        }
    }

    /// Drops the cached contents of a `/proc/PID/stat`, `status`, `io` or `limits` file after its last close.
    pub fn released(&self, handle: u64) {
        self.texts.lock().remove(&handle);
    }

    /// Recognizes a FUSE read of a guest's `/proc/PID/stat`, `status`, `io` or `limits`. Returns the ID of
    /// the guest's main thread and the kind of file, or `None` for any other request.
    pub fn merged_file_of(&self, server: &FuseServer, request: &Request<'_>) -> Option<(Pid, Merged)> {
        if request.opcode != Opcode::Read {
            return None;
        }
        let Some(&ProcInode::File(pid, file)) = self.known.lock().get(&request.header.inode) else {
            return None;
        };
        if server.context.guests.process(pid) != Some(true) {
            return None;
        }
        let register = server.context.guests.lock();
        Some((register.process(pid)?.leader, file))
    }

    /// Decides how to serve a FUSE read of a guest's `/proc/PID/stat`, `status`, `io` or `limits`. Returns
    /// `None` for other files.
    ///
    /// These files combine fields from home's kernel and the node's. `half` is the text from the node's
    /// kernel. Unless the read can use cached text, `request` is rewritten to fetch the whole file from home.
    pub fn reads(
        &self,
        server: &FuseServer,
        request: &mut Request<'_>,
        half: Option<String>,
    ) -> Option<Read> {
        let (pid, file) = match self.known.lock().get(&request.header.inode) {
            Some(&ProcInode::File(pid, file)) => (pid, file),
            _ => return None,
        };
        if server.context.guests.process(pid) != Some(true) {
            return None;
        }

        let reader = request.header.pid;
        let body = request.bytes.get_mut(size_of::<RequestHeader>()..)?;
        let (read, _) = ReadRequest::mut_from_prefix(body).ok()?;
        let reading = MergedRead {
            file,
            node_text: half,
            own: reader == pid,
            offset: read.offset,
            size: read.size,
            handle: read.handle,
        };
        if reading.offset > 0
            && let Some(text) = self.texts.lock().get(&reading.handle)
        {
            return Some(Read::Rest(reading.part(text).to_vec()));
        }

        read.offset = 0;
        read.size = MERGED_BYTES_MAX;
        Some(Read::Merge(reading))
    }

    /// Returns whether a FUSE lookup names one of the `/proc` symlinks that the node serves itself, such as
    /// `/proc/self`.
    pub fn wants(&self, server: &FuseServer, request: &Request<'_>) -> bool {
        self.link_of(server, request).is_some()
    }

    /// If a lookup names a `/proc` symlink that is served locally, such as `self`, returns that link.
    fn link_of(&self, server: &FuseServer, request: &Request<'_>) -> Option<Link> {
        let root = self.root.load(Ordering::Acquire);
        let inode = request.header.inode;
        let name = request.name().ok()?;
        if root == 0 {
            return None;
        }

        if inode == root {
            return match name {
                b"self" => Some(Link::Own),
                b"thread-self" => Some(Link::OwnThread),
                name => {
                    // Threads have entries as well, though none is listed.
                    let inner = std::str::from_utf8(name).ok()?.parse().ok()?;
                    if server.context.guests.process(inner).is_some() {
                        return None;
                    }
                    let GuestThread { pid: own, .. } =
                        server.context.guests.find_inner(request.header.pid)?;
                    let GuestThread { pid: owner, .. } = server.context.guests.find_inner(inner)?;
                    (owner == own).then_some(Link::Thread(inner))
                }
            };
        }

        let pid = self.process_of(server, inode)?;
        // The node's own file lacks what a migrated guest did elsewhere.
        if name == b"io"
            && server
                .context
                .guests
                .lock()
                .process(pid)?
                .earlier_statistics
                .is_some()
        {
            return None;
        }
        let index = NODE_ENTRIES.iter().position(|known| known.as_bytes() == name)?;
        Some(Link::Name(index, pid))
    }
}

/// Merges `text`, the deputy's `/proc/PID` file, with the guest's file of the same name. Caches the result
/// and returns the bytes that `reading` asks for.
pub fn merged(server: &FuseServer, reading: &MergedRead, text: &[u8]) -> Vec<u8> {
    let half = reading.node_text.as_deref();
    let merged = half.and_then(|half| reading.file.merge(reading.own, text, half));
    let whole = merged.unwrap_or_else(|| text.to_vec());
    let part = reading.part(&whole).to_vec();
    server.proc.texts.lock().insert(reading.handle, whole);
    part
}

fn attributes(inode: u64) -> Attributes {
    Attributes {
        inode,
        mode: libc::S_IFLNK | 0o777,
        links: 1,
        block_size: 1024,
        ..Attributes::default()
    }
}

impl Proc {
    pub(crate) fn request(&self, server: &Arc<FuseServer>, request: Request<'_>) -> Result<Outcome, Errno> {
        let header = &request.header;
        let (unique, inode) = (header.unique, header.inode);

        let reply = match request.opcode {
            Opcode::Lookup => {
                let link = self.link_of(server, &request).ok_or(Errno::ENOENT)?;
                if let Link::Name(name, _) = link
                    && let Some(GuestThread { tid, .. }) = server.context.guests.find_inner(header.pid)
                    && let Some(path) = path_not_followed(tid, name < LINKS)
                {
                    look_up_unfollowed(server, &request, link.inode(), NODE_ENTRIES[name], tid, path);
                    return Ok(Outcome::Later);
                }
                if let Link::Name(name, _) = link
                    && name >= NATIVE_LINKS
                    && let Some(GuestThread { tid, .. }) = server.context.guests.find_inner(header.pid)
                    && let Some(path) = path_opened(tid)
                {
                    open_unfollowed(server, entry(unique, link.inode()), NODE_ENTRIES[name], tid, path);
                    return Ok(Outcome::Later);
                }
                entry(unique, link.inode())
            }
            Opcode::GetAttributes | Opcode::Statx => attributes_reply(&request, attributes(inode)),
            Opcode::ReadLink => return read_link(server, *header),
            Opcode::Access => error_reply(unique, Errno::SUCCESS),
            Opcode::GetExtended | Opcode::SetExtended | Opcode::ListExtended | Opcode::RemoveExtended => {
                return Err(Errno::EOPNOTSUPP);
            }
            _ => return Err(Errno::EPERM),
        };
        Ok(Outcome::Reply(reply))
    }
}

fn entry(unique: u64, inode: u64) -> Vec<u8> {
    let entry = EntryReply {
        inode,
        // The other links exist only for some callers or calls.
        entry_valid: match inode {
            SELF | THREAD_SELF => FOREVER_SECONDS,
            _ => 0,
        },
        attributes: attributes(inode),
        ..EntryReply::default()
    };
    data_reply(unique, &[entry.as_bytes()])
}

/// Returns the address of the path argument if thread `tid` is in a call that does not follow a final
/// symlink, such as `lstat` or `readlink`.
///
/// If `is_link` is true, returns `None` for `readlink`. Pass true for links whose target the node reports
/// without asking home, such as `/proc/PID/exe`.
fn path_not_followed(tid: Pid, is_link: bool) -> Option<u64> {
    let CurrentCall { number, arguments } = current_call(tid)?;
    let keeps = |flags: u64| flags & libc::AT_SYMLINK_NOFOLLOW as u64 != 0;
    match number {
        nr::READLINK if !is_link => Some(arguments[0]),
        nr::READLINKAT if !is_link => Some(arguments[1]),
        nr::LSTAT | nr::LGETXATTR | nr::LLISTXATTR => Some(arguments[0]),
        nr::NEWFSTATAT if keeps(arguments[3]) => Some(arguments[1]),
        nr::STATX if keeps(arguments[2]) => Some(arguments[1]),
        _ => None,
    }
}

/// If thread `tid` is in `open` or `openat` with `O_NOFOLLOW`, returns the address of the call's path
/// argument.
fn path_opened(tid: Pid) -> Option<u64> {
    let CurrentCall { number, arguments } = current_call(tid)?;
    let (path, flags) = match number {
        nr::OPEN => (arguments[0], arguments[1]),
        nr::OPENAT => (arguments[1], arguments[2]),
        _ => return None,
    };
    (flags & libc::O_NOFOLLOW as u64 != 0).then_some(path)
}

fn is_last(name: &str, tid: Pid, path: u64) -> bool {
    let path = memory::read_string(tid, path, libc::PATH_MAX as usize).unwrap_or_default();
    path.rsplit(|byte| *byte == b'/').next() == Some(name.as_bytes())
}

/// Answers a FUSE lookup of the `/proc` entry `name` during an `open` with `O_NOFOLLOW`.
///
/// afield implements the entry as a symlink, which such an `open` would not follow. If `name` is the last
/// path component, afield therefore makes the guest repeat the `open` without the flag.
fn open_unfollowed(server: &FuseServer, reply: Vec<u8>, name: &'static str, tid: Pid, path: u64) {
    server.with_memory(Box::new(move |server| {
        if is_last(name, tid, path) {
            return server.order(TracerCommand::Correct {
                tid,
                correction: Correction::Opening,
                reply,
            });
        }
        server.reply(&reply);
    }));
}

/// Serves a FUSE lookup of `/proc/PID/{name}` during `lstat` or a similar call.
///
/// afield normally answers with a symlink into the node's procfs, but these calls would report the symlink
/// itself. If `name` is the last path component, home answers instead, so that the guest sees the real file
/// type.
fn look_up_unfollowed(
    server: &Arc<FuseServer>,
    request: &Request<'_>,
    inode: u64,
    name: &'static str,
    tid: Pid,
    path: u64,
) {
    let (opcode, header, mut bytes) = (request.opcode, request.header, request.bytes.to_vec());
    let own = Arc::clone(server);
    server.with_memory(Box::new(move |_| {
        let is_known = || name == "cwd" && own::reads_known_directory(&own, tid, inode);
        if !is_last(name, tid, path) || is_known() {
            return own.reply(&entry(header.unique, inode));
        }

        let request = Request {
            opcode,
            header,
            bytes: &mut bytes,
        };
        let outcome = own.home.request(&own, request);
        complete(&own, opcode, &header, outcome);
    }));
}

/// Serves a FUSE `READLINK` on a `/proc` symlink that afield provides, such as `/proc/PID/exe`.
///
/// A guest that calls `readlink` gets the target that it would see without afield. When the kernel follows a
/// link under `/proc/PID` to resolve a path, it gets a target in the node's procfs instead.
fn read_link(server: &Arc<FuseServer>, header: RequestHeader) -> Result<Outcome, Errno> {
    let RequestHeader { unique, inode, .. } = header;
    let GuestThread { tid, pid: own } = server
        .context
        .guests
        .find_inner(header.pid)
        .ok_or(Errno::ENOENT)?;
    let (name, pid) = match Link::of(inode).ok_or(Errno::ENOENT)? {
        Link::Own | Link::OwnThread => {
            server.with_memory(Box::new(move |server| follow_self(server, &header)));
            return Ok(Outcome::Later);
        }
        Link::Thread(thread) => return Ok(answer(unique, &hidden_path(thread))),
        Link::Name(index, pid) => (NODE_ENTRIES[index], pid),
    };
    let followed = hidden_path(format_args!("{pid}/{name}"));

    let Some(call) = current_call(tid) else {
        return Ok(answer(unique, &followed));
    };
    if ["fdinfo", "task"].contains(&name)
        && let (nr::OPEN, [address, ..]) | (nr::OPENAT, [_, address, ..]) = (call.number, call.arguments)
    {
        server.with_memory(Box::new(move |server| {
            let path = memory::read_string(tid, address, libc::PATH_MAX as usize).unwrap_or_default();
            server
                .proxies
                .follow_fdinfo(unique, GuestThread { tid, pid: own }, pid, &path, followed);
        }));
        return Ok(Outcome::Later);
    }
    let leads_to_descriptors = ["fd", "task"].contains(&name);
    if call.number == nr::CHDIR && leads_to_descriptors {
        let replier = Arc::clone(server);
        let reply = data_reply(unique, &[followed.as_bytes()]);
        server.order(TracerCommand::WatchLinks {
            tid,
            then: Box::new(move || replier.reply(&reply)),
        });
        return Ok(Outcome::Later);
    }
    let Some([_, address, ..]) = readlink_arguments(&call) else {
        return Ok(answer(unique, &followed));
    };

    server.with_memory(Box::new(move |server| {
        let path = memory::read_string(tid, address, libc::PATH_MAX as usize).unwrap_or_default();
        let last = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let reply = if last != name.as_bytes() {
            let reply = data_reply(unique, &[followed.as_bytes()]);
            if leads_to_descriptors {
                return reply_with_link(server, GuestThread { tid, pid: own }, &call, &path, reply);
            }
            reply
        } else if let Some(leader) = server.context.guests.leader_of(pid)
            && let Some(uncertain) = UncertainName::of(&server.tree, leader, name)
        {
            let own = Arc::clone(server);
            return uncertain.resolve(&server.context, &server.tree, move |target| {
                own.reply(&match target {
                    Ok(target) => data_reply(unique, &[&target]),
                    Err(errno) => error_reply(unique, errno),
                });
            });
        } else {
            match link_target(server, pid, name) {
                Ok(target) => data_reply(unique, &[&target]),
                Err(error) => error_reply(unique, Errno::from(&error)),
            }
        };
        server.reply(&reply);
    }));
    Ok(Outcome::Later)
}

/// Returns the path of `entry` in the sandbox's own procfs.
fn hidden_path(entry: impl std::fmt::Display) -> String {
    format!("/{HIDDEN_DIRECTORY}/{}/{entry}", HIDDEN_PROC)
}

/// Returns the arguments of a `readlink` or `readlinkat` call, in the form of the latter.
fn readlink_arguments(call: &CurrentCall) -> Option<[u64; 4]> {
    let [first, second, third, fourth, ..] = call.arguments;
    match call.number {
        nr::READLINK => Some([libc::AT_FDCWD as u64, first, second, third]),
        nr::READLINKAT => Some([first, second, third, fourth]),
        _ => None,
    }
}

/// Delivers `reply`, which leads the `call` on `path` into the sandbox's procfs. If the call reads a file's
/// link there, its result is corrected where necessary. Accesses guest memory.
fn reply_with_link(
    server: &FuseServer,
    GuestThread { tid, pid }: GuestThread,
    call: &CurrentCall,
    path: &[u8],
    reply: Vec<u8>,
) {
    let needs_correction = |[directory, ..]: &[u64; 4]| {
        file_link(tid, pid, path, *directory as u32).is_some_and(|(owner, link)| {
            owner != pid || !own::has_right_name(server, GuestThread { tid, pid }, link)
        })
    };
    let Some([_, _, buffer, size]) = readlink_arguments(call).filter(needs_correction) else {
        return server.reply(&reply);
    };

    let size = (size as i32).clamp(0, libc::PATH_MAX);
    let former = memory::read_while_mapped(tid, buffer, size as usize);
    server.order(TracerCommand::Correct {
        tid,
        correction: Correction::Link { former },
        reply,
    });
}

fn answer(unique: u64, target: &str) -> Outcome {
    Outcome::Reply(data_reply(unique, &[target.as_bytes()]))
}

/// Reads the target of a guest's `/proc/PID/{name}` link from the node's kernel.
fn link_target(server: &FuseServer, pid: Pid, name: &str) -> std::io::Result<Vec<u8>> {
    use std::os::unix::ffi::OsStringExt;
    let leader = {
        let register = server.context.guests.lock();
        register.process(pid).map(|process| process.leader)
    };
    let leader = leader.ok_or_else(|| std::io::Error::from(Errno::ESRCH))?;
    let target = std::fs::read_link(format!("/proc/{leader}/{name}"))?;
    Ok(target.into_os_string().into_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inodes_identify_their_links() {
        let links = [
            Link::Own,
            Link::OwnThread,
            Link::Thread(Pid::new(4_194_304)),
            Link::Name(0, Pid::new(1)),
            Link::Name(NODE_ENTRIES.len() - 1, Pid::new(4_194_304)),
        ];
        for link in links {
            assert_eq!(Link::of(link.inode()), Some(link));
        }
        assert_eq!(Link::of(PROC | 1000 << 32 | 1), None);
    }
}
