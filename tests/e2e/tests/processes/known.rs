//! Answers that a node gives without asking home must stay exact when things change.

use afield_e2e::{Case, cases, script};

cases! {
    own_entries [everywhere]: Case::home_bash(script!("known/own_entries.sh")).tools(&["python3"]);
    /// Home mounts over directories that lead to the node's own files.
    mounts: Case::home_bash(script!("known/mounts.sh")).tools(&["unshare"]);
    /// Only root may create cgroups.
    cgroups [root]: Case::home_bash(script!("known/cgroups.sh")).needs("/sys/fs/cgroup");
    /// A guest that has read them before sees a change as soon as it hears of it.
    mount_table [remote]: kernel_files("mounts");
    /// No remote node is reachable from a new network namespace.
    network_devices [local]: kernel_files("devices");
    standard_descriptors: Case::home_bash(script!("known/standard_descriptors.sh")).tools(&["python3"]);
    seek_to_end: Case::guest("python3 -").stdin(script!("known/seek_to_end.py")).tools(&["python3"]);
    read_lock: Case::home_bash(script!("known/read_lock.sh")).tools(&["python3"]);
    read_ahead: Case::home_bash(script!("known/read_ahead.sh")).tools(&["python3"]);
}

fn kernel_files(subject: &str) -> Case {
    Case::home_bash(&format!(
        "SUBJECT={subject}\n{}",
        script!("known/kernel_files.sh")
    ))
    .tools(&["ip", "unshare"])
}
