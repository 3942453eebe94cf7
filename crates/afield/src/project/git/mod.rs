//! The facts about git and Jujutsu that `afield run` and `afield init` need, so that a volume does not mislead them.
//!
//! Neither tool is ever run; [`afield_git`] says why.

mod discovery;
mod jujutsu;
mod tracked;

pub use afield_git::repository::GitVariables;
use afield_git::{GitError, at, index, malformed, repository};
pub use discovery::cross_mount_points;
pub use tracked::{Tracked, tracked_in};
