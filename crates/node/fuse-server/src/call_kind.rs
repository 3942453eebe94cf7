//! Answers the file client's question which system call makes a lookup.

use afield_file_client::CallKind;
use afield_guests::descriptors::current_call;
use afield_linux::Pid;
use afield_linux::arch::nr;

/// The system calls that change a file by path, and neither open it nor report its attributes.
#[rustfmt::skip]
const CHANGES_BY_PATH: [u32; 13] = [
    nr::UTIMENSAT, nr::CHMOD, nr::FCHMODAT, nr::CHOWN, nr::LCHOWN, nr::FCHOWNAT,
    nr::UNLINK, nr::UNLINKAT, nr::RENAME, nr::RENAMEAT, nr::RENAMEAT2, nr::LINK, nr::LINKAT,
];

/// Classifies the system call in which thread `tid` is blocked.
pub fn call_kind(tid: Option<Pid>) -> CallKind {
    match tid.and_then(current_call) {
        Some(call) if CHANGES_BY_PATH.contains(&call.number) => CallKind::ChangesByPath,
        Some(call) if matches!(call.number, nr::MKDIR | nr::MKDIRAT) => CallKind::MakesDirectory,
        _ => CallKind::Other,
    }
}
