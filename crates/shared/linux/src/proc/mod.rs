//! Reads `/proc`.
//!
//! The names of commands, files, mounts and sockets in it are arbitrary bytes. Even a UTF-8 command name can be
//! invalid, because the kernel truncates it. A file that contains a name must therefore be read here, and never
//! with `read_to_string`. Access keeps working after a deputy calls `chroot` ([`save_dir`]).

mod class;
mod descriptors;
mod fields;
mod holders;
mod limits;
mod listeners;
mod locks;
mod maps;
pub mod mountinfo;
mod stat;
mod status;
mod syscall;
#[cfg(test)]
mod tests;
mod tree;

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::OnceLock;
use std::time::Duration;

use rustix::fs::{CWD, Mode, OFlags};
use rustix::time::{ClockId, clock_gettime};

use crate::Pid;

pub use class::{FileClass, MEMORY_DEVICES, memory_device};
pub use descriptors::{FdInfo, Registration, descriptors, links};
pub use fields::Fields;
pub use holders::{AccessMode, Census, Doubt, Holders, Reference, has_queued_descriptors};
pub use limits::{limits_of, soft_limit};
pub use listeners::TcpListener;
pub use locks::FileLock;
pub use maps::{Maps, MapsEntry};
pub use stat::Stat;
pub use status::Status;
pub use syscall::{Call, CurrentCall, call_now};
pub use tree::{ProcessTree, children, numbers_in, parent, processes, threads};

/// A descriptor of `/proc`, opened before the first `chroot` and inherited by children.
static PROC_DIR: OnceLock<OwnedFd> = OnceLock::new();

/// Opens `/proc` and saves the descriptor, so that `/proc` stays accessible after a later `chroot`.
/// `out_of_the_way` may move the descriptor to another number.
pub fn save_dir(out_of_the_way: impl FnOnce(OwnedFd) -> OwnedFd) -> io::Result<()> {
    if PROC_DIR.get().is_none() {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = rustix::fs::openat(CWD, "/proc", flags, Mode::empty())?;
        let _ = PROC_DIR.set(out_of_the_way(opened));
    }
    Ok(())
}

/// Returns the saved descriptor of `/proc`, if any. It must not be closed.
pub fn saved_dir() -> Option<RawFd> {
    PROC_DIR.get().map(AsRawFd::as_raw_fd)
}

/// Returns the directory descriptor and path with which `*at` calls reach `/proc/{entry}`.
pub fn resolve(entry: &str) -> (BorrowedFd<'static>, CString) {
    let (directory, path) = match PROC_DIR.get() {
        Some(kept) => (kept.as_fd(), entry.to_owned()),
        None => (CWD, format!("/proc/{entry}")),
    };
    // Entry names come from this program and never contain NUL.
    (directory, CString::new(path).unwrap_or_default())
}

/// Returns the path of an open file, for a message.
pub fn shown_path(file: impl std::os::fd::AsRawFd) -> std::path::PathBuf {
    use std::os::unix::ffi::OsStringExt;

    let path = link(&format!("thread-self/fd/{}", file.as_raw_fd()));
    std::ffi::OsString::from_vec(path.unwrap_or_else(|_| b"an inherited file".to_vec())).into()
}

/// Reads the symbolic link `/proc/{entry}`.
pub fn link(entry: &str) -> io::Result<Vec<u8>> {
    let (directory, path) = resolve(entry);
    Ok(rustix::fs::readlinkat(directory, path, Vec::new())?.into_bytes())
}

/// Opens `/proc/{entry}`.
pub fn open(entry: &str, flags: OFlags) -> io::Result<std::fs::File> {
    let (directory, path) = resolve(entry);
    Ok(rustix::fs::openat(directory, path, flags | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Reads `/proc/{entry}` as text, replacing invalid UTF-8. Names in the result are fit only for display.
pub fn read(entry: &str) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&bytes(entry)?).into_owned())
}

/// Reads `/proc/{entry}` as bytes.
pub fn bytes(entry: &str) -> io::Result<Vec<u8>> {
    // These files report a size of 0. `take` avoids asking for it, and the capacity a series of tiny reads.
    let mut bytes = Vec::with_capacity(2048);
    io::Read::read_to_end(
        &mut io::Read::take(open(entry, OFlags::RDONLY)?, u64::MAX),
        &mut bytes,
    )?;
    Ok(bytes)
}

/// Treats a process that has ended or is hidden from the caller as having nothing to list. Other failures, such
/// as a lack of descriptors, say nothing about the process and remain errors.
pub fn empty_if_gone<T: Default>(result: io::Result<T>) -> io::Result<T> {
    result.or_else(|error| match error.raw_os_error() {
        Some(libc::ENOENT | libc::ESRCH | libc::EACCES | libc::EPERM) => Ok(T::default()),
        _ => Err(error),
    })
}

/// Reads a thread's command name. Unlike most of `/proc/PID`, it is readable during an `execve`.
pub fn name(tid: Pid) -> io::Result<Vec<u8>> {
    let mut name = bytes(&format!("{tid}/comm"))?;
    name.pop();
    name.truncate(15);
    Ok(name)
}

/// Returns a field of `/proc/PID/stat`, numbered as in proc(5). `number` must be at least 3: parsing starts
/// after the command name, which may contain any character.
pub fn stat_field(pid: Pid, number: usize) -> Option<String> {
    Stat::of(pid).ok()?.field(number)
}

/// Returns a process's start time in clock ticks, or `None` if it does not exist. Together with the pid it
/// identifies the process uniquely.
pub fn start_time(pid: Pid) -> Option<u64> {
    stat_field(pid, 22)?.parse().ok()
}

/// Returns the time since a process started, rounded down to clock ticks.
pub fn age_of(tid: Pid) -> Option<Duration> {
    let start: u64 = Stat::of(tid).ok()?.field(22)?;
    let start = Duration::from_secs(start + 1) / rustix::param::clock_ticks_per_second() as u32;
    Some(
        Duration::try_from(clock_gettime(ClockId::Boottime))
            .ok()?
            .saturating_sub(start),
    )
}

/// Returns the resident set size of a process, including shared pages.
pub fn resident_bytes(pid: Pid) -> u64 {
    pages(pid, 1) * rustix::param::page_size() as u64
}

/// Returns whether a thread still has program code mapped. This distinguishes an explicit `close`, whose
/// result the thread sees, from an implicit one during exit or `execve`.
pub fn has_program(tid: Pid) -> bool {
    const CODE: usize = 3;
    pages(tid, CODE) != 0
}

/// Returns a field of `/proc/PID/statm`, or 0 if the process has ended.
fn pages(tid: Pid, index: usize) -> u64 {
    let text = read(&format!("{tid}/statm")).unwrap_or_default();
    text.split(' ')
        .nth(index)
        .and_then(|pages| pages.parse().ok())
        .unwrap_or(0)
}

/// A random identifier that changes whenever the machine boots.
pub fn boot_id() -> io::Result<String> {
    Ok(read("sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Returns a map for translating pids from `member`'s pid namespace into the caller's. The map is empty if
/// process `member` is in the caller's namespace.
pub fn outer_pids(member: Pid) -> std::collections::HashMap<Pid, Pid> {
    let namespace = |pid: Pid| link(&format!("{pid}/ns/pid")).ok();
    let theirs = namespace(member).filter(|theirs| link("self/ns/pid").is_ok_and(|own| own != *theirs));
    let all = theirs.iter().flat_map(|_| processes()).flatten();
    all.filter(|&pid| namespace(pid) == theirs)
        .filter_map(|pid| Some((Status::of(pid).ok()?.inner_id()?, pid)))
        .collect()
}

/// Returns a variable of the environment with which a process was executed.
pub fn variable(pid: Pid, name: &str) -> Option<Vec<u8>> {
    let environment = bytes(&format!("{pid}/environ")).ok()?;
    let mut entries = environment.split(|byte| *byte == 0);
    entries.find_map(|entry| Some(entry.strip_prefix(name.as_bytes())?.strip_prefix(b"=")?.to_vec()))
}

/// Returns true if process `pid` has more seccomp filters than the calling process. For example, `afield run
/// --spread` adds a filter to its job's processes.
pub fn has_added_filter(pid: Pid) -> bool {
    let count = |pid: Pid| Status::of(pid).ok()?.number::<u32>("Seccomp_filters");
    count(pid) > count(Pid::current())
}

/// Returns whether a process is stopped, so that it will neither run nor exit until continued.
pub fn is_stopped(pid: Pid) -> bool {
    stat_field(pid, 3).is_some_and(|state| ["T", "t"].contains(&state.as_str()))
}

/// Returns whether a process is alive and not stopped.
pub fn may_run(pid: Pid) -> bool {
    stat_field(pid, 3).is_some_and(|state| !["T", "t", "Z", "X"].contains(&state.as_str()))
}

/// Writes `bytes` to `/proc/{entry}`.
pub fn write(entry: &str, bytes: &[u8]) -> io::Result<()> {
    io::Write::write_all(&mut open(entry, OFlags::WRONLY)?, bytes)
}
