//! The proxy inodes of the FIFOs and devices that guests have opened in home's tree.
//!
//! Each looks like a regular file, because the node's kernel would open a real device or FIFO by itself.

use std::collections::HashMap;

use afield_abi::fuse::{Attributes, RequestHeader};
use afield_fuse_device::SPECIAL;
use afield_linux::Pid;
use afield_sync::Mutex;

/// The table of proxy inodes for home's devices and FIFOs. A proxy looks like a regular file, so the node's
/// kernel passes its operations to FUSE. Each `open` gets its own proxy, which corresponds to one open file
/// description at home.
#[derive(Debug, Default)]
pub(crate) struct SpecialFiles {
    inodes: Mutex<Inodes>,
}

#[derive(Debug, Default)]
struct Inodes {
    last: u64,
    known: HashMap<u64, Opened>,
}

#[derive(Debug)]
struct Opened {
    /// Home's inode ID of the special file.
    inode: u64,
    /// The handle of each open file at home with the pid that opened it, oldest first. There are several after
    /// an `open` of `/proc/PID/fd/N`, which bypasses the lookup.
    handles: Vec<(u64, Pid)>,
    /// The file is the controlling terminal device (`/dev/tty`).
    terminal: bool,
    attributes: Attributes,
}

impl SpecialFiles {
    pub(crate) fn add(&self, inode: u64, terminal: bool, attributes: Attributes) -> u64 {
        let mut inodes = self.inodes.lock();
        inodes.last += 1;
        let own = SPECIAL | inodes.last;
        let opened = Opened {
            inode,
            handles: Vec::new(),
            terminal,
            attributes,
        };
        inodes.known.insert(own, opened);
        own
    }

    /// Returns home's inode ID for the FIFO or device behind the proxy inode `own`.
    pub(crate) fn inode(&self, own: u64) -> Option<u64> {
        self.inodes.lock().known.get(&own).map(|opened| opened.inode)
    }

    /// Returns whether the mode of the file behind a proxy lets the caller open it, without capabilities or supplementary groups.
    pub(crate) fn may_open(&self, caller: &RequestHeader, flags: u32) -> bool {
        let needed = match flags as i32 & libc::O_ACCMODE {
            libc::O_RDONLY => libc::S_IROTH,
            libc::O_WRONLY => libc::S_IWOTH,
            _ => libc::S_IROTH | libc::S_IWOTH,
        };

        self.inodes.lock().known.get(&caller.inode).is_some_and(|opened| {
            let Attributes { mode, uid, gid, .. } = opened.attributes;
            let granted = match (uid == caller.uid, gid == caller.gid) {
                (true, _) => mode >> 6,
                (false, true) => mode >> 3,
                (false, false) => mode,
            };
            granted & needed == needed
        })
    }

    /// Returns the deputy's handle for a FIFO or device at home, or `None` if the deputy has not opened it
    /// yet. `own` is the regular-file inode that represents the FIFO or device on the node.
    pub(crate) fn handle(&self, own: u64) -> Option<u64> {
        Some(self.inodes.lock().known.get(&own)?.handles.first()?.0)
    }

    /// Returns whether several open files share the proxy inode `own`.
    pub(crate) fn is_reopened(&self, own: u64) -> bool {
        let inodes = self.inodes.lock();
        let opened = inodes.known.get(&own);
        opened.is_some_and(|opened| opened.handles.len() > 1)
    }

    /// Returns the latest handle that process `pid` itself has opened on the proxy inode `own`.
    pub(crate) fn handle_of(&self, own: u64, pid: Pid) -> Option<u64> {
        let inodes = self.inodes.lock();
        let mut handles = inodes.known.get(&own)?.handles.iter();
        handles
            .rfind(|(_, opener)| *opener == pid)
            .map(|(handle, _)| *handle)
    }

    /// Returns all handles through which guests have opened the FIFO or device behind `own`, if that is a proxy inode.
    pub(crate) fn handles_of_file(&self, own: u64) -> Vec<u64> {
        let Some(inode) = self.inode(own) else {
            return Vec::new();
        };

        let inodes = self.inodes.lock();
        let proxies = inodes.known.values().filter(|opened| opened.inode == inode);
        proxies
            .flat_map(|opened| &opened.handles)
            .map(|(handle, _)| *handle)
            .collect()
    }

    /// Returns whether the regular-file inode `own` stands in for the controlling terminal device.
    pub(crate) fn is_terminal(&self, own: u64) -> bool {
        self.inodes
            .lock()
            .known
            .get(&own)
            .is_some_and(|opened| opened.terminal)
    }

    /// Records the handle under which the deputy `pid` has opened a special file. Returns all of its handles.
    pub(crate) fn opened(&self, own: u64, handle: u64, pid: Pid) -> Vec<u64> {
        self.inodes
            .lock()
            .known
            .get_mut(&own)
            .map_or_else(Vec::new, |opened| {
                opened.handles.push((handle, pid));
                opened.handles.iter().map(|(handle, _)| *handle).collect()
            })
    }

    /// Forgets a handle that no guest uses. Returns the deputies that may still hold it, because `close`
    /// mistook the inode's other open files for duplicates.
    pub(crate) fn released(&self, own: u64, handle: u64) -> Vec<Pid> {
        let mut inodes = self.inodes.lock();
        let Some(opened) = inodes
            .known
            .get_mut(&own)
            .filter(|opened| opened.handles.len() > 1)
        else {
            return Vec::new();
        };

        let openers = opened.handles.iter().map(|(_, pid)| *pid).collect();
        opened.handles.retain(|(other, _)| *other != handle);
        openers
    }

    /// Removes the inode that stands in for a FIFO or device, once the kernel has forgotten it. Returns
    /// home's inode ID.
    pub(crate) fn forget(&self, own: u64) -> Option<u64> {
        self.inodes.lock().known.remove(&own).map(|opened| opened.inode)
    }
}
