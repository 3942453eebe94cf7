//! What the agent knows about the files of processes and jobs. [`afield_file_service`] holds the rest.

pub(crate) mod checkout;
pub(crate) mod program;
pub(crate) mod unlocks;
pub(crate) mod write_protection;
