//! Copies the volumes that are build directories, once for each snapshot.
//!
//! With the volume itself, a queued job would run a newer program, and a build from old sources would mislead the next one.

use std::fs::{self, File, Metadata};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use afield_content_cache::tree;
use afield_devices::Loan;
use afield_snapshot::{Hash, Stamp, hash};

use crate::store::{Snapshot, create_directory};
use crate::{About, Result};

/// Returns the place of a snapshot's copy of the build directory with this index in its scope.
pub fn copy_of(snapshot: &Snapshot, index: usize) -> PathBuf {
    snapshot.path("builds").join(index.to_string())
}

/// Returns the time after which a change in the copies is a job's.
pub fn copied_ns(snapshot: &Snapshot) -> Result<i64> {
    let path = snapshot.path("snapshot");
    Ok(Stamp::of(&path.metadata().at(&path)?).modified_ns)
}

fn sources(volumes: &Loan) -> impl Iterator<Item = PathBuf> {
    let link =
        |(_, directory): (&Path, &std::os::fd::OwnedFd)| format!("/proc/self/fd/{}/.", directory.as_raw_fd());
    volumes.directories().map(link).map(PathBuf::from)
}

/// Visits all that is below `directory`, parents first.
pub fn walk(directory: &Path, visit: &mut dyn FnMut(&Path, &Metadata) -> Result<()>) -> Result<()> {
    for path in tree::entries(directory).at(directory)? {
        // A running job may have removed it.
        let Ok(file) = path.symlink_metadata() else {
            continue;
        };
        visit(&path, &file)?;
        if file.is_dir() {
            walk(&path, visit)?;
        }
    }
    Ok(())
}

/// Changes with each build in the `volumes`.
pub fn fingerprint(volumes: &Loan) -> Result<Hash> {
    let mut sums = Vec::new();
    for source in sources(volumes) {
        let mut sum = 0_i64;
        walk(&source, &mut |_, file| {
            let time = if file.is_dir() {
                0
            } else {
                Stamp::of(file).modified_ns
            };
            sum = sum.wrapping_add(time).wrapping_add_unsigned(file.ino());
            Ok(())
        })?;
        sums.extend(sum.to_le_bytes());
    }
    Ok(hash(&sums))
}

pub fn copy(volumes: &Loan, snapshot: &Snapshot) -> Result<()> {
    for (index, source) in sources(volumes).enumerate() {
        let (top, mut times) = (copy_of(snapshot, index), Vec::new());
        create_directory(&top)?;
        walk(&source, &mut |path, file| {
            let copy = top.join(path.strip_prefix(&source).unwrap_or(path));
            let made = match file.file_type() {
                kind if kind.is_symlink() => {
                    return path.read_link().and_then(|to| symlink(to, &copy)).at(&copy);
                }
                kind if kind.is_dir() => fs::create_dir(&copy),
                kind if kind.is_file() => fs::copy(path, &copy).map(drop),
                _ => return Ok(()),
            };
            times.push((made.and_then(|()| file.modified()).at(&copy)?, copy));
            Ok(())
        })?;

        for (time, copy) in times {
            File::open(&copy)
                .and_then(|file| file.set_modified(time))
                .at(&copy)?;
        }
    }
    Ok(())
}
