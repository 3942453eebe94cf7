//! Traits that give the lock and message-queue service access to home's afield daemon and to nodes.

use std::path::Path;
use std::sync::Arc;

use afield_link::control::NodeClient;
use afield_link::stream::Writer;
use afield_rpc::endpoint::Remote;

use crate::Journal;

/// The operations that home's daemon provides to its lock and message-queue service.
pub trait Agent: Send + Sync {
    /// Returns the directory in which the lock and message-queue service creates its Unix sockets.
    fn runtime(&self) -> &Path;
    /// Returns the path of the private key with which home authenticates to nodes.
    fn key_file(&self) -> &Path;
    fn sessions(&self) -> Vec<Arc<dyn Session>>;
}

/// Home's connection to one node.
pub trait Session: Send + Sync {
    /// Returns the ID of this connection to a node. The ID is unique within home's afield daemon.
    fn number(&self) -> u64;
    /// Returns the node's name.
    fn name(&self) -> &str;
    fn node(&self) -> &NodeClient<Remote<Writer>>;
    fn journal(&self) -> &Journal;
    fn has_guest(&self, pid: u32) -> bool;
    /// Returns whether the node runs on the home machine.
    fn is_embedded(&self) -> bool;
    /// Returns whether the connection is interrupted but may still resume.
    fn is_down(&self) -> bool;
    /// Returns whether the connection has ended permanently.
    fn is_over(&self) -> bool;
    /// Keeps a guest whose lock has expired, and its descendants, from changing home's files.
    fn fence(&self, pid: u32);
    /// Lets guest `pid` change home's files again. A guest loses that right when its lease on a lock expires,
    /// and regains it when it is next granted a lock.
    fn unfence(&self, pid: u32);
}
