//! Tracks the guests started over one connection from home, and accesses them through the node's kernel.
//!
//! This crate never knows about the FUSE server or uses a link.
//!
//! * [`Guests`]: the table of guest processes and threads.
//! * [`contained`]: the jobs with `--contain`, and their untraced processes.
//! * [`descriptors`]: descriptor information and a thread's current system call.
//! * [`calls`], [`links`]: what a call's arguments and a path through `/proc/PID` mean.
//! * [`status`]: command names, arguments and resource limits.
//! * [`quota`]: the limit on a home's guests across all its connections.
//! * [`sys`]: memory, signals, threads and other kernel interfaces that no library wraps.
//!
//! # Locks
//!
//! The holder of a seccomp listener's lock, which delays the answers to its notifications, must not answer one itself, or pin a call.

pub mod calls;
pub mod contained;
pub mod descriptors;
pub mod links;
pub mod pid_max;
pub mod quota;
mod register;
pub mod status;
pub mod sys;

pub use register::*;
