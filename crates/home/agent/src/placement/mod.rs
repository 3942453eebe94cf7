//! Decides where and when jobs run. This module queues jobs and monitors the load of nodes. It also migrates
//! a job home if the job spends most of its time on round trips.

pub(crate) mod devices;
pub(crate) mod jailed;
pub(crate) mod jobs;
mod load;
pub(crate) mod local_start;
pub(crate) mod readers;
pub(crate) mod rendezvous;
pub(crate) mod return_supervisor;
pub(crate) mod returning;
mod sampling;
pub(crate) mod spread;
