//! A project's `afield.toml`: its format, its approval, and the proposal for a new one.

mod approvals;
pub mod copy_patterns;
mod editor_outputs;
mod file;
pub mod git;
mod lock_files;
mod makefile;
mod pattern_warnings;
pub mod proposal;
pub mod tracked;

pub use afield_git::Checkout;
pub use file::{Approval, Contain, IGNORE_VARIABLE, NAME, Project, ProjectFile, is_ignored, path_of};
