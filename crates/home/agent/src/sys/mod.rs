//! Wrappers for the system calls of deputies and the agent that have no safe interface in our dependencies.

pub mod call;
pub mod daemon;
pub mod interrupt;
pub mod message;
pub mod object;
pub mod process;
pub mod signals;
pub mod stream;
