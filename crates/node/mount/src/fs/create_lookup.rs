//! Answers the file client's questions about the system call that makes a lookup.
//!
//! The kernel looks a name up before it creates it. In an exclusive create, such as `mkdir` or `open` with `O_EXCL`,
//! the client answers that lookup with `ENOENT` without asking home. The lookup must be for the last component of the
//! call's path. The node can verify this only if all earlier components are cached and none is a symbolic link.

use afield_files::CallKind;
use afield_guests::descriptors::current_call;
use afield_guests::sys::memory;
use afield_linux::Pid;
use afield_linux::arch::nr;
use afield_linux::proc::CurrentCall;

use super::deferred::{self, Inspection};
use super::path_walk::GuestPath;
use super::{Outcome, Request};
use crate::session::Shared;

/// The system calls that change a file by path, and neither open it nor report its attributes.
#[rustfmt::skip]
const CHANGES_BY_PATH: [u32; 11] = [
    nr::UTIMENSAT, nr::CHMOD, nr::FCHMODAT, nr::CHOWN, nr::LCHOWN, nr::FCHOWNAT,
    nr::UNLINK, nr::UNLINKAT, nr::RENAME, nr::RENAMEAT, nr::RENAMEAT2,
];

/// A path argument: the base directory for a relative path (a descriptor or [`libc::AT_FDCWD`]) and the
/// path's address in guest memory.
type PathArgument = (i32, u64);

/// Returns the path argument of an exclusive create, such as `mkdir` or an `O_EXCL` open. Returns `None` for
/// other system calls.
fn created_path(call: &CurrentCall) -> Option<PathArgument> {
    const HERE: i32 = libc::AT_FDCWD;
    let [first, second, third, ..] = call.arguments;
    let makes = |flags: u64| flags as i32 & (libc::O_CREAT | libc::O_EXCL) == libc::O_CREAT | libc::O_EXCL;
    match call.number {
        nr::OPEN if makes(second) => Some((HERE, first)),
        nr::OPENAT if makes(third) => Some((first as i32, second)),
        nr::MKDIR | nr::MKNOD => Some((HERE, first)),
        nr::MKDIRAT | nr::MKNODAT => Some((first as i32, second)),
        nr::SYMLINK => Some((HERE, second)),
        nr::SYMLINKAT => Some((second as i32, third)),
        // `link` is excluded: the kernel may fail it before asking home, if the source is a directory or on
        // another mount.
        _ => None,
    }
}

/// Classifies the system call in which thread `tid` is blocked.
pub fn call_kind(tid: Option<Pid>) -> CallKind {
    match tid.and_then(current_call) {
        Some(call) if CHANGES_BY_PATH.contains(&call.number) => CallKind::ChangesByPath,
        Some(call) if makes_directory(&call) => CallKind::MakesDirectory,
        Some(call) if created_path(&call).is_some() => CallKind::CreatesExclusively,
        _ => CallKind::Other,
    }
}

fn makes_directory(call: &CurrentCall) -> bool {
    matches!(call.number, nr::MKDIR | nr::MKDIRAT)
}

/// Postpones a lookup by thread `tid` until a worker has found out whether it is for the name that is being created.
/// The kernel also looks up the directories that lead there.
pub fn inspect(shared: &Shared, request: &Request<'_>, tid: Pid) -> Outcome {
    let (directory, name) = (request.header.inode, request.name().unwrap_or_default().to_vec());
    deferred::defer(shared, request, move |shared| {
        let is_created = read_created_path(tid).is_some_and(|path| match path.split() {
            (_, last) if last != name => false,
            (b"", _) => true,
            _ => path.directory(shared, tid) == Some(directory),
        });
        Ok(Inspection::CreatedName(is_created))
    })
}

fn read_created_path(tid: Pid) -> Option<GuestPath> {
    let call = current_call(tid)?;
    let (from, address) = created_path(&call)?;
    let bytes = memory::read_string(tid, address, libc::PATH_MAX as usize - 1).ok()?;
    // Other calls fail on a trailing slash, with an errno that depends on whether the name exists.
    (makes_directory(&call) || !bytes.ends_with(b"/")).then(|| GuestPath::new(from, bytes))?
}
