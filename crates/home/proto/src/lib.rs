//! The protocol between afield's processes at home: the agent, deputies, supervisors and commands.
//!
//! They meet at a socket in the [`runtime`] directory and exchange [`messages`] over a [`channel`].
//! [`start`] connects to the agent and starts it if necessary; [`client`] sends it requests.

pub mod activity;
pub mod agents;
pub mod channel;
pub mod checkpoint;
pub mod client;
pub mod freeze;
pub mod messages;
pub mod place;
pub mod queue;
pub mod reports;
pub mod runtime;
pub mod runtime_lock;
pub mod start;
pub mod text;
pub mod trips;
