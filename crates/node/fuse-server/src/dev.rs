//! Lets guests open FIFOs and devices at home.
//!
//! The node's kernel would open such a file locally, bypassing FUSE. So if a guest thread is blocked in
//! `open`, the FUSE server answers its lookup with a regular file, and the deputy opens the real file. Other
//! system calls must see the real file type, so lookups of FIFOs and devices are never cached.
//!
//! `fstat` on the new descriptor would show a regular file. The node corrects that result with ptrace
//! ([`Correction`](afield_context::tracer::Correction)). Other descriptors do not incur this cost.
//!
//! Shells open `/dev/tty` on every start. Once home has reported that a guest has no controlling terminal,
//! that open fails without a round trip.

use std::sync::Arc;

use afield_abi::fuse::{EntryReply, Opcode, device_number};
use afield_context::facts::FactQuery;
use afield_file_client::request::Request;
use afield_guests::GuestThread;
use afield_guests::descriptors::current_call;
use afield_link::invalidation::{Change, FOREVER_SECONDS};
use afield_link::shortcuts::Shortcut;
use afield_linux::Pid;
use afield_linux::arch::nr;
use afield_sync::Mutex;
use tracing::debug;

use crate::FuseServer;

pub use afield_file_client::request::is_special;

/// The file name of the controlling terminal device; `TERMINAL_DEVICE` is its device number.
const TERMINAL: &[u8] = b"tty";
const TERMINAL_DEVICE: (u32, u32) = (5, 0);

/// The inode ID of the directory containing the [`TERMINAL`] device, normally `/dev`. It lets the node
/// recognise opens of `/dev/tty` without asking home.
///
/// Set only if all users may access the device. Cleared when home reports a change to the directory.
#[derive(Debug, Default)]
pub(crate) struct TerminalDirectory(Mutex<Option<u64>>);

impl TerminalDirectory {
    /// Drops the cached location of `/dev/tty` if an invalidation from home affects its directory.
    pub fn changed(&self, change: &Change<'_>) {
        let mut terminals = self.0.lock();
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
}

/// Adjusts home's FUSE lookup reply for a FIFO or device file.
///
/// The node's kernel would open such a file without asking FUSE. So if the guest is opening the file, the
/// reply describes a regular file instead, and the `open` reaches home. The reply is always made uncacheable.
///
/// For a lookup of the name `tty`, pass its parent as `directory`, so that the node can recognize later
/// lookups of `/dev/tty`.
pub fn present(server: &Arc<FuseServer>, inner: Pid, directory: Option<u64>, entry: &mut EntryReply) {
    const FOR_ALL: u32 = 0o666;
    let (major, minor) = TERMINAL_DEVICE;
    let terminal = entry.attributes.mode & libc::S_IFMT == libc::S_IFCHR
        && entry.attributes.device == device_number(major, minor);
    if terminal
        && entry.entry_valid == FOREVER_SECONDS
        && directory.is_some()
        && entry.attributes.mode & FOR_ALL == FOR_ALL
    {
        *server.terminal_directory.0.lock() = directory;
    }

    entry.entry_valid = 0;
    entry.entry_valid_nanoseconds = 0;
    entry.attributes_valid = 0;
    entry.attributes_valid_nanoseconds = 0;

    let guest = server.context.guests.find_inner(inner);
    if guest.and_then(|guest| opens_with(guest.tid)).is_some_and(opens) {
        debug!("inode {} is opened at home", entry.inode);
        entry.inode = server
            .proxies
            .add_special(entry.inode, terminal, entry.attributes);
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
pub fn has_no_terminal(server: &FuseServer, request: &Request<'_>, caller: Option<GuestThread>) -> bool {
    const PLAIN: i32 = libc::O_ACCMODE | libc::O_NONBLOCK | libc::O_NOCTTY | libc::O_CLOEXEC;
    let Some(directory) = tty_lookup_directory(request) else {
        return false;
    };
    let is_plain = |flags: i32| flags & !PLAIN == 0;
    let fails = || {
        let GuestThread { tid, pid } =
            caller.filter(|_| *server.terminal_directory.0.lock() == Some(directory))?;
        server.context.facts.get(pid, FactQuery::Terminal)?;
        opens_with(tid).filter(|flags| is_plain(*flags))
    };
    server.tree.try_shortcut(Shortcut::NoTerminal, fails).is_some()
}
