//! Reads the process tree at home.

use afield_home_sys::proc;
use afield_image::Clocks;
use afield_linux::Pid;
pub use afield_linux::proc::{children, parent};

/// Parses a field of `/proc/PID/stat`, numbered as in proc(5).
pub(crate) fn stat_number(pid: Pid, field: usize) -> Option<u32> {
    proc::stat_field(pid, field)?.parse().ok()
}

/// Parses the numbers in the line of `/proc/PID/status` that starts with `name`.
pub(crate) fn status_numbers(pid: Pid, name: &str) -> Vec<u32> {
    proc::Status::of(pid).map_or(Vec::new(), |status| status.numbers(name.trim_end_matches(':')))
}

pub(crate) fn all_pids() -> Vec<Pid> {
    proc::processes()
        .inspect_err(|error| tracing::warn!("cannot list the processes in /proc: {error}"))
        .unwrap_or_default()
}

/// Returns whether all threads of a process have exited.
pub fn has_exited(pid: Pid) -> bool {
    proc::stat_field(pid, 3)
        .is_none_or(|state| state == "X" || state == "Z" && stat_number(pid, 20) <= Some(1))
}

/// Returns whether a process is outside its terminal's foreground process group.
pub(crate) fn is_in_background(pid: Pid) -> bool {
    if stat_number(pid, 5) == Some(0)
        && let Ok(proxy) = proxy_stat()
    {
        let fields: Vec<&str> = proxy.rsplit(')').next().unwrap_or_default().split(' ').collect();
        return fields.get(3) != fields.get(6);
    }
    proc::stat_field(pid, 5) != proc::stat_field(pid, 8)
}

/// Reads `/proc/PID/stat` of the `afield restore` that created the caller's pid namespace, in which its process
/// group has no number.
fn proxy_stat() -> std::io::Result<String> {
    match proc::link("1/fd/0")?.ends_with(b"/stat") {
        true => proc::read("1/fd/0"),
        false => Err(std::io::ErrorKind::NotFound.into()),
    }
}

/// Returns the device and inode numbers of a process's standard output and error.
pub(crate) fn outputs(pid: Pid) -> impl Iterator<Item = (u64, u64)> {
    let files = [1, 2].map(|number| rustix::fs::stat(format!("/proc/{pid}/fd/{number}")));
    files.into_iter().flatten().map(|file| (file.st_dev, file.st_ino))
}

/// Returns whether the process with this pid and start time is still running.
pub(crate) fn is_alive(process: (Pid, u64)) -> bool {
    find(process).is_some()
}

/// Finds a running process by the pid and start time that it has in its own namespaces, which may be those of
/// an earlier restore. Returns its pid in the caller's.
pub(crate) fn find((pid, start_time): (Pid, u64)) -> Option<Pid> {
    let tick_ns = 1_000_000_000 / rustix::param::clock_ticks_per_second() as i64;
    let has_start_time = |other: Pid| {
        let Clocks([_, offset_ns]) = Clocks::offsets(other).minus(Clocks::offsets("self"));
        proc::start_time(other).is_some_and(|time| {
            time == start_time
                || time
                    .saturating_add_signed(offset_ns / tick_ns)
                    .abs_diff(start_time)
                    <= 1
        })
    };
    let has_pid = |other: Pid| other == pid || status_numbers(other, "NSpid:").last() == Some(&pid.get());
    all_pids()
        .into_iter()
        .find(|other| has_pid(*other) && has_start_time(*other) && !has_exited(*other))
}

/// Returns whether a process has been forked and has executed no program since. That is known even if it may not be inspected.
pub fn is_fork(pid: Pid) -> Option<bool> {
    const PF_FORKNOEXEC: u32 = 0x40;
    Some(stat_number(pid, 9)? & PF_FORKNOEXEC != 0)
}
