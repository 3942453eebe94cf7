//! Fixtures that several test files share. No test file imports from another. What does not depend on a subject is in
//! the harness, `afield_e2e`.

pub mod accounts;
pub mod cgroup;
pub mod groups;
pub mod outage;
pub mod restricted;
pub mod scheduling;
pub mod transcript;
pub mod trees;
pub mod two_nodes;

use afield_e2e::{Case, require};

/// Creates a case that runs a Python program on the node, and prints its status.
pub fn python_case(program: &str) -> Case {
    Case::guest("python3 script.py; echo $?")
        .file("script.py", program)
        .tools(&["python3"])
        .seconds(120)
}

/// Skips the test unless a user namespace can have its own formats.
pub fn require_own_formats() {
    require(&["unshare"]);
    let mount = std::process::Command::new("unshare")
        .args([
            "-rm",
            "mount",
            "-t",
            "binfmt_misc",
            "none",
            "/proc/sys/fs/binfmt_misc",
        ])
        .output();
    if !mount.unwrap().status.success() {
        afield_runner::skip("binfmt_misc in a user namespace needs Linux 6.7");
    }
}
