//! Logs the changes that guests make through the file service.

use std::ffi::{CStr, OsString};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::{fmt, io};

use afield_file_service::chain::{
    Attribute, Entry, Extent, File, Handle, Intent, Layer, NewFile, Next, Result,
};
use afield_linux::Pid;
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;

use super::log::Record;
use super::record::{State, Writer};
use super::{ChangeRecorder, Status};
use crate::written::{Observer, observe};

impl Writer {
    /// Logs the file at `entry`, whose name is about to change, and returns the path.
    fn observe_entry(
        &mut self,
        next: Next<'_>,
        entry: &Entry<'_>,
        file: &File,
        is_removed: bool,
    ) -> io::Result<OsString> {
        let (path, status) = (next.entry_path(entry)?.into_os_string(), Status::of(file)?);
        self.observe(status, false)?;
        self.append(&Record::Named(path.clone(), status.identity), &[])?;
        if is_removed {
            self.preserve(file.as_fd(), &status)?;
        }
        Ok(path)
    }
}

impl ChangeRecorder {
    /// Logs the record that `describe` returns, runs `change`, and withdraws the record if that fails.
    fn announce<T>(
        &self,
        state: &mut State,
        describe: impl FnOnce(&mut Writer) -> io::Result<Record>,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let length = self.write(state, |writer| {
            let (record, length) = (describe(writer)?, writer.log.length());
            writer.append(&record, &[]).map(|_| length)
        });
        let result = change();
        self.write(state, |writer| match (&result, length) {
            (Err(_), Some(length)) => writer.log.set_length(length),
            _ => writer.append(&Record::Done, &[]).map(drop),
        });
        result
    }

    /// Runs `create`, which adds `entry` for a new file or for the existing file `linked`.
    fn add<T>(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        linked: Option<&File>,
        create: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let mut state = self.lock();
        // If the agent died before withdrawing the record, the existing file would be removed.
        match next.stat_entry(entry) {
            Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno),
            Ok(_) => return Err(Errno::EXIST),
        }

        let path = next.entry_path(entry);
        let describe = |writer: &mut Writer| {
            if let Some(file) = linked {
                let status = Status::of(file)?;
                writer.observe(status, status.links == 0)?;
                writer.name(file.as_fd(), &status)?;
            }
            Ok(Record::Creating(path.clone()?.into()))
        };
        let created = self.announce(&mut state, describe, create)?;

        self.write(&mut state, |writer| {
            let (path, status) = (path?, Status::new(next.stat_entry(entry)?));
            writer.observe(status, linked.is_none())?;
            writer.append(&Record::Created(path.into(), status.identity), &[])
        });
        Ok(created)
    }
}

impl Observer for ChangeRecorder {
    fn before_change<'a>(self: &'a Arc<Self>, file: BorrowedFd<'a>, extent: Extent) -> impl Send + 'a {
        self.changing(file, extent)
    }
}

/// The layer that logs guests' changes, below all other layers. `F` maps a guest's pid to its recorder.
pub struct RecordingLayer<F>(pub F);

impl<F> fmt::Debug for RecordingLayer<F> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("RecordingLayer")
    }
}

impl<F: Fn(Pid) -> Option<Arc<ChangeRecorder>>> RecordingLayer<F> {
    fn recorder(&self, next: Next<'_>) -> Option<Arc<ChangeRecorder>> {
        self.0(next.pid())
    }

    /// Runs a change of extended attributes. Only its effect on the mode is certain to be undone.
    fn change_lastingly(
        &self,
        next: Next<'_>,
        file: &File,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let _change = self
            .recorder(next)
            .map(|recorder| recorder.changing(file, Extent::Attributes));
        change()
    }
}

impl<F: Fn(Pid) -> Option<Arc<ChangeRecorder>> + Send + Sync> Layer for RecordingLayer<F> {
    fn open(&self, next: Next<'_>, file: &File, flags: OFlags) -> Result<Box<dyn Handle>> {
        let recorder = (Intent::of_open(flags) == Intent::Change).then(|| self.recorder(next));
        let Some(recorder) = recorder.flatten() else {
            return next.open(file, flags);
        };

        let is_cut = flags.contains(OFlags::TRUNC) && next.access(file, rustix::fs::Access::WRITE_OK).is_ok();
        let _change = is_cut.then(|| recorder.changing(file, Extent::From(0)));
        Ok(observe(next.open(file, flags)?, recorder))
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let Some(recorder) = self.recorder(next) else {
            return next.create(entry, flags, mode);
        };
        let (file, handle) = recorder.add(next, entry, None, || next.create(entry, flags, mode))?;
        Ok((file, observe(handle, recorder)))
    }

    fn create_unnamed(
        &self,
        next: Next<'_>,
        directory: &File,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let (file, mut handle) = next.create_unnamed(directory, flags, mode)?;
        if let Some(recorder) = self.recorder(next) {
            handle = observe(handle, recorder);
        }
        Ok((file, handle))
    }

    fn make(&self, next: Next<'_>, entry: &Entry<'_>, new: NewFile<'_>) -> Result<()> {
        match self.recorder(next) {
            Some(recorder) => recorder.add(next, entry, None, || next.make(entry, new)),
            None => next.make(entry, new),
        }
    }

    fn link(&self, next: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        match self.recorder(next) {
            Some(recorder) => recorder.add(next, entry, Some(file), || next.link(file, entry)),
            None => next.link(file, entry),
        }
    }

    fn remove(&self, next: Next<'_>, entry: &Entry<'_>, flags: AtFlags) -> Result<()> {
        let Some(recorder) = self.recorder(next) else {
            return next.remove(entry, flags);
        };
        let mut state = recorder.lock();
        let file = next.lookup(entry)?;

        let describe = |writer: &mut Writer| {
            writer
                .observe_entry(next, entry, &file, true)
                .map(Record::Removed)
        };
        recorder.announce(&mut state, describe, || next.remove(entry, flags))?;
        recorder.write(&mut state, |writer| writer.forget_unlinked(file.as_fd()));
        Ok(())
    }

    fn rename(&self, next: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        let rename = || next.rename(from, to, flags);
        let Some(recorder) = self.recorder(next) else {
            return rename();
        };

        let mut state = recorder.lock();
        let file = next.lookup(from)?;
        let identity = |file| next.stat(file).map(|stat| Status::new(stat).identity);
        let replaced = match next.lookup(to) {
            Err(Errno::NOENT) => None,
            found => Some(found?),
        };
        // Renaming a file to one of its own names does nothing.
        if replaced
            .as_ref()
            .is_some_and(|other| identity(other) == identity(&file))
        {
            return rename();
        }

        let describe = |writer: &mut Writer| {
            let is_exchange = flags.contains(RenameFlags::EXCHANGE);
            let to = match &replaced {
                Some(other) => writer.observe_entry(next, to, other, flags.is_empty())?,
                None => next.entry_path(to)?.into(),
            };
            let from = writer.observe_entry(next, from, &file, false)?;
            Ok(Record::Renamed {
                from,
                to,
                is_exchange,
            })
        };

        recorder.announce(&mut state, describe, rename)?;
        if let Some(other) = &replaced {
            recorder.write(&mut state, |writer| writer.forget_unlinked(other.as_fd()));
        }
        Ok(())
    }

    fn set_attribute(&self, next: Next<'_>, file: &File, attribute: Attribute<'_>) -> Result<()> {
        let extent = match attribute {
            Attribute::Size(size) => Extent::From(size),
            Attribute::Owner(..) | Attribute::Mode(_) | Attribute::Times(_) => Extent::Attributes,
        };
        let _change = self
            .recorder(next)
            .map(|recorder| recorder.changing(file, extent));
        next.set_attribute(file, attribute)
    }

    fn set_xattr(
        &self,
        next: Next<'_>,
        file: &File,
        name: &CStr,
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        self.change_lastingly(next, file, || next.set_xattr(file, name, value, flags))
    }

    fn remove_xattr(&self, next: Next<'_>, file: &File, name: &CStr) -> Result<()> {
        self.change_lastingly(next, file, || next.remove_xattr(file, name))
    }
}
