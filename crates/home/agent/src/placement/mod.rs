//! Decides where jobs run: reports the nodes' load to supervisors, and brings home the guests that share memory
//! or spend most of their time on round trips.

pub(crate) mod advice;
pub(crate) mod local_start;
mod pool;
pub(crate) mod readers;
pub(crate) mod rendezvous;
pub(crate) mod renewal;
pub(crate) mod returning;
pub(crate) mod sampling;
pub(crate) mod successor;
mod visits;
