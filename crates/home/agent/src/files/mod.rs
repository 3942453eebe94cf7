//! The agent's file state for each process and job. All other file state is in [`afield_file_service`].

pub(crate) mod checkout;
pub(crate) mod program;
pub(crate) mod stale_sources;
pub(crate) mod unlocks;
pub(crate) mod write_protection;
