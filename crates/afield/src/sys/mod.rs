//! All unsafe code of this crate: the entry point, and system calls without a safe library wrapper.

#[cfg(not(test))]
mod entry;
pub mod process;
