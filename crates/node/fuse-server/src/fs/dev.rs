//! Lets guests open FIFOs and devices at home.
//!
//! The node's kernel would open such a file locally, bypassing FUSE. So if a guest thread is blocked in
//! `open`, the FUSE server answers its lookup with a regular file, and the deputy opens the real file. Other
//! system calls must see the real file type, so lookups of FIFOs and devices are never cached.
//!
//! `fstat` on the new descriptor would show a regular file. The node corrects that result with ptrace
//! ([`Correction`](crate::session::Correction)). Other descriptors do not incur this cost.
//!
//! Shells open `/dev/tty` on every start. Once home has reported that a guest has no controlling terminal,
//! that open fails without a round trip.

use std::collections::HashMap;
use std::sync::Arc;

use afield_abi::fuse::{Attributes, EntryReply, Opcode, RequestHeader, device_number};
pub use afield_file_client::request::is_special;
use afield_guests::descriptors::current_call;
use afield_link::invalidation::{Change, FOREVER_SECONDS};
use afield_link::shortcuts::Shortcut;
use afield_linux::Pid;
use afield_linux::arch::nr;
use afield_sync::Mutex;
use tracing::debug;

use super::{Request, SPECIAL};
use crate::facts::FactQuery;
use crate::session::Shared;

/// The table of proxy inodes for home's devices and FIFOs. A proxy looks like a regular file, so the node's
/// kernel passes its operations to FUSE. Each `open` gets its own proxy, which corresponds to one open file
/// description at home.
#[derive(Debug, Default)]
pub struct SpecialFiles {
    inodes: Mutex<Inodes>,
    /// The inode ID of the directory containing the [`TERMINAL`] device, normally `/dev`. It lets the node
    /// recognise opens of `/dev/tty` without asking home.
    ///
    /// Set only if all users may access the device. Cleared when home reports a change to the directory.
    terminals: Mutex<Option<u64>>,
}

/// The file name of the controlling terminal device; `TERMINAL_DEVICE` is its device number.
const TERMINAL: &[u8] = b"tty";
const TERMINAL_DEVICE: (u32, u32) = (5, 0);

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
    fn add(&self, inode: u64, terminal: bool, attributes: Attributes) -> u64 {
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
    pub fn inode(&self, own: u64) -> Option<u64> {
        self.inodes.lock().known.get(&own).map(|opened| opened.inode)
    }

    /// Returns whether the mode of the file behind a proxy lets the caller open it, without capabilities or supplementary groups.
    pub fn may_open(&self, caller: &RequestHeader, flags: u32) -> bool {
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
    pub fn handle(&self, own: u64) -> Option<u64> {
        Some(self.inodes.lock().known.get(&own)?.handles.first()?.0)
    }

    /// Returns whether several open files share the proxy inode `own`.
    pub fn is_reopened(&self, own: u64) -> bool {
        let inodes = self.inodes.lock();
        let opened = inodes.known.get(&own);
        opened.is_some_and(|opened| opened.handles.len() > 1)
    }

    /// Returns the latest handle that process `pid` itself has opened on the proxy inode `own`.
    pub fn handle_of(&self, own: u64, pid: Pid) -> Option<u64> {
        let inodes = self.inodes.lock();
        let mut handles = inodes.known.get(&own)?.handles.iter();
        handles
            .rfind(|(_, opener)| *opener == pid)
            .map(|(handle, _)| *handle)
    }

    /// Returns all handles through which guests have opened the FIFO or device behind `own`, if that is a proxy inode.
    pub fn handles_of_file(&self, own: u64) -> Vec<u64> {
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
    pub fn is_terminal(&self, own: u64) -> bool {
        self.inodes
            .lock()
            .known
            .get(&own)
            .is_some_and(|opened| opened.terminal)
    }

    /// Drops the cached location of `/dev/tty` if an invalidation from home affects its directory.
    pub fn changed(&self, change: &Change<'_>) {
        let mut terminals = self.terminals.lock();
        let is_theirs = match change {
            Change::Everything => true,
            Change::Name { directory: inode, .. }
            | Change::Attributes { inode }
            | Change::Contents { inode } => *terminals == Some(*inode),
        };
        if is_theirs {
            *terminals = None;
        }
    }

    /// Records the handle under which the deputy `pid` has opened a special file. Returns all of its handles.
    pub fn opened(&self, own: u64, handle: u64, pid: Pid) -> Vec<u64> {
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
    pub fn released(&self, own: u64, handle: u64) -> Vec<Pid> {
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
    pub fn forget(&self, own: u64) -> Option<u64> {
        self.inodes.lock().known.remove(&own).map(|opened| opened.inode)
    }
}

/// Adjusts home's FUSE lookup reply for a FIFO or device file.
///
/// The node's kernel would open such a file without asking FUSE. So if the guest is opening the file, the
/// reply describes a regular file instead, and the `open` reaches home. The reply is always made uncacheable.
///
/// For a lookup of the name `tty`, pass its parent as `directory`, so that the node can recognize later
/// lookups of `/dev/tty`.
pub fn present(shared: &Arc<Shared>, inner: Pid, directory: Option<u64>, entry: &mut EntryReply) {
    const FOR_ALL: u32 = 0o666;
    let (major, minor) = TERMINAL_DEVICE;
    let terminal = entry.attributes.mode & libc::S_IFMT == libc::S_IFCHR
        && entry.attributes.device == device_number(major, minor);
    if terminal
        && entry.entry_valid == FOREVER_SECONDS
        && directory.is_some()
        && entry.attributes.mode & FOR_ALL == FOR_ALL
    {
        *shared.files.special.terminals.lock() = directory;
    }

    entry.entry_valid = 0;
    entry.entry_valid_nanoseconds = 0;
    entry.attributes_valid = 0;
    entry.attributes_valid_nanoseconds = 0;

    let guest = shared.guests.find_inner(inner);
    if guest.and_then(|(tid, _)| opens_with(tid)).is_some_and(opens) {
        debug!("inode {} is opened at home", entry.inode);
        entry.inode = shared.files.special.add(entry.inode, terminal, entry.attributes);
        entry.attributes.mode = libc::S_IFREG | entry.attributes.mode & 0o7777;
        entry.attributes.inode = entry.inode;
        entry.attributes.size = 0;
    }
}

/// Returns the open flags if a thread is blocked in a system call that opens a file.
fn opens_with(tid: Pid) -> Option<i32> {
    let call = current_call(tid)?;
    let flags = match call.number {
        nr::OPEN => call.arguments[1],
        nr::OPENAT => call.arguments[2],
        nr::CREAT => 0,
        // The flags are in guest memory, which this thread must not access; `O_PATH` is rare.
        nr::OPENAT2 => 0,
        _ => return None,
    };
    Some(flags as i32)
}

fn opens(flags: i32) -> bool {
    flags & libc::O_PATH == 0
}

/// If `request` is a FUSE lookup of the name `tty`, returns the parent directory's inode.
pub fn tty_lookup_directory(request: &Request<'_>) -> Option<u64> {
    let is_sought = request.opcode == Opcode::Lookup && request.name().is_ok_and(|name| *name == *TERMINAL);
    is_sought.then_some(request.header.inode)
}

/// Returns whether a FUSE lookup belongs to an open of `/dev/tty` that must fail. That is the case if home
/// has already reported that the guest has no controlling terminal.
pub fn has_no_terminal(shared: &Shared, request: &Request<'_>, caller: Option<(Pid, Pid)>) -> bool {
    const PLAIN: i32 = libc::O_ACCMODE | libc::O_NONBLOCK | libc::O_NOCTTY | libc::O_CLOEXEC;
    let Some(directory) = tty_lookup_directory(request) else {
        return false;
    };
    let is_plain = |flags: i32| flags & !PLAIN == 0;
    let fails = || {
        let (tid, pid) = caller.filter(|_| *shared.files.special.terminals.lock() == Some(directory))?;
        shared.facts.get(pid, FactQuery::Terminal)?;
        opens_with(tid).filter(|flags| is_plain(*flags))
    };
    shared
        .files
        .home
        .try_shortcut(Shortcut::NoTerminal, fails)
        .is_some()
}
