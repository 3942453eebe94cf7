//! What a home on this machine hands over to be used without it: guests' connections ([`streams`](super::handles)), and files of home's that
//! are read from one end to the other.
//!
//! From such a file the session reads by itself what home's kernel has in memory; what it has not, home is asked for as before. What is read is never
//! older than what home would have said: what the node's kernel has of it then, home's news make it forget, and it waits for pages that are
//! being read. So nothing is read here of a file to which this session has written something that home has not done yet; and no longer
//! when home has said that it has changed, since it might not be watched any more.
//!
//! A file is handed over after eight sequential reads of at least 64 KiB each, if it is only read from and the node will be told of changes.
//! The session reads what home's page cache has (`RWF_NOWAIT`) and asks home for the rest. It closes the file before it tells home to close its
//! own.

use std::cell::RefCell;
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};

use afield_abi::fuse::{
    READ_HAND_OVER, ReadRequest, ReplyHeader, RequestHeader, SharedReadReply, shared_read_flag,
};
use afield_link::fd_channel::{FdChannel, Given};
use rustix::fs::OFlags;
use rustix::io::{Errno, ReadWriteFlags};
use tracing::debug;
use zerocopy::{FromBytes, IntoBytes};

use super::{Request, TRANSFER_BYTES_MAX, lock};

/// After so many reads, each of which begins where the one before has ended, home is asked for a file.
const READS: u32 = 8;

/// Shorter ones do not count.
const READ_BYTES_MIN: u64 = 64 << 10;

/// Most files that are held.
const FILES_MAX: usize = 64;

/// Most files of which is known how they are read.
const FOLLOWED_MAX: usize = 1024;

/// Most connections that nobody has asked for.
const CONNECTIONS_MAX: usize = 4096;

/// A connection, by its object's number.
pub type Connection = (u64, OwnedFd);

/// What has been handed over.
#[derive(Debug, Default)]
pub struct Near {
    state: Option<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    fd_channel: FdChannel,
    connections: Vec<Connection>,
    /// By home's number of the open file.
    files: HashMap<u64, File>,
    /// How others are read.
    followed: HashMap<u64, Followed>,
    /// Reads with which home is asked for a file, by FUSE's number.
    asked: HashMap<u64, Asked>,
    /// What has come of those files, of which the link has still to speak.
    came: HashMap<u64, OwnedFd>,
}

#[derive(Debug)]
struct File {
    node: u64,
    /// `None` if reading from it without waiting is not what its file system does.
    descriptor: Option<Arc<OwnedFd>>,
}

#[derive(Debug, Default)]
struct Followed {
    next: u64,
    reads: u32,
}

#[derive(Debug)]
struct Asked {
    handle: u64,
    node: u64,
    /// It has changed since.
    is_late: bool,
}

impl State {
    fn take_in(&mut self) {
        loop {
            match self.fd_channel.take() {
                Ok(Some((Given::Connection(handle), Some(socket)))) => {
                    if self.connections.len() < CONNECTIONS_MAX {
                        self.connections.push((handle, socket));
                    }
                }
                Ok(Some((Given::File(handle), Some(file)))) => {
                    if self.asked.values().any(|asked| asked.handle == handle) {
                        self.came.insert(handle, file);
                    }
                }
                // There are too many already.
                Ok(Some((_, None))) => {}
                Ok(None) => return,
                Err(error) => return debug!("receiving a descriptor from home: {error}"),
            }
        }
    }
}

impl Near {
    /// For a session whose home hands something over, if it does.
    pub fn new(fd_channel: Option<FdChannel>) -> Self {
        let state = fd_channel.map(|fd_channel| State {
            fd_channel,
            connections: Vec::new(),
            files: HashMap::new(),
            followed: HashMap::new(),
            asked: HashMap::new(),
            came: HashMap::new(),
        });
        Self {
            state: state.map(Mutex::new),
        }
    }

    /// Connections that have come.
    pub fn connections(&self) -> Vec<Connection> {
        let Some(state) = &self.state else {
            return Vec::new();
        };
        let mut state = lock(state);
        state.take_in();
        std::mem::take(&mut state.connections)
    }

    /// Notes a read of which home is about to be asked to put what it reads into shared memory: perhaps it is to hand over the file as well.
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
        let asked = Asked {
            handle: record.handle,
            node,
            is_late: false,
        };
        state.asked.insert(unique, asked);
    }

    /// Home has answered a read, or will not.
    pub fn answered(&self, unique: u64, reply: Option<&SharedReadReply>) {
        let Some(state) = &self.state else { return };
        let mut state = lock(state);
        if !state.asked.contains_key(&unique) {
            return;
        }
        state.take_in();
        let Some(asked) = state.asked.remove(&unique) else {
            return;
        };
        let came = state.came.remove(&asked.handle);
        if reply.is_none_or(|reply| reply.flags & shared_read_flag::HANDED_OVER == 0) {
            return;
        }
        let Asked {
            handle,
            node,
            is_late,
        } = asked;
        if let (Some(descriptor), false) = (came, is_late) {
            let descriptor = Some(Arc::new(descriptor));
            state.files.insert(handle, File { node, descriptor });
        }
    }

    /// Home is told that it may close a file.
    pub fn closed(&self, handle: u64) {
        let Some(state) = &self.state else { return };
        let mut state = lock(state);
        state.files.remove(&handle);
        state.followed.remove(&handle);
        for asked in state.asked.values_mut().filter(|asked| asked.handle == handle) {
            asked.is_late = true;
        }
    }

    /// Home says that a file has changed; `None`: everything.
    pub fn changed(&self, node: Option<u64>) {
        let Some(state) = &self.state else { return };
        let mut state = lock(state);
        let concerned = |other: u64| node.is_none_or(|node| node == other);
        state.files.retain(|_, file| !concerned(file.node));
        for asked in state.asked.values_mut().filter(|asked| concerned(asked.node)) {
            asked.is_late = true;
        }
    }

    /// Whether any file has been handed over.
    pub fn has_files(&self) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| !lock(state).files.is_empty())
    }

    /// Reads what a request asks for, if it can be read here and now: `reply` is given the whole reply.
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
            static ROOM: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
        }
        ROOM.with_borrow_mut(|room| {
            const HEAD: usize = size_of::<ReplyHeader>();
            let length = HEAD + (read.size as usize).min(TRANSFER_BYTES_MAX);
            if room.len() < length {
                room.resize(length, 0);
            }
            let bytes = match read_at_once(&descriptor, &mut room[HEAD..length], read.offset) {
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
            room[..HEAD].copy_from_slice(header.as_bytes());
            reply(&room[..HEAD + bytes]);
            true
        })
    }
}

/// Reads all that is asked for, or up to the file's end; `None` if that has to be waited for.
fn read_at_once(file: impl AsFd, room: &mut [u8], offset: u64) -> Result<Option<usize>, Errno> {
    let length = room.len();
    let mut rooms = [std::io::IoSliceMut::new(room)];
    let read = match rustix::io::preadv2(&file, &mut rooms, offset, ReadWriteFlags::NOWAIT) {
        Err(Errno::OPNOTSUPP) if is_memory(&file)? => rustix::io::preadv(&file, &mut rooms, offset),
        read => read,
    };
    match read {
        Ok(count) if count == length => Ok(Some(count)),
        // The node's kernel takes a short read for the end of the file, so it must be.
        Ok(count) => {
            let end = rustix::fs::fstat(&file)?.st_size as u64;
            Ok((offset.saturating_add(count as u64) >= end).then_some(count))
        }
        Err(Errno::AGAIN | Errno::INTR) => Ok(None),
        Err(errno) => Err(errno),
    }
}

/// Whether there is nothing to be waited for, although the file system does not know how not to (tmpfs).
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

    /// Whether home is asked for the file.
    fn asks(near: &Near, offset: u64) -> bool {
        with(&mut read(offset), |request| {
            near.follow(request);
            let record: ReadRequest = request.record().unwrap();
            record.read_flags & READ_HAND_OVER != 0
        })
    }

    fn contents(near: &Near, offset: u64) -> Option<Vec<u8>> {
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

    /// A session that has been handed a file.
    fn with_file(file: &std::fs::File, between: impl FnOnce(&Near)) -> Near {
        let (home, fd_channel) = FdChannel::pair().unwrap();
        let near = Near::new(Some(fd_channel));
        let offsets = (0..).step_by(PIECE as usize);
        let offset = offsets.take(20).find(|&offset| asks(&near, offset)).unwrap();
        assert_eq!(offset, u64::from(READS) * u64::from(PIECE) - u64::from(PIECE));
        assert_eq!(contents(&near, 0), None);
        home.give(Given::File(HANDLE), file.as_fd()).unwrap();
        between(&near);
        let reply = SharedReadReply {
            size: PIECE,
            flags: shared_read_flag::HANDED_OVER,
        };
        near.answered(1000 + offset, Some(&reply));
        near
    }

    #[test]
    fn what_is_read_through_is_read_here() {
        let bytes: Vec<u8> = (0..PIECE * 3 + 5).map(|n| (n / 7) as u8).collect();
        let near = with_file(&file(&bytes), |_| {});
        let at = |from: usize| Some(bytes[from..bytes.len().min(from + PIECE as usize)].to_vec());
        for from in [0, 1, PIECE as usize * 3, bytes.len()] {
            assert!(contents(&near, from as u64) == at(from), "{from}");
        }
        // Nobody is asked again.
        assert!(!asks(&near, 0) && !(1..20).any(|n| asks(&near, n * u64::from(PIECE))));
        near.changed(Some(NODE + 1));
        assert!(contents(&near, 0).is_some());
        near.changed(Some(NODE));
        assert!(contents(&near, 0).is_none());
    }

    #[test]
    fn what_changes_or_is_closed_meanwhile_is_not_kept() {
        let file = file(&[1; 10]);
        assert!(contents(&with_file(&file, |_| {}), 0).is_some());
        let late: [fn(&Near); 3] = [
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
    fn who_seeks_about_asks_home() {
        let (_home, fd_channel) = FdChannel::pair().unwrap();
        let near = Near::new(Some(fd_channel));
        assert!(!(0..100).any(|n| asks(&near, (n * 37 % 100) * u64::from(PIECE))));
        let far = Near::new(None);
        assert!(!(0..100).any(|n| asks(&far, n * u64::from(PIECE))));
    }
}
