//! The node's file client: a state machine that decides what guests see of home's tree.
//!
//! [`Client`] takes the kernel's FUSE requests, home's frames and the time. It returns replies to the kernel, requests
//! to home and invalidations. It does no I/O of its own, takes no lock and reads no clock but the one that it is given. `afield_fuse_server` connects it to the FUSE
//! devices and the link, and the simulator in `tests/simulator` to a model of the kernel.
//!
//! The kernel caches names, attributes, contents and listings until home invalidates them. Home sends an invalidation
//! before any frame that could reveal the change to a guest ([`afield_link::invalidation`]), and those frames wait
//! until the kernel has applied it.
//!
//! Each module uses only those in the rows above its own.
//!
//! | modules | purpose |
//! |---|---|
//! | [`request`] | FUSE requests and replies |
//! | `attribute_changes`, `free_space`, `lock_leases`, `locks`, `read_ahead`, `spares`, [`page_snapshots`], `write_behind` | the state of one mechanism each |
//! | `inodes`, `own_sizes` | one record for each inode, and the events that change it |
//! | `caches` | those records and the other caches, and what makes them stale |
//! | [`contents`] | which chunks make up a file, and which of them are on their way |
//! | `clock`, `dates` | the time at home, and the times of changes to held files |
//! | `gate` | the frames that wait for an invalidation |
//! | `table` | the requests that are not complete |
//! | `client` | the ordered list of shortcuts, and the handling of home's frames |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod attribute_changes;
mod caches;
mod client;
mod clock;
pub mod contents;
mod dates;
mod free_space;
mod gate;
mod inodes;
mod lock_leases;
mod locks;
mod own_sizes;
pub mod page_snapshots;
mod read_ahead;
pub mod request;
mod spares;
mod table;
mod write_behind;

pub use caches::written::Excerpt;
pub use client::{
    Awaited, CallKind, Caller, Client, Event, FormerView, HomeReply, LocalReply, Question, RequestContext,
    StatCall, Status, Treatment,
};
pub use inodes::holding::{ACCESS_ACL, DEFAULT_ACL};
pub use inodes::listing::is_own_offset;
pub use inodes::status::basic_status;
pub use locks::{Locks, PROBE_OFFSET};
pub use table::Note;
