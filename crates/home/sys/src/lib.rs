//! System call wrappers for deputies and the agent. They cover the calls that have no safe interface in our
//! dependencies.
//!
//! This crate never depends on the local protocol or its users.

pub mod call;
pub mod daemon;
pub mod interrupt;
pub mod ipc;
pub mod message;
pub mod object;
pub mod process;
pub mod ptrace_scope;
pub mod queued;
pub mod semaphore;
pub mod signals;
pub mod stream;
pub mod terminal;
pub mod thread;
pub mod witness;

pub use afield_linux::proc;
