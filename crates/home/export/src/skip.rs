//! Reports tests that cannot run on this machine.

use std::io::Write as _;

/// Prints a `SKIP` line to standard error, so that the test runner counts the current test as skipped.
pub fn skip(reason: &str) {
    // libtest names the thread after the test.
    let thread = std::thread::current();
    let line = format!("SKIP {}: {reason}\n", thread.name().unwrap_or("export"));
    // libtest would capture `eprintln`. A single write keeps the lines of parallel tests apart.
    let _ = std::io::stderr().write_all(line.as_bytes());
}
