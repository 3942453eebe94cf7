//! Explains the `EBUSY` with which `rm -rf build` and `cargo clean` end, if they name a directory of the node.
//!
//! The kernel refuses to remove a mount point without asking the FUSE server, and intercepting `rmdir` would let it fail with
//! `EINTR` in a contained job. So the node goes by what such a command leaves: a job that has failed, and an empty directory that
//! has changed meanwhile. A command line that mentions cleaning is explained even if the directory was empty before. A script that
//! ignores the error gets no explanation.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use afield_linux::Pid;
use afield_sync::Mutex;
use rustix::fs::{Dir, Mode, OFlags, Stat};
use tracing::debug;

use crate::SupervisorState;

/// Jobs beyond this number get no explanation. One that fails to start keeps its place.
const JOBS_MAX: usize = 4096;

const CLEANING_WORDS: [&[u8]; 4] = [b"rm", b"rmdir", b"clean", b"distclean"];

/// For each job, the status of the directories at its start. It is empty if the command line mentions cleaning.
#[derive(Debug, Default)]
pub(crate) struct Removals(Mutex<HashMap<Pid, HashMap<PathBuf, Stat>>>);

/// Call before the job `pid` starts.
pub fn note_start(supervisor: &SupervisorState, pid: Pid, arguments: &[Vec<u8>]) {
    let mut directories = supervisor.descriptors.directories.all();
    if directories.is_empty() {
        return;
    }

    let mut words = arguments
        .iter()
        .flat_map(|it| it.split(|byte| !byte.is_ascii_alphanumeric()));
    if words.any(|word| CLEANING_WORDS.contains(&word)) {
        directories.clear();
    }
    let statuses = directories.into_iter();
    let statuses = statuses.filter_map(|(path, directory)| Some((path, rustix::fs::fstat(directory).ok()?)));
    let statuses = statuses.collect();

    let mut jobs = supervisor.removals.0.lock();
    if jobs.len() < JOBS_MAX {
        jobs.insert(pid, statuses);
    }
}

/// Call before the exit of guest `pid`, with the wait status `status`, is reported.
pub(crate) fn explain(supervisor: &SupervisorState, pid: Pid, status: i32) {
    let before = supervisor.removals.0.lock().remove(&pid);
    // Higher statuses stand for programs that could not start, and for signals.
    let has_failed = libc::WIFEXITED(status) && (1..125).contains(&libc::WEXITSTATUS(status));
    let Some(before) = before.filter(|_| has_failed) else {
        return;
    };

    let mut emptied = Vec::new();
    for (path, directory) in supervisor.descriptors.directories.all() {
        match was_emptied(&directory, before.get(&path)) {
            Ok(true) => emptied.push(path.display().to_string()),
            Ok(false) => {}
            Err(error) => debug!("cannot list {}: {error}", path.display()),
        }
    }

    let verb = match emptied.len() {
        0 => return,
        1 => "is",
        _ => "are",
    };
    let text = format!(
        "{} {verb} now empty. A volume cannot itself be removed, so \"Device or resource busy\" from `rm -rf` or `cargo clean` \
         is harmless, but a command with further steps may have stopped there",
        emptied.join(", ")
    );
    if let Err(error) = supervisor.context.home.notice(pid, text) {
        debug!("notifying home: {error}");
    }
}

/// Returns whether a directory is empty, and not known to have been so since `before`.
fn was_emptied(directory: &OwnedFd, before: Option<&Stat>) -> io::Result<bool> {
    let time = |status: &Stat| (status.st_mtime, status.st_mtime_nsec);
    if before.map(time) == Some(time(&rustix::fs::fstat(directory)?)) {
        return Ok(false);
    }

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    for entry in Dir::new(rustix::fs::openat(directory, c".", flags, Mode::empty())?)? {
        if !matches!(entry?.file_name().to_bytes(), b"." | b"..") {
            return Ok(false);
        }
    }
    Ok(true)
}
