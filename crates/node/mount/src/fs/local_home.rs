//! Lets a node on home's own machine use home's descriptors directly. Home passes descriptors for guests'
//! sockets (see [`streams`](super::handles)) and for files that guests read sequentially.
//!
//! The node asks for a file's descriptor after eight sequential reads of at least 64 KiB each. The file must
//! be open read-only, and home must be watching it for changes. The node then reads with `RWF_NOWAIT`, and
//! forwards only page cache misses to home. It closes its descriptor before asking home to close the file.
//!
//! Direct reads must not return stale data. When home reports a change, the node waits for page reads in
//! progress and drops its cached pages. It also stops reading the file directly, since home may no longer be
//! watching it. Nor does the node read a file directly while home has yet to confirm a write to it.

use std::cell::RefCell;
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};

use afield_abi::fuse::{
    READ_HAND_OVER, ReadRequest, ReplyHeader, RequestHeader, SharedReadReply, shared_read_flag,
};
use afield_link::fd_channel::{DescriptorId, FdChannel};
use rustix::fs::OFlags;
use rustix::io::{Errno, ReadWriteFlags};
use tracing::debug;
use zerocopy::{FromBytes, IntoBytes};

use super::{Request, TRANSFER_BYTES_MAX, lock};

/// Number of sequential reads after which the node asks home for a file's descriptor, in order to read the
/// file directly. Applies only if home and the node are on the same machine.
const READS: u32 = 8;

/// Minimum size of a read that counts towards detecting a sequential scan of a file.
const READ_BYTES_MIN: u64 = 64 << 10;

/// Maximum number of home's files that the node keeps open for direct reads. A home on the same machine
/// passes their descriptors to the node.
const FILES_MAX: usize = 64;

/// Maximum number of open files whose reads are tracked to detect sequential access.
const FOLLOWED_MAX: usize = 1024;

/// Maximum number of socket descriptors received from home but not yet matched to guests' sockets. Further
/// ones are closed. Home passes descriptors only to a node on the same machine.
const CONNECTIONS_MAX: usize = 4096;

/// The handle of a guest's socket, with a descriptor for that socket. Home passes such descriptors to a node
/// on the same machine.
pub type Connection = (u64, OwnedFd);

/// The file and socket descriptors that home has passed to a node on the same machine, so that the node can
/// use them without a round trip.
#[derive(Debug, Default)]
pub struct LocalHome {
    state: Option<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    fd_channel: FdChannel,
    connections: Vec<Connection>,
    /// The files that the node reads directly, keyed by home's file handle. Home runs on the same machine,
    /// and has passed the node a descriptor for each.
    files: HashMap<u64, File>,
    /// The next expected offset and the number of sequential reads so far for each open file, by home's file
    /// handle.
    followed: HashMap<u64, ReadPattern>,
    /// Pending reads that also ask home for the file's descriptor, by FUSE request ID. Home can pass a
    /// descriptor only to a node on the same machine.
    asked: HashMap<u64, PendingHandover>,
    /// File descriptors that home has passed to a node on the same machine, by home's file handle. Each
    /// descriptor was requested along with a FUSE read, and is stored here until that read's reply arrives.
    received: HashMap<u64, OwnedFd>,
}

#[derive(Debug)]
struct File {
    node: u64,
    /// The descriptor that home passed so that the node can read this file directly. `None` if the file
    /// system turned out not to support non-blocking reads.
    descriptor: Option<Arc<OwnedFd>>,
}

#[derive(Debug, Default)]
struct ReadPattern {
    next: u64,
    reads: u32,
}

#[derive(Debug)]
struct PendingHandover {
    handle: u64,
    node: u64,
    /// The file has changed or been closed since its descriptor was requested from home.
    is_stale: bool,
}

impl State {
    fn receive(&mut self) {
        loop {
            match self.fd_channel.receive() {
                Ok(Some((DescriptorId::Connection(handle), Some(socket)))) => {
                    if self.connections.len() < CONNECTIONS_MAX {
                        self.connections.push((handle, socket));
                    }
                }
                Ok(Some((DescriptorId::File(handle), Some(file)))) => {
                    if self.asked.values().any(|asked| asked.handle == handle) {
                        self.received.insert(handle, file);
                    }
                }
                // The descriptor was dropped because too many are open.
                Ok(Some((_, None))) => {}
                Ok(None) => return,
                Err(error) => return debug!("receiving a descriptor from home: {error}"),
            }
        }
    }
}

impl LocalHome {
    /// Creates the state for using descriptors passed by a home on the same machine. `fd_channel` is `None`
    /// if home cannot pass descriptors.
    pub fn new(fd_channel: Option<FdChannel>) -> Self {
        let state = fd_channel.map(|fd_channel| State {
            fd_channel,
            connections: Vec::new(),
            files: HashMap::new(),
            followed: HashMap::new(),
            asked: HashMap::new(),
            received: HashMap::new(),
        });
        Self {
            state: state.map(Mutex::new),
        }
    }

    /// Removes and returns the socket descriptors received from home since the last call. Home can pass
    /// descriptors only if it is on the same machine as the node.
    pub fn connections(&self) -> Vec<Connection> {
        let Some(state) = &self.state else {
            return Vec::new();
        };
        let mut state = lock(state);
        state.receive();
        std::mem::take(&mut state.connections)
    }

    /// Detects sequential reads of a file when home and the node are the same machine. After enough such
    /// reads, flags `request` to ask home for the file's descriptor, so that the node can read the file
    /// directly.
    ///
    /// Call before sending home a FUSE read that uses a shared memory buffer.
    pub fn follow(&self, request: &mut Request<'_>) {
        let Some(state) = &self.state else { return };
        let RequestHeader { unique, node, .. } = request.header;
        let body = request.bytes.get_mut(size_of::<RequestHeader>()..);
        let Some(Ok((record, _))) = body.map(ReadRequest::mut_from_prefix) else {
            return;
        };
        let mut state = lock(state);
        if state.followed.len() >= FOLLOWED_MAX {
            state.followed.clear();
        }
        let has = state.files.contains_key(&record.handle);
        let followed = state.followed.entry(record.handle).or_default();
        let goes_on = followed.next == record.offset && u64::from(record.size) >= READ_BYTES_MIN;
        followed.reads = if goes_on {
            followed.reads.saturating_add(1)
        } else {
            0
        };
        followed.next = record.offset.saturating_add(record.size.into());
        if followed.reads < READS || has || state.files.len() + state.asked.len() >= FILES_MAX {
            return;
        }
        record.read_flags |= READ_HAND_OVER;
        let asked = PendingHandover {
            handle: record.handle,
            node,
            is_stale: false,
        };
        state.asked.insert(unique, asked);
    }

    /// Handles home's reply to a read that also requested the file's descriptor. Home can pass descriptors if
    /// it is on the same machine. The node keeps the descriptor in order to read the file directly. `reply`
    /// is `None` if the read failed.
    pub fn answered(&self, unique: u64, reply: Option<&SharedReadReply>) {
        let Some(state) = &self.state else { return };
        let mut state = lock(state);
        if !state.asked.contains_key(&unique) {
            return;
        }
        state.receive();
        let Some(asked) = state.asked.remove(&unique) else {
            return;
        };
        let came = state.received.remove(&asked.handle);
        if reply.is_none_or(|reply| reply.flags & shared_read_flag::HANDED_OVER == 0) {
            return;
        }
        let PendingHandover {
            handle,
            node,
            is_stale: is_late,
        } = asked;
        if let (Some(descriptor), false) = (came, is_late) {
            let descriptor = Some(Arc::new(descriptor));
            state.files.insert(handle, File { node, descriptor });
        }
    }

    /// Forgets the open file `handle`, which home is about to close. If the node runs on the home machine and
    /// has its own descriptor for the file, closes that descriptor.
    pub fn closed(&self, handle: u64) {
        let Some(state) = &self.state else { return };
        let mut state = lock(state);
        state.files.remove(&handle);
        state.followed.remove(&handle);
        for asked in state.asked.values_mut().filter(|asked| asked.handle == handle) {
            asked.is_stale = true;
        }
    }

    /// Stops reading a changed file through descriptors that home passed to the node. The descriptors are
    /// closed, and later reads go through home. `node` is the inode of the file, or `None` for all files.
    pub fn changed(&self, node: Option<u64>) {
        let Some(state) = &self.state else { return };
        let mut state = lock(state);
        let concerned = |other: u64| node.is_none_or(|node| node == other);
        state.files.retain(|_, file| !concerned(file.node));
        for asked in state.asked.values_mut().filter(|asked| concerned(asked.node)) {
            asked.is_stale = true;
        }
    }

    /// Returns whether the node has any of home's files open for direct reading. Direct reading is possible
    /// only if the node runs on home's machine.
    pub fn has_files(&self) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| !lock(state).files.is_empty())
    }

    /// Tries to serve a FUSE read directly from home's file, without blocking. This requires the file's
    /// descriptor, which home can pass to a node on the same machine. On success, calls `reply` with the
    /// complete FUSE reply and returns true.
    pub fn read(&self, request: &Request<'_>, reply: impl FnOnce(&[u8])) -> bool {
        let (Some(state), Ok(read)) = (&self.state, request.record::<ReadRequest>()) else {
            return false;
        };
        if OFlags::from_bits_retain(read.flags).contains(OFlags::DIRECT) {
            return false;
        }
        let descriptor = {
            let state = lock(state);
            let file = state.files.get(&read.handle);
            let file = file.filter(|file| file.node == request.header.node);
            file.and_then(|file| file.descriptor.as_ref().map(Arc::clone))
        };
        let Some(descriptor) = descriptor else {
            return false;
        };
        thread_local! {
            static READ_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
        }
        READ_BUFFER.with_borrow_mut(|buffer| {
            const HEAD: usize = size_of::<ReplyHeader>();
            let length = HEAD + (read.size as usize).min(TRANSFER_BYTES_MAX);
            if buffer.len() < length {
                buffer.resize(length, 0);
            }
            let bytes = match read_at_once(&descriptor, &mut buffer[HEAD..length], read.offset) {
                Ok(Some(bytes)) => bytes,
                Ok(None) => return false,
                Err(error) => {
                    debug!("reading from a file of home's: {error}");
                    if let Some(file) = lock(state).files.get_mut(&read.handle) {
                        file.descriptor = None;
                    }
                    return false;
                }
            };
            let header = ReplyHeader {
                length: (HEAD + bytes) as u32,
                error: 0,
                unique: request.header.unique,
            };
            buffer[..HEAD].copy_from_slice(header.as_bytes());
            reply(&buffer[..HEAD + bytes]);
            true
        })
    }
}

/// Fills the buffer, or reads to the end of the file. Returns `None` if that would block.
fn read_at_once(file: impl AsFd, buffer: &mut [u8], offset: u64) -> Result<Option<usize>, Errno> {
    let length = buffer.len();
    let mut buffers = [std::io::IoSliceMut::new(buffer)];
    let read = match rustix::io::preadv2(&file, &mut buffers, offset, ReadWriteFlags::NOWAIT) {
        Err(Errno::OPNOTSUPP) if is_memory(&file)? => rustix::io::preadv(&file, &mut buffers, offset),
        read => read,
    };
    match read {
        Ok(count) if count == length => Ok(Some(count)),
        // The node's kernel treats a short read as end of file, so accept one only at the real end.
        Ok(count) => {
            let end = rustix::fs::fstat(&file)?.st_size as u64;
            Ok((offset.saturating_add(count as u64) >= end).then_some(count))
        }
        Err(Errno::AGAIN | Errno::INTR) => Ok(None),
        Err(errno) => Err(errno),
    }
}

/// Returns whether a file is on tmpfs, where reads need not wait although `RWF_NOWAIT` is unsupported.
fn is_memory(file: impl AsFd) -> Result<bool, Errno> {
    const TMPFS: u64 = libc::TMPFS_MAGIC as u64;
    Ok(rustix::fs::fstatfs(file)?.f_type as u64 == TMPFS)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use afield_abi::fuse::Opcode;

    use super::*;

    const HANDLE: u64 = 40;
    const NODE: u64 = 7;
    const PIECE: u32 = 128 << 10;

    fn read(offset: u64) -> Vec<u8> {
        let header = RequestHeader {
            opcode: Opcode::Read as u32,
            unique: 1000 + offset,
            node: NODE,
            ..RequestHeader::default()
        };
        let record = ReadRequest {
            handle: HANDLE,
            offset,
            size: PIECE,
            ..ReadRequest::default()
        };
        [header.as_bytes(), record.as_bytes()].concat()
    }

    fn with<T>(bytes: &mut [u8], act: impl FnOnce(&mut Request<'_>) -> T) -> T {
        let (header, _) = RequestHeader::read_from_prefix(bytes).unwrap();
        act(&mut Request {
            opcode: Opcode::Read,
            header,
            bytes,
            data: None,
        })
    }

    /// Returns whether a read at `offset` also asks home to pass the file's descriptor to the node.
    fn asks(near: &LocalHome, offset: u64) -> bool {
        with(&mut read(offset), |request| {
            near.follow(request);
            let record: ReadRequest = request.record().unwrap();
            record.read_flags & READ_HAND_OVER != 0
        })
    }

    fn contents(near: &LocalHome, offset: u64) -> Option<Vec<u8>> {
        with(&mut read(offset), |request| {
            let mut got = None;
            let reply = |reply: &[u8]| got = Some(reply[size_of::<ReplyHeader>()..].to_vec());
            let is_read = near.read(request, reply);
            assert_eq!(is_read, got.is_some());
            got
        })
    }

    fn file(bytes: &[u8]) -> std::fs::File {
        let file = rustix::fs::memfd_create("file", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
        let mut file = std::fs::File::from(file);
        file.write_all(bytes).unwrap();
        file
    }

    /// Returns a `LocalHome` to which a simulated home has passed the descriptor of `file`. Runs `between`
    /// after the descriptor is sent and before home's reply is processed.
    fn with_file(file: &std::fs::File, between: impl FnOnce(&LocalHome)) -> LocalHome {
        let (home, fd_channel) = FdChannel::pair().unwrap();
        let near = LocalHome::new(Some(fd_channel));
        let offsets = (0..).step_by(PIECE as usize);
        let offset = offsets.take(20).find(|&offset| asks(&near, offset)).unwrap();
        assert_eq!(offset, u64::from(READS) * u64::from(PIECE) - u64::from(PIECE));
        assert_eq!(contents(&near, 0), None);
        home.send(DescriptorId::File(HANDLE), file.as_fd()).unwrap();
        between(&near);
        let reply = SharedReadReply {
            size: PIECE,
            flags: shared_read_flag::HANDED_OVER,
        };
        near.answered(1000 + offset, Some(&reply));
        near
    }

    #[test]
    fn sequential_reads_are_served_locally() {
        let bytes: Vec<u8> = (0..PIECE * 3 + 5).map(|n| (n / 7) as u8).collect();
        let near = with_file(&file(&bytes), |_| {});
        let at = |from: usize| Some(bytes[from..bytes.len().min(from + PIECE as usize)].to_vec());
        for from in [0, 1, PIECE as usize * 3, bytes.len()] {
            assert!(contents(&near, from as u64) == at(from), "{from}");
        }
        // The descriptor is not requested again.
        assert!(!asks(&near, 0) && !(1..20).any(|n| asks(&near, n * u64::from(PIECE))));
        near.changed(Some(NODE + 1));
        assert!(contents(&near, 0).is_some());
        near.changed(Some(NODE));
        assert!(contents(&near, 0).is_none());
    }

    #[test]
    fn changed_or_closed_files_are_not_cached() {
        let file = file(&[1; 10]);
        assert!(contents(&with_file(&file, |_| {}), 0).is_some());
        let late: [fn(&LocalHome); 3] = [
            |near| near.changed(Some(NODE)),
            |near| near.changed(None),
            |near| near.closed(HANDLE),
        ];
        for late in late {
            assert_eq!(contents(&with_file(&file, late), 0), None);
            let near = with_file(&file, |_| {});
            late(&near);
            assert_eq!(contents(&near, 0), None);
        }
    }

    #[test]
    fn random_reads_go_to_home() {
        let (_home, fd_channel) = FdChannel::pair().unwrap();
        let near = LocalHome::new(Some(fd_channel));
        assert!(!(0..100).any(|n| asks(&near, (n * 37 % 100) * u64::from(PIECE))));
        let far = LocalHome::new(None);
        assert!(!(0..100).any(|n| asks(&far, n * u64::from(PIECE))));
    }
}
