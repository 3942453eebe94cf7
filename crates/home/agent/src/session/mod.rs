//! A session: one connection from home to a node, shared by all jobs on that node.
//!
//! Several threads take turns reading the connection. A thread sends or queues a frame for its deputy before the next
//! thread reads, so deputies get frames in order. What it has queued is written after its turn.
//! A thread that reads a FUSE request ends its turn before
//! serving the request, so FUSE requests run concurrently. In the other direction, one event loop thread
//! forwards each deputy's messages to the node in order.
//!
//! # Parts
//!
//! The state is divided into parts, each with a folder whose head says what it owns. A part uses only those on the lines below
//! its own, and never the [`Session`]. A test checks the sources against this list.
//!
//! 1. `calls`: system calls, operations on descriptors, their results, and signals.
//! 2. `files`: FUSE requests, file locks and prefetching.
//! 3. `writes`: asynchronous writes, their receipts and their failures.
//! 4. `deaths`: exits, drains, fences and evictions.
//! 5. `outages`: lost contact, and what it leaves behind.
//! 6. `reports`: the event log, statistics and progress.
//! 7. `guests`: the deputies, their channels and the unanswered requests.
//! 8. `export`: the file service and the access rules.
//! 9. `link`: the sending side of the link, and facts about the node.
//! 10. `peers`: a part's counterparts in the other sessions.
//! 11. `error`, `parts`: the session's errors, and references to one of its parts.
//!
//! The other modules see the whole session. `wiring` builds it, `start` and `joining` add deputies to it, `builds` follows its jobs' build directories, and `rest` keeps it through a break. The dispatchers call
//! the parts in the right order: `requests` and `server` for the node's frames, `event_loop` and `from_deputies` for those of
//! deputies.
//!
//! # Stalls
//!
//! `SIGSTOP` cannot be caught, so the agent polls the deputies whose parent cannot report it.
//!
//! If all threads that read the link are blocked, as on a stalled mount, more are started. A blocked request
//! that home must execute in order, such as a deferred write, still stops the session.

mod builds;
pub(crate) mod calls;
pub(crate) mod deaths;
mod error;
pub(crate) mod event_loop;
pub(crate) mod export;
mod files;
pub(crate) mod from_deputies;
pub(crate) mod guests;
mod joining;
pub(crate) mod link;
mod listing;
pub(crate) mod outages;
pub(crate) mod parts;
pub(crate) mod peers;
mod piggyback;
pub(crate) mod readers;
pub(crate) mod reports;
pub(crate) mod requests;
mod rest;
mod roles;
mod server;
mod shells;
pub(crate) mod start;
pub(crate) mod table;
pub(crate) mod wiring;
mod writes;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use afield_link::shared_reader::SharedReader;

use self::calls::Calls;
use self::deaths::Deaths;
use self::export::Export;
use self::files::FileRequests;
use self::guests::Guests;
use self::link::NodeLink;
use self::outages::Outages;
use self::parts::Has;
use self::reports::Reports;
use self::writes::Writes;

pub(crate) use self::error::JoinError;
pub use self::error::SessionError;
pub(crate) use self::rest::Rest;

/// The session with one node, and the state of the jobs that run there.
///
/// There is no lock on the whole struct: each component of a part has its own synchronization.
#[derive(Debug)]
pub struct Session {
    /// The receiving side of the link.
    turns: SharedReader,
    /// The number of threads that take turns.
    reader_count: AtomicUsize,
    pub(crate) link: Arc<NodeLink>,
    pub(crate) export: Arc<Export>,
    pub(crate) guests: Arc<Guests>,
    pub(crate) reports: Arc<Reports>,
    pub(crate) outages: Arc<Outages>,
    pub(crate) deaths: Arc<Deaths>,
    pub(crate) writes: Arc<Writes>,
    pub(crate) files: Arc<FileRequests>,
    pub(crate) calls: Arc<Calls>,
    pub(crate) rest: Rest,
}

macro_rules! has_parts {
    ($($field:ident: $part:ty),*) => {$(
        impl Has<$part> for Session {
            fn part(&self) -> &$part {
                &self.$field
            }
        }
    )*};
}

// These parts call their counterparts in other sessions, or are called back later.
has_parts!(guests: Guests, outages: Outages, deaths: Deaths);
