//! Kernel interfaces that no library wraps. All of the crate's unsafe code is here.

pub mod clone;
pub mod features;
pub mod kcmp;
pub mod lease;
pub mod memory;
pub mod owner;
pub mod process;
pub mod ptrace;
pub mod quota;
pub mod same_file;
pub mod scatter;
pub mod seccomp;
pub mod socket_options;

use std::io;

/// Converts a libc return value (-1 and errno on failure) into a `Result`.
pub(crate) fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    }
}
