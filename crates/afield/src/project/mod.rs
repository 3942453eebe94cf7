//! A project's `afield.toml`: its format, its approval, and what `afield init` proposes for it.

pub mod approvals;
pub mod copy_patterns;
mod file;
pub mod git;
mod pattern_warnings;
pub mod proposal;
pub mod tracked;

pub use afield_git::Checkout;
pub use approvals::{Approvals, Approved, FileState};
pub use file::{Contain, IGNORE_VARIABLE, NAME, Project, ProjectFile, is_ignored, path_of};
