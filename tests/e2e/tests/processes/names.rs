//! Names are arbitrary bytes, and the name of a program or file changes no result.

use afield_e2e::{Case, cases};

/// Returns a case that runs `command` at home, with `text` in the file `source`.
fn with_source(command: &str, text: &str) -> Case {
    Case::home_bash(command).file("source", text).seconds(120)
}

cases! {
    bytes_in_proc: with_source("python3 source $AF", include_str!("../../programs/byte_names.py")).tools(&["python3"]).comes_home();
    bytes_in_commands [remote]: with_source("bash source", include_str!("../../programs/byte_names.sh"));
    named_like_compilers: with_source("python3 source $AF", include_str!("../../programs/compiler_names.py")).tools(&["python3"]);
    assembler_of_32_bits [remote]: with_source("bash source", include_str!("../../programs/assembler_32.sh")).tools(&["gcc"]).comes_home();
    /// The event log ends with the agent of the private mount namespace.
    links_on_overlayfs:
        with_source("[ $(id -u) = 0 ] || r=-Ur; unshare $r -m bash source", include_str!("../../programs/overlay_links.sh"))
        .tools(&["unshare"])
        .no_guest();
}
