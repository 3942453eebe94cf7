//! Data formats and tables shared by the kernel, node and home.
//!
//! These are the tables of system calls and process state, the guests' seccomp rules and the FUSE wire
//! format. This crate does no I/O.

pub mod filter;
pub mod fuse;
pub mod mapped_files;
pub mod native_flags;
pub mod rendezvous;
pub mod repositories;
pub mod semaphore;
pub mod siginfo;
pub mod sockets;
pub mod state;
pub mod syscalls;
pub mod usage;
