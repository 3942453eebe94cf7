//! The syscall supervisor: handles the system calls that the seccomp filter redirects to the session.
//!
//! * [`notify`]: receives the calls of a job's processes; `handlers` dispatches them.
//! * [`calls`], `forward` and `forwarded`: calls executed at home, and their replies.
//! * [`waits`] and [`process_tree`]: the process tree, and waiting for children.
//! * [`sockets`]: socket messages, descriptor passing, and moving passed objects to home.
//! * [`installer`]: installs descriptors of home objects in guests.
//! * [`circuits`]: mailbox messages that bypass home.
//! * [`segments`]: System V shared memory ids.
//! * [`SupervisorState`]: the shared state. `mounted` and `traced` expose it to the FUSE server ([`afield_mount`]) and
//!   the tracer ([`afield_trace`]).
//!
//! # Lock order
//!
//! Where these locks are nested, they are taken from left to right:
//!
//! - The lock that orders reports of exits and waits, then any one of: the table of parents and children, the
//!   forwarded calls, the mount's coherence state, the link's writer.
//! - The guest table, the table of parents and children.
//! - The socket promotion queue, the memory thread's task queue.
//! - A peer channel's send lock, its output buffer.
//!
//! Work that results from a change to the circuits is queued under their lock and runs after it is released.
//! Socket promotion holds the gates of several seccomp listeners; only one promotion runs at a time.

mod affinity;
mod attaching;
pub mod calls;
pub mod circuits;
mod control;
mod credentials;
mod filters;
mod forward;
mod forwarded;
mod handlers;
mod home_objects;
mod in_flight;
pub mod installer;
mod limits;
mod locked_memory;
mod mounted;
pub mod notify;
mod paths;
pub mod process_tree;
mod queries;
pub mod queue_access;
mod queues;
mod rendezvous;
pub mod segments;
mod signal_checks;
mod signals;
pub mod sockets;
mod state;
mod threads;
mod traced;
pub mod waits;

pub use paths::NODE_DIRECTORIES;
pub use state::{MemoryTask, SupervisorState};
