//! Reports about jobs.

pub(crate) mod event_log;
pub(crate) mod explain;
pub(crate) mod starvation;
pub(crate) mod transfers;
