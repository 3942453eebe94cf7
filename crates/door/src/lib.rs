//! The notify door: system calls that the filter sends to the session instead of having them executed.
//!
//! * [`notify`]: takes the calls of a job's processes; `handlers` leads from there to what knows a call.
//! * [`calls`], `forward` and `forwarded`: calls that home makes, and its answers.
//! * [`waits`] and [`families`]: who is whose child, and waiting for children.
//! * [`sockets`]: messages, the descriptors in them, and what becomes home's with them.
//! * [`installer`]: gives guests descriptors of home objects.
//! * [`circuits`]: messages of guests that do not pass home.
//! * [`segments`]: numbers of System V shared memory.
//! * [`Doors`]: what all of them share. `mounted` and `traced` are what the file door ([`afield_mount`]) and the tracer ([`afield_trace`]) need of it.

mod affinity;
mod attaching;
pub mod calls;
pub mod circuits;
mod control;
mod credentials;
mod doors;
pub mod families;
mod filters;
mod forward;
mod forwarded;
mod handlers;
mod in_flight;
pub mod installer;
mod kinds;
mod limits;
mod locked_memory;
mod mounted;
pub mod notify;
mod paths;
mod questions;
pub mod queue_access;
mod queues;
mod rendezvous;
pub mod segments;
mod signal_checks;
mod signals;
pub mod sockets;
mod threads;
mod traced;
pub mod waits;

pub use doors::{Doors, MemoryTask};
pub use paths::NODE_DIRECTORIES;

use afield_guests::{self as guests, descriptors, sys};
use afield_mount::{fs, leases};
use afield_trace as trace;
