//! Decides where and when jobs run: the queue, node load, and returning jobs that mostly wait for home.

mod load;
pub(crate) mod local_start;
pub(crate) mod queue;
pub(crate) mod rendezvous;
pub(crate) mod return_supervisor;
pub(crate) mod returning;
pub(crate) mod spread;
