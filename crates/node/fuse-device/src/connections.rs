//! The FUSE connections through which guests access home's file systems.
//!
//! A FUSE connection has a single device number (`st_dev`). Each of home's file systems therefore gets its
//! own connection, so that guests can tell them apart. Connection 0 serves the root file system. Some
//! connections are reserved for file systems that home mounts later. Only the sandbox's init process, which
//! sets up the mounts, can reach a connection's root directory.
//!
//! One server handles all connections. The kernel numbers requests per connection, so this module stores the
//! connection index in unused high bits of request IDs and poll handles. Inode IDs are the same on all
//! connections.
//!
//! Invalidating a directory entry would detach the mounts below it. Entries on the path to a mount are
//! therefore only marked as expired (Linux 6.2), which makes the kernel look them up again.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_abi::fuse::{
    InterruptRequest, NotifyPoll, Opcode, PollRequest, ReplyHeader, RequestHeader, WriteRequest, write_flag,
};
use afield_link::wire::FILE_SYSTEMS_MAX;
use afield_linux::Pid;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use zerocopy::{FromBytes, IntoBytes};

/// Bit position of the connection index within FUSE request IDs and poll handles. The index makes these
/// values unique across FUSE connections.
const SHIFT: u32 = 48;
const KERNEL_ID_MASK: u64 = (1 << SHIFT) - 1;

/// A request wakes one thread, and no other until that one [calls for it](Connections::rearm).
const WANTED: EventFlags = EventFlags::IN.union(EventFlags::ONESHOT);

/// Returns the index of the FUSE connection on which a request arrived.
pub fn connection_of(unique: u64) -> usize {
    (unique >> SHIFT) as usize % FILE_SYSTEMS_MAX
}

/// A bit set of FUSE connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ConnectionSet(u64);

const _: () = assert!(FILE_SYSTEMS_MAX <= u64::BITS as usize);

impl ConnectionSet {
    /// The set of all of the sandbox's FUSE connections.
    pub const ALL: Self = Self(u64::MAX);
    /// The set that contains only the FUSE connection for the sandbox's root file system.
    pub const ROOT: Self = Self(1);

    /// Adds a connection to the set.
    pub fn add(&mut self, connection: usize) {
        self.0 |= 1 << (connection % FILE_SYSTEMS_MAX);
    }

    /// Returns the connection, if the set has exactly one.
    pub fn only(self) -> Option<usize> {
        self.0.is_power_of_two().then(|| self.0.trailing_zeros() as usize)
    }

    /// Returns whether the set contains a connection.
    pub fn has(self, connection: usize) -> bool {
        connection < FILE_SYSTEMS_MAX && self.0 & 1 << connection != 0
    }
}

impl FromIterator<Self> for ConnectionSet {
    fn from_iter<I: IntoIterator<Item = Self>>(sets: I) -> Self {
        Self(sets.into_iter().fold(0, |all, set| all | set.0))
    }
}

impl From<ConnectionSet> for u64 {
    fn from(set: ConnectionSet) -> Self {
        set.0
    }
}

impl From<u64> for ConnectionSet {
    fn from(bits: u64) -> Self {
        Self(bits)
    }
}

/// The `/dev/fuse` descriptors for the sandbox's file systems, in non-blocking mode.
#[derive(Debug)]
pub struct Connections {
    devices: Vec<OwnedFd>,
    /// The epoll instance that watches the `/dev/fuse` descriptors.
    ready: OwnedFd,
}

impl Connections {
    /// Takes ownership of between one and [`FILE_SYSTEMS_MAX`] FUSE devices, ordered by connection index.
    ///
    /// # Errors
    /// Fails if the count is out of range or a system call fails.
    pub fn new(devices: Vec<OwnedFd>) -> io::Result<Self> {
        if devices.is_empty() || devices.len() > FILE_SYSTEMS_MAX {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        for device in &devices {
            rustix::io::ioctl_fionbio(device, true)?;
        }
        let ready = epoll::create(CreateFlags::CLOEXEC)?;
        for (connection, device) in devices.iter().enumerate() {
            epoll::add(&ready, device, EventData::new_u64(connection as u64), WANTED)?;
        }
        Ok(Self { devices, ready })
    }

    /// Returns the number of FUSE connections.
    pub fn count(&self) -> usize {
        self.devices.len()
    }

    /// Returns the `/dev/fuse` descriptors of the FUSE connections in `of`, for sending notifications to the
    /// kernel.
    pub fn select(&self, of: ConnectionSet) -> impl Iterator<Item = BorrowedFd<'_>> {
        select(&self.devices, of)
    }

    /// Blocks until the kernel has a request, and returns its connection. The caller must [`rearm`](Self::rearm) that.
    ///
    /// # Errors
    /// Returns the error from `epoll_wait`.
    pub fn wait(&self) -> Result<usize, Errno> {
        let mut events = [epoll::Event {
            flags: EventFlags::empty(),
            data: EventData::new_u64(0),
        }];
        retry_on_intr(|| epoll::wait(&self.ready, &mut events[..], None))?;
        Ok(events[0].data.u64() as usize)
    }

    /// Lets a waiting or future request on `connection` end one [`wait`](Self::wait).
    ///
    /// # Errors
    /// Returns the error from `epoll_ctl`.
    pub fn rearm(&self, connection: usize) -> Result<(), Errno> {
        let device = self.devices.get(connection).ok_or(Errno::NODEV)?;
        epoll::modify(&self.ready, device, EventData::new_u64(connection as u64), WANTED)
    }

    /// Returns the FUSE connections on which a kernel request is waiting, without blocking. Uses `poll`
    /// because epoll's ready list can appear empty while another thread scans it in `epoll_wait`.
    ///
    /// # Errors
    /// Returns the error from `poll`.
    pub fn pending(&self) -> Result<ConnectionSet, Errno> {
        let mut polled: Vec<_> = self
            .devices
            .iter()
            .map(|device| PollFd::new(device, PollFlags::IN))
            .collect();
        retry_on_intr(|| poll(&mut polled, Some(&Timespec::default())))?;
        let ready = polled
            .iter()
            .enumerate()
            .filter(|(_, device)| !device.revents().is_empty());
        Ok(ready
            .map(|(connection, _)| ConnectionSet(1 << connection))
            .collect())
    }

    /// Reads the next request on `connection` into `buffer`. Returns `None` if the kernel has none.
    ///
    /// # Errors
    /// Fails if the file system is no longer mounted.
    pub fn read<'a>(&self, connection: usize, buffer: &'a mut [u8]) -> Result<Option<&'a mut [u8]>, Errno> {
        let device = self.devices.get(connection).ok_or(Errno::NODEV)?;
        let length = loop {
            match rustix::io::read(device, &mut *buffer) {
                Ok(0) => return Err(Errno::NODEV),
                Ok(length) => break length,
                Err(Errno::AGAIN) => return Ok(None),
                // The read was interrupted, or the request was aborted before it was read.
                Err(Errno::INTR | Errno::NOENT) => {}
                Err(error) => return Err(error),
            }
        };

        let request = &mut buffer[..length];
        tag_request(request, connection);
        clear_false_caller(request);
        Ok(Some(request))
    }

    /// Writes a FUSE reply, including its header. If the kernel rejects it, the caller gets `EIO` instead of hanging.
    pub fn send_reply(&self, reply: &[u8]) {
        let error = match self.reply(reply) {
            // After an error, the caller was killed or the mount is gone.
            Ok(()) | Err(Errno::NOENT | Errno::NODEV) => return,
            Err(error) => error,
        };

        tracing::warn!("reply of {} bytes to FUSE: {error}", reply.len());
        if let Ok((header, _)) = ReplyHeader::read_from_prefix(reply)
            && header.error == 0
            && header.unique != 0
        {
            let failure = ReplyHeader {
                length: size_of::<ReplyHeader>() as u32,
                error: -libc::EIO,
                unique: header.unique,
            };
            self.send_reply(failure.as_bytes());
        }
    }

    /// Writes a complete reply to the FUSE device on which its request arrived.
    ///
    /// # Errors
    /// Returns the error from writing to the device.
    fn reply(&self, reply: &[u8]) -> Result<(), Errno> {
        let Ok((mut header, rest)) = ReplyHeader::read_from_prefix(reply) else {
            return Err(Errno::INVAL);
        };
        let device = self.device(header.unique)?;
        header.unique &= KERNEL_ID_MASK;
        // The kernel pins the pages of each iovec separately, which costs more than copying a short reply.
        let mut buffer = [0; 256];
        if let Some(whole) = buffer.get_mut(..reply.len()) {
            whole.copy_from_slice(reply);
            whole[..size_of::<ReplyHeader>()].copy_from_slice(header.as_bytes());
            return retry_on_intr(|| rustix::io::write(device, whole)).map(drop);
        }
        let parts = [IoSlice::new(header.as_bytes()), IoSlice::new(rest)];
        retry_on_intr(|| rustix::io::writev(device, &parts)).map(drop)
    }

    /// Wakes the waiters on a FUSE poll handle. Stale handles are ignored.
    pub fn wake(&self, kernel_handle: u64) {
        let header = ReplyHeader {
            length: (size_of::<ReplyHeader>() + size_of::<NotifyPoll>()) as u32,
            error: afield_abi::fuse::Notification::Poll as i32,
            unique: 0,
        };
        let record = NotifyPoll {
            kernel_handle: kernel_handle & KERNEL_ID_MASK,
        };
        if let Ok(device) = self.device(kernel_handle) {
            let parts = [IoSlice::new(header.as_bytes()), IoSlice::new(record.as_bytes())];
            let _ = retry_on_intr(|| rustix::io::writev(device, &parts));
        }
    }

    fn device(&self, unique: u64) -> Result<&OwnedFd, Errno> {
        self.devices.get(connection_of(unique)).ok_or(Errno::NODEV)
    }
}

/// Returns the `/dev/fuse` descriptors of the FUSE connections in the set `of`. `devices` holds one
/// descriptor per connection, in index order.
pub fn select(devices: &[OwnedFd], of: ConnectionSet) -> impl Iterator<Item = BorrowedFd<'_>> {
    devices
        .iter()
        .enumerate()
        .filter(move |(connection, _)| of.has(*connection))
        .map(|(_, device)| device.as_fd())
}

/// Stores `connection` in the upper bits of a FUSE request's IDs and poll handle. This makes them unique
/// across FUSE connections.
fn tag_request(request: &mut [u8], connection: usize) {
    let tag = (connection as u64) << SHIFT;
    let Ok((header, body)) = RequestHeader::mut_from_prefix(request) else {
        return;
    };
    header.unique = header.unique & KERNEL_ID_MASK | tag;
    match Opcode::from_wire(header.opcode) {
        Some(Opcode::Interrupt) => {
            if let Ok((interrupt, _)) = InterruptRequest::mut_from_prefix(body) {
                interrupt.unique = interrupt.unique & KERNEL_ID_MASK | tag;
            }
        }
        Some(Opcode::Poll) => {
            if let Ok((poll, _)) = PollRequest::mut_from_prefix(body) {
                poll.kernel_handle = poll.kernel_handle & KERNEL_ID_MASK | tag;
            }
        }
        _ => {}
    }
}

/// Clears the pid field of FUSE writeback and release requests. The kernel issues these itself, but Linux 7.3
/// may fill in the thread that triggered them.
///
/// Mistaking a writeback for that thread's own write would deadlock `msync`. The writeback would wait for
/// home's reply. That reply would wait until the page is invalidated, which in turn waits for the writeback.
fn clear_false_caller(request: &mut [u8]) {
    let Ok((header, body)) = RequestHeader::mut_from_prefix(request) else {
        return;
    };
    let has_no_caller = match Opcode::from_wire(header.opcode) {
        Some(Opcode::Release | Opcode::ReleaseDirectory) => true,
        Some(Opcode::Write) => WriteRequest::ref_from_prefix(body)
            .is_ok_and(|(write, _)| write.write_flags & write_flag::CACHE != 0),
        _ => false,
    };
    if has_no_caller {
        header.pid = Pid::NONE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writeback_and_releases_have_no_caller() {
        let caller = |opcode: Opcode, write_flags| {
            let header = RequestHeader {
                opcode: opcode as u32,
                pid: Pid::new(7),
                ..RequestHeader::default()
            };
            let write = WriteRequest {
                write_flags,
                ..WriteRequest::default()
            };
            let mut bytes = [header.as_bytes(), write.as_bytes()].concat();
            clear_false_caller(&mut bytes);
            RequestHeader::read_from_prefix(&bytes).unwrap().0.pid
        };
        assert_eq!(caller(Opcode::Write, write_flag::CACHE), Pid::NONE);
        assert_eq!(caller(Opcode::Release, 0), Pid::NONE);
        assert_eq!(caller(Opcode::Write, 0), Pid::new(7));
        assert_eq!(caller(Opcode::Flush, write_flag::CACHE), Pid::new(7));
    }

    #[test]
    fn connection_ids_do_not_collide() {
        let interrupt = InterruptRequest { unique: 6 };
        let request = |connection| {
            let header = RequestHeader {
                opcode: Opcode::Interrupt as u32,
                unique: 7,
                ..RequestHeader::default()
            };
            let mut bytes = [header.as_bytes(), interrupt.as_bytes()].concat();
            tag_request(&mut bytes, connection);
            let (header, rest) = RequestHeader::read_from_prefix(&bytes).unwrap();
            let (interrupt, _) = InterruptRequest::read_from_prefix(rest).unwrap();
            (header.unique, interrupt.unique)
        };
        assert_eq!(request(0), (7, 6));
        let last = FILE_SYSTEMS_MAX - 1;
        let (unique, interrupted) = request(last);
        assert_ne!((unique, interrupted), (7, 6));
        assert_eq!((connection_of(unique), connection_of(interrupted)), (last, last));
        assert_eq!((unique & KERNEL_ID_MASK, interrupted & KERNEL_ID_MASK), (7, 6));
        // A truncated request is left unchanged.
        tag_request(&mut [1, 2, 3], 1);
    }

    #[test]
    fn sets_contain_inserted_members() {
        let mut set = ConnectionSet::default();
        set.add(0);
        assert_eq!(set, ConnectionSet::ROOT);
        set.add(63);
        assert!(set.has(63) && set.has(0) && !set.has(1) && !set.has(64));
        assert!(ConnectionSet::ALL.has(40));
    }
}
