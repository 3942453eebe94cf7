//! Copies from a volume: the key `copy` in `afield.toml`, and `afield node volumes --copy`.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, script};

/// Runs a function of `scenarios.sh`. A second argument is the project's value of `contain`.
fn scenario(arguments: &[&str]) {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let path = format!("PATH={}:/usr/bin:/bin", arena.bin().display());
    let words = [
        "env",
        &path,
        "bash",
        "-c",
        script!("volume_copies/scenarios.sh"),
        "bash",
    ];

    let mut job = Job::new(Duration::from_mins(3));
    job.arguments = words.iter().chain(arguments).map(Into::into).collect();
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_contained_jobs_outputs_come_home() {
    scenario(&["mirrored"]);
}

#[test]
fn an_uncontained_jobs_outputs_come_home() {
    scenario(&["mirrored", "false"]);
}

#[test]
fn headers_stay_out_of_a_directory_in_which_home_has_built() {
    scenario(&["left_alone"]);
}

#[test]
fn a_result_is_current_or_the_job_says_why_not() {
    require(&["make"]);
    scenario(&["results"]);
}

#[test]
fn copies_get_the_jobs_umask_and_an_equal_file_is_not_outdated() {
    scenario(&["as_the_job_would"]);
}

#[test]
fn git_does_not_show_copies_from_a_directory_that_ignores_itself() {
    require(&["git"]);
    scenario(&["ignored"]);
}

#[test]
fn removing_all_copies_counts_as_a_clean() {
    scenario(&["emptied"]);
}

#[test]
fn a_failed_copy_is_reported_and_keeps_the_status() {
    scenario(&["failing", "false"]);
}

#[test]
fn the_status_outlasts_a_session_that_ends_during_the_copy() {
    require(&["flock"]);
    scenario(&["stopped"]);
}

#[test]
fn jobs_that_overlap_copy_only_whole_files() {
    scenario(&["concurrent"]);
}

#[test]
fn an_editor_gets_its_files_and_home_still_builds_everything() {
    require(&["cmake", "make", "cc"]);
    scenario(&["editor"]);
}

#[test]
fn a_requested_copy_takes_patterns_and_follows_named_links() {
    scenario(&["patterns"]);
}

#[test]
fn a_requested_copy_skips_what_a_job_is_writing() {
    scenario(&["busy"]);
}

#[test]
fn work_resumes_on_a_replaced_machine() {
    scenario(&["replaced"]);
}

#[test]
fn no_checkout_makes_a_tracked_file_look_deleted() {
    require(&["git"]);
    scenario(&["checkouts"]);
}

#[test]
fn a_database_never_meets_another_versions_journal() {
    require(&["python3"]);
    scenario(&["journals"]);
}

#[test]
fn a_file_that_home_has_open_for_writing_is_skipped() {
    scenario(&["open_at_home"]);
}
