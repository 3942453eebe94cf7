//! Detached jobs (`docs/reference/detached-jobs.md`). The scenarios are the functions of the scripts in `programs/detached`.

use afield_e2e::{Arena, Mode, Random, require};

/// Runs a scenario in a bash that `wrapper` starts.
fn run(mut arena: Arena, wrapper: &str, script: &str, scenario: &str) {
    require(&["git", "make", "openssl", "python3"]);
    arena.shorten_timer("first-run");
    arena.copy_programs("detached");
    arena.output(&format!(
        "exec {wrapper} bash -c '. ./lib.sh; . ../{script}.sh; {scenario}'"
    ));
    arena.expect_clean();
}

macro_rules! scenarios {
    ($($script:ident { $($name:ident $(in $wrapper:literal)?,)* })*) => { $(
        mod $script { $(
            #[test]
            fn $name() {
                let arena = afield_e2e::Arena::new(afield_e2e::Mode::EMBEDDED);
                super::run(arena, concat!("" $(, $wrapper)?), stringify!($script), stringify!($name));
            }
        )* }
    )* };
}

scenarios! {
    jobs {
        a_job_runs_what_was_submitted_while_home_is_gone,
        a_miss_waits_for_any_later_agent,
        ignored_files_stay_at_home_unless_they_are_sent,
        stop_ends_only_the_named_job,
        what_cannot_be_kept_is_refused,
        each_job_has_its_own_loopback_and_the_nodes_network in "unshare -rn",
    }
    results {
        conflicts_are_saved_beside_homes_files,
        a_failed_job_replaces_nothing,
        other_changes_stay_until_they_are_fetched_or_discarded,
        a_running_jobs_files_can_be_fetched,
        a_database_comes_home_with_its_journal,
        builds_are_not_misled,
    }
    faults {
        a_lost_job_keeps_its_output_and_files,
        a_full_disk_gives_enospc in "unshare -rm",
        a_disk_that_cannot_hold_a_layer_is_refused in "unshare -rm",
    }
    sweeps {
        the_node_starts_jobs_by_priority,
        jobs_share_the_files_of_an_unchanged_checkout,
        jobs_use_all_nodes_and_outlast_the_loss_of_one,
    }
}

afield_e2e::modes! {
    a_job_does_what_it_does_natively [local]: |mode| run(Arena::new(mode), "", "jobs", "as_natively");
}

#[test]
fn a_job_needs_no_subordinate_ids() {
    run(Arena::new(Mode::EMBEDDED_NO_SUBIDS), "", "jobs", "as_natively");
}

#[test]
fn a_submission_that_is_killed_leaves_a_whole_job_or_none() {
    run(
        Arena::with_pause_points(Mode::EMBEDDED),
        "",
        "faults",
        "killed_submissions",
    );
}

#[test]
fn a_fetch_that_is_killed_can_be_repeated() {
    run(
        Arena::with_pause_points(Mode::EMBEDDED),
        "",
        "faults",
        "killed_fetches",
    );
}

#[test]
fn random_changes_on_both_sides_lose_no_version() {
    let seed = Random::seeded("random_changes_on_both_sides_lose_no_version").below(1 << 32);
    run(
        Arena::new(Mode::EMBEDDED),
        "",
        "results",
        &format!("random_changes {seed}"),
    );
}
