//! `afield recover` and `afield node volumes --copy`, which bring a job's data home after the job.

use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, script, until};
use afield_link::undelivered::Target;
use afield_undelivered::format::{self, Header, Position, Record};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::common::outage::{self, kill_agent, leave, node_keeps, start, until_guest};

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
    let mut job = Job::new(Duration::from_mins(2));
    job.arguments = words.iter().chain(arguments).map(Into::into).collect();
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_copy_from_a_volume_stays_within_the_grant() {
    restricted(Arena::new(Mode::EMBEDDED), &["copies"]);
}

#[test]
fn a_restricted_node_changes_no_earlier_copy_outside_its_grant() {
    restricted(Arena::new(Mode::EMBEDDED), &["earlier_copies"]);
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

fn arena() -> Arena {
    let arena = outage::arena("");
    arena.write("ends.py", script!("recovering/ends.py"));
    arena
}

/// Returns the output of `afield recover --on NODE` with these options.
fn recover(arena: &Arena, options: &str) -> String {
    let outcome = start(arena, &format!(r#""$1" recover "$3" "$4" {options}"#)).wait();
    outcome.expect_exit(0);
    outcome.output().to_string()
}

fn outcomes_are_reported(option: &str) {
    let mut arena = arena();
    let script = format!(
        r#"for task in exits hangs dies; do "${{@:1:4}}" {option} python3 ends.py $task >> rows & done; wait"#
    );
    let jobs = start(&arena, &script);
    leave(&mut arena, &["exits", "hangs", "dies"]);
    until_guest(&arena, "(hangs done)");
    kill_process(until_guest(&arena, "(dies done)"), Signal::KILL).unwrap();
    for text in [
        r#""finished":3"#,
        r#""killed":9"#,
        "hangs wrote 1",
        r#""is_overdue":true"#,
    ] {
        until(text, || node_keeps(&arena, text).then_some(()));
    }
    kill_agent(&arena, &jobs, true);
    arena.start_relay(&[]);

    for text in [recover(&arena, ""), recover(&arena, "--to copies")] {
        let count = |parts: &[&str]| {
            text.lines()
                .filter(|line| parts.iter().all(|part| line.contains(part)))
                .count()
        };
        for (parts, expected) in [
            (["ends.py exits", "finished with status 3"], 1),
            (["ends.py hangs", "killed by signal 9"], 1),
            (["ends.py dies", "killed by signal 9"], 1),
            (["/hangs.open", ": unfinished"], 1),
            (["/dies.open", "unfinished"], 1),
            (["/hangs.closed", "unfinished"], 0),
            (["/exits.", "unfinished"], 0),
            (["/rows", "unfinished"], 2),
            (["/rows", "partial"], 3),
            (["/", "partial"], 3),
        ] {
            assert_eq!(count(&parts), expected, "{parts:?} in {text}");
        }
    }
    assert_eq!(recover(&arena, "--json").matches(r#""status": 3"#).count(), 3);
    jobs.wait();
    arena.expect_clean();
}

#[test]
fn each_job_has_its_outcome() {
    outcomes_are_reported("");
}

#[test]
fn each_contained_job_has_its_outcome() {
    outcomes_are_reported("--contain");
}

#[test]
fn the_file_of_a_contained_scripts_killed_step_is_marked() {
    let mut arena = arena();
    let job = start(
        &arena,
        r#""${@:1:4}" --contain sh -c 'python3 ends.py dies; exit 3' > rows 2> /dev/null"#,
    );
    leave(&mut arena, &["dies"]);
    let await_kept = |text| until(text, || node_keeps(&arena, text).then_some(()));
    await_kept(r#""is_overdue":true"#);
    kill_process(until_guest(&arena, "(dies done)"), Signal::KILL).unwrap();
    await_kept(r#""finished":3"#);
    kill_agent(&arena, &job, true);
    arena.start_relay(&[]);

    let text = recover(&arena, "");
    let marked = Vec::from_iter(
        text.lines()
            .filter(|line| line.contains("/dies.") && line.contains("unfinished")),
    );
    assert!(
        matches!(marked[..], [line] if line.contains("/dies.open")),
        "{text}"
    );
    job.wait();
    arena.expect_clean();
}

#[test]
fn a_killed_jobs_output_arrives_before_wait_returns() {
    let mut arena = arena();
    let job = start(
        &arena,
        r#""$@" python3 ends.py fills > log & job=$!
        await grep -qs wrote log
        kill -KILL $job; wait $job; echo $? $(stat -c %s log)"#,
    );
    leave(&mut arena, &["fills"]);
    until_guest(&arena, "(fills done)");
    arena.start_slow_link(Duration::from_millis(1), Some(256 << 10));

    assert_eq!(job.wait().output(), format!("137 {}\n", 17 + 64 * 8192));
    assert_eq!(recover(&arena, "--json"), "[]\n");
    arena.expect_clean();
}

#[test]
fn later_output_is_kept_under_its_name_and_announced_once() {
    let mut arena = arena();
    let job = start(&arena, r#"exec "$@" python3 ends.py hangs > log"#);
    leave(&mut arena, &["hangs"]);
    until_guest(&arena, "(hangs done)");
    kill_process(Pid::from_raw(job.pid()).unwrap(), Signal::KILL).unwrap();
    until("the job's end", || (!job.is_alive()).then_some(()));
    arena.start_relay(&[]);

    let check = r#"set -e; await eval "$1 ps 2>&1 | grep 'afield recover'"
        [ -z "$("$@" true 2>&1)$(< log)" ]"#;
    start(&arena, check).wait().expect_exit(0);
    until("the entry", || {
        let text = recover(&arena, "");
        text.find("killed by signal 9").and(text.find("/log: unfinished"))
    });
    job.wait().expect_signal(9);
    arena.expect_clean();
}

#[test]
fn only_changed_files_are_synced_and_none_is_kept() {
    require(&["strace"]);
    // The agent does not wait long for a busy disk when it stops.
    let mut arena = Arena::undisturbed(Mode::TCP);
    arena.start_node();
    arena.admit(&format!(
        "priority=normal,volumes=yes {}\n",
        arena.fingerprint(arena.afield(&[]))
    ));
    start(&arena, r#"mkdir logs; "$@" true"#).wait().expect_exit(0);
    let trace = arena.work().join("trace");
    let mut strace = Command::new("strace")
        .args([
            "-fy",
            "--trace=fsync,syncfs,sync",
            &format!("--attach={}", arena.agent().unwrap().pid),
        ])
        .stderr(File::create(&trace).unwrap())
        .spawn()
        .unwrap();
    until("strace", || fs::read_to_string(&trace).unwrap().find("attached"));

    let script = r#""${@:1:4}" --node-volume v sh -ec 'echo line; echo again >> /dev/stdout; mkdir -p a/b c gone
        echo data > c/draft; mv c/draft a/b/result; echo data > gone/file; rm -r gone' > logs/out && "$1" agent stop"#;
    start(&arena, script).wait().expect_exit(0);
    strace.wait().unwrap();

    let trace = fs::read_to_string(trace).unwrap();
    assert!(!trace.contains("syncfs(") && !trace.contains(" sync("), "{trace}");
    for name in ["/logs/out>", "/logs>", "/a/b>", "/a>", "/c>"] {
        assert!(trace.contains(name), "{name} in {trace}");
    }
    assert!(trace.contains("/result>") || trace.contains("/draft>"), "{trace}");
    assert_eq!(recover(&arena, "--json"), "[]\n");
    arena.expect_clean();
}
