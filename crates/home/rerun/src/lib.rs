//! Records a program's side effects at home, so that the program can be rerun if its node is lost.
//!
//! This crate never chooses a machine, uses a link, or removes data without saving it.
//!
//! Deputies and the agent record the effects in the program's [`EffectJournal`]. The journal is shared memory owned
//! by the deputy of the program's first process, so it survives a crash of the agent.
//!
//! | side effect | handling for a rerun | module |
//! |---|---|---|
//! | a build step's outputs, and any program's unfinished new files | outdated or moved away | [`outputs`] |
//! | output, and input from pipes | replayed | [`streams`] |
//! | tokens taken from make's job server | returned | [`jobserver`] |
//! | anything else | prevents a transparent rerun | [`calls`] |
//!
//! Only a return to a checkpoint takes changes to files back ([`files`]).
//!
//! A node that was presumed lost may reconnect. [`fence`] stops its late requests from reaching home's files.
//! [`salvage`] saves the data that it stops after a deferred change has failed.

// Each test needs its own process. A child of another test would hold its files open until `execve`.
#[cfg(test)]
#[macro_use(test)]
extern crate afield_runner;
#[cfg(test)]
use afield_runner::main;

pub mod calls;
pub mod fence;
pub mod files;
pub mod jobserver;
mod journal;
pub mod outputs;
pub mod salvage;
pub mod streams;
mod sys;
#[cfg(test)]
mod testing;
pub mod users;
mod written;

pub use journal::{EffectJournal, Policy, Severity};
