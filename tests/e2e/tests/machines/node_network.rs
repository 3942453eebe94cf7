//! Tests `--node-network` between three network namespaces that have no route out.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require};

/// Runs a function of the script `scenarios`.
fn scenario(function: &str) {
    require(&["ip", "nsenter", "python3", "setpriv", "unshare"]);
    // Only root can connect the namespaces.
    let mut arena = Arena::new(Mode::EMBEDDED_ROOT);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/node_network/scenarios");
    let path = format!("PATH={}:{}", arena.bin().display(), afield_runner::PATH);

    let job =
        Job::new(Duration::from_mins(3)).with_arguments(["env", &path, "unshare", "--net", script, function]);
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn connections_leave_from_the_node_and_behave_as_at_home() {
    scenario("calls");
}

#[test]
fn own_and_link_local_addresses_are_refused() {
    scenario("guards");
}

#[test]
fn only_a_lent_node_needs_a_grant() {
    scenario("grants");
}

#[test]
fn downloads_bypass_the_link() {
    require(&["curl", "git", "pip3"]);
    scenario("tools");
}
