//! Lends a node's devices, with their drivers, and its directories to the sandbox of one session.
//!
//! This crate never executes a spec's hooks or creates a file at home.
//!
//! Device files are bind-mounted, so system calls on them go straight to the node's kernel. They could not be relayed:
//! a GPU's `ioctl` requests contain pointers and descriptors.
//!
//! | module | purpose |
//! |---|---|
//! | `cdi`, `hooks` | reads Container Device Interface (CDI) specs |
//! | `discovery` | describes the GPUs that have no spec |
//! | `catalog`, `grant`, `allocation` | combines both, and decides what a home may use |
//! | `reservations`, `other_users` | tracks which devices the daemon's sessions use, and which GPUs others do |
//! | `tools`, `elf` | runs the driver's programs, and reads its files |
//! | `loan` | reserves one job's devices, and collects what they need |
//! | `kernel_files`, `libraries`, `compatibility`, `linker_cache` | the drivers' parts of `/proc` and `/sys`, and their libraries |
//! | `directories`, `volumes`, `shifted_ids` | `--node-dir` and `--node-volume`, and their owners on a node that runs as root |
//! | `install` | adds all this to the sandbox |
//!
//! # Differences from Linux
//!
//! A datagram can carry a device only to a socket that a guest has already bound, by the same name without
//! other symbolic links. `pidfd_getfd` works between guests of one session and user, regardless of Yama.
//!
//! Before Linux 6.2, each lookup of a directory above a driver's file, such as `/usr/lib`, takes a round
//! trip.

mod allocation;
mod catalog;
mod cdi;
mod compatibility;
mod directories;
mod discovery;
mod edits;
mod elf;
mod grant;
mod hooks;
mod install;
mod kernel_files;
mod lent_volume;
mod libraries;
mod linker_cache;
mod loan;
mod marks;
mod other_users;
mod reservations;
mod shifted_ids;
mod sys;
#[cfg(test)]
mod tests;
mod tools;
mod volumes;

use std::path::{Path, PathBuf};

pub use allocation::Allocation;
pub use directories::DirectoryGrant;
pub use grant::DeviceGrant;
pub use install::{InstallError, Parents, Sources, detach_volume, install_volumes};
pub use lent_volume::LentVolume;
pub use loan::{Lender, Loan};
pub use marks::Marks;
pub use reservations::share_reservations;
pub use shifted_ids::SHIFTED_IDS;
pub use volumes::{VolumeError, Volumes};

/// Returns the sorted paths of a directory's entries, or nothing if it cannot be read.
fn entries(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Returns the last component of `path`. Returns an empty string if that component is missing or not valid
/// UTF-8.
fn name_of(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}

/// Returns the last component of a symbolic link's target, which is how sysfs names a driver or subsystem.
fn link_name(link: impl AsRef<Path>) -> String {
    name_of(&std::fs::read_link(link).unwrap_or_default()).to_owned()
}

/// Returns the message for an I/O error, without the `(os error N)` suffix.
fn describe(error: &std::io::Error) -> String {
    afield_linux::Errno::of(error).map_or_else(|| error.to_string(), afield_link::wire::plain_error)
}
