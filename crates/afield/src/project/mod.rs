//! A project's `afield.toml`: its format, its approval, and what `afield init` proposes for it.

mod approvals;
pub mod copy_patterns;
mod file;
pub mod git;
mod pattern_warnings;
pub mod proposal;
pub mod tracked;

pub use afield_git::Checkout;
pub use file::{Approval, Contain, IGNORE_VARIABLE, NAME, Project, ProjectFile, is_ignored, path_of};
