//! Creates local copies of pipes, socket pairs, eventfds, timerfds and signalfds that existed on another
//! machine.
//!
//! Home does this when a guest passes such an object to a process at home; a node does it for a guest
//! arriving from another node. The creator's descriptor limit bounds the number of objects, and the frame
//! size bounds their contents.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use afield_link::promotion::{Contents, NAME_BYTES_MAX, Object, Pair, SHUT_READING, SHUT_WRITING, Timer};
use afield_linux::socket_options;
use rustix::event::EventfdFlags;
use rustix::fs::{MemfdFlags, OFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SendFlags, Shutdown, SocketFlags, SocketType};
use rustix::pipe::PipeFlags;
use rustix::time::{ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

/// File status flags that can be set after opening.
const SETTABLE: OFlags = OFlags::APPEND.union(OFlags::NONBLOCK).union(OFlags::DIRECT);

/// Maximum capacity of a recreated pipe, in bytes. Needed because the kernel sets no limit for the root user.
const CAPACITY_BYTES_MAX: usize = 16 << 20;

/// The descriptors of a recreated pipe or socket pair, with `None` for a closed end. Other kernel objects,
/// such as an eventfd, use only the first element.
pub type CreatedEnds = [Option<OwnedFd>; 2];

/// Recreates an object that existed in another kernel.
pub fn make(object: &Object) -> Result<CreatedEnds, Errno> {
    let (wanted, flags) = (
        object.ends.map(|end| end.is_some()),
        object.ends.map(Option::unwrap_or_default),
    );
    match &object.contents {
        Contents::Pipe { capacity, unread } => pipe(flags, wanted, *capacity, unread),
        Contents::SocketPair { socket_type, ends } => pair(flags, wanted, *socket_type, ends),
        _ if wanted != [true, false] => Err(Errno::INVAL),
        Contents::Eventfd { count } => counter(flags[0], *count),
        Contents::Timerfd(setting) => timer(flags[0], setting),
        Contents::Signalfd { mask } => signal_descriptor(flags[0], *mask),
        Contents::Memfd { name } => memory(name),
    }
}

/// Recreated kernel objects, such as pipes and socket pairs, by object id. Both ends are created at once but
/// requested separately, so each descriptor is stored here until it is requested.
#[derive(Debug, Default)]
pub struct RecreatedObjects(HashMap<u64, CreatedEnds>);

impl RecreatedObjects {
    /// Removes and returns one end of a recreated pipe or similar kernel object. The first call for an object
    /// passes its `spec`, which creates both ends.
    pub fn take(&mut self, object: u64, end: u8, spec: Option<&Object>) -> io::Result<OwnedFd> {
        let malformed = || io::Error::from(io::ErrorKind::InvalidData);
        if let Some(spec) = spec {
            self.0.insert(object, make(spec)?);
        }
        let made = self
            .0
            .get_mut(&object)
            .and_then(|ends| ends.get_mut(usize::from(end)));
        made.and_then(Option::take).ok_or_else(malformed)
    }
}

/// Creates an empty `epoll` instance.
pub fn epoll(flags: u32) -> Result<OwnedFd, Errno> {
    let instance = rustix::event::epoll::create(rustix::event::epoll::CreateFlags::CLOEXEC)?;
    set_flags(&instance, flags).map(|()| instance)
}

/// Sets those status flags of an open file that can be changed.
pub fn set_flags(file: &OwnedFd, flags: u32) -> Result<(), Errno> {
    rustix::fs::fcntl_setfl(file, OFlags::from_bits_retain(flags) & SETTABLE)
}

/// Applies `O_DIRECT` and `O_NOATIME` from `flags` to a reopened file. Failure is ignored, since they only
/// affect caching and access times.
pub fn set_hints(file: &OwnedFd, flags: u32) {
    if flags & (libc::O_DIRECT | libc::O_NOATIME) as u32 != 0 {
        let _ = rustix::fs::fcntl_setfl(
            file,
            OFlags::from_bits_retain(flags) & (SETTABLE | OFlags::NOATIME),
        );
    }
}

fn pipe(flags: [u32; 2], wanted: [bool; 2], capacity: u64, pieces: &[Vec<u8>]) -> Result<CreatedEnds, Errno> {
    if wanted == [false; 2] {
        return Err(Errno::INVAL);
    }
    let (read, write) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
    let capacity = usize::try_from(capacity).ok();
    let capacity = capacity.filter(|&capacity| capacity <= CAPACITY_BYTES_MAX);
    let capacity = capacity.ok_or(Errno::INVAL)?;
    if rustix::pipe::fcntl_getpipe_size(&write)? != capacity {
        rustix::pipe::fcntl_setpipe_size(&write, capacity)?;
    }
    let [read_flags, write_flags] = flags;
    // The kernel would split a packet that comes from a machine with larger pages.
    let exceeds_page = |piece: &Vec<u8>| piece.len() as u64 > afield_linux::arch::page_bytes();
    if write_flags & OFlags::DIRECT.bits() != 0 && pieces.iter().any(exceeds_page) {
        return Err(Errno::NOBUFS);
    }

    // The pipe has no reader yet, so the writes must not block.
    set_flags(&write, write_flags | OFlags::NONBLOCK.bits())?;
    for piece in pieces {
        if rustix::io::write(&write, piece)? != piece.len() {
            return Err(Errno::NOBUFS);
        }
    }
    set_flags(&read, read_flags)?;
    set_flags(&write, write_flags)?;
    Ok([wanted[0].then_some(read), wanted[1].then_some(write)])
}

fn counter(flags: u32, count: u64) -> Result<CreatedEnds, Errno> {
    const SEMAPHORE: u32 = libc::EFD_SEMAPHORE as u32;
    let mut kind = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
    kind.set(EventfdFlags::SEMAPHORE, flags & SEMAPHORE != 0);
    let file = rustix::event::eventfd(0, kind)?;
    if count > 0 {
        rustix::io::write(&file, &count.to_ne_bytes())?;
    }
    set_flags(&file, flags & !SEMAPHORE)?;
    Ok([Some(file), None])
}

/// Creates a timerfd with the expiration count, next expiry and interval saved in `timer`.
fn timer(flags: u32, timer: &Timer) -> Result<CreatedEnds, Errno> {
    let (clock, of_now) = match timer.clock {
        libc::CLOCK_REALTIME => (TimerfdClockId::Realtime, ClockId::Realtime),
        libc::CLOCK_MONOTONIC => (TimerfdClockId::Monotonic, ClockId::Monotonic),
        libc::CLOCK_BOOTTIME => (TimerfdClockId::Boottime, ClockId::Boottime),
        libc::CLOCK_REALTIME_ALARM => (TimerfdClockId::RealtimeAlarm, ClockId::Realtime),
        libc::CLOCK_BOOTTIME_ALARM => (TimerfdClockId::BoottimeAlarm, ClockId::Boottime),
        _ => return Err(Errno::INVAL),
    };
    let file = rustix::time::timerfd_create(clock, TimerfdFlags::CLOEXEC)?;
    if timer.next_ns > 0 || timer.expired > 0 {
        let now = nanoseconds(rustix::time::clock_gettime(of_now));
        let since = timer.interval_ns.saturating_mul(timer.expired);
        let first = match timer.next_ns {
            0 => 1,
            next => now.saturating_add(next).saturating_sub(since).max(1),
        };
        let setting = Itimerspec {
            it_value: timespec(first),
            it_interval: timespec(timer.interval_ns),
        };
        let mut flags = TimerfdTimerFlags::ABSTIME;
        flags.set(TimerfdTimerFlags::CANCEL_ON_SET, timer.cancel_on_set);
        rustix::time::timerfd_settime(&file, flags, &setting)?;
    }
    set_flags(&file, flags)?;
    Ok([Some(file), None])
}

pub(crate) fn nanoseconds(time: Timespec) -> u64 {
    (time.tv_sec as u64)
        .saturating_mul(1_000_000_000)
        .saturating_add(time.tv_nsec as u64)
}

fn timespec(nanoseconds: u64) -> Timespec {
    Timespec {
        tv_sec: (nanoseconds / 1_000_000_000) as i64,
        tv_nsec: (nanoseconds % 1_000_000_000) as i64,
    }
}

fn signal_descriptor(flags: u32, mask: u64) -> Result<CreatedEnds, Errno> {
    let file = afield_linux::process::signal_descriptor(mask).map_err(errno)?;
    set_flags(&file, flags)?;
    Ok([Some(file), None])
}

fn memory(name: &[u8]) -> Result<CreatedEnds, Errno> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Errno::INVAL);
    }
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let file = match rustix::fs::memfd_create(name, flags | MemfdFlags::EXEC) {
        // Kernels before 6.3 lack `MFD_EXEC`; their memfds are always executable.
        Err(Errno::INVAL) => rustix::fs::memfd_create(name, flags),
        made => made,
    };
    Ok([Some(file?), None])
}

/// Creates a socket pair with the given queued data and state.
fn pair(flags: [u32; 2], wanted: [bool; 2], socket_type: u64, ends: &Pair) -> Result<CreatedEnds, Errno> {
    let kind = match i32::try_from(socket_type) {
        Ok(libc::SOCK_STREAM) => SocketType::STREAM,
        Ok(libc::SOCK_DGRAM) => SocketType::DGRAM,
        Ok(libc::SOCK_SEQPACKET) => SocketType::SEQPACKET,
        _ => return Err(Errno::INVAL),
    };
    let closed_otherwise = |end: usize| wanted[end] && !wanted[1 - end];
    let is_sound = |end: usize| !ends[end].broken || closed_otherwise(end);
    if wanted == [false; 2] || !is_sound(0) || !is_sound(1) {
        return Err(Errno::INVAL);
    }
    let (one, other) = rustix::net::socketpair(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC, None)?;
    let files = [one, other];
    for (end, like) in ends.iter().enumerate() {
        fill(&files[1 - end], &like.unread)?;
        if like.broken {
            // The other end is closed with this byte unread, which makes the kernel report an error on this
            // end.
            fill(&files[end], &[vec![0]])?;
        }
    }
    for ((file, like), flags) in files.iter().zip(ends).zip(flags) {
        let how = match (like.shut & SHUT_READING != 0, like.shut & SHUT_WRITING != 0) {
            (false, false) => None,
            (true, false) => Some(Shutdown::Read),
            (false, true) => Some(Shutdown::Write),
            (true, true) => Some(Shutdown::Both),
        };
        if let Some(how) = how {
            rustix::net::shutdown(file, how)?;
        }
        for (name, value) in &like.options {
            match socket_options::set(file.as_fd(), *name, value).map_err(errno) {
                // Before Linux 5.15, this only follows from the sizes.
                Err(Errno::NOPROTOOPT) if *name == socket_options::SO_BUF_LOCK => {}
                result => result?,
            }
        }
        set_flags(file, flags)?;
    }
    let [one, other] = files;
    Ok([wanted[0].then_some(one), wanted[1].then_some(other)])
}

/// Restores a socket pair's unread data by sending `pieces` from the end `from`. No process is reading yet,
/// so all the data must fit in the socket buffer.
fn fill(from: &OwnedFd, pieces: &[Vec<u8>]) -> Result<(), Errno> {
    let size = socket_options::get(from.as_fd(), libc::SO_SNDBUF).map_err(errno)?;
    let mut enlarged = false;
    for piece in pieces {
        let mut done = 0;
        loop {
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            match rustix::net::send(from, &piece[done..], flags) {
                Ok(count) if done + count == piece.len() => break,
                Ok(count) => done += count,
                // The original socket may have been filled before its buffer was shrunk.
                Err(Errno::AGAIN | Errno::MSGSIZE) if !enlarged => {
                    enlarged = true;
                    socket_options::set(from.as_fd(), libc::SO_SNDBUF, &i32::MAX.to_ne_bytes())
                        .map_err(errno)?;
                }
                Err(Errno::AGAIN) => return Err(Errno::NOBUFS),
                Err(errno) => return Err(errno),
            }
        }
    }
    if enlarged {
        socket_options::set(from.as_fd(), libc::SO_SNDBUF, &size).map_err(errno)?;
    }
    Ok(())
}

pub(crate) fn errno(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}
