//! Traits that give the lock and message-queue service access to the agent and to nodes.

use std::path::Path;
use std::sync::Arc;

use afield_linux::Pid;

/// The operations that the agent provides to its lock and message-queue service.
pub trait Agent: Send + Sync {
    /// Returns the directory in which the lock and message-queue service creates its Unix sockets.
    fn runtime(&self) -> &Path;
    /// Returns the path of the private key with which home authenticates to nodes.
    fn key_file(&self) -> &Path;
    fn sessions(&self) -> Vec<Arc<dyn GuestControl>>;
}

/// Enforces locks on the guests of one session with a node.
pub trait GuestControl: Send + Sync {
    fn has_guest(&self, pid: Pid) -> bool;
    /// Returns whether the connection is interrupted but may still resume.
    fn is_down(&self) -> bool;
    /// Announces that guest `pid` is about to be granted a lock.
    fn grant(&self, pid: Pid);
    /// Keeps a guest whose lock has expired, and its descendants, from changing home's files.
    fn fence(&self, pid: Pid);
    /// Lets guest `pid` change home's files again. A guest loses that right when its lease on a lock expires,
    /// and regains it when it is next granted a lock.
    fn unfence(&self, pid: Pid);
}
