//! Keeps the data of temporary files on the node if no process at home can open them. These are the files in a
//! job's private `/tmp`, and files of tmpfs that a guest has unlinked before filling them, as programs do to
//! share memory.
//!
//! Home holds such a file's name, attributes and locks. The node holds the data in an unnamed file, and
//! reports writes to home in order but without their data.
//!
//! The node copies the data to home before a guest leaves the node, before a deputy opens the file, or when
//! the node's disk is nearly full. Until home confirms the transfer, writes go to both machines, so a failed
//! transfer loses nothing. Afterwards the file is an ordinary file at home.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use afield_abi::fuse::{
    AllocateRequest, AttributesReply, CopyRangeRequest, EntryReply, ForgetOne, GetAttributesRequest, Opcode,
    OpenReply, OpenRequest, ReadRequest, RequestHeader, SeekReply, SeekRequest, SetAttributesRequest,
    WriteRequest, open_reply_flag, set_flag, write_flag,
};
use afield_file_client::request::{Request, data_reply, error_reply};
use afield_file_client::{HomeReply, RequestContext};
use afield_fuse_device::TRANSFER_BYTES_MAX;
use afield_link::deferred::{assigned_id, is_deferred};
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::post_op::RetainableFile;
use afield_link::stream::LinkError;
use afield_link::write_ranges;
use afield_sync::mpsc::{Receiver, Sender, channel};
use afield_sync::{Mutex, rank};
use afield_tree::unnamed_file;
use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};
use tracing::warn;
use zerocopy::{FromBytes, IntoBytes};

use super::{Sending, step};
use crate::FuseServer;

/// Determines how much of the node's temporary file system must stay free. If less than 1/`RESERVED_SHARE` of
/// it is free, guests' temporary files are stored at home instead.
const RESERVED_SHARE: u64 = 20;

/// Maximum time to wait for home to confirm storing a temporary file from the node. The wait starts once all
/// of the file's data is queued for sending.
const SPILL_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Debug)]
struct Retained {
    data: File,
    /// True once the node has begun copying this temporary file to home. Later writes must update the file
    /// both on the node and at home.
    ///
    /// The mutex is held while the file's data is sent, so that older data never follows newer. This cannot
    /// block home's replies, because the thread that delivers them never takes the mutex.
    is_mirrored: Mutex<bool, rank::RetainedFile>,
    /// The `FUSE_FORGET` count withheld from home for this temporary file. The inode ID must stay valid at
    /// home for as long as the node stores the file's data.
    lookups: AtomicU64,
    /// Whether `data` lacks a change that home has confirmed. Reading it or copying it home then fails with `EIO`.
    is_stale: AtomicBool,
}

/// A pending FUSE request that affects a temporary file stored on the node. The variant says how to update
/// the node's copy when home replies.
#[derive(Debug)]
enum Awaited {
    Create,
    Unlink,
    /// The fields are the inode and its new size.
    Truncate(u64, u64),
    Allocate(u64, AllocateRequest),
    /// A synchronous write that the node has applied. The field is the size to restore if home fails the write.
    Write(Arc<Retained>, u64),
    /// Home's reply carries the link count of the temporary file with this inode. A count of 0 means that the
    /// file was deleted, so the node frees its copy of the data.
    LinkCount(u64),
    /// The node has copied a temporary file's data to home and awaits confirmation. On success, it frees its
    /// own copy. The fields are the file's inode and a channel for the result: an errno, or 0.
    Spill(u64, Sender<i32>),
}

#[derive(Debug, Default)]
struct State {
    files: HashMap<u64, Arc<Retained>>,
    /// The sizes of the new files to which only zeros have been sent, by inode. Only these can be retained when
    /// they are unlinked, since a write may be in flight while home finds the file blank.
    blank: HashMap<u64, u64>,
    /// The pending FUSE requests that affect temporary files stored on the node, by request ID. Each value
    /// says how to update the node's copy when home replies.
    awaited: HashMap<u64, Awaited>,
    /// Number of guests that are migrating away from this node. While it is nonzero, new temporary files
    /// store their data at home.
    departures: usize,
    is_disabled: bool,
}

impl State {
    /// Starts storing the data of a file that has only zeros. If that fails, the data is stored at home.
    fn begin(&mut self, inode: u64, size: u64) {
        match Retained::new(self.files.len(), size) {
            Ok(file) => drop(self.files.insert(inode, Arc::new(file))),
            Err(error) => tracing::debug!("a temporary file stays at home: {error}"),
        }
    }

    /// Handles home's reply `body` to the creation of a file.
    fn created(&mut self, body: &[u8]) -> Option<()> {
        let (entry, rest) = EntryReply::read_from_prefix(body).ok()?;
        match OpenReply::read_from_prefix(rest).ok()?.0.open_flags & open_reply_flag::RETAIN {
            0 => drop(self.blank.insert(entry.inode, 0)),
            _ => self.begin(entry.inode, 0),
        }
        Some(())
    }
}

/// The temporary files whose data is stored on this node. Home has only their names, attributes and locks.
#[derive(Debug, Default)]
pub struct RetainedFiles {
    state: Mutex<State, rank::RetainedFiles>,
}

/// A guard held while a guest migrates away. Until it is dropped, new temporary files store their data at
/// home instead of on the node, so that the guest can still read them.
#[derive(Debug)]
pub struct Departure<'a>(&'a RetainedFiles);

impl Drop for Departure<'_> {
    fn drop(&mut self) {
        self.0.state.lock().departures -= 1;
    }
}

impl RetainedFiles {
    fn get(&self, inode: u64) -> Option<Arc<Retained>> {
        self.state.lock().files.get(&inode).cloned()
    }

    /// Returns whether the node stores the data of `inode`, so that home's copy may be incomplete.
    pub fn has(&self, inode: u64) -> bool {
        self.get(inode).is_some()
    }

    /// Makes all new files store their data at home.
    pub(crate) fn disable(&self) {
        self.state.lock().is_disabled = true;
    }

    /// Tells the file client what `request` has to do with retained files.
    pub(super) fn describe(&self, request: &Request<'_>, context: &mut RequestContext) {
        self.note(request);
        context.retained_reply = self.answer(request);
        if matches!(request.opcode, Opcode::Write | Opcode::SetAttributes)
            && let Some(file) = self.get(request.header.inode)
        {
            context.is_retained = true;
            context.is_unshared = request.opcode == Opcode::Write && !*file.is_mirrored.lock();
        }
    }

    /// Records what `request` does to a blank file. Call before deciding where the request's data goes.
    fn note(&self, request: &Request<'_>) {
        if let (Opcode::CopyRange | Opcode::CopyRange64, Ok(CopyRangeRequest { inode_out, .. })) =
            (request.opcode, request.record())
        {
            self.state.lock().blank.remove(&inode_out);
        }

        if let (Opcode::Write, Ok((record, data))) =
            (request.opcode, WriteRequest::read_from_prefix(request.body()))
            && let Entry::Occupied(mut size) = self.state.lock().blank.entry(request.header.inode)
        {
            // Some programs write a zero to see whether the file system has any space.
            if record.flags & libc::O_APPEND as u32 != 0 || data.iter().any(|&byte| byte != 0) {
                size.remove();
            } else if record.write_flags & write_flag::CACHE == 0 {
                size.insert(record.offset.saturating_add(data.len() as u64).max(*size.get()));
            }
        }
    }

    /// Answers a read or seek on a file whose data is stored on the node. Returns `None` for requests that
    /// must go to home.
    fn answer(&self, request: &Request<'_>) -> Option<Vec<u8>> {
        let RequestHeader { unique, inode, .. } = request.header;
        let body = match request.opcode {
            Opcode::Read => {
                let ReadRequest { offset, size, .. } = request.record().ok()?;
                self.get(inode)?.read(offset, size as usize)
            }
            Opcode::Seek => {
                let seek: SeekRequest = request.record().ok()?;
                let from = match seek.whence as i32 {
                    libc::SEEK_DATA => SeekFrom::Data(seek.offset),
                    libc::SEEK_HOLE => SeekFrom::Hole(seek.offset),
                    _ => return None,
                };
                rustix::fs::seek(&self.get(inode)?.data, from)
                    .map(|offset| SeekReply { offset }.as_bytes().to_vec())
            }
            // The kernel falls back to reading and writing.
            Opcode::CopyRange | Opcode::CopyRange64
                if self.has(inode) || self.has(request.record::<CopyRangeRequest>().ok()?.inode_out) =>
            {
                Err(Errno::XDEV)
            }
            _ => return None,
        };

        Some(match body {
            Ok(body) => data_reply(unique, &[&body]),
            Err(errno) => error_reply(unique, errno.into()),
        })
    }

    /// Sends a FUSE request to home.
    ///
    /// The node stores the contents of some temporary files itself. A write to such a file is first applied
    /// on the node, and home normally receives the request without the data.
    pub(super) fn send(&self, server: &FuseServer, bytes: Vec<u8>) -> Result<(), LinkError> {
        let (header, body) = RequestHeader::read_from_prefix(&bytes).unwrap_or_default();
        let (kind, id) = (Kind::File, header.unique | FILE_ID);
        let whole = |payload| server.context.writer.hold_frame(Frame { kind, id, payload });
        if header.opcode != Opcode::Write as u32 {
            self.expect(&header, body);
            return whole(bytes);
        }

        let (Some(file), Ok((mut record, data))) =
            (self.get(header.inode), WriteRequest::read_from_prefix(body))
        else {
            return whole(bytes);
        };
        let is_mirrored = file.is_mirrored.lock();
        match file.write(&record, data) {
            Ok(_) if *is_mirrored => whole(bytes),
            Ok((offset, size)) => {
                if record.write_flags & write_flag::BEHIND == 0 {
                    let awaited = Awaited::Write(Arc::clone(&file), size);
                    self.state.lock().awaited.insert(header.unique, awaited);
                }
                record.offset = offset;
                record.write_flags |= write_flag::RETAINED;
                send(server, header, record.as_bytes(), &[])
            }
            Err(error) => {
                tracing::debug!("moving a temporary file home: {error}");
                drop(is_mirrored);
                self.spill(server, header.inode)?;
                self.release(server, header.inode);
                whole(bytes)
            }
        }
    }

    /// Records a FUSE request that may affect a temporary file stored on the node. This covers creation,
    /// removal, truncation and `fallocate`. The node's copy is updated only when home reports success.
    fn expect(&self, header: &RequestHeader, body: &[u8]) -> Option<()> {
        let mut state = self.state.lock();
        let inode = header.inode;
        let awaited = match Opcode::from_wire(header.opcode)? {
            // The reply to a deferred request comes too late to act on.
            Opcode::Unlink if is_deferred(header) => return None,
            // Home may offer the file even if none is wanted, and the kernel rejects a reply that contains the offer.
            Opcode::Unlink => Awaited::Unlink,
            _ if state.is_disabled => return None,
            Opcode::Create if is_deferred(header) => {
                state.blank.insert(assigned_id(header), 0);
                return None;
            }
            Opcode::Create | Opcode::TemporaryFile if state.departures == 0 => Awaited::Create,
            _ if !state.files.contains_key(&inode) && !state.blank.contains_key(&inode) => return None,
            Opcode::Open if OpenRequest::read_from_prefix(body).ok()?.0.flags & libc::O_TRUNC as u32 != 0 => {
                Awaited::Truncate(inode, 0)
            }
            Opcode::SetAttributes => {
                let (set, _) = SetAttributesRequest::read_from_prefix(body).ok()?;
                (set.valid & set_flag::SIZE != 0).then_some(Awaited::Truncate(inode, set.size))?
            }
            Opcode::Allocate => Awaited::Allocate(inode, AllocateRequest::read_from_prefix(body).ok()?.0),
            _ => return None,
        };
        match awaited {
            // The client defers nothing for a file whose data is on the node.
            Awaited::Truncate(_, size) if is_deferred(header) => *state.blank.get_mut(&inode)? = size,
            awaited => drop(state.awaited.insert(header.unique, awaited)),
        }
        Some(())
    }

    /// Handles home's FUSE `reply` if it concerns a temporary file whose data is or can be stored on the node.
    /// Creates, resizes or frees that storage as needed.
    ///
    /// Returns true if afield issued the FUSE request itself. The reply must then not go to the kernel.
    pub(super) fn replied(&self, server: &FuseServer, reply: &mut HomeReply) -> bool {
        let (unique, error, body) = (reply.unique, reply.error, &*reply.body());
        let mut state = self.state.lock();
        let Some(awaited) = state.awaited.remove(&unique) else {
            return false;
        };

        match awaited {
            Awaited::LinkCount(inode) => {
                drop(state);
                let is_unlinked = AttributesReply::read_from_prefix(body)
                    .is_ok_and(|(reply, _)| reply.attributes.links == 0);
                if is_unlinked && !server.tree.client().is_referenced(inode) {
                    self.release(server, inode);
                }
                return true;
            }
            Awaited::Spill(inode, done) => {
                drop(state);
                if error == 0 {
                    self.release(server, inode);
                }
                let _ = done.send(error.saturating_neg());
                return true;
            }
            Awaited::Write(file, size) if error != 0 => file.record(file.data.set_len(size)),
            _ if error != 0 => {}
            Awaited::Write(..) => {}
            Awaited::Create => drop(state.created(body)),
            Awaited::Unlink => {
                if let Ok(RetainableFile { inode, size }) = RetainableFile::read_from_bytes(body) {
                    // The sizes differ if a truncation is in flight, or if another process has made one.
                    if state.blank.remove(&inode) == Some(size) {
                        state.begin(inode, size);
                    }
                    reply.bytes = data_reply(unique, &[]);
                }
            }
            Awaited::Truncate(inode, size) => {
                state.blank.entry(inode).and_modify(|known| *known = size);
                if let Some(file) = state.files.get(&inode).cloned() {
                    drop(state);
                    file.truncate(size);
                }
            }
            Awaited::Allocate(inode, range) => {
                if range.mode & FallocateFlags::KEEP_SIZE.bits() == 0 {
                    let end = range.offset.saturating_add(range.length);
                    state
                        .blank
                        .entry(inode)
                        .and_modify(|known| *known = end.max(*known));
                }
                if let Some(file) = state.files.get(&inode).cloned() {
                    drop(state);
                    file.record(file.allocate(&range));
                }
            }
        }
        false
    }

    /// Delays sending a `FUSE_FORGET` to home if it is for a temporary file whose data is stored on the node.
    /// The inode ID must stay valid while that data exists. Returns false for any other file.
    ///
    /// Also asks home for the file's link count, so that the node can free the data if the file was deleted.
    pub(super) fn withholds(&self, server: &FuseServer, forget: &ForgetOne) -> bool {
        let mut state = self.state.lock();
        state.blank.remove(&forget.inode);
        let Some(file) = state.files.get(&forget.inode) else {
            return false;
        };
        file.lookups.fetch_add(forget.lookups, Ordering::AcqRel);
        let header = own_header(server, Opcode::GetAttributes, forget.inode);
        state
            .awaited
            .insert(header.unique, Awaited::LinkCount(forget.inode));
        drop(state);
        // Without a link, the session ends and frees everything.
        let _ = send(server, header, GetAttributesRequest::default().as_bytes(), &[]);
        true
    }

    /// Frees the node's copy of a temporary file's data. Also sends home the file's `FUSE_FORGET`, which was
    /// withheld to keep the inode ID valid while the copy existed.
    fn release(&self, server: &FuseServer, inode: u64) {
        let Some(file) = self.state.lock().files.remove(&inode) else {
            return;
        };
        server.with_memory(Box::new(move |server| {
            let lookups = file.lookups.load(Ordering::Acquire);
            step(server, Sending::Now, |client| {
                client.send_forgets(&[ForgetOne { inode, lookups }])
            });
        }));
    }

    /// Copies a temporary file's data from the node to home. Home writes the data before handling any later
    /// message.
    ///
    /// Returns a channel that receives 0 on success, or an errno. Returns `None` if the file is not stored on
    /// the node. After an error, the node's copy is still the only complete one.
    pub fn spill(&self, server: &FuseServer, inode: u64) -> io::Result<Option<Receiver<i32>>> {
        self.state.lock().blank.remove(&inode);
        let Some(file) = self.get(inode) else {
            return Ok(None);
        };
        let header = own_header(server, Opcode::Write, inode);
        let write = |offset, data: &[u8]| {
            let record = WriteRequest {
                offset,
                size: data.len() as u32,
                write_flags: write_flag::SPILL,
                ..WriteRequest::default()
            };
            send(server, header, record.as_bytes(), data).map_err(|_| Errno::IO)
        };

        *file.is_mirrored.lock() = true;
        let (mut offset, end) = (0, rustix::fs::fstat(&file.data)?.st_size as u64);
        while offset < end {
            let _order = file.is_mirrored.lock();
            offset = match rustix::fs::seek(&file.data, SeekFrom::Data(offset)) {
                Err(Errno::NXIO) => break,
                start => start?,
            };
            let data = file.read(offset, TRANSFER_BYTES_MAX)?;
            if data.is_empty() {
                break;
            }
            write(offset, &data)?;
            offset += data.len() as u64;
        }

        let (done, result) = channel();
        self.state
            .lock()
            .awaited
            .insert(header.unique, Awaited::Spill(inode, done));
        write(0, &[])?;
        Ok(Some(result))
    }

    /// Copies all temporary files stored on this node to home. Called before a guest migrates away, so that
    /// it can still read them. Until the returned guard is dropped, new temporary files are stored at home.
    pub fn begin_departure(&self, server: &FuseServer) -> io::Result<Departure<'_>> {
        let mut state = self.state.lock();
        state.departures += 1;
        state.blank.clear();
        state
            .awaited
            .retain(|_, awaited| !matches!(awaited, Awaited::Create));
        let inodes: Vec<u64> = state.files.keys().copied().collect();
        drop(state);

        let departure = Departure(self);
        let mut spills = Vec::new();
        for inode in inodes {
            spills.extend(self.spill(server, inode)?.map(|result| (inode, result)));
        }
        for (inode, result) in spills {
            let errno = result.recv_timeout(SPILL_TIMEOUT).unwrap_or(libc::ETIMEDOUT);
            // A file that was deleted meanwhile does not matter.
            if errno != 0 && self.has(inode) {
                return Err(io::Error::from_raw_os_error(errno));
            }
        }
        Ok(departure)
    }
}

impl Retained {
    /// Creates an unnamed file of `size` bytes on the node to store the data of a guest's temporary file. Fails if
    /// `count`, the number of such files already open, has reached half of `RLIMIT_NOFILE`.
    fn new(count: usize, size: u64) -> io::Result<Self> {
        let maximum = getrlimit(Resource::Nofile).current;
        if maximum.is_some_and(|maximum| count as u64 >= maximum / 2) {
            return Err(Errno::MFILE.into());
        }

        let data = unnamed_file(&std::env::temp_dir())?;
        data.set_len(size)?;
        Ok(Self {
            data,
            is_mirrored: Mutex::new(false),
            lookups: AtomicU64::new(0),
            is_stale: AtomicBool::new(false),
        })
    }

    fn read(&self, offset: u64, size: usize) -> Result<Vec<u8>, Errno> {
        if self.is_stale.load(Ordering::Acquire) {
            return Err(Errno::IO);
        }

        let mut data = vec![0; size.min(TRANSFER_BYTES_MAX)];
        let count = rustix::io::retry_on_intr(|| rustix::io::pread(&self.data, &mut data[..], offset))?;
        data.truncate(count);
        Ok(data)
    }

    /// Applies a FUSE write to the node's copy of a temporary file, honouring `O_APPEND` as home would.
    /// Returns the offset at which the data was written, and the file's previous size.
    fn write(&self, record: &WriteRequest, data: &[u8]) -> io::Result<(u64, u64)> {
        let space = rustix::fs::fstatfs(&self.data)?;
        if space.f_bavail < space.f_blocks / RESERVED_SHARE {
            return Err(Errno::NOSPC.into());
        }
        let size = self.data.metadata()?.len();
        if record.write_flags & write_flag::CACHE != 0 {
            for (offset, data) in write_ranges::decode(record, data).map_err(io::Error::other)? {
                // Writeback of a mapped page never extends the file.
                let length = data.len().min(size.saturating_sub(offset) as usize);
                self.data.write_all_at(&data[..length], offset)?;
            }
            return Ok((record.offset, size));
        }

        let appends = record.flags & libc::O_APPEND as u32 != 0;
        let offset = if appends { size } else { record.offset };
        self.data.write_all_at(data, offset).map(|()| (offset, size))
    }

    /// Records the result of repeating a change that has succeeded at home.
    fn record(&self, changed: io::Result<()>) {
        if let Err(error) = changed {
            warn!("a temporary file is no longer readable: cannot change it: {error}");
            self.is_stale.store(true, Ordering::Release);
        }
    }

    fn truncate(&self, size: u64) {
        match self.data.set_len(size) {
            Ok(()) if size == 0 => self.is_stale.store(false, Ordering::Release),
            changed => self.record(changed),
        }
    }

    /// Clears a range without changing the size, on a file system without holes.
    fn write_zeros(&self, start: u64, end: u64) -> io::Result<()> {
        let (zeros, end) = (vec![0; TRANSFER_BYTES_MAX], end.min(self.data.metadata()?.len()));
        (start..end).step_by(zeros.len()).try_for_each(|offset| {
            self.data
                .write_all_at(&zeros[..zeros.len().min((end - offset) as usize)], offset)
        })
    }

    /// Applies a guest's `fallocate` to the size and contents of the node's copy of a temporary file. Disk
    /// space is reserved only at home.
    fn allocate(&self, range: &AllocateRequest) -> io::Result<()> {
        let (mode, end) = (
            FallocateFlags::from_bits_retain(range.mode),
            range.offset.saturating_add(range.length),
        );
        if mode.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE) {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            match rustix::fs::fallocate(&self.data, punch, range.offset, range.length) {
                Err(Errno::OPNOTSUPP) => self.write_zeros(range.offset, end)?,
                punched => punched?,
            }
        }
        if !mode.contains(FallocateFlags::KEEP_SIZE) && end > self.data.metadata()?.len() {
            self.data.set_len(end)?;
        }
        Ok(())
    }
}

/// Builds the header of a FUSE request that afield makes itself, rather than for a guest. Its uid and gid of
/// -1 tell home's file server to use its own credentials.
fn own_header(server: &FuseServer, opcode: Opcode, inode: u64) -> RequestHeader {
    RequestHeader {
        opcode: opcode as u32,
        unique: server.tree.client().new_request_id(),
        inode,
        uid: u32::MAX,
        gid: u32::MAX,
        ..RequestHeader::default()
    }
}

fn send(server: &FuseServer, mut header: RequestHeader, record: &[u8], data: &[u8]) -> Result<(), LinkError> {
    header.length = (size_of::<RequestHeader>() + record.len() + data.len()) as u32;
    server.context.writer.write_frame(
        Kind::File,
        header.unique | FILE_ID,
        &[header.as_bytes(), record, data],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_data_is_never_read() {
        let file = Retained::new(0, 0).unwrap();
        file.data.write_all_at(b"data", 0).unwrap();
        file.write_zeros(2, 100).unwrap();
        assert_eq!(file.read(0, 100).unwrap(), b"da\0\0");

        file.truncate(u64::MAX);
        assert_eq!(file.read(0, 100), Err(Errno::IO));

        file.truncate(0);
        assert_eq!(file.read(0, 100), Ok(Vec::new()));
    }
}
