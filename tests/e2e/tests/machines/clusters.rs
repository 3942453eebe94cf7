//! Batch jobs, shared file systems and pools of nodes. A script stands for the batch system's launcher, and a
//! FUSE mount for a cluster's file system; changes below that mount are another client's, and raise no events.

use afield_e2e::{Arena, Mode, require, script};

/// Runs `script` at home, after the shared definitions.
fn check(tools: &[&str], script: &str) {
    require(tools);
    let mut arena = Arena::new(Mode::EMBEDDED);
    arena.output(&format!("{}\n{script}", script!("clusters/common.sh")));
    arena.expect_clean();
}

#[test]
fn batch_jobs_are_independent() {
    check(&[], script!("clusters/batch_jobs.sh"));
}

#[test]
fn a_node_keeps_its_files_off_a_shared_home() {
    check(&["bindfs"], script!("clusters/shared_home.sh"));
}

#[test]
fn a_purge_removes_only_the_nodes_files_from_a_shared_home() {
    check(&["bindfs"], script!("clusters/shared_purge.sh"));
}

#[test]
fn a_shared_file_system_shows_local_changes_at_once() {
    let caching = script!("file_systems/caching.sh");
    let start = "share; launcher; cd shared; IS_SHARED=1 AF='afield run --stay --on cluster --'; set +ux";
    check(&["bindfs"], &format!("{start}\n{caching}"));
}

#[test]
fn a_shared_file_system_shows_other_clients_changes() {
    check(&["bindfs"], script!("clusters/other_client.sh"));
}

#[test]
fn a_node_reads_large_files_from_its_own_mount() {
    check(&["bindfs"], script!("clusters/direct.sh"));
}

#[test]
fn guests_move_to_a_successor_before_the_time_limit() {
    check(&[], script!("clusters/renewal.sh"));
}

#[test]
fn a_spread_job_waits_for_nodes_if_home_must_not_compute() {
    check(&["gcc"], script!("clusters/off_home.sh"));
}

#[test]
fn a_lost_build_step_waits_for_a_node_if_home_must_not_compute() {
    check(&["gcc"], script!("clusters/lost_off_home.sh"));
}

#[test]
fn a_job_without_a_node_fails_if_home_must_not_compute() {
    check(&[], script!("clusters/failed_off_home.sh"));
}

#[test]
fn a_queued_job_waits_for_a_node_if_home_must_not_compute() {
    check(&[], script!("clusters/queued_off_home.sh"));
}

#[test]
fn an_evicted_guest_goes_to_disk_if_home_must_not_compute() {
    check(&["perl"], script!("clusters/evicted_off_home.sh"));
}

#[test]
fn slurm_needs_no_configuration() {
    check(&[], script!("clusters/slurm.sh"));
}

#[test]
fn a_pool_grows_and_shrinks_with_the_work() {
    check(&[], script!("clusters/pool.sh"));
}

#[test]
fn pending_nodes_count_as_cpus() {
    check(&[], script!("clusters/pending.sh"));
}

#[test]
fn a_job_is_frozen_until_its_node_has_a_successor() {
    check(&[], script!("clusters/successor.sh"));
}
