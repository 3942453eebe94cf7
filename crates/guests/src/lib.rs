//! The guests of a session, as the node's kernel knows them.
//!
//! * [`Guests`]: the register of their processes and threads.
//! * [`descriptors`]: what their descriptors refer to, and the system call that a thread is in.
//! * [`status`]: their names, arguments and limits.
//! * [`quota`]: how many of them a home may have, over all its sessions.
//! * [`sys`]: their memory, signals and threads, and whatever else no library wraps.

pub mod descriptors;
pub mod pid_max;
pub mod quota;
mod register;
pub mod status;
pub mod sys;

pub use register::*;
