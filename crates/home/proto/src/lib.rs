//! The protocol between the agent and its clients at home. The clients are deputies, afield commands, and the
//! processes that assign jobs' programs to machines.
//!
//! This crate depends on neither the agent nor any client.
//!
//! Clients connect to a socket in the [`runtime`] directory and exchange [`messages`] over a [`channel`].
//! [`start`] connects to the daemon and starts it if necessary; [`client`] sends it requests.

pub mod activity;
pub mod agents;
pub mod batch;
pub mod channel;
pub mod checkpoint;
pub mod client;
pub mod freeze;
pub mod inheritance;
pub mod messages;
pub mod notice;
pub mod panic;
pub mod place;
pub mod progress;
pub mod queue;
pub mod reports;
pub mod runtime;
pub mod runtime_lock;
pub mod ssh;
pub mod start;
pub mod text;
pub mod trips;

pub use notice::print_notice;
