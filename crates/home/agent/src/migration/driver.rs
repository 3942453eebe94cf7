//! The steps of a migration, for any [`Source`] and [`Target`].
//!
//! A process's memory is first copied in rounds while the process runs. The process is then stopped, and its
//! remaining state is restored at the target. The final step, the commit, is irreversible. After any earlier
//! failure, the process continues at the source.
//!
//! Processes that share memory migrate as a group, and are stopped before any memory is copied. All members
//! finish each step before the next step begins, because one member may need shared memory that is restored
//! with another. The first member's commit makes the whole group's migration irreversible.

use std::cell::{Cell, RefCell};
use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::state::process as rows;
use afield_home_sys::process;
use afield_home_sys::thread::lock;
use afield_image::{CpuMismatch, Image};
use afield_link::migration::{MovedGuest, Refusal};
use afield_linux::Pid;
use afield_linux::arch::cpu::Cpu;
use afield_proto::reports::{Moved, Progress};
use afield_sched::PrecopyRounds;
use tracing::debug;

use super::group::{self, blame};
use super::in_progress::{ActiveMigrations, MigrationGuard};
use super::node::Start;
use super::waiting::Check;
use super::{MoveError, RetryPolicy, Watcher};
use crate::process::deputies::DeputyEntry;
use crate::session::event_log;

/// Minimum interval between two reports of the bytes copied. Each wakes the process that has asked for the move.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// The state of a migrating process, as captured on the machine that it leaves.
pub(super) struct Snapshot {
    pub(super) guest: MovedGuest,
    /// The process's checkpoint image (threads, mappings and so on), decoded from `guest.image`.
    pub(super) image: Image,
}

/// A callback that receives each chunk of a migrating process's memory. It may take ownership of the buffer.
pub(super) type Sink<'a> = dyn FnMut(&mut Vec<u8>) -> Result<(), MoveError> + 'a;

/// The machine that migrating processes leave. The methods are listed in the order in which they are called.
pub(super) trait Source {
    fn name(&self) -> &str;
    /// Returns the pids that must migrate together: `seeds` and all processes that share memory with them.
    /// Only processes on the migration's source machine are included.
    ///
    /// The returned flag is `true` if any of them uses a named POSIX semaphore or shared memory object.
    fn sharers(&mut self, seeds: &[Pid]) -> Result<(Vec<Pid>, bool), Refusal>;
    /// Starts dirty-page tracking for the running process `pid`. Returns a snapshot of the process's state,
    /// and how long the process was paused to start the tracking.
    fn track(&mut self, pid: Pid) -> Result<(Snapshot, Duration), Refusal>;
    /// Starts another pre-copy pass over a migrating process's dirty pages. The next `read` supplies those
    /// pages. Returns how long the process was paused to start the pass.
    ///
    /// Returns `None` if no pass was started, as when the amount of dirty memory is outside the range
    /// `dirty_bytes`.
    fn next_round(
        &mut self,
        _pid: Pid,
        _dirty_bytes: RangeInclusive<u64>,
    ) -> Result<Option<Duration>, MoveError> {
        Ok(None)
    }
    /// Stops process `pid` for migration. Returns `true` if the process may have started sharing memory since
    /// the last call to `sharers`. In that case, the caller must call `sharers` again.
    fn stop(&mut self, pid: Pid) -> Result<bool, Failure>;
    /// Captures a process's state once all processes that migrate with it are stopped. `order` lists their
    /// pids in the order in which the target creates them.
    fn describe(&mut self, pid: Pid, order: &[Pid]) -> Result<(Arc<DeputyEntry>, Snapshot), Refusal>;
    /// Lets the target machine send requests to the deputy of the migrating process `pid`.
    fn hand_over(&mut self, pid: Pid) -> Result<(), MoveError>;
    /// Passes the pages of a process that have not been copied yet to `sink`. The process must be stopped or
    /// under dirty-page tracking.
    fn read(&mut self, pid: Pid, sink: &mut Sink<'_>) -> Result<(), MoveError>;
    /// Commits the migration of the stopped process `pid` on the source machine. If this fails, the process
    /// can still resume on the source machine.
    fn release(&mut self, pid: Pid) -> Result<(), MoveError>;
    /// Resumes the stopped processes on the source machine, and ends dirty-page tracking. Skips processes
    /// that `release` has already handed to the target machine.
    fn resume(&mut self);
}

/// The machine that processes migrate to. The methods are listed in the order in which they are called. Those
/// that wait for another machine give up when their [`Check`] fails.
pub(super) trait Target {
    fn name(&self) -> &str;
    fn cpu(&self) -> Cpu;
    fn wants_precopy(&self) -> bool {
        true
    }
    /// Prepares to receive the pre-copied memory of a process that is still running at the source.
    fn prepare(&mut self, snapshot: Snapshot, check: &Check<'_>) -> Result<(), MoveError>;
    /// Prepares to receive the remaining memory of a process that is now stopped at the source.
    fn create(
        &mut self,
        deputy: &Arc<DeputyEntry>,
        snapshot: Snapshot,
        check: &Check<'_>,
    ) -> Result<(), Failure>;
    /// Stores memory of the migrating process `pid` on the target machine. `read` supplies it in chunks.
    fn write(
        &mut self,
        pid: Pid,
        check: &Check<'_>,
        read: impl FnOnce(&mut Sink<'_>) -> Result<(), MoveError>,
    ) -> Result<(), MoveError>;
    /// Finishes preparing the migrating process `pid` on the target machine. Called after the process's
    /// memory has been copied, while a failure can still be rolled back.
    fn complete(&mut self, pid: Pid, check: &Check<'_>) -> Result<(), Refusal>;
    /// Makes the target machine's final check before a migration becomes irreversible. After an error, all
    /// processes stay on the source machine.
    fn confirm(&mut self, _: &mut Watcher<'_>) -> Result<(), MoveError> {
        Ok(())
    }
    /// Performs the irreversible part of a process's migration. After an error the process cannot continue on
    /// either machine.
    fn commit(&mut self, _pid: Pid) -> Result<(), MoveError> {
        Ok(())
    }
    /// Resumes the migrated processes on the target machine.
    fn run(&mut self, pids: &[Pid]) -> Vec<Start>;
    /// Logs a completed migration, and adds details about the target machine to the migration report.
    fn record(&mut self, _pid: Pid, _: &mut Moved) {}
    /// Called when the migration has failed and will not be retried, before the processes resume at the
    /// source.
    fn give_up(&mut self, _: &Refusal) {}
    /// Discards the target's copies of the migrating processes that have not been resumed.
    fn discard(&mut self);
}

/// The reason why a migration attempt failed.
pub(super) enum Failure {
    /// The process has changed so that its pre-copied memory is unusable. It can still migrate if all memory
    /// is copied while it is stopped.
    Changed(MoveError),
    /// The guest cannot be stopped for migration yet, and keeps running at the source. The memory pre-copied
    /// so far remains valid.
    Busy(Refusal),
    /// The migration is impossible or was cancelled.
    Refused(Refusal),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<MoveError> for Failure {
    fn from(error: MoveError) -> Self {
        Self::Refused(error.into())
    }
}

impl From<&str> for Failure {
    fn from(why: &str) -> Self {
        Self::Refused(why.into())
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Changed(error) => error.into(),
            Failure::Busy(refusal) | Failure::Refused(refusal) => refusal,
        }
    }
}

/// Statistics of a migration's pre-copy phase. `bytes` is the amount of memory copied while the process ran.
/// `pause` is how long the process was stopped to set up the copying.
#[derive(Debug, Clone, Copy, Default)]
struct Precopy {
    bytes: u64,
    pause: Duration,
}

/// The deputies of the processes that migrate together, each with the number of memory bytes copied.
type Members = Vec<(Arc<DeputyEntry>, u64)>;

/// Carries out the migration of process `pid` between any two machines.
pub(super) struct Driver<'a, 'b> {
    pub(super) pid: Pid,
    /// Whether to migrate even if the destination machine lacks CPU features that the process may use.
    pub(super) force: bool,
    pub(super) retry_policy: RetryPolicy,
    pub(super) watcher: &'a mut Watcher<'b>,
    pub(super) movers: &'a ActiveMigrations,
    /// The processes that the target has yet to report as running.
    pub(super) starts: Vec<Start>,
}

impl<'a> Driver<'a, '_> {
    /// Migrates the process from `source` to `target`, and rolls the migration back on failure. The caller
    /// must have registered the process in `movers`, the table of active migrations.
    pub(super) fn run(
        &mut self,
        source: &mut impl Source,
        target: &mut impl Target,
    ) -> Result<Moved, Refusal> {
        let mut reserved = Vec::new();
        self.drive(source, target, &mut reserved).map_err(|mut refusal| {
            refusal.is_temporary |= refusal.may_be_temporary && self.retry_policy.allows_brief_retry();
            if !refusal.is_temporary || self.retry_policy.is_over() {
                target.give_up(&refusal);
            }
            undo(source, target);
            refusal
        })
    }

    /// Waits until the processes of a successful [`run`](Self::run) are running. They may already need their next move, so
    /// the caller should first end its reservation.
    pub(super) fn await_starts(self) -> Result<(), Refusal> {
        self.starts.into_iter().try_for_each(Start::wait)
    }

    /// Runs a step with a check that repeats `progress` to the watcher, which can thereby cancel it.
    fn watched<T>(&mut self, progress: impl Fn() -> Progress, step: impl FnOnce(&Check<'_>) -> T) -> T {
        let watcher = RefCell::new(&mut *self.watcher);
        step(&|| watcher.borrow_mut()(progress()))
    }

    fn drive(
        &mut self,
        source: &mut impl Source,
        target: &mut impl Target,
        reserved: &mut Vec<MigrationGuard<'a>>,
    ) -> Result<Moved, Refusal> {
        let found = group::members(source, &[self.pid])?;
        if found.len() > 1 && !self.retry_policy.may_take_sharers {
            return Err("it shares memory with other processes".into());
        }

        let mut precopy = match found.len() == 1 && self.retry_policy.may_precopy && target.wants_precopy() {
            true => self.precopy(source, target)?,
            false => None,
        };
        let mut pause = precopy.unwrap_or_default().pause;
        let (members, begun) = loop {
            (self.watcher)(Progress::Stopping)?;
            let begun = Instant::now();
            let stopped = group::stop(source, (self.pid, found.clone()), (self.movers, &mut *reserved));
            let failure = match stopped.and_then(|order| self.transfer(source, target, &order, precopy)) {
                Ok(members) => break (members, begun),
                Err(failure) => failure,
            };
            pause += begun.elapsed();
            match failure {
                Failure::Busy(refusal) if precopy.is_some() => {
                    self.retry_policy.wait(refusal, self.watcher)?
                }
                Failure::Changed(why) if precopy.is_some() => {
                    debug!("the pre-copy of process {} is discarded: {why}", self.pid);
                    undo(source, target);
                    reserved.clear();
                    precopy = None;
                }
                failure => return Err(failure.into()),
            }
        };

        let transferred = begun.elapsed();
        self.commit(source, target, &members)?;
        debug!(
            "process {} was paused for {pause:?} before its final stop, and then for {:?}, of which the transfer took {transferred:?}",
            self.pid,
            begun.elapsed()
        );
        pause += begun.elapsed();
        let mut named = None;
        for (deputy, bytes) in &members {
            let (from, to) = (source.name().to_owned(), target.name().to_owned());
            let mut moved = Moved {
                from,
                to,
                pause,
                bytes: *bytes,
                processes: members.len(),
                for_call: None,
                loss: None,
            };
            target.record(deputy.pid, &mut moved);
            event_log::moved(deputy, &moved);
            lock(&deputy.status).mobility.record(&moved);
            named = named.or((deputy.pid == self.pid).then_some(moved));
        }
        named.ok_or_else(|| MoveError::Ended.into())
    }

    /// Copies the process's memory to the target while the process still runs. Returns `None` if pre-copying
    /// is impossible. If the cause also prevents the migration, a later step reports it.
    fn precopy(
        &mut self,
        source: &mut impl Source,
        target: &mut impl Target,
    ) -> Result<Option<Precopy>, Refusal> {
        (self.watcher)(Progress::Precopy(0))?;
        let prepared = match source.track(self.pid) {
            Ok((snapshot, pause)) => match self.check(&snapshot, target) {
                Err(refusal) if !refusal.is_temporary => return Err(refusal),
                _ => self
                    .watched(|| Progress::Precopy(0), |check| target.prepare(snapshot, check))
                    .map(|()| pause),
            },
            Err(refusal) if refusal.is_temporary => return Err(refusal),
            Err(refusal) => Err(refusal.into()),
        };

        // The process may invalidate the copy at any time, for example with `execve`.
        match prepared.and_then(|pause| self.copy_rounds(source, target, pause)) {
            Ok(total) => Ok(Some(total)),
            Err(error @ (MoveError::Cancelled | MoveError::Link { .. })) => Err(error.into()),
            Err(why) => {
                debug!("process {} is not pre-copied: {why}", self.pid);
                undo(source, target);
                Ok(None)
            }
        }
    }

    /// Copies the memory of the running process for as long as that helps. Its tracking has cost a `pause`.
    fn copy_rounds(
        &mut self,
        source: &mut impl Source,
        target: &mut impl Target,
        pause: Duration,
    ) -> Result<Precopy, MoveError> {
        let (mut total, mut rounds, mut next) = (Precopy::default(), PrecopyRounds::default(), Some(pause));
        while let Some(pause) = next.take() {
            let begun = Instant::now();
            let bytes = self.copy(source, target, self.pid, |count| {
                Progress::Precopy(total.bytes + count)
            })?;
            debug!(
                "pre-copied {bytes} bytes of process {} after a pause of {pause:?}",
                self.pid
            );

            total.bytes += bytes;
            total.pause += pause;
            if let Some(helpful) = rounds.record(bytes, begun.elapsed(), pause) {
                next = source.next_round(self.pid, helpful)?;
            }
        }
        Ok(total)
    }

    /// Checks the conditions common to all migrations: the process's root directory, its System V IPC use,
    /// and the target's CPU features.
    fn check(&self, Snapshot { guest, image }: &Snapshot, target: &impl Target) -> Result<(), Refusal> {
        let root = fs::read_link(format!("/proc/{}/root", guest.spawn.pid));
        if root.map_err(|error| format!("its root directory: {error}"))? != Path::new("/") {
            return Err(rows::ROOT_DIRECTORY.refusal("").into());
        }
        afield_sharing::check_system_v(guest.spawn.pid, image)?;
        image
            .check_cpu(&target.cpu(), self.force)
            .map_err(|mismatch| Refusal {
                is_temporary: mismatch == CpuMismatch::SignalFrame,
                ..Refusal::new(mismatch.to_string())
            })
    }

    /// Builds a complete copy of the stopped processes on the target machine.
    fn transfer(
        &mut self,
        source: &mut impl Source,
        target: &mut impl Target,
        order: &[Pid],
        precopy: Option<Precopy>,
    ) -> Result<Members, Failure> {
        if precopy.is_some() && order.len() > 1 {
            return Err(Failure::Changed(MoveError::BeganSharing));
        }

        let mut snapshots = Vec::with_capacity(order.len());
        for (index, &pid) in order.iter().enumerate() {
            let name_it = |refusal: Refusal| blame(self.pid, pid, refusal);
            let (deputy, mut snapshot) = source.describe(pid, order).map_err(name_it)?;
            self.check(&snapshot, target).map_err(name_it)?;
            snapshot.guest.sharers = order[..index].to_vec();
            snapshots.push((deputy, snapshot));
        }

        (self.watcher)(Progress::Making)?;
        let mut members = Members::new();
        for (deputy, snapshot) in snapshots {
            source.hand_over(deputy.pid)?;
            match self.watched(
                || Progress::Making,
                |check| target.create(&deputy, snapshot, check),
            ) {
                Err(failure) if deputy.pid != self.pid => {
                    return Err(blame(self.pid, deputy.pid, failure).into());
                }
                created => created?,
            }
            members.push((deputy, precopy.unwrap_or_default().bytes));
        }

        let mut total = 0;
        for (deputy, bytes) in &mut members {
            let before = total + *bytes;
            *bytes += self.copy(source, target, deputy.pid, |count| {
                Progress::Copying(before + count)
            })?;
            total += *bytes;
        }

        for &pid in order {
            self.watched(|| Progress::Copying(total), |check| target.complete(pid, check))
                .map_err(|refusal| blame(self.pid, pid, refusal))?;
        }

        // The user can still cancel.
        (self.watcher)(Progress::Copying(total))?;
        target.confirm(self.watcher)?;
        Ok(members)
    }

    fn copy(
        &mut self,
        source: &mut impl Source,
        target: &mut impl Target,
        pid: Pid,
        progress: impl Fn(u64) -> Progress,
    ) -> Result<u64, MoveError> {
        let (bytes, mut report_at) = (Cell::new(0), Instant::now());
        let copy = |check: &Check<'_>| {
            target.write(pid, check, |sink| {
                source.read(pid, &mut |piece| {
                    bytes.set(bytes.get() + piece.len() as u64);
                    sink(piece)?;
                    if Instant::now() < report_at {
                        return Ok(());
                    }
                    report_at = Instant::now() + PROGRESS_INTERVAL;
                    check()
                })
            })
        };

        self.watched(|| progress(bytes.get()), copy)?;
        Ok(bytes.get())
    }

    fn commit(
        &mut self,
        source: &mut impl Source,
        target: &mut impl Target,
        members: &Members,
    ) -> Result<(), Refusal> {
        let (mut arrived, mut lost) = (Vec::new(), Vec::new());
        for (index, pid) in members.iter().map(|(deputy, _)| deputy.pid).enumerate() {
            match target.commit(pid).map(|()| source.release(pid)) {
                Ok(Ok(())) => arrived.push(pid),
                Ok(Err(why)) if index == 0 => return Err(blame(self.pid, pid, why)),
                // The others cannot return, and it must not continue with a separate copy of their memory.
                Ok(Err(why)) | Err(why) => {
                    let _ = process::kill(pid, libc::SIGKILL);
                    lost.push(format!("process {pid} is lost: {why}"));
                }
            }
        }

        self.starts = target.run(&arrived);
        match lost.is_empty() {
            true => Ok(()),
            false => Err(lost.join("; ").into()),
        }
    }
}

/// Rolls back a failed migration. First reattaches the deputies to the source machine, then discards the
/// partly restored processes on the target. In the opposite order, the discarded processes would make the
/// deputies close files.
fn undo(source: &mut impl Source, target: &mut impl Target) {
    source.resume();
    target.discard();
}
