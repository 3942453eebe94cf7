//! Opens and closes the [spool](afield_context::spool), and finds the requests that an outage holds up.

use std::sync::Arc;

use afield_linux::Pid;

use crate::FuseServer;
use crate::home::{Sending, step};

/// Begins to spool up to `bytes`. The link must have capacity for them.
pub fn open(server: &FuseServer, bytes: usize) {
    server.context.spool.open(bytes);
    server.tree.client().set_away(true);
}

/// Makes writes depend on their leases and credit again.
pub fn close(server: &FuseServer) {
    server.context.spool.close();
    server.tree.client().set_away(false);
}

/// Spools the writes, and answers the queries, that already wait for home.
pub fn take_waiting_calls(server: &Arc<FuseServer>) {
    server.context.receipts.doubt();
    let reserve = |bytes| server.context.spool.reserve(bytes);
    step(server, Sending::Now, |client| {
        client.spool_waiting_writes(reserve)
    });
    server.proxies.spool_waiting_writes();
    // Another thread may have asked for receipts meanwhile.
    server.context.receipts.doubt();
    server.proxies.answer_waiting_queries();
}

/// An inode ID, and a name in that directory or none.
pub type Subject = (u64, Vec<u8>);

/// Returns the threads whose FUSE requests wait for home.
pub fn waiting_threads(server: &FuseServer) -> Vec<(Pid, Option<Subject>)> {
    let on_files = server.tree.cached().waiting_threads();
    let on_files = on_files.into_iter().filter_map(|(inner, file)| {
        let inner = Some(inner).filter(|inner| *inner != Pid::NONE)?;
        Some((server.context.guests.find_inner(inner)?.tid, Some(file)))
    });
    on_files
        .chain(
            server
                .proxies
                .waiting_threads()
                .into_iter()
                .map(|tid| (tid, None)),
        )
        .collect()
}
