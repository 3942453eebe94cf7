//! The node's side of afield: lends this machine's CPUs to the user mode of other machines' processes.
//!
//! * [`daemon`]: accepts homes.
//! * [`admission`]: which homes, and what they may have.
//! * [`bridge`]: from a login by ssh to a daemon.
//! * `login_scope`: has a daemon outlive the login that has started it.
//! * `shutdown`: drains such a daemon before the machine shuts down.
//! * [`obstacles`]: why this machine cannot be a node.
//! * [`session`]: serves one home, in a process of its own.
//! * `delivery`: hands on what comes from home, in order.
//! * `world`: the namespaces and mounts a session's guests live in, and its init.
//! * [`journal`]: which sessions there are, for when nobody is left who made them.
//! * `moving`: guests that go to another node, or come from one.

pub mod admission;
pub mod bridge;
pub mod daemon;
mod delivery;
pub mod drain;
mod holdings;
mod hub;
pub mod journal;
mod load;
mod login_scope;
mod logind;
mod moving;
pub mod obstacles;
mod server;
pub mod session;
mod shutdown;
mod spawner;
mod sys;
mod titles;
mod world;

use afield_door as door;
use afield_guests as guests;
pub use afield_mount::store;
use afield_mount::{fs, leases};
use afield_trace as trace;
