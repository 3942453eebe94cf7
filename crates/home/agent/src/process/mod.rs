//! The state that home's daemon keeps for each guest and its deputy.

pub(crate) mod deputies;
pub(crate) mod dying;
pub(crate) mod exit_gate;
pub(crate) mod exiting;
pub(crate) mod facts;
pub(crate) mod group_signals;
pub(crate) mod placeholders;
pub(crate) mod shared;
pub(crate) mod spares;
