//! Answers that a node gives without asking home must stay exact when things change.

use afield_e2e::{Case, cases, script};

cases! {
    own_entries [everywhere]: Case::home_bash(script!("known/own_entries.sh")).tools(&["python3"]);
    /// Home mounts over directories that lead to the node's own files.
    mounts: Case::home_bash(script!("known/mounts.sh")).tools(&["unshare"]);
    /// Only root may create cgroups.
    cgroups [root]: Case::home_bash(script!("known/cgroups.sh")).needs("/sys/fs/cgroup");
    standard_descriptors: Case::home_bash(script!("known/standard_descriptors.sh")).tools(&["python3"]);
    read_lock: Case::home_bash(script!("known/read_lock.sh")).tools(&["python3"]);
    read_ahead: Case::home_bash(script!("known/read_ahead.sh")).tools(&["python3"]);
}
