//! Lets a node report success for some FUSE requests without waiting for home. These are *deferred* requests.
//!
//! One that fails at home is a failed write: home executes nothing more of the job, and ends it with status 125.
//! So a node defers only what no other process is expected to make fail ([`Scope`]).
//!
//! Home executes a deferred request before handling any later frame from the node, and replies as usual. A
//! guest may use a new file before that reply arrives. So home and the node both derive the file's inode ID
//! and handle from the request's ID.

use afield_abi::fuse::RequestHeader;
use serde::{Deserialize, Serialize};

/// The requests that a job may defer. Each level includes the previous one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// None.
    #[default]
    Nothing,
    /// The requests that cannot lose a race for a name: a creation with `O_TRUNC`, which succeeds in either
    /// order, and a change to the attributes of a file that the job has created.
    Files,
    /// Also removing and renaming what the job has created. This is for build steps, whose temporary names no other
    /// process uses.
    OwnNames,
}

/// Marks a FUSE request for which the node has already reported success to the guest. Stored in the `padding`
/// field of the request's header.
pub const DEFERRED: u16 = 1;

/// Bit that marks an inode ID or FUSE file handle as assigned by the node. The node assigns both when it
/// creates a file without waiting for home's reply. No other ID or handle has this bit.
pub const ASSIGNED: u64 = 1 << 59;

/// Derives a new file's ID from the FUSE request that creates it. The ID serves as both inode ID and file
/// handle. Home and the node compute the same value, so the node need not wait for home's reply.
pub fn assigned_id(header: &RequestHeader) -> u64 {
    ASSIGNED | (header.unique % ASSIGNED)
}
