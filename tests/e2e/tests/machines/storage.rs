//! Contained jobs' temporary files, their copies and the content cache, also on a disk that fills up.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, rounds, script};

use crate::common::accounts::PRELUDE;

/// Runs a function of `scenarios.sh`. With `mounts`, it runs as root of a user namespace.
fn scenario(function: &str, mounts: bool) {
    require(&["python3"]);
    let mut arena = Arena::new(Mode::EMBEDDED);
    arena.write("peers.py", script!("contain/peers.py"));
    let script = format!("{PRELUDE}{}\n{function}", script!("storage/scenarios.sh"));

    let mut job = Job::new(Duration::from_secs(rounds(180, 3000)));
    let wrapper = ["unshare", "-rm"].into_iter().filter(|_| mounts);
    job.arguments
        .extend(wrapper.chain(["bash", "-euc", &script, "test"]).map(Into::into));
    job.arguments.push(arena.bin().into());

    let outcome = arena.run(&job);
    print!("{}", String::from_utf8_lossy(&outcome.stdout));
    outcome.expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_confined_job_finds_only_copies_with_its_rights() {
    scenario("rights", false);
}

#[test]
fn files_are_reported_although_a_daemon_stays() {
    scenario("daemon", false);
}

#[test]
fn every_kind_is_shown_and_can_be_freed() {
    scenario("kinds", false);
}

#[test]
fn a_projects_tmpdir_outlasts_its_container() {
    scenario("lasting_tmpdir", false);
}

#[test]
fn a_projects_tmpdir_yields_whole_and_only_when_idle() {
    scenario("evicted_tmpdir", true);
}

#[test]
fn a_daemons_failed_write_ends_the_jobs_beside_it() {
    scenario("failed_write", true);
}

#[test]
fn copies_in_memory_are_cleared_too() {
    scenario("in_memory", false);
}

#[test]
fn tmpdir_avoids_noexec_mounts() {
    scenario("noexec", true);
}

#[test]
fn nodes_that_share_tmpdir_leave_each_others_jobs() {
    require(&["bindfs"]);
    scenario("shared", true);
}

#[test]
fn the_cache_yields_first_and_then_the_oldest_copies() {
    scenario("yielding", true);
}

#[test]
fn the_cache_leaves_inodes_free() {
    scenario("inodes", true);
}

#[test]
fn copies_are_bounded_and_a_loss_is_named() {
    scenario("bounds", true);
}

#[test]
fn mixed_jobs_stay_within_bounds_on_a_small_disk() {
    scenario(rounds("mixed 40 40", "mixed 2000 200"), true);
}
