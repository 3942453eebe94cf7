//! The messages with which home lets a node fill its content cache from a public archive.
//!
//! Home sends an [`Offer`], and then names the chunks of the files that it has installed from that archive. The node stores those
//! that the archive contains, and reports its [`Progress`]. No read ever waits for a download.

use std::time::Duration;

use afield_archives::{Format, Hosts, Source};
use serde::{Deserialize, Serialize};

use crate::contents::Hash;

/// Maximum number of downloads that a session runs at once.
pub const RUNNING_MAX: usize = 4;

/// Maximum number of downloads in a session. Their IDs count up from 0.
pub const DOWNLOADS_MAX: usize = 4096;

/// Maximum number of chunks that home names for one archive: 64 GiB of them.
pub const NAMED_MAX: usize = 1 << 20;

/// The start of a chunk's hash. It suffices wherever a collision costs only time or space.
pub type Prefix = [u8; 8];

pub fn prefix(hash: &Hash) -> Prefix {
    std::array::from_fn(|index| hash[index])
}

/// An archive that the node is to download.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub source: Source,
    pub format: Format,
    pub hosts: Hosts,
    /// The size of home's files from this archive. It bounds what the node receives and unpacks.
    pub installed_bytes: u64,
    /// The rate below which the download only competes with home's uploads.
    pub bytes_per_second_min: u64,
}

/// The state of a download.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub received_bytes: u64,
    /// The size that the server has announced, if any.
    pub total_bytes: Option<u64>,
    /// The time spent waiting for the server's data.
    pub receiving_time: Duration,
    /// The size of the chunks that home has named and the archive has contained.
    pub stored_bytes: u64,
    /// The part of those that guests have needed. It keeps growing after the end.
    pub used_bytes: u64,
    pub end: Option<End>,
}

/// How a download has ended. Its stored chunks remain in any case.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    Complete,
    /// The session's jobs have ended.
    Abandoned,
    Failed {
        why: String,
        /// Whether other archives on the same host would fail too.
        concerns_host: bool,
    },
}
