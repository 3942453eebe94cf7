//! Home's side of `--node-dir` and `--node-volume`: the files that a node's directories hide.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use afield_abi::syscalls::nr;
use afield_confine::copies::has_other_files;
use afield_confine::files::stored_path;
use afield_confine::paths::enters;
use afield_confine::targets;
use afield_file_service::files::FileService;
use afield_link::frame::{Frame, Kind};
use afield_link::identity::Anchor;
use afield_link::resources::NodeResources;
use afield_link::wire::{self, CallHeader, presentable};
use afield_linux::Errno;
use afield_view::View;
use zerocopy::FromBytes;

use crate::process::deputies::DeputyEntry;

/// The node extends this file with a driver's libraries.
const LINKER_CACHE: &str = "/etc/ld.so.cache";

/// The identities of the files that a node uses when it mounts its directories and drivers.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp(Vec<Option<(u64, u64, Option<SystemTime>)>>);

impl Stamp {
    /// Covers the directories above the node's, which it can mount again.
    pub(crate) fn of(view: &View) -> Self {
        // The mount point itself is the node's, so a job can join others although home has made or removed that name.
        let directories = view.resources.directories.iter();
        Self::of_paths(directories.flat_map(|it| it.target().ancestors().skip(1)))
    }

    /// Covers what the node reads only when it builds a sandbox with devices.
    pub(crate) fn of_drivers(view: &View) -> Self {
        Self::of_paths(
            (!view.devices.is_empty())
                .then_some(Path::new(LINKER_CACHE))
                .into_iter(),
        )
    }

    fn of_paths<'a>(paths: impl Iterator<Item = &'a Path>) -> Self {
        let identify = |path: &Path| {
            let file = path.metadata().ok()?;
            let time = if file.is_dir() {
                file.created()
            } else {
                file.modified()
            };
            Some((file.dev(), file.ino(), time.ok()))
        };
        Self(paths.map(identify).collect())
    }
}

/// Returns a message if a directory of the node at `path` hides files of home, or keeps the job from creating some.
pub(super) fn hidden_files(path: &Path, state: &Path) -> Option<String> {
    // A path such as /data/sets mirrors the node's, and the user could not create its parent anyway.
    let missing = path
        .ancestors()
        .skip(1)
        .take_while(|above| !above.exists())
        .last();
    let is_writable = |above: &Path| rustix::fs::access(above, rustix::fs::Access::WRITE_OK).is_ok();
    if missing.and_then(Path::parent).is_some_and(is_writable) {
        let parent = presentable(&path.parent()?.to_string_lossy());
        return Some(format!(
            "{parent} does not exist at home, so it is read-only; create it first if the job writes there"
        ));
    }

    let has_files = has_other_files(path, state);
    let path = presentable(&path.to_string_lossy());
    has_files.then(|| format!("the job sees the node's files in {path}, not those that home has there"))
}

/// Fails if a forwarded call has a path that leads to hidden files. The node keeps such calls to itself, unless the path
/// has a symbolic link at home that no guest has followed yet.
pub(crate) fn check_paths(
    resources: &NodeResources,
    files: &FileService,
    deputy: &DeputyEntry,
    frame: &Frame,
) -> Result<(), Errno> {
    if resources.directories.is_empty() {
        return Ok(());
    }

    let check = |path: &[u8], follows| match absolute(files, deputy, path)? {
        Some(path) if enters(&path, follows, |step| resources.covers(step)) => Err(Errno::EOPNOTSUPP),
        _ => Ok(()),
    };
    if let Some(path) = new_link(frame) {
        return check(path, false);
    }
    let mut check = |target: targets::Target<'_>| check(target.path, target.follow).map(|()| Vec::new());
    targets::rewrite(frame.kind, &frame.payload, &mut check).map(drop)
}

/// Returns the name that a forwarded `linkat` creates.
fn new_link(frame: &Frame) -> Option<&[u8]> {
    let (header, rest) = CallHeader::ref_from_prefix(&frame.payload).ok()?;
    if frame.kind != Kind::Call || header.number.get() != nr::LINKAT {
        return None;
    }
    wire::decode_buffers(header.buffers.get(), rest)
        .ok()?
        .last()?
        .data
        .strip_suffix(&[0])
}

/// Returns the agent's path for a deputy's, or `None` for a file that the deputy has open.
fn absolute(files: &FileService, deputy: &DeputyEntry, path: &[u8]) -> Result<Option<PathBuf>, Errno> {
    let link = |name| PathBuf::from(format!("/proc/{}/{name}", deputy.pid));
    let entered = deputy.status.lock().directory.entered.clone();
    let (start, rest) = match (Anchor::split(path), entered) {
        (Some((Anchor::Handle(_), _)), _) => return Ok(None),
        (Some((Anchor::Inode(inode), rest)), _) => (stored_path(files.tree.path_descriptor(inode)?)?, rest),
        _ if path.starts_with(b"/") => (link("root"), path),
        (None, Some(directory)) => (stored_path(directory)?, path),
        (None, None) => (link("cwd"), path),
    };

    let rest = Path::new(OsStr::from_bytes(rest));
    Ok(Some(start.join(rest.strip_prefix("/").unwrap_or(rest))))
}
