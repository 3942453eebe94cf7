//! The facts about git and Jujutsu that `afield run` and `afield init` need, so that a volume does not mislead them.
//!
//! Neither tool is ever run; [`afield_git`] says why.

mod discovery;

pub use afield_git::repository::GitVariables;
pub use afield_git::tracked::tracked_in;
pub use discovery::cross_mount_points;
