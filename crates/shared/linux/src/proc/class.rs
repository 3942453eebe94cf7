//! Classifies open files by their links in `/proc/PID/fd`, which causes no request to a file system.

use std::fmt::Display;
use std::io;

use rustix::fs::{FileType, Stat, major, minor};

/// The kind of an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileClass {
    /// An anonymous pipe, with its inode number.
    Pipe(u64),
    /// A socket, with its inode number.
    Socket(u64),
    Eventfd,
    Timerfd,
    Signalfd,
    Epoll,
    Inotify,
    Pidfd,
    IoUring,
    /// Any other anonymous inode.
    Anonymous,
    Memfd,
    /// Anything in a file system, including directories, devices and FIFOs.
    File,
}

impl FileClass {
    pub fn of(link: &[u8]) -> Self {
        let inode = |prefix: &[u8]| {
            let digits = link.strip_prefix(prefix)?.strip_suffix(b"]")?;
            str::from_utf8(digits).ok()?.parse::<u64>().ok()
        };

        match link.strip_prefix(b"anon_inode:") {
            Some(b"[eventfd]") => Self::Eventfd,
            Some(b"[timerfd]") => Self::Timerfd,
            Some(b"[signalfd]") => Self::Signalfd,
            Some(b"[eventpoll]") => Self::Epoll,
            Some(b"inotify") => Self::Inotify,
            Some(b"[pidfd]") => Self::Pidfd,
            Some(b"[io_uring]") => Self::IoUring,
            Some(_) => Self::Anonymous,
            None if link.starts_with(b"pidfd:") => Self::Pidfd,
            None if link.starts_with(b"/memfd:") => Self::Memfd,
            None => (inode(b"pipe:[").map(Self::Pipe))
                .or_else(|| inode(b"socket:[").map(Self::Socket))
                .unwrap_or(Self::File),
        }
    }

    pub fn of_descriptor(thread: impl Display, number: u32) -> io::Result<Self> {
        super::link(&format!("{thread}/fd/{number}")).map(|link| Self::of(&link))
    }

    pub fn is_pipe(self) -> bool {
        matches!(self, Self::Pipe(_))
    }

    pub fn is_socket(self) -> bool {
        matches!(self, Self::Socket(_))
    }

    /// Returns whether the value identifies the object, and not only its kind.
    pub fn is_pipe_or_socket(self) -> bool {
        self.is_pipe() || self.is_socket()
    }

    pub fn is_anonymous_inode(self) -> bool {
        !matches!(self, Self::Pipe(_) | Self::Socket(_) | Self::Memfd | Self::File)
    }

    /// Returns whether this is an anonymous inode that one process can use on behalf of another.
    pub fn is_forwardable(self) -> bool {
        matches!(self, Self::Eventfd | Self::Timerfd | Self::Inotify | Self::Pidfd)
    }
}

/// The stateless devices that every machine has, by minor number and name in `/dev`.
pub const MEMORY_DEVICES: [(u32, &str); 5] = [
    (3, "null"),
    (5, "zero"),
    (7, "full"),
    (8, "random"),
    (9, "urandom"),
];

/// Returns the name of one of [`MEMORY_DEVICES`].
pub fn memory_device(status: &Stat) -> Option<&'static str> {
    let is_memory = FileType::from_raw_mode(status.st_mode).is_char_device() && major(status.st_rdev) == 1;
    let is_it = |(number, _): &(u32, &str)| is_memory && *number == minor(status.st_rdev);
    Some(MEMORY_DEVICES.into_iter().find(is_it)?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_link_names_an_inode() {
        let mut random = afield_fuzz::Random::new(1);
        for inode in (0..64).map(|shift| random.number() >> shift) {
            for (name, class) in [
                ("pipe", FileClass::Pipe(inode)),
                ("socket", FileClass::Socket(inode)),
            ] {
                let link = format!("/{name}:[{inode}]").into_bytes();
                assert_eq!(
                    (FileClass::of(&link), FileClass::of(&link[1..])),
                    (FileClass::File, class)
                );
                assert!((1..link.len()).all(|cut| FileClass::of(&link[1..cut]) == FileClass::File));
            }
        }
    }
}
