//! Reads a guest's command name, arguments and resource limits from `/proc`. Reading the arguments accesses
//! guest memory.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;

use afield_link::control::ARGUMENTS_BYTES_MAX;

/// Returns the resident set size of a process, including shared pages.
pub fn resident_bytes(pid: i32) -> u64 {
    let pages = std::fs::read_to_string(format!("/proc/{pid}/statm"))
        .ok()
        .and_then(|text| text.split_whitespace().nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

/// Reads the command line of a process, truncated to `ARGUMENTS_BYTES_MAX`.
pub fn arguments_of(tid: i32) -> io::Result<Vec<u8>> {
    let mut arguments = std::fs::read(format!("/proc/{tid}/cmdline"))?;
    arguments.truncate(ARGUMENTS_BYTES_MAX);
    Ok(arguments)
}

/// Hashes a command line for change detection.
pub fn digest(arguments: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    arguments.hash(&mut hasher);
    hasher.finish()
}

/// A thread's command name.
pub fn name_of(tid: i32) -> Option<Vec<u8>> {
    afield_linux::proc::name(tid).ok()
}

/// Returns the soft and hard limits of a process, indexed by `RLIMIT_*` (the order in which the kernel lists
/// them).
pub fn limits_of(tid: i32) -> io::Result<Vec<(u64, u64)>> {
    let text = std::fs::read_to_string(format!("/proc/{tid}/limits"))?;
    Ok(text.lines().skip(1).filter_map(limit_in).collect())
}

/// Parses the soft and hard limit from one line of `/proc/PID/limits`. An example is `Max open files 1024
/// 524288 files`.
fn limit_in(line: &str) -> Option<(u64, u64)> {
    const NAME_LENGTH: usize = 26;
    let mut values = line
        .get(NAME_LENGTH..)?
        .split_whitespace()
        .map(|word| match word {
            "unlimited" => Some(u64::MAX),
            number => number.parse().ok(),
        });
    Some((values.next()??, values.next()??))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_read_as_the_kernel_shows_them() {
        let own = limits_of(std::process::id() as i32).unwrap();
        assert_eq!(own.len(), 16);
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile);
        let shown = own[libc::RLIMIT_NOFILE as usize];
        assert_eq!(shown.0, files.current.unwrap_or(u64::MAX));
        assert_eq!(shown.1, files.maximum.unwrap_or(u64::MAX));
    }
}
