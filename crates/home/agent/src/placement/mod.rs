//! Decides where jobs run: reports the nodes' load to supervisors, and brings home the guests that share memory.

pub(crate) mod choice;
mod pool;
pub(crate) mod readers;
pub(crate) mod rendezvous;
pub(crate) mod renewal;
pub(crate) mod sampling;
pub(crate) mod successor;
