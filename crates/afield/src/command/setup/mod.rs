//! The commands that set up a machine or a project, and check or measure it.

pub mod bench;
pub mod completion;
pub mod doctor;
pub mod init;
pub mod install;
pub mod jupyter;
mod manual;
