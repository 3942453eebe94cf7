//! A guest's `..` follows a directory that home moves.
//!
//! That needs home's descriptor of the directory, so it does not hold under small limits; see `docs/guarantees.md`.

use afield_e2e::{Case, cases, script};

cases! {
    dot_dot_follows: Case::home(script!("coherence/moved_directory.sh"));
}
