//! Tracks the forwarded system calls, file lock requests and other requests from a node until home answers
//! them.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use afield_linux::{Errno, Pid};
use afield_proto::trips::Operation;
use afield_rpc::Answer;
use afield_sync::Mutex;

use super::pending_locks::PendingLock;
use crate::process::deputies::DeputyEntry;
use crate::session::error::SessionError;

/// Maximum number of requests from one node that may await home's reply at once.
const OUTSTANDING_MAX: usize = 1 << 16;

/// The bit that marks a request id as assigned by home. It keeps those ids distinct from the ids that the
/// node assigns.
const OWN_ID: u64 = 1 << 62;

/// A request from the node that has not been answered yet.
#[derive(Debug)]
pub enum Outstanding {
    /// A system call that a deputy executes, and its category in the round-trip statistics.
    Call(Arc<DeputyEntry>, Operation),
    /// An operation on a descriptor that a deputy holds, and its category in the round-trip statistics.
    Handle(Arc<DeputyEntry>, Operation),
    /// A node's request to fork a deputy. The deputy's guest is forking, and the new child needs its own
    /// deputy.
    Fork {
        /// The deputy of the forking process.
        deputy: Arc<DeputyEntry>,
        /// The new process becomes a sibling of the caller (`CLONE_PARENT`).
        sibling: bool,
        /// Sends the node the result of its fork request: the child's pid or an errno.
        answer: Answer<Result<Pid, Errno>>,
    },
    /// A FUSE request that waits for a file lock, or for a deputy to finish a lock operation.
    File(PendingLock),
    /// The agent has asked a deputy for a duplicate of the open file with this id, in order to pass it to
    /// another guest.
    Share(Arc<DeputyEntry>, u64),
    /// The agent is waiting for a deputy to send a duplicate of an open file. The agent will then read ahead
    /// and buffer writes on the file for the guest. The number is the file's id.
    Stream(Arc<DeputyEntry>, u64),
    /// A system call that is waiting for its guest to migrate home. The call cannot work on a node, so it has
    /// triggered the migration; home withholds the reply meanwhile.
    Homeward(Arc<DeputyEntry>),
}

/// The requests from one node that home has not answered yet, by request id.
#[derive(Debug, Default)]
pub struct PendingRequests {
    outstanding: Mutex<HashMap<u64, Outstanding>>,
    /// The counter from which home assigns request ids. It is used when the node supplies no id, as when home
    /// asks a deputy to fork.
    own_next: AtomicU64,
}

impl PendingRequests {
    /// Records a node's request as unanswered; call before forwarding it to a deputy. Fails with a protocol
    /// violation if too many requests are unanswered or `id` is already in use.
    pub fn insert(&self, id: u64, what: Outstanding) -> Result<(), SessionError> {
        let mut outstanding = self.outstanding.lock();
        if outstanding.len() >= OUTSTANDING_MAX {
            return Err(SessionError::Violation("too many requests at a time".to_owned()));
        }

        // An entry may hold an answer, which is sent when it is dropped.
        let earlier = outstanding.insert(id, what);
        drop(outstanding);
        if earlier.is_some() {
            return Err(SessionError::Violation(format!(
                "request id {id:#x} was reused while outstanding"
            )));
        }
        Ok(())
    }

    /// Adds a request to the table of unanswered requests, and returns a newly assigned id. Used when the
    /// node supplies no id, as when home asks a deputy to fork.
    pub fn insert_unnumbered(&self, what: Outstanding) -> Result<u64, SessionError> {
        let id = OWN_ID | self.own_next.fetch_add(1, Ordering::Relaxed);
        self.insert(id, what)?;
        Ok(id)
    }

    /// Removes the node's request `id` from the table of unanswered requests, and returns it for the caller
    /// to answer.
    pub fn remove(&self, id: u64) -> Option<Outstanding> {
        self.outstanding.lock().remove(&id)
    }

    pub fn contains(&self, id: u64) -> bool {
        self.outstanding.lock().contains_key(&id)
    }

    /// Calls `inspect` on the node's unanswered request `id`, or on `None` if there is none. The table of
    /// unanswered requests stays locked during the call.
    pub fn with<T>(&self, id: u64, inspect: impl FnOnce(Option<&mut Outstanding>) -> T) -> T {
        inspect(self.outstanding.lock().get_mut(&id))
    }

    /// Removes and returns all of the node's unanswered requests that depend on the deputy `entry`.
    pub fn remove_all_of(&self, entry: &Arc<DeputyEntry>) -> Vec<(u64, Outstanding)> {
        let of_this = |what: &mut Outstanding| match what {
            Outstanding::Call(deputy, _)
            | Outstanding::Handle(deputy, _)
            | Outstanding::Share(deputy, _)
            | Outstanding::Stream(deputy, _)
            | Outstanding::Homeward(deputy)
            | Outstanding::Fork { deputy, .. } => Arc::ptr_eq(deputy, entry),
            Outstanding::File(waiting) => waiting.deputy().is_some_and(|deputy| Arc::ptr_eq(deputy, entry)),
        };
        self.outstanding
            .lock()
            .extract_if(|_, what| of_this(what))
            .collect()
    }

    /// Starts cancelling the node's request `id`. If the agent is waiting for a file lock for this request,
    /// that wait is interrupted. If a deputy is executing the request and can cancel it, returns the deputy;
    /// the caller must then forward the cancellation.
    pub fn interrupt(&self, id: u64) -> Option<Arc<DeputyEntry>> {
        self.with(id, |what| match what {
            Some(
                Outstanding::Call(deputy, _)
                | Outstanding::Handle(deputy, _)
                | Outstanding::Share(deputy, _)
                | Outstanding::Stream(deputy, _),
            ) => Some(Arc::clone(deputy)),
            Some(Outstanding::File(waiting)) => match waiting {
                PendingLock::Record { deputy, .. } => Some(Arc::clone(deputy)),
                PendingLock::Beginning(cancelled) => {
                    *cancelled = true;
                    None
                }
                PendingLock::Thread(_) => {
                    waiting.interrupt();
                    None
                }
                PendingLock::Flush { .. } | PendingLock::Granted { .. } | PendingLock::Unlock(_) => None,
            },
            Some(Outstanding::Fork { .. } | Outstanding::Homeward(_)) | None => None,
        })
    }

    /// Interrupts home's threads that wait for file locks on behalf of guests.
    pub fn interrupt_lock_waits(&self) {
        for request in self.outstanding.lock().values() {
            if let Outstanding::File(waiting) = request {
                waiting.interrupt();
            }
        }
    }

    /// Discards all of the node's unanswered requests. They are dropped after the `outstanding` mutex is
    /// released.
    pub fn clear(&self) {
        let requests = std::mem::take(&mut *self.outstanding.lock());
        drop(requests);
    }
}
