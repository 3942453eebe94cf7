//! What a guest's descriptor refers to, by `/proc/TID/fdinfo`.

use std::fs;
use std::mem::MaybeUninit;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// Name of the hidden directory in the world's root that holds home objects. Only init can look it up.
pub const HIDDEN_DIRECTORY: &str = ".afield";

/// A descriptor of a guest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Descriptor {
    /// Inode number; in the world's root that is the file door's node id.
    pub inode: u64,
    /// File offset.
    pub offset: i64,
    /// Open-file flags.
    pub flags: u64,
    /// Mount it was opened on.
    pub mount: u64,
    /// For a pidfd: the process, as the world knows it.
    pub process: Option<u32>,
}

/// Looks a descriptor up; `None` if it is not open.
pub fn look_up(tid: i32, number: u32) -> Option<Descriptor> {
    parse(&fs::read_to_string(format!("/proc/{tid}/fdinfo/{number}")).ok()?)
}

/// What a descriptor's name says of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shown {
    /// A home object in the hidden directory, with this handle.
    Handle(u64),
    /// A file by some other name.
    File,
    /// An object without a path, such as a pipe or a socket.
    Private,
}

/// What a descriptor refers to, by its name in `/proc/TID/fd`; `None` if it is not open.
pub fn shown(tid: i32, number: u32) -> Option<Shown> {
    const LENGTH_MAX: usize = 64;
    let mut room = [MaybeUninit::uninit(); LENGTH_MAX];
    let path = format!("/proc/{tid}/fd/{number}");
    let (name, _) = rustix::fs::readlinkat_raw(rustix::fs::CWD, path, &mut room).ok()?;
    Some(read_name(name))
}

/// Names that guests can give do not lead into the hidden directory: there everything is the file door's.
pub fn read_name(name: &[u8]) -> Shown {
    let Some(path) = name.strip_prefix(b"/") else {
        return Shown::Private;
    };
    let handle = path
        .strip_prefix(HIDDEN_DIRECTORY.as_bytes())
        .and_then(|path| path.strip_prefix(b"/"))
        .and_then(|name| str::from_utf8(name).ok()?.parse().ok());
    handle.map_or(Shown::File, Shown::Handle)
}

/// True if the process has a descriptor for the file door's node.
///
/// Do not call it from a thread that answers FUSE requests. Reading about an `epoll` instance waits while the kernel asks the file door whether
/// something in the instance is ready. This reads `fdinfo`, and not the links in `fd`: those of a process in `execve` cannot be read until it has
/// closed its descriptors, which takes the file door, too.
pub fn has_node(tid: i32, node: u64) -> bool {
    let Ok(entries) = fs::read_dir(format!("/proc/{tid}/fdinfo")) else {
        return false;
    };
    entries.flatten().any(|entry| {
        fs::read_to_string(entry.path())
            .ok()
            .and_then(|text| parse(&text))
            .is_some_and(|descriptor| descriptor.inode == node)
    })
}

/// Whether a descriptor refers to a directory. This sends no FUSE request: a process outside the sandbox gets `EACCES` for a
/// directory in it, and `ENOTDIR` for any other file.
pub fn is_directory(tid: i32, number: u32) -> bool {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let opened = rustix::fs::open(format!("/proc/{tid}/fd/{number}/."), flags, Mode::empty());
    matches!(opened, Ok(_) | Err(Errno::ACCESS))
}

/// True if the process may have one more descriptor.
pub fn has_room(tid: i32) -> bool {
    let Some(limit) = limit_of_files(tid) else {
        return true;
    };
    let Some(last) = limit.checked_sub(1) else {
        return false;
    };
    // New descriptors get the lowest number: while the last is free there is room.
    if fs::symlink_metadata(format!("/proc/{tid}/fd/{last}")).is_err() {
        return true;
    }
    let Ok(entries) = fs::read_dir(format!("/proc/{tid}/fd")) else {
        return true;
    };
    let below = entries.flatten().filter(|entry| {
        let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
        number.is_some_and(|number: u64| number < limit)
    });
    (below.count() as u64) < limit
}

/// Whether descriptors wait in a socket to be received.
pub fn have_descriptors_come(tid: i32, socket: u32) -> bool {
    let text = fs::read_to_string(format!("/proc/{tid}/fdinfo/{socket}")).unwrap_or_default();
    let count = text.lines().find_map(|line| line.strip_prefix("scm_fds:"));
    count.is_some_and(|count| count.trim() != "0")
}

/// The numbers of a process's new descriptors are below this.
pub fn limit_of_files(tid: i32) -> Option<u64> {
    limit_of(&fs::read_to_string(format!("/proc/{tid}/limits")).ok()?)
}

/// The soft limit of open files in `/proc/TID/limits`.
fn limit_of(text: &str) -> Option<u64> {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?;
    line.split_whitespace().next()?.parse().ok()
}

fn parse(text: &str) -> Option<Descriptor> {
    let mut descriptor = Descriptor::default();
    for line in text.lines() {
        let Some((key, value)) = line.split_once(':') else {
            continue;
        };
        let value = value.trim();
        match key {
            "pos" => descriptor.offset = value.parse().ok()?,
            "flags" => descriptor.flags = u64::from_str_radix(value, 8).ok()?,
            "mnt_id" => descriptor.mount = value.parse().ok()?,
            "ino" => descriptor.inode = value.parse().ok()?,
            // Zero or -1 once the process has ended.
            "NSpid" => {
                let inner = value.split_whitespace().last().and_then(|pid| pid.parse().ok());
                descriptor.process = inner.filter(|&pid| pid != 0);
            }
            _ => {}
        }
    }
    Some(descriptor)
}

/// The system call that a waiting thread is in, and its arguments, by `/proc/TID/syscall`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CurrentCall {
    /// Number.
    pub number: u64,
    /// Argument registers.
    pub arguments: [u64; 6],
}

/// How often a thread that is about to fall asleep is looked at without a pause, and the pause after that.
const QUICK_LOOKS: usize = 100;
const LOOK_PAUSE: Duration = Duration::from_micros(200);

/// Longest wait for that. Only the sender of an asynchronous request (`io_submit`) may never fall asleep.
const FALLING_ASLEEP_MAX: Duration = Duration::from_secs(5);

/// The system call in which a thread waits for an answer of the caller's; `None` if it waits outside of one (a page fault).
pub fn current_call(tid: i32) -> Option<CurrentCall> {
    match when_asleep(|| call_now(tid)) {
        Call::Waits(call) => call,
        Call::Runs => {
            tracing::warn!(
                tid,
                "a thread does not wait for its request, so its system call is unknown"
            );
            None
        }
    }
}

/// A thread's request may be here before it has fallen asleep, and it may lose its CPU in between for many time slices.
/// To guess then would take a `chdir` for an `access`, or a `read` for a `pread`.
fn when_asleep(mut look: impl FnMut() -> Call) -> Call {
    let begun = Instant::now();
    let mut looks = 0;
    loop {
        looks += 1;
        match look() {
            Call::Runs if looks < QUICK_LOOKS => std::thread::yield_now(),
            Call::Runs if begun.elapsed() < FALLING_ASLEEP_MAX => std::thread::sleep(LOOK_PAUSE),
            call => return call,
        }
    }
}

/// What a thread is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// Nobody can say.
    Runs,
    /// It waits: in this system call, or outside of one.
    Waits(Option<CurrentCall>),
}

/// What a thread is doing now.
pub fn call_now(tid: i32) -> Call {
    match fs::read_to_string(format!("/proc/{tid}/syscall")) {
        Ok(text) if text.starts_with("running") => Call::Runs,
        Ok(text) => Call::Waits(parse_call(&text)),
        Err(_) => Call::Waits(None),
    }
}

fn parse_call(text: &str) -> Option<CurrentCall> {
    let mut words = text.split_whitespace();
    let number = words.next()?.parse().ok()?;
    let mut arguments = [0; 6];
    for argument in &mut arguments {
        *argument = u64::from_str_radix(words.next()?.strip_prefix("0x")?, 16).ok()?;
    }
    Some(CurrentCall { number, arguments })
}

#[cfg(test)]
mod tests {
    use std::os::fd::{AsFd, AsRawFd};

    use super::*;

    #[test]
    fn descriptors_on_their_way_are_seen() {
        let (to, from) = std::os::unix::net::UnixStream::pair().unwrap();
        let have_come = || have_descriptors_come(std::process::id() as i32, from.as_raw_fd() as u32);
        assert!(!have_come());
        crate::sys::sockets::send_with(&to, b"d", to.as_fd()).unwrap();
        assert!(have_come());
    }

    #[test]
    fn a_thread_that_falls_asleep_late_is_awaited() {
        let asleep = Call::Waits(Some(CurrentCall {
            number: libc::SYS_chdir as u64,
            arguments: [0; 6],
        }));
        let mut runs = std::iter::repeat_n(Call::Runs, QUICK_LOOKS + 10);
        assert_eq!(when_asleep(|| runs.next().unwrap_or(asleep)), asleep);
    }
}
