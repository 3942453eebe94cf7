//! `afield recover` and `afield node volumes --copy`, which bring a job's data home after the job.

use std::fs::File;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, script};
use afield_link::undelivered::Target;
use afield_undelivered::format::{self, Header, Position, Record};
use serde_json::json;

/// Runs a function of `restricted.sh`.
fn restricted(mut arena: Arena, arguments: &[&str]) {
    let path = format!("PATH={}:/usr/bin:/bin", arena.bin().display());
    let words = [
        "env",
        &path,
        "bash",
        "-c",
        script!("recovering/restricted.sh"),
        "bash",
    ];
    let mut job = Job::new(Duration::from_secs(120));
    job.arguments = words.iter().chain(arguments).map(Into::into).collect();
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_copy_from_a_volume_stays_within_the_grant() {
    restricted(Arena::new(Mode::EMBEDDED), &["copies"]);
}

#[test]
fn a_volume_is_staged_on_another_file_system() {
    let (arena, state) = (
        Arena::new(Mode::EMBEDDED),
        tempfile::tempdir_in("/dev/shm").unwrap(),
    );
    let state = state.path().join("state");
    arena.make_folder(&state);
    restricted(arena, &["copies_between_file_systems", state.to_str().unwrap()]);
}

#[test]
fn a_recovered_copy_stays_within_the_grant() {
    let arena = Arena::new(Mode::EMBEDDED);
    let mut file = File::create(arena.work().join("a1-1.writes")).unwrap();
    format::begin(&mut file, &Header::default()).unwrap();

    let names = "project/log project/HEAD outside/secret project/link/secret project/../outside/secret";
    for (sequence, name) in (0..).zip(names.split(' ')) {
        let (target, position) = (Target::Inode(sequence), Position::Next(None));
        let description = json!({"description": {
            "target": target, "job": {"started_ms": 0, "pid": 7, "command": "job"}, "first": 0, "is_overdue": false,
            "path": arena.work().join(name).as_os_str().as_encoded_bytes(),
        }});
        format::append(&mut file, &serde_json::from_value(description).unwrap(), &[]).unwrap();
        format::append(
            &mut file,
            &Record::Write {
                target,
                sequence,
                position,
                bytes: 6,
            },
            b"saved\n",
        )
        .unwrap();
    }
    restricted(arena, &["recovers"]);
}
