//! `--node-dir`, `--node-volume` and `afield.toml`. The scripts are in the directory `node_directories`.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require};

use crate::common::require_own_formats;

/// Runs a function of the script `scenarios`, whose nodes have the same account as home.
fn scenario(mode: Mode, function: &str) {
    require(&["python3", "script"]);
    let mut arena = Arena::new(mode);
    let calls = include_str!("../../programs/node_directories/calls.py");
    let variables = [
        format!("PATH={}:/usr/bin:/bin", arena.bin().display()),
        format!("CALLS={calls}"),
    ];
    let script = include_str!("../../programs/node_directories/scenarios");

    let mut job = Job::new(Duration::from_mins(3));
    job.arguments = [
        "env",
        &variables[0],
        &variables[1],
        "bash",
        "-c",
        script,
        "scenarios",
        function,
    ]
    .map(Into::into)
    .into();
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn calls_act_on_the_nodes_files_or_fail() {
    scenario(Mode::EMBEDDED, "calls");
}

#[test]
fn calls_need_no_subordinate_ids() {
    scenario(Mode::EMBEDDED_NO_SUBIDS, "calls");
}

#[test]
fn a_lent_node_offers_only_what_is_granted() {
    scenario(Mode::EMBEDDED, "grants");
}

#[test]
fn the_owners_sockets_are_out_of_reach() {
    scenario(Mode::EMBEDDED, "owners_sockets");
}

#[test]
fn a_busy_session_takes_no_jobs_beyond_a_narrowed_grant() {
    scenario(Mode::EMBEDDED, "narrowed");
}

#[test]
fn volumes_last_until_they_are_removed() {
    scenario(Mode::EMBEDDED, "volumes");
}

#[test]
fn a_volume_knows_its_project() {
    scenario(Mode::EMBEDDED, "adoption");
}

#[test]
fn a_repeated_job_prints_only_its_own_output() {
    scenario(Mode::EMBEDDED, "repeating");
}

#[test]
fn a_clean_at_home_stops_jobs_until_the_user_decides() {
    scenario(Mode::EMBEDDED, "cleaning_at_home");
}

#[test]
fn a_server_that_writes_behind_a_volume_is_reported() {
    scenario(Mode::EMBEDDED, "server_at_home");
}

#[test]
fn a_contained_job_is_warned_of_such_a_server() {
    scenario(Mode::EMBEDDED, "server_at_home --contain");
}

#[test]
fn volumes_of_removed_projects_are_pruned_on_request() {
    scenario(Mode::EMBEDDED, "pruning");
}

#[test]
fn files_are_copied_home_from_a_volume() {
    scenario(Mode::EMBEDDED, "copying");
}

#[test]
fn a_project_file_applies_only_as_approved() {
    scenario(Mode::EMBEDDED, "project_approval");
}

#[test]
fn a_project_file_yields_to_options() {
    scenario(Mode::EMBEDDED, "project_yielding");
}

#[test]
fn a_proposed_project_file_contains_a_build() {
    require(&["cmake", "make", "cc"]);
    scenario(Mode::EMBEDDED, "project_contained");
}

#[test]
fn a_purge_asks_about_volumes() {
    scenario(Mode::EMBEDDED, "purge");
}

#[test]
fn a_project_file_hides_no_tracked_files() {
    require(&["git"]);
    scenario(Mode::EMBEDDED, "tracked_files");
}

#[test]
fn tracked_files_are_found_in_every_kind_of_index() {
    require(&["git"]);
    scenario(Mode::EMBEDDED, "index_formats");
}

#[test]
fn a_project_file_hides_no_submodule() {
    require(&["git"]);
    scenario(Mode::EMBEDDED, "submodules");
}

#[test]
fn git_finds_the_repository_from_a_volume() {
    require(&["git"]);
    scenario(Mode::EMBEDDED, "finding_repositories");
}

#[test]
fn git_still_stops_at_homes_mount_points() {
    require(&["git", "unshare"]);
    scenario(Mode::EMBEDDED_ROOT, "with_own_mounts repositories_beyond_mounts");
}

#[test]
fn no_volume_is_proposed_for_a_target_of_make() {
    require(&["make"]);
    scenario(Mode::EMBEDDED, "make_targets");
}

#[test]
fn a_contained_job_removes_a_volume_and_makes_it_again() {
    scenario(Mode::EMBEDDED, "removing_volumes");
}

#[test]
fn cargo_cleans_a_volume() {
    scenario(Mode::EMBEDDED, "cargo_clean");
}

#[test]
fn saved_directories_apply_to_every_job() {
    scenario(Mode::EMBEDDED, "saved");
}

#[test]
fn jobs_stay_on_their_node() {
    scenario(Mode::EMBEDDED, "staying");
}

#[test]
fn programs_are_found_in_volumes() {
    scenario(Mode::EMBEDDED, "programs");
}

#[test]
fn homes_formats_apply_in_volumes() {
    require_own_formats();
    scenario(Mode::EMBEDDED, "with_formats formats_apply");
}

#[test]
fn jobs_run_where_homes_formats_cannot_apply() {
    require_own_formats();
    scenario(Mode::EMBEDDED_NO_SUBIDS, "with_formats scripts_run");
}

#[test]
fn sessions_are_reused_until_a_directory_changes() {
    scenario(Mode::EMBEDDED, "warm");
}

#[test]
fn contained_projects_take_turns_in_one_session() {
    scenario(Mode::EMBEDDED, "turns");
}

#[test]
fn taking_turns_needs_no_subordinate_ids() {
    scenario(Mode::EMBEDDED_NO_SUBIDS, "embedded_turns");
}

#[test]
fn projects_take_turns_on_a_node_run_by_root() {
    scenario(Mode::EMBEDDED_ROOT, "embedded_turns");
}

#[test]
fn a_new_worktree_starts_warm() {
    require(&["git"]);
    scenario(Mode::EMBEDDED, "new_worktree");
}

#[test]
fn overlapping_projects_do_not_see_each_others_volumes() {
    scenario(Mode::EMBEDDED, "overlapping");
}

#[test]
fn changes_at_home_do_not_detach_a_replaced_volume() {
    scenario(Mode::EMBEDDED, "changes_at_home");
}

#[test]
fn volumes_need_no_answer_from_home() {
    scenario(Mode::EMBEDDED, "absent_home");
}

#[test]
fn a_node_run_by_root_maps_the_owner() {
    scenario(Mode::EMBEDDED_ROOT, "root_node");
}
