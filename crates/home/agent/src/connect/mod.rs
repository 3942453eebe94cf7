//! Manages home's connections to nodes. [`afield_dial`] opens them.

pub(crate) mod instances;
mod login;
pub(crate) mod reachability;
