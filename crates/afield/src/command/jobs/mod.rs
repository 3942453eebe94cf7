//! The commands that act on jobs. `afield run` itself is [`crate::job`].

pub mod checkpoint;
pub mod freeze;
pub mod migrate;
pub mod pid_one;
pub mod queue;
pub mod shell;
pub mod stop;
