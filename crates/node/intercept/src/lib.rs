//! The syscall supervisor: handles the system calls that the seccomp filter redirects to the session.
//!
//! * [`notify`]: receives the calls of a job's processes; `handlers` dispatches them.
//! * [`calls`], `forward` and `forwarded`: calls executed at home, and their replies.
//! * [`waits`] and [`process_tree`]: the process tree, and waiting for children.
//! * [`sockets`]: socket messages, descriptor passing, and moving passed objects to home.
//! * [`installer`]: installs descriptors of home objects in guests.
//! * [`circuits`]: mailbox messages that bypass home.
//! * [`segments`]: System V shared memory ids.
//! * [`Doors`]: the shared state. `mounted` and `traced` expose it to the FUSE server ([`afield_mount`]) and
//!   the tracer ([`afield_trace`]).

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
pub use state::{Doors, MemoryTask};
