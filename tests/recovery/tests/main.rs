//! End-to-end tests of work that outlives its node.

mod checkpoints;
mod drain;
mod rerun;
