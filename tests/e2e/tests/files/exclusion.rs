//! Tests what programs rely on when they share a directory. Jobs on two nodes and a process at home take part.

use std::time::Duration;

use afield_e2e::{Arena, Mode, require, script};

use crate::common::trees::arena;

/// Runs a scenario of `rivals.py` with `--on`, `--spread` and `--contain`, in an old directory and in one that a job makes.
fn compete(scenario: &str) {
    compete_with(scenario, "", "");
}

/// Like [`compete`]. The first job owns the directories in `own`, and `shortcuts_off` is that setting.
fn compete_with(scenario: &str, own: &str, shortcuts_off: &str) {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(1));
    arena.start_more_nodes(1);
    arena.write("rivals.py", script!("exclusion/rivals.py"));

    let setting = match shortcuts_off {
        "" => String::new(),
        names => format!("export AFIELD_FILES_SHORTCUTS_OFF={names}; "),
    };
    arena.output(&format!(
        "set -eu; {setting}node={} own={own} scenario={scenario}\n{}",
        arena.node_address(),
        script!("exclusion/rivals.sh")
    ));
    arena.expect_clean();
}

#[test]
fn no_update_is_lost_under_any_kind_of_lock() {
    compete("Counters");
}

#[test]
fn a_contender_finds_each_lock_as_the_job_has_left_it() {
    require(&["python3"]);
    // No other process may change the free space.
    let mut arena = Arena::undisturbed(Mode::TCP);
    arena.start_node();
    arena.start_delay(Duration::from_millis(5));
    arena.write("contender.py", script!("exclusion/contender.py"));

    let afield = arena.bin().join("afield");
    let run = format!("{} run --stay --on {}", afield.display(), arena.node_address());
    for command in [
        "env",
        &run,
        &run.replace("--stay", "--contain"),
        &format!("{run} --own ."),
    ] {
        arena.prepare(&format!(
            "rm -f shared home?; /usr/bin/python3 -S contender.py {command}"
        ));
    }
    arena.expect_clean();
}

#[test]
fn each_task_is_claimed_once() {
    compete("Claims");
}

#[test]
fn a_rename_has_one_winner_without_caching() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(1));
    arena.write("race.py", script!("exclusion/same_rename.py"));

    arena.prepare(&format!(
        "PATH={}:$PATH; afield agent stop --force; AFIELD_FILES_CACHE=false python3 race.py afield run --on {}",
        arena.bin().display(),
        arena.node_address(),
    ));
    arena.expect_clean();
}

#[test]
fn shared_logs_and_markers_fail_no_job() {
    compete("Logs");
}

#[test]
fn a_collector_that_goes_by_a_stamp_gets_every_file() {
    compete("Collector");
}

#[test]
fn a_backup_has_the_database_that_jobs_use() {
    compete("Backup");
}

/// Two claims within a round trip end a job that holds the directory, so the scenarios with locks cannot demand that all jobs succeed.
#[test]
fn a_collector_and_a_backup_work_in_an_own_directory() {
    // The job looks at each new file, so its node would choose the times. The manual gives this remedy.
    compete_with("Collector", ".", "dated-changes");
    compete_with("Backup", ".", "");
}

#[test]
fn a_lock_in_an_own_directory_excludes_or_ends_the_job() {
    let mut arena = arena();
    arena.start_delay(Duration::from_millis(1));
    arena.write("counter.py", script!("exclusion/own_counter.py"));

    arena.output(&format!(
        "python3 -S counter.py home afield run --stay --own . --on {}",
        arena.node_address()
    ));
    arena.expect_clean();
}

#[test]
fn a_lost_claim_under_own_reaches_no_server_on_the_node() {
    let mut arena = arena();
    arena.write("submit.py", script!("exclusion/submit.py"));
    arena.start_delay(Duration::from_millis(10));

    let afield = arena.bin().join("afield");
    arena.prepare(&format!(
        "python3 -S submit.py home {} run --stay --on {}",
        afield.display(),
        arena.node_address()
    ));
    arena.expect_clean();
}
