//! The metadata files of encrypted directories, whose ciphertext the store holds.
//!
//! The names in a directory can be decrypted only with its IV file, and a long name only with its sidecar file.
//! The IV is therefore copied along with its directory, and two directories with different IVs are never merged.
//!
//! An encrypted directory that a job has removed and recreated cannot be merged with home's version. The user must
//! rename home's version with a job that has no `--scratch`, and then use `--keep --force`.

use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_gocryptfs::names::{IV_FILE, sidecar_of};

pub(crate) fn iv_name() -> &'static OsStr {
    OsStr::from_bytes(IV_FILE.to_bytes())
}

/// Returns the path of the sidecar file, if `path` has a long encrypted name.
pub(crate) fn sidecar(path: &Path) -> Option<PathBuf> {
    let name = sidecar_of(&CString::new(path.file_name()?.as_bytes()).ok()?)?;
    Some(path.with_file_name(OsStr::from_bytes(name.as_bytes())))
}
