//! The commands that report on jobs.

mod downloads;
pub mod explain;
pub mod links;
pub mod log;
pub mod programs;
pub mod ps;
pub mod shortcuts;
pub mod syscalls;
pub mod top;
