//! Tells whether a volume was made for the directory that is now above its path.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use afield_link::resources::{Project, Volume};
use afield_text::{printable, shell_word};

const STICKY: u32 = 0o1000;

/// Identifies the nearest directory above a volume's path that exists.
pub fn project_of(target: &Path) -> io::Result<Project> {
    let missing = target.ancestors().skip(1).take_while(|above| !above.exists());
    identify(
        target,
        (missing.count() + 1).try_into().map_err(io::Error::other)?,
    )
}

/// Identifies home's own directory at a volume's path, if it has one.
pub fn hidden_directory(target: &Path) -> io::Result<Option<Project>> {
    match identify(target, 0) {
        Err(error) if is_missing(&error) => Ok(None),
        result => result.map(Some),
    }
}

fn identify(target: &Path, levels: u16) -> io::Result<Project> {
    let path = target.ancestors().nth(levels.into()).ok_or(ErrorKind::NotFound)?;
    let directory = path.metadata()?;

    // Directories such as `/tmp` and a container's root are no projects, and are new after each start.
    if directory.mode() & STICKY != 0 || Path::new("/dev").starts_with(path) {
        return Ok(Project {
            levels,
            inode: 0,
            birth_ns: 0,
        });
    }

    let birth = directory
        .created()
        .unwrap_or(UNIX_EPOCH)
        .duration_since(UNIX_EPOCH);
    Ok(Project {
        levels,
        inode: directory.ino(),
        birth_ns: birth.unwrap_or_default().as_nanos() as u64,
    })
}

/// Returns whether the directory for which a volume was made is known to be no longer at its path.
pub fn is_orphaned(volume: &Volume) -> bool {
    volume.project.is_some_and(
        |recorded| match identify(volume.target.as_ref(), recorded.levels) {
            Ok(current) => current != recorded,
            Err(error) => is_missing(&error),
        },
    )
}

/// Returns whether no directory is at that path. Jobs may still be using a volume whose directory has only been replaced, as by a
/// switch to a branch without it and back.
pub fn is_abandoned(volume: &Volume) -> bool {
    let find = |recorded: Project| identify(volume.target.as_ref(), recorded.levels);
    volume
        .project
        .and_then(|recorded| find(recorded).err())
        .is_some_and(|error| is_missing(&error))
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Returns the warning for the user of a volume that [is orphaned](is_orphaned).
pub fn warning(volume: &Volume, node: &str) -> Option<String> {
    let (path, node) = (shell_word(volume.target.as_ref()), shell_word(node.as_ref()));
    is_orphaned(volume).then(|| {
        printable(&format!(
            "volume {path} was made for another directory that had this path, and still has its files; \
             keep them with `afield node volumes {node} --adopt {path}`, or delete them with --remove"
        ))
    })
}
