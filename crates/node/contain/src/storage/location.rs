//! Chooses the directory `afield-jobs-UID`, which has the storage of each home.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, StatVfsMountFlags, access, statvfs};
use rustix::process::geteuid;

/// Lists the possible directories, best first. `volumes` is the node's directory of volumes.
pub fn candidates(volumes: &Path) -> Vec<PathBuf> {
    // `/tmp` is often in memory, and a home directory on a file server.
    let chosen = std::env::var_os("TMPDIR").map(PathBuf::from);
    let bases = chosen
        .into_iter()
        .chain(["/var/tmp".into(), "/tmp".into(), volumes.into()]);

    let mut paths = Vec::new();
    for path in bases.map(|base| base.join(format!("afield-jobs-{}", geteuid().as_raw()))) {
        if path.is_absolute() && !paths.contains(&path) {
            paths.push(path);
        }
    }
    paths
}

/// Lists the existing directories: the one for new jobs, and better ones that have become unusable.
pub fn in_use(volumes: &Path) -> Vec<PathBuf> {
    let mut paths = candidates(volumes);
    if let Some(index) = paths.iter().position(|path| is_usable(path)) {
        paths.truncate(index + 1);
    }
    paths.retain(|path| is_private(path));
    paths
}

/// Creates the directory for `home` outside the sandbox, and returns its path.
pub fn create(volumes: &Path, home: &str) -> io::Result<PathBuf> {
    let unusable =
        || io::Error::other("no directory is private, writable and mounted without `noexec`; set TMPDIR");
    let make = |path: &Path| DirBuilder::new().recursive(true).mode(0o700).create(path);

    let private = candidates(volumes)
        .into_iter()
        .find(|path| is_usable(path))
        .ok_or_else(unusable)?;
    make(&private)?;
    if !is_private(&private) {
        return Err(unusable());
    }

    // The guests of a node that runs as root have other IDs.
    let directory = private.join(home);
    make(&directory)?;
    fs::set_permissions(&directory, Permissions::from_mode(0o777))?;
    Ok(directory)
}

fn is_private(path: &Path) -> bool {
    fs::symlink_metadata(path)
        .is_ok_and(|found| found.is_dir() && found.uid() == geteuid().as_raw() && found.mode() & 0o077 == 0)
}

/// Jobs execute what they build in `TMPDIR`.
fn is_usable(path: &Path) -> bool {
    let nearest = path.ancestors().find(|path| path.symlink_metadata().is_ok());
    nearest.is_some_and(|nearest| {
        (nearest != path || is_private(path))
            && access(nearest, Access::WRITE_OK | Access::EXEC_OK).is_ok()
            && statvfs(nearest).is_ok_and(|mount| !mount.f_flag.contains(StatVfsMountFlags::NOEXEC))
    })
}
