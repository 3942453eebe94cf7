//! Tests guests' use of a node's devices. The test scripts and a simulated driver are in the directory
//! `devices`; `tests/external/machines/try` covers real kernel drivers.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode};

const ROOT: &str = "0";
const NOBODY: &str = "65534";

/// Runs a function of the script `scenarios`, with nodes that run as the user `uid`.
fn scenario(function: &str, uid: &str) {
    afield_runner::require_x86_64("the simulated driver in /usr/lib64");

    // Only root can create the simulated devices.
    let mut arena = Arena::new(Mode::EMBEDDED_ROOT);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/devices/scenarios");
    let path = format!("PATH={}:/usr/bin:/bin", arena.bin().display());
    let job = Job::new(Duration::from_mins(3))
        .with_arguments(["env", &path, "unshare", "--mount", script, function, uid]);
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn programs_load_the_driver_of_an_unprivileged_node() {
    scenario("driver", NOBODY);
}

#[test]
fn programs_load_the_driver_of_a_node_run_by_root() {
    scenario("driver", ROOT);
}

#[test]
fn cached_files_and_copies_on_the_node_are_not_sent() {
    scenario("large_files", NOBODY);
}

#[test]
fn processes_exchange_open_devices() {
    afield_e2e::require(&["python3"]);
    scenario("exchange", NOBODY);
}

#[test]
fn gpus_are_found_without_a_spec() {
    scenario("discovery", NOBODY);
}

#[test]
fn missing_grants_and_damaged_specs_are_reported() {
    scenario("grants", ROOT);
}

#[test]
fn queued_jobs_get_their_gpus_alone_and_in_order() {
    scenario("queue", NOBODY);
}

#[test]
fn a_queued_detached_job_reserves_one_of_the_projects_gpus() {
    scenario("detached_queue", NOBODY);
}

#[test]
fn a_projects_jobs_share_their_gpus_container_and_session() {
    scenario("project", NOBODY);
}

#[test]
fn jobs_keep_off_the_gpus_of_other_users() {
    scenario("shared_server", NOBODY);
}

#[test]
fn jobs_get_what_nvidias_own_tools_would_set_up() {
    afield_e2e::require(&["objcopy"]);
    scenario("toolkit", NOBODY);
}

#[test]
fn jobs_with_devices_stay_on_their_node() {
    scenario("moves", NOBODY);
}

#[test]
fn ssh_and_embedded_nodes_need_no_grant() {
    scenario("own_nodes", NOBODY);
}

#[test]
fn a_slow_gpu_node_is_preferred_to_integrated_graphics() {
    scenario("slow_node", NOBODY);
}

#[test]
fn a_launcher_with_one_allocation_does_not_deadlock() {
    scenario("launcher", NOBODY);
}

#[test]
fn retried_jobs_are_placed_and_queued_again() {
    scenario("retry", NOBODY);
}
