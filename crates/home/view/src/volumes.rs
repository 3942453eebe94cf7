//! Tells whether a volume was made for the directory that is now above its path.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use afield_link::resources::{Project, Volume};
use afield_text::{printable, shell_word};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};

use crate::project_file;

const STICKY: u32 = 0o1000;

/// Identifies the project that names a volume, or else the nearest directory above its path that exists. The directories
/// between a project and its volume are empty at home, so git removes them.
pub fn project_of(target: &Path) -> io::Result<Project> {
    let above = || target.ancestors().skip(1);
    let named = above().position(|root| project_file::names(root, target).unwrap_or(false));
    let skipped = named.unwrap_or_else(|| above().take_while(|path| !path.exists()).count());
    project_at(target, skipped + 1)
}

/// Identifies the project that is so many `levels` above a volume.
pub fn project_at(target: &Path, levels: usize) -> io::Result<Project> {
    let levels: u16 = levels.try_into().map_err(io::Error::other)?;
    let is_mounted = |levels: &u16| is_mount_point(target, *levels);
    let depth = u16::try_from(target.ancestors().skip(1).count()).unwrap_or(u16::MAX);
    Ok(Project {
        mount_levels: (levels..=depth).find(is_mounted),
        ..identify(target, levels)?
    })
}

/// Returns whether a file system is known to be mounted so many `levels` above `target`.
fn is_mount_point(target: &Path, levels: u16) -> bool {
    target.ancestors().nth(levels.into()).is_some_and(|path| {
        // The root of a `chroot` need not be a mount's.
        path.parent().is_none()
            || rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty())
                .is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    })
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
            mount_levels: None,
            cleaned_ns: 0,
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
        mount_levels: None,
        cleaned_ns: 0,
    })
}

/// Returns whether the directory for which a volume was made is known to be no longer at its path.
pub fn is_orphaned(volume: &Volume) -> bool {
    volume.project.is_some_and(
        |recorded| match identify(volume.target.as_ref(), recorded.levels) {
            Ok(current) => !current.is_same(recorded),
            Err(error) => is_missing(&error),
        },
    )
}

/// Returns whether the directory for which a volume was made is known to be still at its path.
pub fn is_in_place(volume: &Volume) -> bool {
    volume
        .project
        .is_some_and(|recorded| is_at(volume.target.as_ref(), recorded))
}

/// Returns whether `project` is known to be still above `target`.
pub fn is_at(target: &Path, project: Project) -> bool {
    identify(target, project.levels).is_ok_and(|current| current.is_same(project))
}

/// Returns whether no directory is at that path, although its disk is there, and no project can still name the volume. Jobs may
/// still be using a volume whose directory has only been replaced, as by a switch to a branch without it and back.
pub fn is_abandoned(volume: &Volume) -> bool {
    let (target, Some(recorded)) = (Path::new(&volume.target), volume.project) else {
        return false;
    };
    let may_name = |root| project_file::names(root, target).unwrap_or(true);

    identify(target, recorded.levels).is_err_and(|error| is_missing(&error))
        && !may_be_unmounted(target, recorded)
        && !project_file::is_in_caches(target)
        && !target.ancestors().skip(1).any(may_name)
}

/// Returns whether a volume's missing project may be on a disk that is not mounted.
fn may_be_unmounted(target: &Path, project: Project) -> bool {
    let mut above = target.ancestors().skip(project.levels.into());
    let Some(nearest) = above.find(|path| path.symlink_metadata().is_ok()) else {
        return true;
    };
    // The project may have been moved to another disk, with a symbolic link in its place.
    let Ok(status) = nearest.metadata() else {
        return true;
    };

    match project.mount_levels {
        Some(levels) => !is_mount_point(target, levels),
        // A mount point is empty, or root removes it from a directory such as `/media/USER`.
        None => {
            let is_empty = !nearest.read_dir().is_ok_and(|mut names| names.next().is_some());
            let is_writable = rustix::fs::access(nearest, rustix::fs::Access::WRITE_OK).is_ok();
            status.is_dir() && (is_empty || !is_writable)
        }
    }
}

pub(crate) fn is_missing(error: &io::Error) -> bool {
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
