//! The runner reports each way in which a test can end. The tests run this program again, on `subject`.

#[macro_use(test)]
extern crate afield_runner;

use std::process::Command;

use afield_runner::{main, require, skip};

/// Ends as `ENDING` says. By default, it checks that a test continues if it has what it needs.
#[test]
fn subject() {
    match std::env::var("ENDING").as_deref() {
        Ok("panic") => panic!("its message"),
        Ok("exit") => std::process::exit(77),
        Ok("missing") => require(&["sh", "/dev/null/tool"]),
        Ok("caught") => drop(std::panic::catch_unwind(|| skip("its reason"))),
        _ => require(&["sh"]),
    }
}

fn check(ending: &str, is_strict: bool, status: i32, expected: &[&str]) {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "subject"])
        .env_clear()
        .env("ENDING", ending)
        .env("AFIELD_TEST_STRICT", is_strict.to_string())
        .output()
        .unwrap();

    let report = String::from_utf8(output.stdout).unwrap();
    if output.status.code() != Some(status) || !expected.iter().all(|text| report.contains(text)) {
        eprintln!("{}: {report}", output.status);
        // A runner that overlooked panics would also overlook a failed assertion here.
        std::process::abort();
    }
}

#[test]
fn a_success_is_counted() {
    check(
        "return",
        true,
        0,
        &["subject ... ok", "1 passed; 0 failed; 0 ignored"],
    );
}

#[test]
fn a_failure_shows_its_output() {
    check(
        "panic",
        false,
        101,
        &["subject ... FAILED", "its message", "0 passed; 1 failed"],
    );
    check("exit", false, 101, &["exit status: 77", "0 passed; 1 failed"]);
}

#[test]
fn a_test_that_cannot_run_is_ignored() {
    let counts = "0 passed; 0 failed; 1 ignored";
    check("missing", false, 0, &["ignored, needs /dev/null/tool", counts]);
    check("caught", true, 0, &["ignored, its reason", counts]);
}

#[test]
fn a_missing_tool_fails_a_strict_run() {
    check("missing", true, 101, &["needs /dev/null/tool", "1 failed"]);
}
