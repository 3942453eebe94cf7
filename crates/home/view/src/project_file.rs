//! Tells which project names a volume in its `afield.toml`.
//!
//! The answer only keeps volumes from being deleted, so the file need not be approved or have valid keys.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use afield_linux::xdg::Base;
use rustix::fs::{Mode, OFlags};
use toml::de::{DeTable, DeValue};

/// The name of a project's file.
pub const NAME: &str = "afield.toml";

/// Returns whether the file in `root` names the volume at `target`. Fails if that is unknown.
pub(crate) fn names(root: &Path, target: &Path) -> io::Result<bool> {
    let path = root.join(NAME);
    match fs::symlink_metadata(&path) {
        Err(error) if crate::volumes::is_missing(&error) => return Ok(false),
        found => found?,
    };

    // It may be a FIFO.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let bytes = afield_text::file::read(File::from(rustix::fs::open(&path, flags, Mode::empty())?))?;
    let text = afield_text::file::decode(&bytes);
    let (table, errors) = DeTable::parse_recoverable(&text);
    // The file may say `True`.
    if let Some(error) = errors
        .into_iter()
        .find(|it| !it.message().starts_with("invalid boolean"))
    {
        return Err(io::Error::other(error));
    }

    let is_target = |entry: &DeValue<'_>| entry.as_str().is_some_and(|entry| root.join(entry) == target);
    Ok(table.get_ref().values().any(|value| match value.get_ref() {
        DeValue::Array(entries) => entries.iter().any(|entry| is_target(entry.get_ref())),
        single => is_target(single),
    }))
}

/// Returns whether `target` is in `~/.cache`, where a project in any place may have a volume.
pub(crate) fn is_in_caches(target: &Path) -> bool {
    std::env::home_dir().is_some_and(|home| {
        let caches = Base::Cache.below(&home.canonicalize().unwrap_or(home));
        // The directory to which a link leads may have been removed.
        let linked = caches.read_link().map(|link| caches.with_file_name(link));
        [caches.canonicalize(), linked, Ok(caches)]
            .iter()
            .flatten()
            .any(|caches| target.starts_with(caches))
    })
}
