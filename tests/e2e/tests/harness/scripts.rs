//! The helpers of scripts let no check pass by accident.

use std::panic::catch_unwind;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, modes};

modes! {
    a_failed_job_equals_nothing [basic_remote]: |mode| rejects(mode, "bash", r#"set -e; equal "$(afield run false)" ''"#, SUBSTITUTION);
    hidden_failures_are_reported [basic_remote];
    tested_failures_are_not [basic_remote];
    equal_compares [basic_remote];
    await_has_a_deadline [basic_remote];
    await_repeats_its_command [basic_remote];
}

const SUBSTITUTION: &str = "in a command substitution";

/// Runs a script whose status is ignored, and returns its output.
fn run(mode: Mode, shell: &str, script: &str) -> String {
    let arena = Arena::new(mode);
    let path = format!("PATH={}:{}", arena.bin().display(), afield_runner::PATH);
    let job = Job::new(Duration::from_mins(1)).with_arguments(["env", &path, shell, "-c", script]);
    arena.run(&job).output()
}

fn rejects(mode: Mode, shell: &str, script: &str, reason: &str) {
    let failure = catch_unwind(|| run(mode, shell, script)).expect_err(script);
    let message = failure.downcast::<String>().expect("a formatted message");
    assert!(message.contains(reason), "{script}: {message}");
}

fn hidden_failures_are_reported(mode: Mode) {
    for check in [
        r#"test -z "$(job)""#,
        r#"[ "$(job 2> /dev/null)" != text ]"#,
        r#"equal "$(job; echo one) $(echo two)" 'one two'"#,
        "equal $(job | wc -l) 0",
        "equal $(checked env false | wc -l) 0",
        "equal $(env false | grep -c text) 0",
        "equal \"$(grep text missing)\" ''",
        r#"scenario() { local output=$(job); }; (scenario) 2> /dev/null & wait"#,
    ] {
        let script = format!("set -e; job() {{ env false; }}; {check}");
        rejects(mode, "bash", &script, SUBSTITUTION);
    }
}

fn tested_failures_are_not(mode: Mode) {
    let script = r#"set -e; job() { env false; }; lines() { yes; }
        equal "$(job || echo $?)" 1
        equal $(grep -c text /dev/null) 0
        equal $(lines | head -n 1) y
        output=$(job) || echo refused
        job & wait $! || echo ended"#;
    assert_eq!(run(mode, "bash", script), "refused\nended\n");
}

fn equal_compares(mode: Mode) {
    rejects(mode, "bash", "set -e; equal 1 2 || :", "got '1', expected '2'");
    rejects(mode, "bash", "set -e; equal $(echo 1 1) 1", "two arguments");
    rejects(mode, "bash", "equal 1 1", "needs set -e");
}

fn await_has_a_deadline(mode: Mode) {
    for shell in ["bash", "sh"] {
        let script = "AWAIT_SECONDS=0; (await test -e never) 2> /dev/null; true";
        rejects(mode, shell, script, "timed out waiting for: test -e never");
    }
}

fn await_repeats_its_command(mode: Mode) {
    for shell in ["bash", "sh"] {
        let script = "set -eu; n=0; third() { [ $((n += 1)) = 3 ]; }; await third; echo $n";
        assert_eq!(run(mode, shell, script), "3\n");
    }
}
