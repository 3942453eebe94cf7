//! Test helpers that serialize file writes with process spawning, for tests of file notifications.
//!
//! A child shares this process's descriptors until it calls `execve`. If one test spawned a program while
//! another was writing a file, the file would stay open for writing and then be closed by a different
//! process.

use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{fs, io};

/// It has no rank, because tests take it both around and within the service's locks.
static SPAWN_LOCK: Mutex<()> = Mutex::new(());

/// Keeps tests from spawning programs until the guard is dropped.
pub fn spawn_lock() -> MutexGuard<'static, ()> {
    SPAWN_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Spawns a program and returns once it has called `execve`.
pub fn start(command: &mut Command) -> io::Result<Child> {
    let _turn = spawn_lock();
    command.spawn()
}

/// Spawns a program and waits for it to exit.
pub fn run(command: &mut Command) -> io::Result<ExitStatus> {
    start(command)?.wait()
}

/// Writes a file without leaking its descriptor to concurrently spawned children.
pub fn write(path: &Path, text: &str) {
    let _turn = spawn_lock();
    fs::write(path, text).unwrap();
}

/// Returns true inside a user and mount namespace of the test. Otherwise, runs the test in one, and returns false once it has passed.
pub fn may_mount() -> bool {
    const INSIDE: &str = "AFIELD_TEST_MOUNTS";
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }

    afield_runner::require_namespaces();
    let status = run(Command::new("unshare")
        .args(["-rm", "--propagation", "private"])
        .arg(std::env::current_exe().unwrap())
        .env(INSIDE, "1"));
    assert!(status.unwrap().success());
    false
}
