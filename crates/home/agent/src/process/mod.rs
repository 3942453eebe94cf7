//! The agent's records of deputies, jobs and supervisors. None of them refers to a session.

pub(crate) mod advice;
pub(crate) mod commands;
pub(crate) mod copies;
pub(crate) mod daemons;
pub(crate) mod deputies;
pub(crate) mod exit_gate;
pub(crate) mod exiting;
pub(crate) mod facts;
pub(crate) mod jailed;
pub(crate) mod job;
pub(crate) mod killed;
pub(crate) mod lives;
pub(crate) mod lock_keeper;
pub(crate) mod placeholders;
pub(crate) mod refusals;
pub(crate) mod runner;
pub(crate) mod servers;
pub(crate) mod shell;
pub(crate) mod status;
pub(crate) mod supervisor;
pub(crate) mod tenant;
pub(crate) mod tracked;
pub(crate) mod undo;
