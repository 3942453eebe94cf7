//! Tracks a session's guests and accesses them through the node's kernel.
//!
//! * [`Guests`]: the registry of guest processes and threads.
//! * [`descriptors`]: descriptor information and a thread's current system call.
//! * [`status`]: command names, arguments and resource limits.
//! * [`quota`]: the limit on a home's guests across all its sessions.
//! * [`sys`]: memory, signals, threads and other kernel interfaces that no library wraps.
//!
//! # Lock order
//!
//! This crate does not nest its two kinds of lock, the guest table and a seccomp listener's gate. Neither is
//! reentrant: a thread that has locked the table must use its guard instead of the methods that lock it
//! again, and a thread that holds a gate must not answer a notification of that listener.

pub mod descriptors;
pub mod pid_max;
pub mod quota;
mod register;
pub mod status;
pub mod sys;

pub use register::*;
