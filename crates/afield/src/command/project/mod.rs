//! A project's `afield.toml`: `afield init` proposes and approves it, and `afield run` takes options from it.

mod apply;
mod editor_outputs;
mod gradle;
mod init;
mod makefile;
mod proposal;
mod tracked;

pub use apply::apply;
pub use init::init;
