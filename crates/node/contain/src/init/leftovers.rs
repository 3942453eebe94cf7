//! Keeps the files that a job has left in `/dev/shm`, which may be its results.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use super::Init;
use super::mounts::{KEPT, SHARED_MEMORY};

/// Maximum number of names in the message.
const NAMES_MAX: usize = 3;

/// Copies the files into the node's storage, and tells the user. No other member may be left.
pub(super) fn keep(init: &Init) -> io::Result<()> {
    if !init.mounts.has_shared_memory {
        return Ok(());
    }
    let mut names = fs::read_dir(SHARED_MEMORY)?
        .map(|entry| Ok(format!("{:?}", entry?.file_name())))
        .collect::<io::Result<Vec<_>>>()?;
    if names.is_empty() {
        return Ok(());
    }

    names.sort();
    let more = if names.len() > NAMES_MAX {
        format!(" and {} more", names.len() - NAMES_MAX)
    } else {
        String::new()
    };
    names.truncate(NAMES_MAX);
    let left = format!(
        "the job has left {}{more} in its own {SHARED_MEMORY}",
        names.join(", ")
    );

    let name = format!("{:08x}", crate::storage::random() as u32);
    let lost = |why: &io::Error| io::Error::other(format!("{left}, which cannot be kept: {why}"));
    let kept = init.mounts.kept.as_ref().map_err(lost)?;
    copy_tree(
        SHARED_MEMORY.as_ref(),
        format!("/proc/self/fd/{}/{name}", kept.as_raw_fd()).as_ref(),
    )
    .map_err(|error| lost(&error))?;

    init.tell_user(format!(
        "{left}; for up to a day, contained jobs on this node find a copy in {KEPT}/{name}"
    ));
    Ok(())
}

/// Sockets and FIFOs hold no data, and are omitted.
fn copy_tree(source: &Path, target: &Path) -> io::Result<()> {
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        fs::create_dir(target.join(&directory))?;

        for entry in fs::read_dir(source.join(&directory))? {
            let entry = entry?;
            let (kind, path) = (entry.file_type()?, directory.join(entry.file_name()));
            if kind.is_dir() {
                directories.push(path);
            } else if kind.is_symlink() {
                std::os::unix::fs::symlink(fs::read_link(entry.path())?, target.join(path))?;
            } else if kind.is_file() {
                fs::copy(entry.path(), target.join(path))?;
            }
        }
    }
    Ok(())
}
