//! The node side of afield, which runs the user mode of other machines' processes on this machine's CPUs.
//!
//! * [`daemon`]: accepts connections from homes.
//! * [`admission`]: authorized homes and their resource limits.
//! * [`bridge`]: connects an ssh login to a daemon.
//! * `login_scope`: lets a daemon outlive the login that started it.
//! * `shutdown`: drains such a daemon before the machine shuts down.
//! * [`obstacles`]: diagnoses why this machine cannot be a node.
//! * [`session`]: serves one home, in its own process.
//! * `delivery`: dispatches frames from home in order.
//! * `world`: the sandbox (namespaces, mounts and init) in which a session's guests run.
//! * [`journal`]: records sessions for cleanup after a crash.
//! * `moving`: moves guests to and from other nodes.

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
