//! Tests the files that `--own` names by themselves, whose locks the node grants.

use std::collections::HashSet;
use std::time::Duration;

use afield_e2e::{Arena, Mode, require, script};

use crate::common::trees::{job, trips};

const SCRIPT: &str = "python3 -S locks.py";

fn arena(prepare: impl FnOnce(&mut Arena)) -> Arena {
    require(&["python3"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("120");
    prepare(&mut arena);
    arena.start_node();
    arena.write("locks.py", script!("named_files/locks.py"));
    arena
}

/// Plays a scene of the script, whose jobs have these options.
fn play(arena: &Arena, scene: &str, options: &str) {
    let node = arena.node_address();
    arena.output(&format!("{SCRIPT} {scene} afield run --on {node} {options}"));
}

fn play_with_delay(scene: &str, options: &str) {
    let mut arena = arena(|_| {});
    arena.start_delay(Duration::from_millis(1));
    play(&arena, scene, options);
    arena.expect_clean();
}

#[test]
fn each_kind_of_lock_excludes_a_process_at_home() {
    play_with_delay("counters", "--stay");
}

#[test]
fn each_kind_of_lock_excludes_a_process_at_home_from_a_container() {
    play_with_delay("counters", "--contain --own .");
}

#[test]
fn sqlite_works_beside_a_reader_and_writer_at_home() {
    play_with_delay("databases", "--stay");
}

#[test]
fn sqlite_in_a_container_works_beside_a_reader_and_writer_at_home() {
    play_with_delay("databases", "--contain --own .");
}

#[test]
fn jobs_on_two_nodes_exclude_each_other() {
    let mut arena = arena(|_| {});
    arena.start_more_nodes(1);
    play(&arena, "nodes", "--stay --own .");
    arena.expect_clean();
}

#[test]
fn other_files_of_an_own_directory_get_no_lease() {
    let mut arena = arena(|_| {});
    arena.start_delay(Duration::from_millis(1));
    play(&arena, "bystander", "--stay");
    arena.expect_clean();
}

#[test]
fn locks_within_the_job_conflict_as_they_do_natively() {
    let mut arena = arena(|_| {});
    let native = arena.output(&format!("{SCRIPT} mixing"));
    for options in ["--own mixed", "--contain --own mixed"] {
        let node = arena.node_address();
        let command = format!("afield run --on {node} {options} {SCRIPT} mixing");
        assert_eq!(arena.output(&command), native, "{options}");
    }
    arena.expect_clean();
}

#[test]
fn closing_a_reader_does_not_wait_for_the_jobs_own_lease() {
    let mut arena = arena(|_| {});
    let node = arena.node_address();
    for (name, options) in [("posix.plain", "--stay"), ("posix.contained", "--contain")] {
        let command =
            format!("touch {name}; afield run --on {node} {options} --own {name} {SCRIPT} peeking {name}");
        assert_eq!(arena.output(&command), "1\n3\n5\n7\n9\n", "{options}");
    }
    arena.expect_clean();
}

#[test]
fn locks_and_opens_rarely_wait() {
    let mut arena = arena(|_| {});
    arena.prepare("mkfifo go");
    arena.start_delay(Duration::from_millis(1));

    let options = "--own flock --own posix --own ofd --own db --own a --own b --own c --own d";
    let (_, all) = trips(&arena, (options, &format!("{SCRIPT} quick")), &[]);
    let waits = |calls: &[&str]| -> u64 {
        let causes = all.as_object().unwrap().values();
        let each = causes.flat_map(|cause| {
            calls
                .iter()
                .map(|call| cause["operations"][call]["trips"].as_u64())
        });
        each.flatten().sum()
    };

    // Without leases, there are over 700 locks, 150 opens, and 100 changes to the journal's name.
    assert!((1..250).contains(&waits(&["lock"])), "{all:#}");
    assert!(waits(&["open"]) < 120, "{all:#}");
    assert!(waits(&["create", "unlink"]) < 60, "{all:#}");
    arena.expect_clean();
}

#[test]
fn a_process_keeps_its_lock_when_it_moves() {
    let mut arena = arena(|_| {});
    arena.start_more_nodes(1);
    play(&arena, "moves home", "");
    play(&arena, "moves node2", "");
    arena.expect_clean();
}

#[test]
fn a_silent_node_loses_the_lease_and_its_late_locks_take_no_effect() {
    let mut arena = arena(|arena| arena.shorten_timer("lock-recalls"));
    let mut running = arena.start(&job(
        &arena,
        "--own flock",
        &format!("exec {SCRIPT} reporting flock"),
    ));
    running.until_output("20\n");
    arena.output(&format!("{SCRIPT} await_lease flock"));

    arena.set_network_up(false);
    let at_home = arena.output(&format!("{SCRIPT} intrude flock; touch flock.stop"));
    arena.set_network_up(true);

    // The job survives only if it has happened to take no lock since the link went down.
    let outcome = running.wait();
    let message = outcome.message();
    match message.contains("another process has opened it while the node did not answer") {
        true => outcome.expect_exit(125),
        false => outcome.expect_exit(0),
    };
    let values = outcome.output() + &at_home;
    assert_eq!(
        HashSet::<&str>::from_iter(values.lines()).len(),
        values.lines().count()
    );
    arena.expect_clean();
}
