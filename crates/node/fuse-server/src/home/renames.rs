//! Notices a `rename` that the kernel completes by itself, because of an outdated name.
//!
//! If another process has just made the same `rename`, the cached source and the fresh target are one file. The kernel takes
//! them for hard links and reports success, so both processes would have claimed it. The tracer repeats such a call.

use afield_guests::descriptors::current_call;
use afield_linux::Pid;
use afield_linux::arch::nr;

use crate::FuseServer;

/// Records that thread `tid` may get such a source or target. Returns false if it is not in a `rename`.
pub(super) fn doubt(server: &FuseServer, tid: Pid) -> bool {
    let renames = current_call(tid)
        .is_some_and(|call| matches!(call.number, nr::RENAME | nr::RENAMEAT | nr::RENAMEAT2));
    server.context.guests.replace_stale_rename(tid, renames);
    renames
}
