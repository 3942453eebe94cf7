//! The node side of afield, which runs the user mode of other machines' processes on this machine's CPUs.
//!
//! This crate never holds a file of home's tree open outside the sandbox.
//!
//! * [`listener`]: accepts connections from homes.
//! * [`admission`]: authorized homes and their resource limits.
//! * [`bridge`]: connects an ssh login to a daemon.
//! * `locator`: finds that daemon again after an outage.
//! * `login_scope`: lets a daemon outlive the login or systemd unit that started it.
//! * `shutdown`: drains such a daemon before the machine shuts down.
//! * [`obstacles`]: diagnoses why this machine cannot be a node.
//! * [`session`]: serves one home, in its own process.
//! * `delivery`: dispatches frames from home in order.
//! * `sandbox`: the sandbox (namespaces, mounts and init) in which a session's guests run.
//! * [`journal`]: records sessions for cleanup after a crash.
//! * `keeper`: keeps undelivered writes on disk.
//! * [`stored`] and `housekeeping`: what the node stores for homes, and its eviction.
//! * `migration`: moves guests to and from other nodes.
//!
//! # Locks
//!
//! The journal's mutex is taken before its file lock.

pub mod admission;
mod autogroups;
pub mod bridge;
pub mod cache;
mod contained;
mod containers;
mod copies;
mod delivery;
pub mod drain;
mod dying;
mod file_users;
mod home_clocks;
mod housekeeping;
mod hub;
pub mod journal;
mod keeper;
pub mod listener;
mod load;
mod loan;
pub mod locator;
pub mod login_scope;
mod logind;
mod member_list;
mod migration;
mod moved_directories;
pub mod obstacles;
mod open_files;
mod outage;
mod parts;
mod priority;
mod removable_volumes;
mod sandbox;
mod server;
pub mod session;
mod shutdown;
mod spawner;
mod starvation;
pub mod stored;
mod sys;
mod titles;
