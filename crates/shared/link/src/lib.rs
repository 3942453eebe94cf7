//! The link between a home and a node: one ordered stream of frames.
//!
//! This crate never acts on the messages that it carries.
//!
//! * [`post_op`]: post-operation attributes, appended to the reply to a modifying request.
//! * [`piggyback`]: updates, such as cache invalidations, sent directly before or after another frame.
//! * [`carrier`]: the I/O layer around [`resume`], which runs a session over successive connections.
//! * [`contents`]: descriptions of file contents, for nodes that cache them.
//! * [`prefetch`]: replies that home sends before the request.
//! * [`shortcuts`]: the ways in which a node avoids round trips for files.
//! * [`wall_clock`], [`file_clock`]: the clocks of both machines, and the times that they give to files.
//! * [`frame`]: framing, with a sans-io decoder that bounds every length from the peer.
//! * [`wire`]: payload formats: fixed headers on hot paths, serde messages for control.
//! * [`write_ranges`]: the modified bytes of mapped pages.
//! * [`copies`]: the listing and reading of a volume's files.
//! * [`identity`]: inode numbers, and paths that start at an open file.
//! * [`invalidation`]: cache invalidations for files that changed at home.
//! * [`promotion`]: formats for transferring node-local kernel objects to home.
//! * [`message`]: the format of messages that guests send and receive on sockets at home.
//! * [`downloads`]: the public archives that a node fetches for its content cache.
//! * [`migration`]: the state of a guest that moves to another node.
//! * [`byte_stream`]: the transport between machines: plain or encrypted TCP.
//! * [`origin`]: how a home identifies its machine and its agent.
//! * [`packets`]: tunnels a local socket's packets to another machine.
//! * [`preamble`]: the cleartext start of every connection, by which a node finds its session.
//! * [`resume`]: the sans-io state machine of a resumable session: sequence numbers, acknowledgements, send
//!   queues.
//! * [`secure`]: keys, and TLS over TCP.
//! * [`streams`]: updates for streams that use read-ahead and write-behind.
//! * [`stream`]: frame reader and writer over a socketpair or TCP.
//! * [`shared_reader`]: lets several threads take turns reading a link.
//!
//! Ordering is the link's central guarantee. Both ends send frames in the order in which events occurred and
//! handle them in arrival order. Coherence (earlier writes are seen first) depends on this.
//!
//! # Locks
//!
//! The callback that generates `piggyback` updates runs with the link locked. It must not write to the link, and no thread may
//! write to the link while it holds a lock that the callback takes. [`afield_sync::rank`] lists those locks.

pub mod areas;
pub mod byte_stream;
pub mod carrier;
mod coalesce;
pub mod contain;
pub mod contents;
pub mod control;
pub mod copies;
pub mod deferred;
pub mod devices;
pub mod downloads;
pub mod file_clock;
pub mod frame;
pub mod identity;
pub mod invalidation;
pub mod invitation;
pub mod lock_leases;
pub mod message;
pub mod migration;
pub mod origin;
pub mod outage;
pub mod packets;
pub mod page_cache;
pub mod piggyback;
pub mod platform;
pub mod ports;
pub mod post_op;
pub mod preamble;
pub mod prefetch;
pub mod promotion;
pub mod resources;
pub mod resume;
pub mod secure;
pub mod shared_reader;
pub mod sharing;
pub mod shortcuts;
pub mod stream;
pub mod streams;
pub mod undelivered;
pub mod upgrade;
pub mod wall_clock;
pub mod window;
pub mod wire;
pub mod write_ranges;

/// Version of all wire formats in this crate. Both ends must have exactly the same version.
pub const PROTOCOL: u32 = 70;
