//! Postpones FUSE requests that can be answered only after inspecting a guest process, for example through
//! `/proc`.
//!
//! The FUSE server thread could deadlock if it inspected a process. During `execve`, most inspection blocks
//! until the close-on-exec descriptors are closed, and each close waits for the FUSE server. So the thread
//! that accesses guest memory does the inspection, and then retries the request.

use std::collections::HashMap;
use std::sync::Arc;

use afield_file_client::request::{Request, error_reply};
use afield_linux::Errno;
use afield_proxies::Outcome;
use afield_sync::Mutex;

use crate::FuseServer;
use crate::dispatch::serve_again;

/// The result of inspecting guest processes on behalf of a FUSE request. The request is postponed until a
/// worker thread has produced this result.
#[derive(Debug)]
pub enum Inspection {
    /// No guest is executing the file, so a truncating open need not fail with `ETXTBSY`.
    Unexecuted,
    /// A guest's `/proc` file, such as `status`, as the node's kernel reports it. The text will be merged
    /// with home's version, which describes the deputy. `None` if the guest has exited.
    NodeText(Option<String>),
}

/// The results of inspecting guest processes, by FUSE request ID. The FUSE server thread could deadlock if it
/// inspected a process. A worker thread does so instead, stores the result here and retries the request.
#[derive(Debug, Default)]
pub struct InspectionResults {
    found: Mutex<HashMap<u64, Inspection>>,
}

impl InspectionResults {
    /// Removes and returns a worker thread's findings for the postponed FUSE request `unique`. The worker
    /// inspects guest processes, for example to see whether one is executing the requested file.
    pub fn take(&self, unique: u64) -> Option<Inspection> {
        self.found.lock().remove(&unique)
    }
}

/// Postpones a FUSE request while a worker thread runs `inspect` on a guest process. The FUSE server thread
/// could deadlock if it inspected the process itself.
///
/// The request is then served again, or fails with the errno that `inspect` returns.
pub fn defer(
    server: &FuseServer,
    request: &Request<'_>,
    inspect: impl FnOnce(&FuseServer) -> Result<Inspection, Errno> + Send + 'static,
) -> Outcome {
    let (unique, mut bytes) = (request.header.unique, request.bytes.to_vec());
    server.with_memory(Box::new(move |server: &Arc<FuseServer>| match inspect(server) {
        Ok(found) => {
            server.inspections.found.lock().insert(unique, found);
            serve_again(server, &mut bytes);
        }
        Err(errno) => server.reply(&error_reply(unique, errno)),
    }));
    Outcome::Later
}
