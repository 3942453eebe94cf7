//! Postpones FUSE requests that can be answered only after inspecting a guest process, for example through
//! `/proc`.
//!
//! The FUSE server thread could deadlock if it inspected a process. During `execve`, most inspection blocks
//! until the close-on-exec descriptors are closed, and each close waits for the FUSE server. So the thread
//! that accesses guest memory does the inspection, and then retries the request.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use super::{Outcome, Request, error_reply, lock, serve_again};
use crate::session::Shared;

/// The information about guest processes that a deferred FUSE request was waiting for.
#[derive(Debug)]
pub enum Inspection {
    /// No guest is executing the file that the postponed FUSE request refers to.
    Unexecuted,
    /// The guest is not creating the looked-up name exclusively (as with `O_EXCL` or `mkdir`), so the lookup
    /// cannot be skipped and must go to home.
    OrdinaryLookup,
    /// The text of a guest's `/proc` file, such as `status`, from the node's kernel, to be merged with the
    /// deputy's file from home. `None` if the guest has exited.
    NodeText(Option<String>),
}

/// The results of inspecting guest processes, by the ID of the FUSE request that needs each. A worker thread
/// stores them here and then retries the request, because the FUSE server thread could deadlock if it
/// inspected a process itself.
#[derive(Debug, Default)]
pub struct InspectionResults {
    found: Mutex<HashMap<u64, Inspection>>,
}

impl InspectionResults {
    /// Removes and returns the result of the process inspection for which FUSE request `unique` was
    /// postponed, such as whether a guest is executing the file.
    pub fn take(&self, unique: u64) -> Option<Inspection> {
        lock(&self.found).remove(&unique)
    }
}

/// Runs `inspect`, which inspects a process, off the FUSE server thread. Then serves the request again, or fails
/// it with the errno that `inspect` returns.
pub fn defer(
    shared: &Shared,
    request: &Request<'_>,
    inspect: impl FnOnce(&Shared) -> Result<Inspection, i32> + Send + 'static,
) -> Outcome {
    let (unique, mut bytes) = (request.header.unique, request.bytes.to_vec());
    shared.with_memory(Box::new(move |shared: &Arc<Shared>| match inspect(shared) {
        Ok(found) => {
            lock(&shared.files.inspections.found).insert(unique, found);
            serve_again(shared, &mut bytes);
        }
        Err(errno) => shared.files.reply(&error_reply(unique, errno)),
    }));
    Outcome::Later
}
