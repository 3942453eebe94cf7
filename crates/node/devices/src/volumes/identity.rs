//! Gives each volume a random number, by which home tells from which volume a copy has come.
//!
//! A volume gets it when it is first seeded or listed for a copy. An empty volume without one has therefore had no results that
//! home knows of, whereas one that the user has emptied keeps its number.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::path::Path;

use afield_link::copies::VolumeIdentity;
use afield_linux::atomic_file::{self, Options};

use super::{DATA, VolumeError, at};

const IDENTITY: &str = "identity";

/// Returns the identity of the volume in `folder`, and records one if it has none.
pub(super) fn of(folder: &Path) -> Result<VolumeIdentity, VolumeError> {
    let path = folder.join(IDENTITY);
    if !path.exists() {
        // Another session may be first.
        let text = format!("{:016x}\n", RandomState::new().hash_one(()));
        atomic_file::create(&path, text.as_bytes(), Options::PLAIN.synced()).map_err(at(&path))?;
    }

    let text = fs::read_to_string(&path).map_err(at(&path))?;
    let number = u64::from_str_radix(text.trim_end(), 16);
    number.map(VolumeIdentity).map_err(|_| VolumeError::Format(path))
}

pub(super) fn is_new(folder: &Path) -> bool {
    matches!(folder.join(IDENTITY).try_exists(), Ok(false))
        && fs::read_dir(folder.join(DATA)).is_ok_and(|mut entries| entries.next().is_none())
}

/// Lets the identity follow files that have moved to another volume.
pub(super) fn transfer(old: &Path, new: &Path) -> io::Result<()> {
    match fs::rename(old.join(IDENTITY), new.join(IDENTITY)) {
        Err(error) if error.kind() == ErrorKind::NotFound => remove(new),
        result => result,
    }
}

pub(super) fn remove(folder: &Path) -> io::Result<()> {
    match fs::remove_file(folder.join(IDENTITY)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
