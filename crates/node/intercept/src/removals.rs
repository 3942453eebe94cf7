//! Explains the `EBUSY` with which `rm -rf build` and `cargo clean` end, if they name a directory of the node.
//!
//! The kernel refuses to remove a mount point without asking the FUSE server, and intercepting `rmdir` would let it fail with
//! `EINTR` in a contained job. So the node goes by what such a command leaves: a job that has failed, and an empty directory. It
//! says so once for each time that the directory was emptied. A script that ignores the error gets no explanation.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use afield_linux::Pid;
use afield_sync::Mutex;
use rustix::fs::{Dir, Mode, OFlags};
use tracing::debug;

use crate::SupervisorState;

/// Beyond this number of directories, an explanation may be repeated.
const EXPLAINED_MAX: usize = 1024;

/// The modification time that each directory had when it was last explained.
#[derive(Debug, Default)]
pub(crate) struct Removals(Mutex<HashMap<PathBuf, [i128; 2]>>);

/// Call before the exit of guest `pid`, with the wait status `status`, is reported.
pub(crate) fn explain(supervisor: &SupervisorState, pid: Pid, status: i32) {
    let directories = supervisor.descriptors.directories.all();
    // Higher statuses stand for programs that could not start, and for signals.
    let has_failed = libc::WIFEXITED(status) && (1..125).contains(&libc::WEXITSTATUS(status));
    if directories.is_empty() || !has_failed || supervisor.calls.families.lock().parent_of(pid).is_some() {
        return;
    }

    let mut emptied = Vec::new();
    for (path, directory) in directories {
        match empty_since(&directory) {
            Ok(Some(time)) if supervisor.removals.is_news(path.clone(), time) => {
                emptied.push(path.display().to_string());
            }
            Ok(_) => {}
            Err(error) => debug!("cannot list {}: {error}", path.display()),
        }
    }

    let verb = match emptied.len() {
        0 => return,
        1 => "is",
        _ => "are",
    };
    let text = format!(
        "a volume cannot itself be removed, so if a command to clean it has failed with \"Device or resource busy\", \
         that is harmless: {} {verb} now empty",
        emptied.join(", ")
    );
    if let Err(error) = supervisor.context.home.notice(pid, text) {
        debug!("notifying home: {error}");
    }
}

impl Removals {
    fn is_news(&self, path: PathBuf, time: [i128; 2]) -> bool {
        let mut explained = self.0.lock();
        if explained.len() >= EXPLAINED_MAX {
            explained.clear();
        }
        explained.insert(path, time) != Some(time)
    }
}

/// Returns the modification time of a directory that is empty.
fn empty_since(directory: &OwnedFd) -> io::Result<Option<[i128; 2]>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    for entry in Dir::new(rustix::fs::openat(directory, c".", flags, Mode::empty())?)? {
        if !matches!(entry?.file_name().to_bytes(), b"." | b"..") {
            return Ok(None);
        }
    }

    let status = rustix::fs::fstat(directory)?;
    Ok(Some([status.st_mtime.into(), status.st_mtime_nsec.into()]))
}
