//! Decides where and when jobs run: the job queue, node load, and migrating jobs home that spend most of
//! their time on round trips.

pub(crate) mod devices;
pub(crate) mod jailed;
pub(crate) mod jobs;
mod load;
pub(crate) mod local_start;
pub(crate) mod rendezvous;
pub(crate) mod return_supervisor;
pub(crate) mod returning;
mod sampling;
pub(crate) mod spread;
