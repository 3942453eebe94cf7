//! `afield run` as pid 1 of a container.

use afield_e2e::{Case, cases, script};

cases! {
    /// Only root may create a pid namespace. The agent and its log end with it.
    container [root]: Case::home_bash(script!("first_process/container.sh")).tools(&["unshare", "pgrep"]).no_guest();
}
