//! Reports a guest's open files to home, which shows them as the deputy's.
//!
//! Once a second, each guest that has run since the last poll has its descriptors compared with the last
//! report, and the changes are sent to home (`descriptors`). `name_to_handle_at` is used, so nothing is
//! opened and the FUSE server is not involved. 200 sleeping guests cost 0.3 ms of CPU time per second; 200
//! that wake twice a second cost 9 ms.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};

use afield_guests::sys::inodes::fuse_inode;
use afield_link::control::{DESCRIPTORS_REPORTED_MAX, DescriptorChange, DescriptorTarget, PROGRAM};
use afield_mount::fs::{HANDLE, RESERVED_BITS, SPECIAL};
use afield_mount::session::Shared;
use afield_rpc::CallError;
use rustix::fs::FileType;

/// A guest's open files as last reported to home.
#[derive(Debug, Default)]
pub struct ReportedFiles {
    reported: BTreeMap<u32, DescriptorTarget>,
}

impl ReportedFiles {
    /// Reads the descriptor table of `thread` and reports the changes to home.
    ///
    /// # Errors
    /// Fails if the link fails.
    pub fn report_changes(&mut self, shared: &Shared, pid: u32, thread: i32) -> Result<(), CallError> {
        let Some(now) = held_by(shared, thread) else {
            return Ok(());
        };
        let gone = self.reported.keys().filter(|number| !now.contains_key(number));
        let gone = gone.map(|&number| (number, DescriptorTarget::Nothing));
        let other = now
            .iter()
            .filter(|(number, held)| self.reported.get(number) != Some(held));
        let other = other.map(|(&number, &held)| (number, held));
        let changes: Vec<_> = gone
            .chain(other)
            .map(|(number, now)| DescriptorChange { number, target: now })
            .collect();
        if changes.is_empty() {
            return Ok(());
        }
        self.reported = now;
        shared.home.descriptors(pid, changes)
    }
}

/// Returns a process's open files that have a counterpart at home, or `None` if the process has exited.
fn held_by(shared: &Shared, thread: i32) -> Option<BTreeMap<u32, DescriptorTarget>> {
    let path = |rest: &str| CString::new(format!("/proc/{thread}/{rest}")).unwrap_or_default();
    let mut held = BTreeMap::new();
    for entry in std::fs::read_dir(format!("/proc/{thread}/fd")).ok()?.flatten() {
        let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
        let Some(number) = number.filter(|&number| number < DESCRIPTORS_REPORTED_MAX) else {
            continue;
        };
        // Skip descriptors that were just closed and node-local objects.
        let file = path(&format!("fd/{number}"));
        let what = match fuse_inode(&file) {
            Some((mount, node)) if shared.files.mount_points.is_mount(mount) => {
                home_counterpart(shared, node)
            }
            Some(_) => None,
            None => device(&file),
        };
        if let Some(what) = what {
            held.insert(number, what);
        }
    }
    if let Some((mount, node)) = fuse_inode(&path("exe"))
        && shared.files.mount_points.is_mount(mount)
        && node & (HANDLE | SPECIAL | RESERVED_BITS) == 0
    {
        held.insert(PROGRAM, DescriptorTarget::File(node));
    }
    Some(held)
}

/// Identifies `path` if it is a character device with major number 1, such as `/dev/null`. Such stateless
/// devices are equivalent on the node and at home.
fn device(path: &CStr) -> Option<DescriptorTarget> {
    let status = rustix::fs::stat(path).ok()?;
    let is_one = FileType::from_raw_mode(status.st_mode) == FileType::CharacterDevice
        && rustix::fs::major(status.st_rdev) == 1;
    is_one.then(|| DescriptorTarget::Device(rustix::fs::minor(status.st_rdev)))
}

/// Maps a FUSE inode ID to the file at home, or the descriptor held there, that it represents.
fn home_counterpart(shared: &Shared, node: u64) -> Option<DescriptorTarget> {
    match node {
        _ if node & (HANDLE | SPECIAL) != 0 => shared.files.object_of(node).map(DescriptorTarget::Object),
        _ if node & RESERVED_BITS != 0 => None,
        _ => Some(DescriptorTarget::File(node)),
    }
}
