//! Reports a guest's open files to home, which shows them as the deputy's.
//!
//! Once a second, each guest that has run since the last poll has its descriptors compared with the last
//! report, and the changes are sent to home (`descriptors`). `name_to_handle_at` is used, so nothing is
//! opened and the FUSE server is not involved. 200 sleeping guests cost 0.3 ms of CPU time per second; 200
//! that wake twice a second cost 9 ms.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};

use afield_guests::sys::inodes::fuse_node;
use afield_link::control::{DESCRIPTORS_TOLD, DescriptorChange, Held, PROGRAM};
use afield_mount::fs::{HANDLE, OWN, SPECIAL};
use afield_mount::session::Shared;
use afield_rpc::CallError;
use rustix::fs::FileType;

/// A guest's open files as last reported to home.
#[derive(Debug, Default)]
pub struct Holdings {
    told: BTreeMap<u32, Held>,
}

impl Holdings {
    /// Reads the descriptor table of `thread` and reports the changes to home.
    ///
    /// # Errors
    /// Fails if the link fails.
    pub fn tell(&mut self, shared: &Shared, pid: u32, thread: i32) -> Result<(), CallError> {
        let Some(now) = held_by(shared, thread) else {
            return Ok(());
        };
        let gone = self.told.keys().filter(|number| !now.contains_key(number));
        let gone = gone.map(|&number| (number, Held::Nothing));
        let other = now
            .iter()
            .filter(|(number, held)| self.told.get(number) != Some(held));
        let other = other.map(|(&number, &held)| (number, held));
        let changes: Vec<_> = gone
            .chain(other)
            .map(|(number, now)| DescriptorChange { number, now })
            .collect();
        if changes.is_empty() {
            return Ok(());
        }
        self.told = now;
        shared.home.descriptors(pid, changes)
    }
}

/// Returns a process's open files that have a counterpart at home, or `None` if the process has exited.
fn held_by(shared: &Shared, thread: i32) -> Option<BTreeMap<u32, Held>> {
    let path = |rest: &str| CString::new(format!("/proc/{thread}/{rest}")).unwrap_or_default();
    let mut held = BTreeMap::new();
    for entry in std::fs::read_dir(format!("/proc/{thread}/fd")).ok()?.flatten() {
        let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
        let Some(number) = number.filter(|&number| number < DESCRIPTORS_TOLD) else {
            continue;
        };
        // Skip descriptors that were just closed and node-local objects.
        let file = path(&format!("fd/{number}"));
        let what = match fuse_node(&file) {
            Some((mount, node)) if shared.files.places.is_mount(mount) => what_home_has(shared, node),
            Some(_) => None,
            None => device(&file),
        };
        if let Some(what) = what {
            held.insert(number, what);
        }
    }
    if let Some((mount, node)) = fuse_node(&path("exe"))
        && shared.files.places.is_mount(mount)
        && node & (HANDLE | SPECIAL | OWN) == 0
    {
        held.insert(PROGRAM, Held::File(node));
    }
    Some(held)
}

/// Identifies a stateless device such as `/dev/null` (major 1), which is equivalent on the node and at home.
fn device(path: &CStr) -> Option<Held> {
    let status = rustix::fs::stat(path).ok()?;
    let is_one = FileType::from_raw_mode(status.st_mode) == FileType::CharacterDevice
        && rustix::fs::major(status.st_rdev) == 1;
    is_one.then(|| Held::Device(rustix::fs::minor(status.st_rdev)))
}

/// Maps a FUSE inode ID to its file or object at home.
fn what_home_has(shared: &Shared, node: u64) -> Option<Held> {
    match node {
        _ if node & (HANDLE | SPECIAL) != 0 => shared.files.object_of(node).map(Held::Object),
        _ if node & OWN != 0 => None,
        _ => Some(Held::File(node)),
    }
}
