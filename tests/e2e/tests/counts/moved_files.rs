//! Open files that move to a node with their process, and so need no round trips afterwards.
//!
//! They stay at home while any process of the same user has descriptors in a socket's queue, as a concurrent test may.

use afield_e2e::{Case, cases, script};

cases! {
    moved_files_are_cached [remote]: Case::home_bash(script!("open_files/moved.sh")).with_program("moved_files").tools(&["python3"]);
    a_full_private_pipe_moves [remote]:
        Case::home_bash(&format!("route=buffered\n{}", script!("open_files/splicing.sh"))).with_program("open_files");
}
