//! Judges the changes that guests make through the file service. A change that fails does not count.

use std::ffi::CStr;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use afield_file_service::chain::{
    Attribute, Entry, Extent, File, Handle, Intent, Layer, NewFile, Next, Result,
};
use afield_linux::Pid;
use afield_programs::files::{is_build_product, is_temporary, is_used_early};
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;

use super::tracker::List;
use super::{Kind, Output, Tracker};
use crate::files::{Status, is_setting};
use crate::written::{Observer, observe};

impl Observer for Tracker {
    fn before_change<'a>(self: &'a Arc<Self>, file: BorrowedFd<'a>, _: Extent) -> impl Send + 'a {
        self.changing(file)
    }

    fn before_close(&self, file: BorrowedFd<'_>) {
        self.update(|list| list.close(Status::of(file)?.identity));
    }
}

impl List<'_> {
    /// Returns whether a build step's file at `entry` is temporary by its name or its directory.
    fn is_temporary(&self, entry: &Entry<'_>, is_directory: bool) -> io::Result<bool> {
        let parent = self.get(Status::of(&*entry.directory)?.identity);
        Ok(parent.is_some_and(|parent| parent.kind == Kind::Temporary)
            || is_temporary(entry.name.to_bytes(), is_directory))
    }

    /// Records the removal of a file's name `path`.
    fn removed(&mut self, path: &Path, status: Status) -> io::Result<()> {
        match self.get(status.identity) {
            Some(output) if output.path() == path => self.forget(status.identity),
            _ if !self.journal.is_build_step() => self.rule_out("removed", path),
            Some(_) => Ok(()),
            None if is_build_product(path, status.kind().is_file() && status.mode & 0o100 != 0) => Ok(()),
            None => self.insert(output(path, Kind::Removed, status, 0)),
        }
    }
}

fn output(path: &Path, kind: Kind, status: Status, writers: u32) -> Output {
    Output {
        path: path.into(),
        kind,
        status,
        writers,
    }
}

/// The layer that feeds [`Tracker`]s, below all layers that change requests. `F` maps a guest's pid to its tracker.
pub struct TrackingLayer<F>(pub F);

impl<F> fmt::Debug for TrackingLayer<F> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("TrackingLayer")
    }
}

impl<F: Fn(Pid) -> Option<Arc<Tracker>>> TrackingLayer<F> {
    fn tracker(&self, next: Next<'_>) -> Option<Arc<Tracker>> {
        self.0(next.pid()).filter(|tracker| tracker.is_active())
    }

    /// Also returns the path of `entry`. One that exceeds `PATH_MAX` rules a rerun out, but must not fail the change.
    fn tracker_at(&self, next: Next<'_>, entry: &Entry<'_>) -> Option<(Arc<Tracker>, PathBuf)> {
        let tracker = self.tracker(next)?;
        let path = tracker.update(|_| Ok(next.entry_path(entry)?))?;
        Some((tracker, path))
    }

    /// Runs a change to the size or attributes of `file`.
    fn modify(&self, next: Next<'_>, file: &File, change: impl FnOnce() -> Result<()>) -> Result<()> {
        let Some(tracker) = self.tracker(next) else {
            return change();
        };

        let changing = tracker.changing(file);
        change()?;
        if !changing.is_own {
            tracker.update(|list| list.rule_out("modified", &next.path(file)?));
        }
        Ok(())
    }
}

impl<F: Fn(Pid) -> Option<Arc<Tracker>> + Send + Sync> Layer for TrackingLayer<F> {
    fn open(&self, next: Next<'_>, file: &File, flags: OFlags) -> Result<Box<dyn Handle>> {
        let tracker = (Intent::of_open(flags) == Intent::Change).then(|| self.tracker(next));
        let Some(tracker) = tracker.flatten() else {
            return next.open(file, flags);
        };

        let changing = tracker.changing(file);
        let handle = next.open(file, flags)?;
        tracker.update(|list| {
            let (path, status) = (next.path(file)?, Status::of(file)?);
            if changing.is_own {
                list.reopen(status.identity)
            } else if flags.contains(OFlags::APPEND) {
                list.rule_out("appended to", &path)
            } else if status.size > 0 || is_setting(&path) {
                list.rule_out("modified", &path)
            } else if list.journal.is_build_step() {
                list.insert(output(&path, Kind::InPlace, status, 1))
            } else {
                list.rule_out("overwritten", &path)
            }
        });

        drop(changing);
        Ok(observe(handle, tracker))
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let Some(tracker) = self.tracker(next) else {
            return next.create(entry, flags, mode);
        };

        let unfinished = tracker.begin();
        let (file, handle) = next.create(entry, flags, mode)?;
        tracker.update(|list| {
            let path = next.entry_path(entry)?;
            // A build step's file stays, so its second run would append once more.
            if flags.contains(OFlags::APPEND) && list.journal.is_build_step() {
                return list.rule_out("appended to", &path);
            }

            let kind = match list.is_temporary(entry, false)? {
                true => Kind::Temporary,
                false => Kind::InPlace,
            };
            list.insert(output(&path, kind, Status::of(&file)?, 1))
        });

        drop(unfinished);
        Ok((file, observe(handle, tracker)))
    }

    fn make(&self, next: Next<'_>, entry: &Entry<'_>, new: NewFile<'_>) -> Result<()> {
        let Some(tracker) = self.tracker(next) else {
            return next.make(entry, new);
        };

        let _unfinished = tracker.begin();
        next.make(entry, new)?;
        tracker.update(|list| {
            let path = next.entry_path(entry)?;
            if !list.journal.is_build_step() || matches!(new, NewFile::Special(..)) {
                return list.rule_out("created", &path);
            }

            let kind = match list.is_temporary(entry, matches!(new, NewFile::Directory(_)))? {
                true => Kind::Temporary,
                false => Kind::Published,
            };
            list.insert(output(&path, kind, Status::new(next.stat_entry(entry)?), 0))
        });
        Ok(())
    }

    fn link(&self, next: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        // A build step links only complete files, such as those of rustc's incremental cache.
        let tracker = self.tracker(next);
        let Some(tracker) = tracker.filter(|tracker| !tracker.journal().is_build_step()) else {
            return next.link(file, entry);
        };

        let _unfinished = tracker.begin();
        next.link(file, entry)?;
        tracker.update(|list| list.rule_out("created", &next.entry_path(entry)?));
        Ok(())
    }

    fn remove(&self, next: Next<'_>, entry: &Entry<'_>, flags: AtFlags) -> Result<()> {
        let Some((tracker, path)) = self.tracker_at(next, entry) else {
            return next.remove(entry, flags);
        };
        let status = Status::new(next.stat_entry(entry)?);

        // rustc unlinks the lost run's file just before it renames the new one, which readers could notice.
        let is_needed =
            |list: &mut List<'_>| Ok(list.has_crate_metadata() && list.get(status.identity).is_none());
        if tracker.journal().reruns() > 0 && is_used_early(&path) && tracker.update(is_needed) == Some(true) {
            return Err(Errno::BUSY);
        }

        // The list stays locked, because the inode number may be reused at once.
        let (_unfinished, mut result) = (tracker.begin(), None);
        tracker.update(|list| match result.insert(next.remove(entry, flags)) {
            Ok(()) => list.removed(&path, status),
            Err(_) => Ok(()),
        });
        result.unwrap_or_else(|| next.remove(entry, flags))
    }

    fn rename(&self, next: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        let Some((tracker, old)) = self.tracker_at(next, from) else {
            return next.rename(from, to, flags);
        };
        let status = Status::new(next.stat_entry(from)?);
        // The reference keeps the inode number from being reused.
        let replaced = match next.lookup(to) {
            Err(Errno::NOENT) => None,
            found => Some(found?),
        };

        let _unfinished = tracker.begin();
        next.rename(from, to, flags)?;
        tracker.update(|list| {
            let is_own = list
                .get(status.identity)
                .is_some_and(|output| output.path() == old);
            if !is_own || !list.journal.is_build_step() || flags.contains(RenameFlags::EXCHANGE) {
                return list.rule_out("renamed", &old);
            }

            if let Some(other) = replaced.as_ref().map(Status::of).transpose()?
                && other.identity != status.identity
            {
                list.forget(other.identity)?;
            }
            let kind = match list.is_temporary(to, status.kind().is_dir())? {
                true => Kind::Temporary,
                false => Kind::Published,
            };
            list.rename(&old, &next.entry_path(to)?, kind)
        });
        Ok(())
    }

    fn set_attribute(&self, next: Next<'_>, file: &File, attribute: Attribute<'_>) -> Result<()> {
        self.modify(next, file, || next.set_attribute(file, attribute))
    }

    fn set_xattr(
        &self,
        next: Next<'_>,
        file: &File,
        name: &CStr,
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        self.modify(next, file, || next.set_xattr(file, name, value, flags))
    }

    fn remove_xattr(&self, next: Next<'_>, file: &File, name: &CStr) -> Result<()> {
        self.modify(next, file, || next.remove_xattr(file, name))
    }
}
