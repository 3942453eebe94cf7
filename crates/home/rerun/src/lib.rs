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
//!
//! Without `--retry`, a program does not run again once it has used the network, a UNIX socket, a FIFO, a device or
//! record locks, or has read from the terminal or changed its modes. Nor does it once it has sent a signal, or received
//! one other than `SIGCHLD`, `SIGWINCH` or those of job control. The same holds if it has closed an inherited
//! descriptor and continued, has had a process at home, has lost its agent during a bulk transfer, or has been lost
//! nine times. Even `--retry` does not rewind an input file whose offset another process has moved too.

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
