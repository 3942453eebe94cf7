//! afield deletes only its own files, wherever its directories are, and `--prune` only the volumes that no project can name.

use afield_e2e::{require, rounds, script};

use crate::common::accounts::{check, check_with_mounts};

fn scenario(function: &str) -> String {
    require(&["python3"]);
    format!("{}\n{function}", script!("storage/deletion.sh"))
}

/// Tries each way to overlap `outer` and the directories that matter most, or in the long run all others.
fn pairs(outer: &str) {
    let others = rounds(
        "contents volumes",
        "contents volumes temporary runtime state records",
    );
    check(&scenario(&format!("pairs {outer} {others}")));
}

#[test]
fn others_may_share_the_contents_directory() {
    pairs("contents");
}

#[test]
fn others_may_share_the_volumes_directory() {
    pairs("volumes");
}

#[test]
fn others_may_share_the_temporary_directory() {
    pairs("temporary");
}

#[test]
fn others_may_share_the_runtime_directory() {
    pairs("runtime");
}

#[test]
fn others_may_share_the_state_directory() {
    pairs("state");
}

#[test]
fn others_may_share_the_directory_of_records() {
    pairs("records");
}

#[test]
fn a_purge_leaves_the_users_files_if_all_directories_are_one() {
    check(&scenario("purging"));
}

#[test]
fn a_runtime_directory_is_not_removed_for_its_name() {
    check(&scenario("runtime_names"));
}

#[test]
fn no_volume_is_pruned_that_a_project_may_name() {
    check(&scenario("live_projects"));
}

#[test]
fn no_volume_is_pruned_whose_disk_is_not_mounted() {
    check_with_mounts(&scenario("unmounted"));
}

#[test]
fn a_projects_path_need_not_be_utf8() {
    check(&scenario("latin1"));
}
