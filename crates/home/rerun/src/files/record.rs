//! Writes an undo log. A failure never fails the guest's operation, but marks the log as unusable.

use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use afield_file_service::chain::Extent;
use afield_sync::{Mutex, MutexGuard, rank};
use rustix::fs::{FileType, OFlags};
use rustix::time::{ClockId, clock_gettime};

use super::location::{link, proc_path, read_xattrs, reopen};
use super::log::{Latest, Record, slot};
use super::{ChangeLog, Coverage, FileIdentity, Status, is_setting};

/// The limits of a log. At a quarter of either, it asks for an early checkpoint.
const DISK_BYTES_MAX: u64 = 4 << 30;
const ENTRIES_MAX: u64 = 4 << 20;

/// Former contents are saved in blocks of this size, each at most once.
const BLOCK_BYTES: u64 = 4096;

/// The most data in one entry. A larger file that is removed is retained by a hard link if possible. Smaller
/// ones are copied, because the job could notice the link in `st_nlink`.
const COPY_BYTES_MAX: u64 = 1 << 20;

/// Logs the changes of all of a job's processes, on any node.
#[derive(Debug, Default)]
pub struct ChangeRecorder {
    /// Locked during each change to names, so that those are logged in order.
    state: Mutex<State, rank::ChangeRecord>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub writer: Option<Writer>,
    /// The number of logs begun.
    interval: u64,
    is_broken: bool,
}

/// A log, and what it holds so far.
#[derive(Debug)]
pub(super) struct Writer {
    pub log: ChangeLog,
    files: HashMap<FileIdentity, Tracked>,
    entries: u64,
    retained_bytes: u64,
}

#[derive(Debug)]
struct Tracked {
    latest: Latest,
    /// The position of `latest` in the log.
    position: u64,
    is_new: bool,
    is_retained: bool,
    former_size: u64,
    saved_blocks: HashSet<u64>,
    /// The number of unfinished changes, and the bytes that they write.
    pending: (u32, u64),
    /// The size that the unfinished changes can give the file. More is another process's doing.
    size_max: u64,
}

impl Writer {
    fn new(log: ChangeLog) -> Self {
        Self {
            log,
            files: HashMap::new(),
            entries: 0,
            retained_bytes: 0,
        }
    }

    fn is_new(&self, file: &Status) -> bool {
        file.links == 0 || self.files.get(&file.identity).is_some_and(|file| file.is_new)
    }

    fn is_modified(&self, file: &Status) -> bool {
        self.files
            .get(&file.identity)
            .is_some_and(|file| file.latest.is_modified)
    }

    fn check_space(&self, bytes: u64) -> io::Result<()> {
        if self.log.length().saturating_add(bytes) > DISK_BYTES_MAX {
            return Err(io::Error::other(format!(
                "it has replaced more than {} MiB",
                DISK_BYTES_MAX >> 20
            )));
        }

        match self.entries < ENTRIES_MAX {
            true => Ok(()),
            false => Err(io::Error::other("it has made too many changes")),
        }
    }

    pub fn append(&mut self, record: &Record, data: &[u8]) -> io::Result<u64> {
        self.check_space(data.len() as u64)?;
        self.entries += 1;
        self.log.append(record, data)
    }

    fn tracked(&mut self, file: &Status) -> io::Result<&mut Tracked> {
        Ok(self
            .files
            .get_mut(&file.identity)
            .ok_or(io::ErrorKind::NotFound)?)
    }

    fn update(&mut self, file: &Status, change: impl FnOnce(&mut Tracked)) -> io::Result<()> {
        // The file may have been removed during a write.
        self.files.get_mut(&file.identity).map_or(Ok(()), |tracked| {
            change(tracked);
            self.log.rewrite(tracked.position, &tracked.latest)
        })
    }

    /// Logs a file's state before its first change. Before later ones, notes whether it is still as the job
    /// left it.
    pub fn observe(&mut self, status: Status, is_new: bool) -> io::Result<()> {
        if let Some(known) = self.files.get(&status.identity).filter(|_| !is_new) {
            return match known.pending.0 > 0 || known.latest.status.is_same_version(&status) {
                true => Ok(()),
                false => self.update(&status, |known| known.latest.is_shared = true),
            };
        }

        let latest = Latest {
            status,
            ..Latest::default()
        };
        let tracked = Tracked {
            latest,
            position: self.append(&Record::File { status, is_new }, &slot(&latest)?)?,
            is_new,
            is_retained: false,
            former_size: if is_new || !status.kind().is_file() {
                0
            } else {
                status.size
            },
            saved_blocks: HashSet::new(),
            pending: (0, 0),
            size_max: 0,
        };
        self.files.insert(status.identity, tracked);
        Ok(())
    }

    /// Logs the name by which `file` was opened, or else the link by which a checkpoint would reopen it.
    pub fn name(&mut self, file: BorrowedFd<'_>, status: &Status) -> io::Result<()> {
        let path = std::fs::read_link(proc_path(file))?;
        // A restore gives unlinked files such names for a moment.
        let is_temporary = path
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b".afield-"));
        let name = match Status::at(&path)? {
            _ if is_temporary => None,
            Some(found) if found.identity == status.identity => Some(path),
            _ => status.link_beside(&path),
        };

        if let Some(name) = name {
            self.append(&Record::Named(name.into(), status.identity), &[])?;
        }
        Ok(())
    }

    /// Logs those former contents in `range` that are not in the log yet.
    fn save(&mut self, file: BorrowedFd<'_>, status: &Status, range: Range<u64>) -> io::Result<()> {
        let tracked = self.tracked(status)?;
        let size = tracked.former_size.min(status.size);
        let (end, saved_bytes) = (
            range.end.min(size),
            tracked.saved_blocks.len() as u64 * BLOCK_BYTES,
        );
        if range.start >= end {
            return Ok(());
        }
        let bytes = (end - range.start).saturating_sub(saved_bytes);
        self.check_space(bytes)?;

        let saved = &mut self.tracked(status)?.saved_blocks;
        let blocks = range.start / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
        let blocks: Vec<u64> = blocks.filter(|block| saved.insert(*block)).collect();
        let runs = blocks.chunk_by(|block, next| block + 1 == *next);
        for run in runs.flat_map(|run| run.chunks((COPY_BYTES_MAX / BLOCK_BYTES) as usize)) {
            let offset = run[0] * BLOCK_BYTES;
            let mut data = vec![0; (run.len() as u64 * BLOCK_BYTES).min(size - offset) as usize];
            reopen(file, OFlags::RDONLY)?.read_exact_at(&mut data, offset)?;
            self.append(&Record::Data(status.identity, offset), &data)?;
        }
        Ok(())
    }

    /// Logs what it takes to bring back a file that is about to lose a name.
    pub fn preserve(&mut self, file: BorrowedFd<'_>, status: &Status) -> io::Result<()> {
        if self.is_new(status) || self.tracked(status)?.is_retained {
            return Ok(());
        }

        let xattrs = read_xattrs(file)?;
        let needs_inode = !xattrs.is_empty()
            || status.size > COPY_BYTES_MAX
            || status.links > 1
            || !status.kind().is_file();
        if needs_inode
            && !status.kind().is_dir()
            && link(file, &self.log.directory.join(self.entries.to_string())).is_ok()
        {
            self.tracked(status)?.is_retained = true;
            self.retained_bytes = self.retained_bytes.saturating_add(status.size);
            return self
                .append(&Record::Retained(status.identity, self.entries), &[])
                .map(drop);
        }

        for (name, value) in xattrs {
            self.append(&Record::Xattr(status.identity, name, value), &[])?;
        }
        match status.kind() {
            FileType::Directory => Ok(()),
            FileType::RegularFile => self.save(file, status, 0..u64::MAX),
            FileType::Symlink => {
                let target = rustix::fs::readlinkat(file, c"", Vec::new())?;
                self.append(&Record::Data(status.identity, 0), target.as_bytes())
                    .map(drop)
            }
            FileType::Fifo | FileType::Socket => Ok(()),
            _ => Err(io::Error::other("it has removed a special file")),
        }
    }

    /// Forgets a file if it has lost its last name, because its inode number may be reused.
    pub fn forget_unlinked(&mut self, file: BorrowedFd<'_>) -> io::Result<()> {
        // NFS cannot report on a removed directory.
        match Status::of(file) {
            Ok(status) if status.links == 0 => _ = self.files.remove(&status.identity),
            Err(error) if error.kind() != io::ErrorKind::StaleNetworkFileHandle => return Err(error),
            _ => {}
        }
        Ok(())
    }

    /// Returns false if the change needs no undoing.
    fn begin_change(&mut self, file: BorrowedFd<'_>, extent: Extent) -> io::Result<bool> {
        let status = Status::of(file)?;
        let is_first = !self.files.contains_key(&status.identity);
        let is_stream = !status.kind().is_file() && !matches!(extent, Extent::Attributes);
        if status.links == 0 || is_stream || is_first && is_setting(&std::fs::read_link(proc_path(file))?) {
            return Ok(false);
        }

        self.observe(status, false)?;
        if !self.is_new(&status) && !self.is_modified(&status) {
            self.name(file, &status)?;
        }

        let tracked = self.tracked(&status)?;
        let (count, bytes) = tracked.pending;
        let size = if count == 0 { status.size } else { tracked.size_max };
        let (range, length, size_max) = match extent {
            Extent::At(offset, length) => {
                // Unfinished writes may yet advance a shared file position.
                let end = offset.saturating_add(length).saturating_add(bytes);
                (offset..end, length, size.max(end))
            }
            Extent::End(length) => (0..0, length, size.saturating_add(length)),
            Extent::From(offset) => (offset..u64::MAX, 0, u64::MAX),
            Extent::Attributes => (0..0, 0, size),
        };
        self.save(file, &status, range)?;

        self.update(&status, |tracked| {
            (tracked.pending, tracked.size_max) = ((count + 1, bytes.saturating_add(length)), size_max);
            if count == 0 {
                tracked.latest.status = status;
            }
            tracked.latest.changing_since = Some(clock_gettime(ClockId::Realtime).tv_sec);
        })?;
        Ok(true)
    }

    fn end_change(&mut self, file: BorrowedFd<'_>) -> io::Result<()> {
        let status = Status::of(file)?;
        self.update(&status, |tracked| {
            let latest = &mut tracked.latest;
            latest.has_new_rights |= (latest.status.mode, latest.status.owner) != (status.mode, status.owner);
            // A change that was denied must not be undone, since that would be denied too.
            latest.is_modified |= !tracked.saved_blocks.is_empty()
                || !latest.status.is_same_version(&status)
                || latest.has_new_rights;
            latest.is_shared |= status.kind().is_file() && status.size > tracked.size_max;
            latest.status = status;

            tracked.pending.0 = tracked.pending.0.saturating_sub(1);
            if tracked.pending.0 == 0 {
                (tracked.pending.1, latest.changing_since) = (0, None);
            }
        })
    }
}

impl ChangeRecorder {
    /// Continues in another log, or stops recording. The job must be stopped.
    pub fn switch_to(&self, log: Option<ChangeLog>) {
        let mut state = self.state.lock();
        *state = State {
            writer: log.map(Writer::new),
            interval: state.interval + 1,
            is_broken: false,
        };
    }

    /// Notes that a process of the job runs natively, where its changes are not logged.
    pub fn set_partial(&self) {
        self.write(&mut self.lock(), |writer| writer.log.degrade(Coverage::Partial));
    }

    /// Writes the log to disk.
    pub fn flush(&self) {
        self.write(&mut self.lock(), |writer| writer.log.flush());
    }

    /// Returns whether the log is unusable, or large enough for an early checkpoint.
    pub fn needs_checkpoint(&self) -> bool {
        let state = self.lock();
        let is_large = |writer: &Writer| {
            writer.log.length().saturating_add(writer.retained_bytes) > DISK_BYTES_MAX / 4
                || writer.entries > ENTRIES_MAX / 4
        };
        state.is_broken || state.writer.as_ref().is_some_and(is_large)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Runs `step` if there is a log. An error ends that log.
    pub(super) fn write<T>(
        &self,
        state: &mut State,
        step: impl FnOnce(&mut Writer) -> io::Result<T>,
    ) -> Option<T> {
        let error = match step(state.writer.as_mut()?) {
            Ok(value) => return Some(value),
            Err(error) => error,
        };

        let mut log = state.writer.take()?.log;
        state.is_broken = true;
        let marked = log.degrade(Coverage::Broken);
        tracing::warn!(?log.directory, ?marked, "its changes to files cannot be undone: {error}");
        None
    }

    /// Logs what a change to `file` will replace. Drop the result once the change is made.
    pub fn changing<F: AsFd>(self: &Arc<Self>, file: F, extent: Extent) -> Changing<F> {
        let mut state = self.lock();
        let is_logged = self.write(&mut state, |writer| writer.begin_change(file.as_fd(), extent));
        Changing {
            recorder: (is_logged == Some(true)).then(|| Arc::clone(self)),
            interval: state.interval,
            file,
        }
    }
}

/// An unfinished change to a file. Dropping it logs the resulting state.
#[derive(Debug)]
#[must_use]
pub struct Changing<F: AsFd> {
    recorder: Option<Arc<ChangeRecorder>>,
    interval: u64,
    file: F,
}

impl<F: AsFd> Changing<F> {
    /// Leaves the change unfinished in the log, because it may yet happen.
    pub(super) fn abandon(mut self) {
        self.recorder = None;
    }
}

impl<F: AsFd> Drop for Changing<F> {
    fn drop(&mut self) {
        if let Some(recorder) = &self.recorder
            && let mut state = recorder.lock()
            && state.interval == self.interval
        {
            recorder.write(&mut state, |writer| writer.end_change(self.file.as_fd()));
        }
    }
}
