//! Lets a renamed project take its former volume back, although the new one has started with home's copies from that.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// Removes the directory `new` if `old` has all of its files, with the same contents. No job may be using either.
pub(super) fn remove(new: &Path, old: &Path) -> io::Result<()> {
    match is_within(new, old) {
        Ok(true) => fs::remove_dir_all(new),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Enters only what is a directory on both sides, and so follows no link.
fn is_within(new: &Path, old: &Path) -> io::Result<bool> {
    let hash =
        |path: &Path| io::Result::Ok(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize());

    let mut pending = vec![PathBuf::new()];
    while let Some(member) = pending.pop() {
        let (new, old) = (new.join(&member), old.join(&member));
        let (ours, theirs) = (new.symlink_metadata()?, old.symlink_metadata()?);
        if ours.is_dir() && theirs.is_dir() {
            for entry in fs::read_dir(new)? {
                pending.push(member.join(entry?.file_name()));
            }
        } else if !(ours.is_file()
            && theirs.is_file()
            && ours.len() == theirs.len()
            && hash(&new)? == hash(&old)?)
        {
            return Ok(false);
        }
    }
    Ok(true)
}
