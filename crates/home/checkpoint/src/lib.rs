//! Checkpoint files.

mod container;

pub use container::{FileError, Reader, Writer};
