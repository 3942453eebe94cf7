//! Reports a guest's open files to home, where they appear as the deputy's open files.
//!
//! Once a second, the node reads the descriptor table of each guest that has run since the last poll. Changes
//! are sent to home in the `descriptors` RPC. Files are identified with `name_to_handle_at`, which opens
//! nothing and sends no FUSE request.
//!
//! A guest's program is reported at the first poll, and a newly opened file at the second. So home protects a
//! program within a second, and shows an open file within two.
//!
//! Polling 200 sleeping guests costs 0.3 ms of CPU time per second, or 9 ms if they wake twice a second.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CString;

use afield_context::Context;
use afield_fuse_device::{HANDLE, RESERVED_BITS, SPECIAL};
use afield_fuse_server::FuseServer;
use afield_guests::sys::inodes::{FuseInode, fuse_inode};
use afield_link::control::{DESCRIPTORS_REPORTED_MAX, DescriptorChange, PROGRAM};
use afield_link::wire::Inherited;
use afield_linux::{Pid, proc};
use afield_proxies::Proxies;
use afield_rpc::CallError;
use afield_tree::Tree;
use std::sync::Arc;

/// A guest's open files as last reported to home.
#[derive(Debug, Default)]
pub struct ReportedFiles {
    reported: BTreeMap<u32, Inherited>,
    /// The inodes of newly opened files, which are reported only if they last until the next poll. They may be about to be unlinked. A file
    /// that a deputy shows keeps its disk space, and the node cannot keep its data.
    postponed: BTreeSet<u64>,
}

impl ReportedFiles {
    /// Returns whether another report is needed even if the guest does not run.
    pub fn is_due(&self) -> bool {
        !self.postponed.is_empty()
    }

    /// Tells home how the open files of guest `pid` have changed since the last report. `thread` is a live
    /// thread of the guest.
    ///
    /// # Errors
    ///
    /// Fails if the connection to home fails.
    pub fn report_changes(
        &mut self,
        context: &Context,
        tree: &Tree,
        proxies: &Proxies,
        files: &Arc<FuseServer>,
        pid: Pid,
        thread: Pid,
    ) -> Result<(), CallError> {
        let Some(mut now) = held_by(tree, proxies, files, thread) else {
            return Ok(());
        };

        let earlier = std::mem::take(&mut self.postponed);
        now.retain(|number, held| match *held {
            Inherited::File { node: inode, .. }
                if self.reported.get(number) != Some(&*held)
                    && !earlier.contains(&inode)
                    && *number != PROGRAM =>
            {
                self.postponed.insert(inode);
                false
            }
            _ => true,
        });

        let gone = self.reported.keys().filter(|number| !now.contains_key(number));
        let gone = gone.map(|&number| (number, None));
        let other = now
            .iter()
            .filter(|(number, held)| self.reported.get(number) != Some(held));
        let other = other.map(|(&number, held)| (number, Some(held.clone())));
        let changes: Vec<_> = gone
            .chain(other)
            .map(|(number, now)| DescriptorChange { number, target: now })
            .collect();
        if changes.is_empty() {
            return Ok(());
        }
        self.reported = now;
        context.home.descriptors(pid, changes)
    }
}

/// Returns a guest's open files by descriptor number, or `None` if it has exited. Objects that exist only on
/// the node, such as local pipes, are omitted.
fn held_by(
    tree: &Tree,
    proxies: &Proxies,
    files: &Arc<FuseServer>,
    thread: Pid,
) -> Option<BTreeMap<u32, Inherited>> {
    let path = |rest: &str| CString::new(format!("/proc/{thread}/{rest}")).unwrap_or_default();
    let mut held = BTreeMap::new();
    let numbers = proc::descriptors(thread).ok()?.into_iter();
    for number in numbers.filter(|&number| number < DESCRIPTORS_REPORTED_MAX) {
        // Skip descriptors that were just closed and node-local objects.
        let file = path(&format!("fd/{number}"));
        let what = match fuse_inode(&file) {
            Some(FuseInode { mount, inode: node }) if tree.mounts.is_mount(mount) => {
                home_counterpart(proxies, files, node)
            }
            Some(_) => None,
            None => device(&file, 0),
        };
        if let Some(what) = what {
            held.insert(number, what);
        }
    }
    if let Some(FuseInode { mount, inode: node }) = fuse_inode(&path("exe"))
        && tree.mounts.is_mount(mount)
        && node & (HANDLE | SPECIAL | RESERVED_BITS) == 0
    {
        held.insert(PROGRAM, Inherited::inode(node));
    }
    Some(held)
}

/// Describes the file at `path` if every machine has it, as with `/dev/null`.
pub(crate) fn device(path: impl rustix::path::Arg, flags: u32) -> Option<Inherited> {
    let name = proc::memory_device(&rustix::fs::stat(path).ok()?)?.to_owned();
    Some(Inherited::Device { name, flags })
}

/// Returns what the FUSE inode `node` stands for at home. That is either a file in home's tree or a
/// descriptor held by a deputy.
fn home_counterpart(proxies: &Proxies, files: &Arc<FuseServer>, node: u64) -> Option<Inherited> {
    match node {
        _ if node & (HANDLE | SPECIAL) != 0 => proxies.object_of(node).map(Inherited::Held),
        _ if node & RESERVED_BITS != 0 => None,
        // A process that opened the file through the deputy would read zeros.
        _ if files.retained().has(node) => None,
        _ => Some(Inherited::inode(node)),
    }
}
