//! Per-process state about files. [`afield_file_service`] holds the rest.

pub(crate) mod program;
pub(crate) mod unlocks;
pub(crate) mod write_protection;
