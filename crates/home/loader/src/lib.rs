//! Predicts how the kernel and the dynamic loader start a program, from its ELF files.
//!
//! This crate never executes a file, and tolerates any contents.
//!
//! * [`startup`]: the files that a program needs, for prefetching.
//! * [`alignment`]: whether a node with larger pages can load them.

pub mod alignment;
pub mod startup;
