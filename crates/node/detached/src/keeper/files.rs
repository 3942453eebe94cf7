//! The read-only FUSE server of a snapshot.
//!
//! The kernel may cache every reply for ever, apart from the attributes of a file whose version is still open. overlayfs checks the
//! permissions. A request that misses is [parked](super::waits), and so occupies no thread.

use std::collections::HashMap;
use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_abi::fuse::{
    self, Attributes, AttributesReply, DirectoryEntry, EntryReply, FileSystemReply, InitReply, InitRequest,
    Opcode, OpenReply, ReadRequest, ReplyHeader, RequestHeader, Statx, StatxReply, StatxTime, init_flag,
    open_reply_flag,
};
use afield_fuse_device::connections::{Connections, connection_of};
use afield_link::contents::SEGMENT_CHUNKS;
use afield_link::invalidation::FOREVER_SECONDS;
use afield_linux::{Errno, Pid};
use afield_snapshot::{CHUNK_BYTES, Entry, Hash, Id, Kind, Miss, RawPath, Stamp, Wanted, hash};
use afield_sync::Mutex;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

use super::waits::{self, Parking};
use crate::log::Log;
use crate::pool::Pool;
use crate::store::{Event, Snapshot};
use crate::tree::{Known, Obstacle, Tree};
use crate::{Result, spawn};

const THREADS_MAX: usize = 4;

/// The size of the largest request. Nothing is written, so it is one with a long name.
const REQUEST_BYTES: usize = 16 << 10;

/// Maximum size of a read.
const READ_BYTES_MAX: usize = 1 << 20;

/// Number of chunks that are asked for with one that is missed, unless the file is read in order.
const NEARBY_CHUNKS: u64 = 4;

struct Inode {
    path: PathBuf,
    entry: Entry,
    /// Whether it was sent at the submission, and so is in the directory `fixed`.
    is_fixed: bool,
    chunks: Option<Arc<[Hash]>>,
}

pub(super) struct State {
    pub tree: Tree,
    /// Never forgotten, since a snapshot has only the files that were sent or asked for.
    inodes: HashMap<u64, Inode>,
}

pub struct Files {
    pub(super) snapshot: Snapshot,
    pub(super) state: Mutex<State>,
    pub(super) parking: Mutex<Parking>,
    pub(super) events: Log<Event>,
    project: RawPath,
    pool: Pool,
    connections: Connections,
}

/// Returns an inode's ID and number. It is the same for the next keeper, and leaves the upper bits to overlayfs.
fn number_of(path: &Path) -> u64 {
    let [a, b, c, d, e, f, g, ..] = hash(path.as_os_str().as_bytes());
    match path.parent() {
        None => fuse::ROOT_INODE,
        Some(_) => u64::from_le_bytes([a, b, c, d, e, f, g, 0]),
    }
}

fn fail<T>(errno: Errno) -> Known<T> {
    Err(Obstacle::Error(errno))
}

fn record<T: FromBytes>(body: &[u8]) -> Known<T> {
    T::read_from_prefix(body).map_or(fail(Errno::EINVAL), |(record, _)| Ok(record))
}

impl Files {
    pub fn serve(snapshot: &Snapshot, connections: Connections) -> Result<Arc<Self>> {
        let tree = Tree::of(snapshot)?;
        let root = Inode {
            path: "/".into(),
            entry: tree.root.clone(),
            is_fixed: true,
            chunks: None,
        };
        let files = Arc::new(Self {
            snapshot: snapshot.clone(),
            state: Mutex::new(State {
                tree,
                inodes: HashMap::from([(fuse::ROOT_INODE, root)]),
            }),
            parking: Mutex::default(),
            events: snapshot.events()?,
            project: snapshot.header()?.scope.project,
            pool: snapshot.store.pool(),
            connections,
        });

        for _ in 0..afield_linux::machine::online_cpus().clamp(1, THREADS_MAX) {
            let files = Arc::clone(&files);
            spawn("files", move || {
                files
                    .read_requests()
                    .unwrap_or_else(|errno| tracing::warn!("FUSE: {errno}"))
            })?;
        }
        waits::start(Arc::clone(&files))?;
        Ok(files)
    }

    /// Has `start` create a job's runner, whose descendants then count as that job.
    pub fn add_runner(&self, job: Id, start: impl FnOnce() -> io::Result<Pid>) -> io::Result<Pid> {
        let mut parking = self.parking.lock();
        start().inspect(|pid| _ = parking.runners.insert(*pid, (job, None)))
    }

    /// Returns why the runner's job was ended, if that was for a file.
    pub fn remove_runner(&self, runner: Pid) -> Option<String> {
        self.parking.lock().runners.remove(&runner)?.1
    }

    fn read_requests(&self) -> rustix::io::Result<()> {
        let mut buffer = vec![0; REQUEST_BYTES];
        loop {
            let connection = self.connections.wait()?;
            let request = self.connections.read(connection, &mut buffer)?;
            self.connections.rearm(connection)?;

            let mut shown = None;
            if let Some(request) = request
                && let Some(miss) = self.attempt(request, &mut shown)
            {
                waits::park(self, request, shown, miss);
            }
        }
    }

    /// Answers a request, unless it misses. For an `OPEN`, `shown` keeps the version that its caller has seen.
    pub(super) fn attempt(&self, request: &[u8], shown: &mut Option<Stamp>) -> Option<Miss> {
        let (header, body) = RequestHeader::read_from_prefix(request).ok()?;
        let (inode, is_late) = (header.inode, connection_of(header.unique) == 1);
        let reply = match Opcode::from_wire(header.opcode) {
            // A signal does not end a wait, as for a slow disk. The death of the caller is noticed by other means.
            Some(Opcode::Forget | Opcode::BatchForget | Opcode::Interrupt) => return None,
            Some(Opcode::Init) => record(body).map(|offer| init(&offer, is_late)),
            Some(Opcode::FileSystem) => Ok(file_system()),
            Some(Opcode::Lookup) => self.state.lock().look_up(inode, body, is_late),
            Some(Opcode::GetAttributes) => self
                .state
                .lock()
                .inode(inode)
                .map(|it| attributes_reply(inode, &it.entry)),
            Some(Opcode::Statx) => self
                .state
                .lock()
                .inode(inode)
                .map(|it| statx_reply(inode, &it.entry)),
            Some(Opcode::ReadLink) => self.state.lock().target(inode),
            Some(Opcode::ReadDirectory) => {
                record(body).and_then(|read| self.state.lock().list(inode, &read, is_late))
            }
            Some(Opcode::Open) if is_late => self.open(inode, shown),
            Some(Opcode::Read) => record(body).and_then(|read| self.read(inode, &read)),
            Some(Opcode::Release | Opcode::Destroy) => Ok(Vec::new()),
            Some(Opcode::Ioctl) => fail(Errno::ENOTTY),
            _ => fail(Errno::ENOSYS),
        };

        match reply {
            Ok(body) => self.reply(&header, Errno::SUCCESS, &body),
            Err(Obstacle::Error(errno)) => self.reply(&header, errno, &[]),
            Err(Obstacle::Missed(miss)) => return Some(miss),
        }
        None
    }

    pub(super) fn reply(&self, request: &RequestHeader, errno: Errno, body: &[u8]) {
        let header = ReplyHeader {
            length: (size_of::<ReplyHeader>() + body.len()) as u32,
            error: -errno.as_raw(),
            unique: request.unique,
        };
        self.connections.send_reply(&[header.as_bytes(), body].concat());
    }

    fn open(&self, inode: u64, shown: &mut Option<Stamp>) -> Known<Vec<u8>> {
        let mut state = self.state.lock();
        let file = state.inode(inode)?;
        let (path, shown) = (file.path.clone(), *shown.get_or_insert(file.entry.stamp));
        let fixed = state.tree.fixed(&path, &file.entry)?;
        let is_newer = fixed.stamp != shown;
        state.inodes.entry(inode).and_modify(|it| it.entry = fixed);
        drop(state);

        if is_newer {
            if path.starts_with(&*self.project) {
                self.note(Event::Newer(path.into()));
            }
            // overlayfs copies as many bytes as it has seen before. This error makes the kernel repeat the whole call.
            return fail(Errno::ESTALE);
        }
        let reply = OpenReply {
            open_flags: open_reply_flag::KEEP_CACHE | open_reply_flag::NO_FLUSH,
            ..OpenReply::new_zeroed()
        };
        Ok(reply.as_bytes().to_vec())
    }

    /// Records an event that serves only for a notice.
    pub(super) fn note(&self, event: Event) {
        self.events
            .append(&[event])
            .unwrap_or_else(|error| tracing::warn!("{error}"));
    }

    fn read(&self, inode: u64, read: &ReadRequest) -> Known<Vec<u8>> {
        let (chunks, size) = self.state.lock().chunks(inode)?;
        let end = read
            .offset
            .saturating_add(READ_BYTES_MAX.min(read.size as usize) as u64)
            .min(size);

        let (mut data, mut offset) = (Vec::new(), read.offset);
        while offset < end {
            let (index, start) = (offset / CHUNK_BYTES as u64, offset as usize % CHUNK_BYTES);
            let Some(blob) = chunks.get(index as usize) else {
                return fail(Errno::EIO);
            };
            let Some(chunk) = self.pool.read(blob)? else {
                let path = self.state.lock().inode(inode)?.path.clone().into();
                let chunks = self.lacking(&chunks, index);
                return Err(Obstacle::Missed(Miss::Chunks(Wanted { path, size, chunks })));
            };

            let length = (CHUNK_BYTES - start).min((end - offset) as usize);
            data.extend(
                chunk
                    .get(start..start + length)
                    .ok_or(Obstacle::Error(Errno::EIO))?,
            );
            offset += length as u64;
        }
        Ok(data)
    }

    /// Returns the chunk at `first`, and the missing ones after it that are likely to be read next.
    fn lacking(&self, chunks: &[Hash], first: u64) -> Vec<(u64, Hash)> {
        let has = |index: u64| self.pool.has(&chunks[index as usize]);
        let is_in_order = first
            .checked_sub(2 * NEARBY_CHUNKS)
            .is_some_and(|start| (start..first).all(has));
        let count = if is_in_order {
            SEGMENT_CHUNKS
        } else {
            NEARBY_CHUNKS
        };

        let indices =
            (first..(first + count).min(chunks.len() as u64)).filter(|index| *index == first || !has(*index));
        indices.map(|index| (index, chunks[index as usize])).collect()
    }
}

impl State {
    fn inode(&self, inode: u64) -> Known<&Inode> {
        self.inodes.get(&inode).ok_or(Obstacle::Error(Errno::ESTALE))
    }

    fn target(&self, inode: u64) -> Known<Vec<u8>> {
        match &self.inode(inode)?.entry.kind {
            Kind::Link(target) => Ok(target.as_bytes().to_vec()),
            _ => fail(Errno::EINVAL),
        }
    }

    fn chunks(&mut self, inode: u64) -> Known<(Arc<[Hash]>, u64)> {
        let file = self
            .inodes
            .get_mut(&inode)
            .ok_or(Obstacle::Error(Errno::ESTALE))?;
        let chunks = match &file.chunks {
            Some(chunks) => Arc::clone(chunks),
            None => Arc::clone(file.chunks.insert(self.tree.pool.chunks(&file.entry)?.into())),
        };
        Ok((chunks, file.entry.stamp.size))
    }

    fn look_up(&mut self, parent: u64, name: &[u8], is_late: bool) -> Known<Vec<u8>> {
        let name = CStr::from_bytes_until_nul(name).map_err(|_| Obstacle::Error(Errno::EINVAL))?;
        let (name, directory) = (OsStr::from_bytes(name.to_bytes()), self.inode(parent)?);
        let (path, entry, is_fixed) = (
            directory.path.clone(),
            directory.entry.clone(),
            directory.is_fixed,
        );

        let own = self.tree.own_listing(&entry)?.filter(|_| is_fixed);
        let sent = own.as_ref().and_then(|it| it.get(name)).filter(|it| is_sent(it));
        let found = match sent {
            Some(sent) if is_late && sent.is_complete() => None,
            None if is_late => self.tree.child(&path, &entry, name)?,
            sent => sent.cloned(),
        };

        let mut reply = EntryReply {
            entry_valid: FOREVER_SECONDS,
            ..EntryReply::new_zeroed()
        };
        if let Some(listed) = found {
            let path = path.join(name);
            reply.inode = number_of(&path);
            let entry = self.tree.fixed(&path, &listed).unwrap_or(listed);
            let inode = self.inodes.entry(reply.inode).or_insert(Inode {
                path,
                entry,
                is_fixed: sent.is_some(),
                chunks: None,
            });
            (reply.attributes, reply.attributes_valid) =
                (attributes(reply.inode, &inode.entry), validity(&inode.entry));
        }
        Ok(reply.as_bytes().to_vec())
    }

    /// overlayfs removes the names that both of its directories list.
    fn list(&mut self, inode: u64, read: &ReadRequest, is_late: bool) -> Known<Vec<u8>> {
        let directory = self.inode(inode)?;
        let (path, entry) = (directory.path.clone(), directory.entry.clone());
        let listing = match is_late {
            true => self.tree.listing(&path, &entry)?,
            false => self.tree.own_listing(&entry)?.unwrap_or_default(),
        };

        let mut reply = Vec::new();
        for position in read.offset..listing.entries.len() as u64 + 2 {
            let (name, inode, kind) = match position {
                0 => (OsStr::new("."), inode, libc::S_IFDIR),
                1 => (
                    OsStr::new(".."),
                    number_of(path.parent().unwrap_or(&path)),
                    libc::S_IFDIR,
                ),
                _ => match &listing.entries[position as usize - 2] {
                    (_, entry) if !is_late && !is_sent(entry) => continue,
                    (name, entry) => (&**name, number_of(&path.join(&**name)), file_type(entry)),
                },
            };

            let end = reply.len() + fuse::entry_bytes(size_of::<DirectoryEntry>(), name.len());
            if end > read.size as usize {
                break;
            }
            let head = DirectoryEntry {
                inode,
                offset: position + 1,
                name_length: name.len() as u32,
                kind: kind >> 12,
            };
            reply.extend([head.as_bytes(), name.as_bytes()].concat());
            reply.resize(end, 0);
        }
        Ok(reply)
    }
}

fn is_sent(entry: &Entry) -> bool {
    entry.blob().is_some() || entry.is_complete()
}

fn validity(entry: &Entry) -> u64 {
    if entry.kind == Kind::File(None) {
        0
    } else {
        FOREVER_SECONDS
    }
}

fn file_type(entry: &Entry) -> u32 {
    match entry.kind {
        Kind::File(_) => libc::S_IFREG,
        Kind::Directory { .. } => libc::S_IFDIR,
        Kind::Link(_) => libc::S_IFLNK,
    }
}

fn time(nanoseconds: i64) -> StatxTime {
    StatxTime {
        seconds: nanoseconds.div_euclid(1_000_000_000),
        nanoseconds: nanoseconds.rem_euclid(1_000_000_000) as u32,
        reserved: 0,
    }
}

/// The owner is the keeper's root, which a job sees as its user. A directory's single link says that its subdirectories are not counted.
fn attributes(inode: u64, entry: &Entry) -> Attributes {
    let (modified, changed) = (time(entry.stamp.modified_ns), time(entry.stamp.changed_ns));
    Attributes {
        inode,
        size: entry.stamp.size,
        blocks: entry.stamp.size.div_ceil(512),
        atime: modified.seconds as u64,
        mtime: modified.seconds as u64,
        ctime: changed.seconds as u64,
        atime_nanoseconds: modified.nanoseconds,
        mtime_nanoseconds: modified.nanoseconds,
        ctime_nanoseconds: changed.nanoseconds,
        mode: file_type(entry) | entry.mode & 0o777,
        links: 1,
        block_size: 4096,
        ..Attributes::new_zeroed()
    }
}

fn attributes_reply(inode: u64, entry: &Entry) -> Vec<u8> {
    let reply = AttributesReply {
        valid: validity(entry),
        attributes: attributes(inode, entry),
        ..AttributesReply::new_zeroed()
    };
    reply.as_bytes().to_vec()
}

fn statx_reply(inode: u64, entry: &Entry) -> Vec<u8> {
    let basic = attributes(inode, entry);
    let statx = Statx {
        mask: libc::STATX_BASIC_STATS | entry.born_ns.map_or(0, |_| libc::STATX_BTIME),
        block_size: basic.block_size,
        links: basic.links,
        mode: basic.mode as u16,
        inode,
        size: basic.size,
        blocks: basic.blocks,
        atime: time(entry.stamp.modified_ns),
        btime: time(entry.born_ns.unwrap_or(0)),
        ctime: time(entry.stamp.changed_ns),
        mtime: time(entry.stamp.modified_ns),
        ..Statx::new_zeroed()
    };
    let reply = StatxReply {
        valid: validity(entry),
        statx,
        ..StatxReply::new_zeroed()
    };
    reply.as_bytes().to_vec()
}

fn init(offer: &InitRequest, is_late: bool) -> Vec<u8> {
    let mut wanted = init_flag::ASYNC_READ
        | init_flag::PARALLEL_DIRECTORY_OPERATIONS
        | init_flag::CACHE_SYMLINKS
        | init_flag::MAX_PAGES;
    if is_late {
        // A read then uses the size of the version that was opened.
        wanted |= init_flag::AUTO_INVALIDATE_DATA;
    }
    let reply = InitReply {
        major: fuse::VERSION_MAJOR,
        minor: offer.minor.min(fuse::VERSION_MINOR),
        max_readahead: offer.max_readahead,
        flags: wanted as u32 & offer.flags,
        max_background: u16::MAX,
        congestion_threshold: u16::MAX,
        max_write: 4096,
        time_granularity: 1,
        max_pages: (READ_BYTES_MAX / rustix::param::page_size()) as u16,
        ..InitReply::new_zeroed()
    };
    reply.as_bytes().to_vec()
}

fn file_system() -> Vec<u8> {
    let reply = FileSystemReply {
        block_size: 4096,
        fragment_size: 4096,
        name_length: 255,
        ..FileSystemReply::new_zeroed()
    };
    reply.as_bytes().to_vec()
}
