//! `afield recover --to`: writes copies of files, with their undelivered writes.
//!
//! The node supplies each path. For a restricted node, a copy therefore starts from the original only if a grant that
//! home has recorded covers it. If a grant covers the copy too, the latest such one decides, since the node could
//! otherwise read through the copy what it may no longer read itself.
//!
//! Home records only a node's latest grants (`GRANTS_MAX` in `afield_undelivered`). A destination that contains one
//! of the user's symbolic links is refused, because the node may have made it.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_abi::repositories::is_marker;
use afield_confine::no_follow;
use afield_confine::paths::{protection, resolve};
use afield_text::printable;
use afield_undelivered::copy::{Caveat, complete};
use afield_undelivered::store::{Saved, Store};
use afield_view::{Access, Guard, Rules};
use rustix::fs::{AtFlags, unlinkat};

use crate::config::{Settings, absolute};

/// Leaves room for a number within `NAME_MAX`.
const NAME_BYTES_MAX: usize = 240;

/// Alternative grants, each with sets of rules that all apply.
type Grants = Vec<Vec<Rules>>;

fn allows(grant: &[Rules], path: &Path) -> bool {
    grant.iter().all(|rules| rules.access(path) >= Access::Read)
}

/// Returns the grants for a copy in `folder`, if the node is restricted now or was at the fetch.
fn grants(saved: &Saved, folder: &Path, settings: &Settings) -> io::Result<Option<Grants>> {
    // The node may have been removed since.
    let current = settings
        .nodes_named(&saved.node)
        .iter()
        .flatten()
        .find_map(|node| settings.grant(&node.place));
    if current.is_none() && !saved.is_restricted {
        return Ok(None);
    }

    let mut all: Grants = Store::new(&settings.store()).grants(&saved.node)?;
    if let Some(latest) = all.iter().find(|grant| allows(grant, folder)) {
        all = vec![latest.clone()];
    }
    let hidden = protection(&[], &current.unwrap_or_default().hide);
    all.iter_mut().for_each(|grant| grant.push(hidden.clone()));
    Ok(Some(all))
}

fn open_original(path: &Path, node: &str, grants: Option<&Grants>) -> io::Result<File> {
    match (grants, path.parent().zip(path.file_name())) {
        (None, Some((above, name))) if path.is_absolute() => no_follow::open(&resolve(above).path.join(name)),
        (Some(all), _) if !all.iter().any(|grant| allows(grant, path)) => Err(io::Error::other(format!(
            "it is outside the grant of restricted node {node}; if it is in a job's working tree, run \
             `afield run --on {node} true` and this command there"
        ))),
        _ => no_follow::open(path),
    }
}

/// The node chooses the name, so it must not be one that tools read unasked.
fn name_of(saved: &Saved) -> String {
    let name = saved.path().and_then(Path::file_name);
    let mut name = printable(&name.map_or(saved.kind().into(), OsStr::to_string_lossy));
    while name.len() > NAME_BYTES_MAX {
        name.pop();
    }
    if name.starts_with('.') || is_marker(name.as_bytes()) {
        name.insert(0, '_');
    }
    name
}

/// Writes a copy below `directory`. Returns its path, and why it may differ from what the job has written.
pub fn write(saved: &Saved, directory: &Path, settings: &Settings) -> io::Result<(PathBuf, Option<Caveat>)> {
    let (resolved, job) = (
        resolve(&absolute(directory)),
        saved.description.job.pid.to_string(),
    );
    let folder = resolved.path.join(&job);
    let grants = grants(saved, &folder, settings)?;

    // A node's links belong to the user. It may also have removed one by now.
    let user = rustix::process::geteuid().as_raw();
    let is_foreign = |link: &Path| {
        link.symlink_metadata()
            .is_ok_and(|it| it.is_symlink() && it.uid() != user)
    };
    if let Some(link) = resolved
        .links
        .iter()
        .find(|link| grants.is_some() && !is_foreign(link))
    {
        return Err(io::Error::other(format!(
            "{link:?} is a symbolic link, which restricted node {} may have made: give --to a path without links",
            saved.node
        )));
    }

    let folder = no_follow::make_directory(&folder, 0o777, &Guard::default())?;
    let (mut name, mut count) = (name_of(saved), 1);
    let file = loop {
        match no_follow::create(&folder, name.as_ref()) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => count += 1,
            result => break result?,
        }
        name = format!("{count}-{}", name_of(saved));
    };

    let caveat = complete(saved, &file, |path| {
        open_original(path, &saved.node, grants.as_ref())
    });
    if caveat.is_err() {
        unlinkat(&folder, &name, AtFlags::empty())?;
    }
    Ok((directory.join(job).join(name), caveat?))
}
