//! Keeps the files that a job has left in `/dev/shm` or `TMPDIR`, which may be its results.
//!
//! Empty files in `TMPDIR` do not count, nor do the work areas of pytest, Node.js, Jest, tsx and the JVM.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use super::Init;
use super::mounts::{KEPT, SHARED_MEMORY};

/// Maximum number of names in the message.
const NAMES_MAX: usize = 3;

/// The prefixes of the caches and work areas that tools leave in `TMPDIR` on every run.
const DISPOSABLE: [&str; 6] = [
    "pytest-of-",
    "node-compile-cache",
    "v8-compile-cache",
    "jest_",
    "tsx-",
    "hsperfdata_",
];

/// Puts the files into the node's storage, and tells the user. No other member may be left.
pub(super) fn keep(init: &Init) -> io::Result<()> {
    // Many correct programs leave temporary files, so their loss does not fail the job.
    if let Err(error) = keep_temporary(init) {
        init.tell_user(format!(
            "{error}; write results to home's files or a volume, not to TMPDIR"
        ));
    }
    keep_shared_memory(init)
}

fn keep_temporary(init: &Init) -> io::Result<()> {
    let Some(directory) = init.mounts.temporary.as_deref().map(Path::new) else {
        return Ok(());
    };
    let mut names = list(directory)?;
    names.retain(|name| {
        !DISPOSABLE
            .iter()
            .any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
            && has_data(directory.join(name)).unwrap_or(true)
    });
    if names.is_empty() {
        return Ok(());
    }

    let (left, name) = (describe(&names, "TMPDIR"), new_name());
    let kept = match &init.mounts.owner {
        Some(job) => crate::storage::keep(job, &names, &name),
        None => keep_copy(init, directory, &names, &name),
    };
    kept.map_err(|why| io::Error::other(format!("{left}, which cannot be kept: {why}")))?;

    announce(init, &left, &name);
    Ok(())
}

/// Returns whether a tree has a file that is not empty.
fn has_data(top: PathBuf) -> io::Result<bool> {
    let mut paths = vec![top];
    while let Some(path) = paths.pop() {
        let status = fs::symlink_metadata(&path)?;
        if status.is_dir() {
            paths.extend(list(&path)?.iter().map(|name| path.join(name)));
        } else if status.is_file() && status.len() > 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

fn list(directory: &Path) -> io::Result<Vec<OsString>> {
    let mut names = fs::read_dir(directory)?
        .map(|entry| Ok(entry?.file_name()))
        .collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

fn describe(names: &[OsString], place: &str) -> String {
    let shown = Vec::from_iter(names.iter().take(NAMES_MAX).map(|name| format!("{name:?}")));
    let more = match names.len() - shown.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    format!("the job has left {}{more} in its own {place}", shown.join(", "))
}

fn new_name() -> String {
    format!("{:08x}", crate::storage::random() as u32)
}

fn announce(init: &Init, left: &str, name: &str) {
    init.tell_user(format!(
        "{left}; for up to a day, contained jobs on this node find a copy in {KEPT}/{name}"
    ));
}

fn keep_shared_memory(init: &Init) -> io::Result<()> {
    if !init.mounts.has_shared_memory {
        return Ok(());
    }
    let names = list(SHARED_MEMORY.as_ref())?;
    if names.is_empty() {
        return Ok(());
    }

    let (left, name) = (describe(&names, SHARED_MEMORY), new_name());
    keep_copy(init, SHARED_MEMORY.as_ref(), &names, &name)
        .map_err(|why| io::Error::other(format!("{left}, which cannot be kept: {why}")))?;

    announce(init, &left, &name);
    Ok(())
}

/// Copies `entries` of `source` into `kept/{name}`. Sockets and FIFOs hold no data, and are omitted.
fn keep_copy(init: &Init, source: &Path, entries: &[OsString], name: &str) -> io::Result<()> {
    let kept = init
        .mounts
        .kept
        .as_ref()
        .map_err(|why| io::Error::other(why.to_string()))?;
    let target = PathBuf::from(format!("/proc/self/fd/{}/{name}", kept.as_raw_fd()));
    fs::create_dir(&target)?;

    let mut paths = Vec::from_iter(entries.iter().map(PathBuf::from));
    while let Some(path) = paths.pop() {
        let (from, to) = (source.join(&path), target.join(&path));
        let status = fs::symlink_metadata(&from)?;
        if status.is_dir() {
            fs::create_dir(&to)?;
            fs::set_permissions(to, status.permissions())?;
            paths.extend(list(&from)?.iter().map(|name| path.join(name)));
        } else if status.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(from)?, to)?;
        } else if status.is_file() {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}
