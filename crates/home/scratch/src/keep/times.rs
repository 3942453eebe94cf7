//! Makes build tools notice kept edits.
//!
//! If home has built a project since a job edited a source, the edit is older than the result, and `make` would
//! ignore it. Giving every kept file the current time has the opposite fault: a job's build result would hide a
//! later edit at home. So times change only if the project has newer files at home, and only for what looks like
//! a source. That is a guess, so all the files in question are reported.

use std::collections::{HashMap, HashSet};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{FileType, StatVfsMountFlags};
use rustix::io;

use super::Kept;
use crate::files::{self, Item};
use crate::journal::{Snapshot, Time, split, time};
use crate::{At, Error, ScratchStore};

/// Names that mark a directory as part of a project.
const PROJECT_FILES: [&str; 7] = [
    ".git",
    ".hg",
    ".jj",
    "Makefile",
    "CMakeLists.txt",
    "meson.build",
    "Cargo.toml",
];

/// A project with more entries is assumed to have newer files.
const ENTRIES_MAX: usize = 100_000;

/// A file with a null byte within this length is not text.
const TEXT_PROBE_BYTES: u64 = 8 << 10;

impl ScratchStore {
    pub(super) fn adjust_times(&self, kept: &mut Kept, working_directory: &Path) -> Result<(), Error> {
        let changed: HashSet<&Path> = kept.changes.iter().map(|change| &*change.path).collect();
        let (mut projects, mut newest, mut edits) = (HashMap::new(), HashMap::new(), Vec::new());
        for change in kept
            .changes
            .iter()
            .filter(|change| change.home.is_some() && !change.is_unnamed())
        {
            let path = &change.path;
            let (Some(source), Some(home)) = (&change.source, self.home.find(path).at(path)?) else {
                continue;
            };
            let upper = self.layer.get(&source.stored).at(path)?;
            if upper.file_type() != FileType::RegularFile || upper.has_same_data(&home) {
                continue;
            }

            // Any other mtime was chosen by the job, as with `cp -p` or `tar x`.
            let new = Snapshot::of(&upper.stat);
            let is_written = !source.is_pristine && (new.id.birth..=new.ctime).contains(&new.mtime);
            let edited = if is_written { new.mtime } else { new.ctime };
            let parent = split(path).0;
            let project = *projects
                .entry(parent)
                .or_insert_with(|| project_of(parent, working_directory));
            let newest = *newest
                .entry(project)
                .or_insert_with(|| self.newest_file(project, &changed));
            if newest.max(time(home.stat.stx_atime)) <= edited {
                continue;
            }

            if is_written && is_source(&upper, &home).at(path)? {
                edits.push((new.mtime, new.id.inode));
                kept.touched.push(path.clone());
            } else {
                kept.older.push(path.clone());
            }
        }

        // The edits keep their order.
        edits.sort_unstable();
        let mut now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut times = HashMap::new();
        for simultaneous in edits.chunk_by(|left, right| left.0 == right.0).rev() {
            times.extend(simultaneous.iter().map(|&(_, inode)| (inode, now)));
            now = now.saturating_sub(Duration::from_nanos(1));
        }

        for source in kept
            .changes
            .iter_mut()
            .filter_map(|change| change.source.as_mut())
        {
            if let Some(time) = times.get(&source.stat.stx_ino) {
                source.stat.stx_mtime.tv_sec = time.as_secs().cast_signed();
                source.stat.stx_mtime.tv_nsec = time.subsec_nanos();
            }
        }
        Ok(())
    }

    /// Returns the latest mtime of the files below `project`, apart from `changed` and hidden directories.
    fn newest_file(&self, project: &Path, changed: &HashSet<&Path>) -> Time {
        let (mut pending, mut count, mut newest) = (vec![project.to_owned()], 0, (0, 0));
        let device = project.metadata().map_or(0, |metadata| metadata.dev());
        while let Some(directory) = pending.pop() {
            // An unreadable directory has no results of the user's builds.
            for entry in directory.read_dir().into_iter().flatten().flatten() {
                count += 1;
                if count > ENTRIES_MAX {
                    return (i64::MAX, 0);
                }

                let (path, Ok(file)) = (entry.path(), entry.metadata()) else {
                    continue;
                };
                let is_hidden = entry.file_name().as_bytes().starts_with(b".") || path == self.path;
                if file.is_dir() && file.dev() == device && !is_hidden {
                    pending.push(path);
                } else if file.is_file() && !changed.contains(&*path) {
                    newest = newest.max((file.mtime(), file.mtime_nsec() as u32));
                }
            }
        }
        newest
    }
}

/// Returns the outermost project or working directory that contains `directory`, or else `directory`.
fn project_of<'a>(directory: &'a Path, working_directory: &Path) -> &'a Path {
    let is_project = |path: &&Path| {
        *path == working_directory || PROJECT_FILES.iter().any(|name| path.join(name).exists())
    };
    directory
        .ancestors()
        .filter(is_project)
        .last()
        .unwrap_or(directory)
}

/// Returns whether `upper` is text, and something may have been built from its former version `home`.
fn is_source(upper: &Item, home: &Item) -> io::Result<bool> {
    let mut start = Vec::new();
    let reader = files::as_owner(&upper.fd, || files::reader(&upper.fd))?;
    reader
        .take(TEXT_PROBE_BYTES)
        .read_to_end(&mut start)
        .map_err(files::errno)?;

    let was_read = time(home.stat.stx_atime) > time(home.stat.stx_mtime)
        || rustix::fs::fstatvfs(&home.fd)?
            .f_flag
            .contains(StatVfsMountFlags::NOATIME);
    Ok(was_read && !start.contains(&0))
}
