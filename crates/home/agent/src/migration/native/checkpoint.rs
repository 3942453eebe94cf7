//! Checkpoints processes that run at home. Unlike a migration, this needs neither a node nor deputies.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use afield_image::{Pages, Tracking};
use afield_link::migration::{CHUNK_BYTES_MAX, Refusal};
use afield_link::sharing::ALIAS_PREFIX;
use afield_link::wire::Inherited;
use afield_linux::Pid;

use super::describe::Captured;
use super::process::{Process, refuse_foreign};
use super::read_error;
use super::sharing::SharedObjects;
use crate::migration::checkpoint::{Resolver, duplicate};
use crate::migration::driver::{Sink, Snapshot};
use crate::migration::group::check_address_space;
use crate::migration::removed::{as_path, open_path};
use crate::migration::{Migrator, MoveError};

/// A table that gives temporary names to open files during a checkpoint. A process image refers to files by
/// path, but some files, such as unlinked libraries, have no path. The image uses the temporary name instead.
#[derive(Default)]
struct Pinned(RefCell<Vec<(Vec<u8>, OwnedFd)>>);

impl Pinned {
    fn add(&self, file: OwnedFd) -> Vec<u8> {
        let mut files = self.0.borrow_mut();
        let name = format!("/{ALIAS_PREFIX}{}", files.len()).into_bytes();
        files.push((name.clone(), file));
        name
    }

    fn open(&self, path: &[u8]) -> Result<OwnedFd, MoveError> {
        match self.0.borrow().iter().find(|(name, _)| name == path) {
            Some((_, file)) => duplicate(Some(file)),
            None => open_path(as_path(path)).ok_or_else(|| MoveError::Unopenable(as_path(path).to_owned())),
        }
    }
}

/// The shared memory and shared file mappings of processes being checkpointed at home. The processes are
/// stopped.
pub(in crate::migration) struct NativeGroup(SharedObjects, Pinned);

impl NativeGroup {
    pub fn new(migrator: &Migrator, order: Vec<Pid>) -> Result<Self, Refusal> {
        let (survey, pinned) = (super::survey(migrator, &order, false)?, Pinned::default());
        let shared = SharedObjects::new(migrator, survey, order, |file| Ok(pinned.add(file)))?;
        Ok(Self(shared, pinned))
    }
}

/// A process at home that is being checkpointed. Dropping this value resumes the process.
pub(in crate::migration) struct Native {
    pid: Pid,
    stopped: Option<Process>,
    tracking: Option<Tracking>,
    pages: Option<Pages>,
}

impl Native {
    pub fn new(migrator: &Migrator, pid: Pid) -> Result<Self, Refusal> {
        if let Some(job) = migrator.frozen.job_of(pid) {
            return Err(format!("it is frozen at home (see `afield thaw {job}`)").into());
        }
        refuse_foreign(pid, migrator.supervisors.above(pid).is_some())?;
        Ok(Self {
            pid,
            stopped: None,
            tracking: None,
            pages: None,
        })
    }

    /// Starts a pre-copy round for a checkpoint, and returns how long the process was paused. The next `read`
    /// supplies all pages in the first round, and only dirty pages in later ones.
    ///
    /// A later round starts only if the amount of dirty memory is within `dirty_bytes`. Otherwise this
    /// returns `None`.
    pub fn round(&mut self, dirty_bytes: RangeInclusive<u64>) -> Result<Option<Duration>, Refusal> {
        if let Some(tracking) = &self.tracking
            && !dirty_bytes.contains(&tracking.dirty_bytes()?)
        {
            return Ok(None);
        }

        let (process, begun) = (Process::stop(self.pid)?, Instant::now());
        process.held.record_waits();
        self.pages = Some(match &mut self.tracking {
            Some(tracking) => tracking.next_round()?,
            None => self
                .tracking
                .insert(Tracking::begin_uncaptured(&process.held).map_err(MoveError::from)?)
                .round()?,
        });
        Ok(Some(begun.elapsed()))
    }

    pub fn stop(&mut self) -> Result<(), Refusal> {
        let process = Process::stop(self.pid)?;
        process.held.threads.first().ok_or(MoveError::Ended)?;
        check_address_space(self.pid)?;
        self.stopped = Some(process);
        Ok(())
    }

    /// Captures the state of a stopped process at home for a checkpoint. Also returns a callback that
    /// supplies duplicates of the process's descriptors.
    pub fn describe<'a>(
        &mut self,
        NativeGroup(shared, pinned): &'a NativeGroup,
    ) -> Result<(Snapshot, Resolver<'a>), Refusal> {
        let (pid, process) = (self.pid, self.stopped.as_ref().ok_or(MoveError::NOT_STOPPED)?);
        let mut captured = Captured::of(
            process,
            shared,
            None,
            |_| Ok(Vec::new()),
            |file| Ok(pinned.add(file)),
        )?;

        let pages = match self.tracking.take() {
            Some(tracking) => tracking.finish(&mut captured.image),
            None => Pages::new(pid, &captured.image),
        };
        shared.assign_pages(
            pid,
            &captured.image,
            self.pages.insert(pages.map_err(read_error)?),
        )?;
        let guest = captured.describe(0)?;

        let Captured {
            image,
            open,
            inventory,
            ..
        } = captured;
        let resolve = move |object: &Inherited| match object {
            Inherited::File { path, .. } => pinned.open(path),
            _ => {
                let mut copies = inventory.descriptors().iter().zip(&open.copies);
                duplicate(
                    copies
                        .find(|(listed, _)| listed.object == *object)
                        .map(|(_, (_, copy))| copy),
                )
            }
        };
        Ok((Snapshot { guest, image }, Box::new(resolve)))
    }

    /// Passes the process's memory to `sink` in chunks. While the process runs, `sink` gets the pages of the
    /// current pre-copy round. Once the process is stopped and captured, `sink` gets all remaining pages.
    pub fn read(&mut self, sink: &mut Sink<'_>) -> Result<(), MoveError> {
        let (pages, mut chunk) = (self.pages.as_mut().ok_or(MoveError::NOT_STOPPED)?, Vec::new());
        while pages.next(CHUNK_BYTES_MAX, &mut chunk).map_err(read_error)? {
            sink(&mut chunk)?;
        }
        Ok(())
    }

    /// Lets the process run again. Dirty-page tracking is slow to turn off, so that is left to the
    /// destructor.
    pub fn resume(&mut self) {
        self.stopped = None;
    }
}
