//! Examines home's directory behind a volume, to tell afield's copies from the user's files.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::cleaning::CACHE_TAG;
use super::kept::KEPT;
use super::kinds::is_editor_cache;
use super::record::{Record, Version};
use super::stage::DRAFT_PREFIX;
use super::{existing, place};

/// The number of entries after which a search gives up.
const ENTRIES_MAX: usize = 1 << 16;

const SURVEYS_MAX: usize = 16;

/// Returns whether home's `directory` holds any file other than afield's untouched copies and editors' caches, or may do so.
/// `state` is afield's state directory.
pub fn has_other_files(directory: &Path, state: &Path) -> bool {
    // Without the lock, a file may be that of a copy which has begun since the record was read.
    let mut record = Record::peek(directory, state);
    for _ in 0..SURVEYS_MAX {
        match find_other(&record, |_, _| true) {
            Ok(None) => return false,
            Ok(Some(_)) => {}
            Err(error) => tracing::debug!("{} may have any files: {error}", directory.display()),
        }
        let former = std::mem::replace(&mut record, Record::peek(directory, state));
        if former.files == record.files {
            break;
        }
    }
    true
}

/// Returns whether the file at the absolute `path` is an untouched copy from the volume for `directory`.
pub fn is_copy(directory: &Path, path: &Path, state: &Path) -> bool {
    path.strip_prefix(directory).is_ok_and(|member| {
        let is_its = |version: &Version| version.path == member && version.is_untouched(directory);
        Record::peek(directory, state).files.iter().any(is_its)
    })
}

/// Returns a file that `matters`, and is neither an untouched copy nor an editor's cache.
pub(super) fn find_other(
    record: &Record,
    matters: impl Fn(&Path, &Metadata) -> bool,
) -> io::Result<Option<PathBuf>> {
    let mut versions = BTreeMap::<&Path, Vec<&Version>>::new();
    for version in &record.files {
        versions.entry(version.path.as_ref()).or_default().push(version);
    }

    let (mut pending, mut count) = (vec![PathBuf::new()], 0);
    while let Some(member) = pending.pop() {
        let path = place(record.directory(), &member);
        let Some(status) = existing(path.symlink_metadata())? else {
            continue;
        };

        if !status.is_dir() {
            let mut known = versions.get(member.as_path()).into_iter().flatten();
            if !known.any(|version| version.describes(&status)) && matters(&member, &status) {
                return Ok(Some(member));
            }
            continue;
        }
        for entry in existing(path.read_dir())?.into_iter().flatten() {
            let name = entry?.file_name();
            let inner = member.join(&name);
            let is_afields =
                inner == *KEPT || inner == *CACHE_TAG || name.as_bytes().starts_with(DRAFT_PREFIX.as_bytes());
            if !is_editor_cache(&inner) && !is_afields {
                pending.push(inner);
            }

            count += 1;
            if count > ENTRIES_MAX {
                return Err(io::Error::other(format!("it has more than {ENTRIES_MAX} files")));
            }
        }
    }
    Ok(None)
}
