//! FIFOs and devices in home's tree.
//!
//! The node's kernel would open them itself. So a lookup for `open` finds a regular file in their place, whose opening the
//! deputy does; all other calls see what they are. The session knows which call looks by asking the kernel what the
//! waiting thread is in. Such names are never cached.
//!
//! `fstat` of such a descriptor would show a regular file. The session has the tracer stop the thread at the call's end and correct the result
//! ([`Correction`](crate::session::Correction)), so only such descriptors pay for it.
//!
//! Shells open `/dev/tty` at each start. Where home has said that a guest has no controlling terminal, it is not asked again.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use afield_abi::fuse::{EntryReply, Opcode, device_number};
use afield_link::invalidation::{Change, FOREVER_SECONDS};
use tracing::debug;

use super::{Request, SPECIAL, lock};
use crate::descriptors::current_call;
use crate::facts::Question;
use crate::session::Shared;

/// Special files on their way to be opened, or open: each `open` has a node of its own, as it has a description of its
/// own at home.
#[derive(Debug, Default)]
pub struct Special {
    nodes: Mutex<Nodes>,
    /// The directory in which [`TERMINAL`] is the controlling terminal's device, for everybody, until home says otherwise.
    terminals: Mutex<Option<u64>>,
}

/// The name of the controlling terminal's device, and its number.
const TERMINAL: &[u8] = b"tty";
const TERMINAL_DEVICE: (u32, u32) = (5, 0);

#[derive(Debug, Default)]
struct Nodes {
    last: u64,
    known: HashMap<u64, Opened>,
}

#[derive(Debug, Clone, Copy)]
struct Opened {
    /// Home's node of the file.
    node: u64,
    /// What the deputy has opened it as.
    handle: Option<u64>,
    /// It is the controlling terminal's device.
    terminal: bool,
}

impl Special {
    fn add(&self, node: u64, terminal: bool) -> u64 {
        let mut nodes = lock(&self.nodes);
        nodes.last += 1;
        let own = SPECIAL | nodes.last;
        let opened = Opened {
            node,
            handle: None,
            terminal,
        };
        nodes.known.insert(own, opened);
        own
    }

    /// Home's node of the file.
    pub fn node(&self, own: u64) -> Option<u64> {
        lock(&self.nodes).known.get(&own).map(|opened| opened.node)
    }

    /// What the deputy has opened it as.
    pub fn handle(&self, own: u64) -> Option<u64> {
        lock(&self.nodes).known.get(&own)?.handle
    }

    /// Whether it is the controlling terminal's device.
    pub fn is_terminal(&self, own: u64) -> bool {
        lock(&self.nodes)
            .known
            .get(&own)
            .is_some_and(|opened| opened.terminal)
    }

    /// Home says that something has changed.
    pub fn changed(&self, change: &Change<'_>) {
        let mut terminals = lock(&self.terminals);
        let is_theirs = match change {
            Change::Everything => true,
            Change::Name { directory: node, .. }
            | Change::Attributes { node }
            | Change::Contents { node } => *terminals == Some(*node),
        };
        if is_theirs {
            *terminals = None;
        }
    }

    /// The deputy has opened it.
    pub fn opened(&self, own: u64, handle: u64) {
        if let Some(opened) = lock(&self.nodes).known.get_mut(&own) {
            opened.handle = Some(handle);
        }
    }

    /// The node's kernel has forgotten it. Gives home's node.
    pub fn forget(&self, own: u64) -> Option<u64> {
        lock(&self.nodes).known.remove(&own).map(|opened| opened.node)
    }
}

/// True for file types that the kernel opens without asking the file system.
pub fn is_special(mode: u32) -> bool {
    matches!(mode & libc::S_IFMT, libc::S_IFIFO | libc::S_IFCHR | libc::S_IFBLK)
}

/// Makes a lookup's reply what the caller's system call needs.
///
/// `directory`: where it was looked for, if that was by the name of the controlling terminal's device.
pub fn present(shared: &Arc<Shared>, inner: u32, directory: Option<u64>, entry: &mut EntryReply) {
    const FOR_ALL: u32 = 0o666;
    let (major, minor) = TERMINAL_DEVICE;
    let terminal = entry.attributes.mode & libc::S_IFMT == libc::S_IFCHR
        && entry.attributes.device == device_number(major, minor);
    if terminal
        && entry.entry_valid == FOREVER_SECONDS
        && directory.is_some()
        && entry.attributes.mode & FOR_ALL == FOR_ALL
    {
        *lock(&shared.files.special.terminals) = directory;
    }
    entry.entry_valid = 0;
    entry.entry_valid_nanoseconds = 0;
    entry.attributes_valid = 0;
    entry.attributes_valid_nanoseconds = 0;
    let guest = shared.guests.find_inner(inner);
    if guest.and_then(|(tid, _)| opens_with(tid)).is_some_and(opens) {
        debug!("inode {} is opened at home", entry.node);
        entry.node = shared.files.special.add(entry.node, terminal);
        entry.attributes.mode = libc::S_IFREG | entry.attributes.mode & 0o7777;
        entry.attributes.inode = entry.node;
        entry.attributes.size = 0;
    }
}

/// The flags with which a thread is opening something, if it is.
fn opens_with(tid: i32) -> Option<i32> {
    let call = current_call(tid)?;
    let flags = match call.number as i64 {
        libc::SYS_open => call.arguments[1],
        libc::SYS_openat => call.arguments[2],
        libc::SYS_creat => 0,
        // Its flags are in memory that this thread must not touch; O_PATH is rare.
        libc::SYS_openat2 => 0,
        _ => return None,
    };
    Some(flags as i32)
}

fn opens(flags: i32) -> bool {
    flags & libc::O_PATH == 0
}

/// The directory in which a request looks for the name of the controlling terminal's device.
pub fn terminal_sought(request: &Request<'_>) -> Option<u64> {
    let is_sought = request.opcode == Opcode::Lookup && request.name().is_ok_and(|name| *name == *TERMINAL);
    is_sought.then_some(request.header.node)
}

/// Whether a request looks for the controlling terminal's device to open it, for a guest of which home has said that it has none.
pub fn has_no_terminal(shared: &Shared, request: &Request<'_>, caller: Option<(i32, u32)>) -> bool {
    const PLAIN: i32 = libc::O_ACCMODE | libc::O_NONBLOCK | libc::O_NOCTTY | libc::O_CLOEXEC;
    let Some(directory) = terminal_sought(request) else {
        return false;
    };
    *lock(&shared.files.special.terminals) == Some(directory)
        && caller.is_some_and(|(tid, pid)| {
            let is_plain = |flags: i32| flags & !PLAIN == 0;
            shared.facts.get(pid, Question::Terminal).is_some() && opens_with(tid).is_some_and(is_plain)
        })
}
