//! Performs the [steps of a move](afield_life::moves), for any [`Source`] and [`Target`].

use std::cell::{Cell, RefCell};
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::state::process as rows;
use afield_home_sys::process;
use afield_image::{CpuMismatch, Image};
use afield_life::moves::{Move, Outcome, Step};
use afield_link::migration::{MovedGuest, Refusal};
use afield_linux::Pid;
use afield_linux::arch::cpu::Cpu;
use afield_pause_points::PausePoint;
use afield_proto::reports::{Moved, Progress};
use afield_sched::PrecopyRounds;
use tracing::debug;

use super::group::{self, blame};
use super::node::Start;
use super::ties::Lenders;
use super::waiting::{Check, check_reachable};
use super::{MoveError, RetryPolicy, Watcher, kernel_text};
use crate::process::deputies::DeputyEntry;
use crate::process::lives::Claim;
use crate::session::Session;
use crate::session::reports::event_log;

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

/// The processes that must migrate together.
pub(crate) struct Sharers {
    pub pids: Vec<Pid>,
    /// Whether any of them uses a named POSIX semaphore or shared memory object.
    pub has_names: bool,
}

/// A running process whose dirty pages are tracked.
pub(crate) struct Tracked {
    pub snapshot: Snapshot,
    /// How long the process was paused to start the tracking.
    pub pause: Duration,
}

/// A stopped process whose state has been captured.
pub(crate) struct Described {
    pub deputy: Arc<DeputyEntry>,
    pub snapshot: Snapshot,
}

/// The machine that migrating processes leave. The methods are listed in the order in which they are called.
pub(super) trait Source {
    fn name(&self) -> &str;
    /// Returns the pids that must migrate together: `seeds` and all processes that share memory with them.
    /// Only processes on the migration's source machine are included.
    fn sharers(&mut self, seeds: &[Pid]) -> Result<Sharers, Refusal>;
    /// Starts dirty-page tracking for the running process `pid`.
    fn track(&mut self, pid: Pid) -> Result<Tracked, Refusal>;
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
    fn describe(&mut self, pid: Pid, order: &[Pid]) -> Result<Described, Refusal>;
    /// Returns the path of a file that a [`Snapshot`] identifies by its FUSE inode.
    fn path_of(&self, _inode: u64) -> PathBuf {
        PathBuf::new()
    }
    /// Lets the target machine send requests to the deputy of the migrating process `pid`.
    fn hand_over(&mut self, pid: Pid) -> Result<(), MoveError>;
    /// Passes the pages of a process that have not been copied yet to `sink`. The process must be stopped or
    /// under dirty-page tracking.
    fn read(&mut self, pid: Pid, sink: &mut Sink<'_>) -> Result<(), MoveError>;
    /// Commits the migration of the stopped process `pid` on the source machine. If this fails, the process
    /// can still resume on the source machine.
    fn commit(&mut self, pid: Pid) -> Result<(), MoveError>;
    /// Forgets a process that the target has installed.
    fn retire(&mut self, _pid: Pid) {}
    /// Resumes the stopped processes on the source machine, and ends dirty-page tracking. Skips processes
    /// that have been retired.
    fn resume(&mut self);
}

/// The machine that processes migrate to. The methods are listed in the order in which they are called. Those
/// that wait for another machine give up when their [`Check`] fails.
pub(super) trait Target {
    fn name(&self) -> &str;
    /// Returns `None` for home.
    fn session(&self) -> Option<Arc<Session>> {
        None
    }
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
    /// Acquires all that `install` needs, before the migration becomes irreversible. After an error, all
    /// processes stay on the source machine.
    fn secure(&mut self, _: &mut Watcher<'_>) -> Result<(), MoveError> {
        Ok(())
    }
    /// Performs the irreversible part of a process's migration. After an error the process cannot continue on
    /// either machine.
    fn install(&mut self, _pid: Pid) -> Result<(), MoveError> {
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
    /// The processes that the target has yet to report as running.
    pub(super) starts: Vec<Start>,
}

impl Driver<'_, '_> {
    /// Migrates the process from `source` to `target`, and rolls the migration back on failure. The caller
    /// must hold its [`Claim`].
    pub(super) fn run(
        &mut self,
        source: &mut impl Source,
        target: &mut impl Target,
    ) -> Result<Moved, Refusal> {
        let found = group::members(source, &[self.pid]).and_then(|found| {
            match found.len() == 1 || self.retry_policy.may_take_sharers {
                true => Ok(found),
                false => Err("it shares memory with other processes".into()),
            }
        });
        let found = found.map_err(|refusal| give_up(&mut self.retry_policy, target, refusal))?;

        let precopies = found.len() == 1 && self.retry_policy.may_precopy && target.wants_precopy();
        let attempt = Attempt {
            pid: self.pid,
            force: self.force,
            retry_policy: &mut self.retry_policy,
            watch: Watch {
                watcher: RefCell::new(&mut *self.watcher),
                session: None,
            },
            starts: &mut self.starts,
            source,
            target,
            found,
            order: Vec::new(),
            claims: Vec::new(),
            precopy: Precopy::default(),
            members: Members::new(),
            arrived: Vec::new(),
            losses: Vec::new(),
            refusal: MoveError::Ended.into(),
        };
        attempt.run(Move::new(precopies, Duration::ZERO))
    }

    /// Waits until the processes of a successful [`run`](Self::run) are running. They may already need their next move, so
    /// the caller should first end its claim.
    pub(super) fn await_starts(self) -> Result<(), Refusal> {
        let started = self.starts.into_iter().try_for_each(Start::wait);
        started.inspect_err(|_| report_loss(self.watcher))
    }
}

fn report_loss(watcher: &mut Watcher<'_>) {
    if let Err(error) = watcher(Progress::Lost) {
        debug!("the loss of a process is not reported: {error}");
    }
}

/// Decides whether a refusal is worth a retry, and otherwise tells the target.
fn give_up(retry_policy: &mut RetryPolicy, target: &mut impl Target, mut refusal: Refusal) -> Refusal {
    refusal.is_temporary |= refusal.may_be_temporary && retry_policy.allows_brief_retry();
    if !refusal.is_temporary || retry_policy.is_over() {
        target.give_up(&refusal);
    }
    refusal
}

/// The sources of interruptions to a step.
struct Watch<'a, 'b> {
    watcher: RefCell<&'a mut Watcher<'b>>,
    /// The target, if its silence or its drain ends the current step.
    session: Option<Arc<Session>>,
}

impl Watch<'_, '_> {
    fn check(&self, progress: Progress) -> Result<(), MoveError> {
        if let Some(session) = &self.session {
            check_reachable(session)?;
            if session.guests.deputies().is_draining() {
                return Err(MoveError::Draining(session.link.name().to_owned()));
            }
        }
        self.watcher.borrow_mut()(progress)
    }
}

/// The data that the steps of one [`Move`] pass on.
struct Attempt<'a, 'b, S, T> {
    pid: Pid,
    force: bool,
    retry_policy: &'a mut RetryPolicy,
    watch: Watch<'a, 'b>,
    starts: &'a mut Vec<Start>,
    source: &'a mut S,
    target: &'a mut T,
    /// The members while they ran.
    found: Vec<Pid>,
    /// The stopped members, in the order in which the target creates them.
    order: Vec<Pid>,
    /// The claims on all members but `pid`.
    claims: Vec<Claim>,
    precopy: Precopy,
    members: Members,
    arrived: Vec<Pid>,
    losses: Vec<String>,
    /// The reason for the latest failure of a step.
    refusal: Refusal,
}

impl<S: Source, T: Target> Attempt<'_, '_, S, T> {
    fn run(mut self, mut steps: Move) -> Result<Moved, Refusal> {
        let begun = Instant::now();
        while let Some(step) = steps.step() {
            self.watch.session = self.target.session().filter(|_| !steps.outlasts_outages());
            let outcome = self.perform(step).unwrap_or_else(|failure| {
                let outcome = match failure {
                    Failure::Changed(_) => Outcome::Changed,
                    Failure::Busy(_) => Outcome::Busy,
                    Failure::Refused(_) => Outcome::Refused,
                };
                self.refusal = failure.into();
                debug!("moving process {}: {}", self.pid, self.refusal);
                outcome
            });

            debug!(
                "moving process {}: {step:?}: {outcome:?} at {:?}",
                self.pid,
                begun.elapsed()
            );
            steps.advance(outcome, begun.elapsed());
        }

        match steps.has_failed() {
            true => Err(self.refusal),
            false => self.report(steps.pause()),
        }
    }

    fn perform(&mut self, step: Step) -> Result<Outcome, Failure> {
        match step {
            Step::Precopy => self.precopy = self.precopy()?,
            Step::Stop => {
                self.watch.check(Progress::Stopping)?;
                self.order = group::stop(self.source, self.pid, self.found.clone(), &mut self.claims)?;
                return Ok(Outcome::Stopped(self.order.len()));
            }
            Step::Backoff => self
                .retry_policy
                .wait(self.refusal.clone(), self.watch.watcher.get_mut())?,
            Step::Create => self.create()?,
            Step::Copy => {
                PausePoint::AgentMoveCopy.reach();
                for index in 0..self.members.len() {
                    let before = self.bytes();
                    self.members[index].1 +=
                        self.copy(self.member(index)?, |count| Progress::Copying(before + count))?;
                }
            }
            Step::Complete => {
                let bytes = self.bytes();
                for &pid in &self.order {
                    let completed = self
                        .target
                        .complete(pid, &|| self.watch.check(Progress::Copying(bytes)));
                    completed.map_err(|refusal| blame(self.pid, pid, refusal))?;
                }
            }
            Step::Secure => {
                self.watch.check(Progress::Copying(self.bytes()))?;
                self.target.secure(self.watch.watcher.get_mut())?;
            }

            Step::Commit(index) => {
                PausePoint::AgentMoveCommit.reach();
                let pid = self.member(index)?;
                self.source.commit(pid).map_err(|why| blame(self.pid, pid, why))?;
            }
            Step::Install(index) => {
                let pid = self.member(index)?;
                self.target.install(pid)?;
                self.source.retire(pid);
                self.arrived.push(pid);
            }
            Step::Kill(index) => {
                let pid = self.member(index)?;
                self.losses
                    .push(format!("process {pid} is lost: {}", self.refusal));
                self.refusal = self.losses.join("; ").into();
                report_loss(self.watch.watcher.get_mut());
                if let Err(error) = process::kill(pid, libc::SIGKILL) {
                    debug!("killing process {pid}: {error}");
                }
            }
            Step::Run => {
                PausePoint::AgentMoveRun.reach();
                *self.starts = self.target.run(&self.arrived);
            }

            Step::GiveUp => self.refusal = give_up(self.retry_policy, self.target, self.refusal.clone()),
            Step::Resume => self.source.resume(),
            Step::Discard => {
                self.target.discard();
                self.claims.clear();
                self.members.clear();
                self.precopy.bytes = 0;
            }
        }
        Ok(Outcome::Done)
    }

    fn member(&self, index: usize) -> Result<Pid, MoveError> {
        self.order.get(index).copied().ok_or(MoveError::NOT_STOPPED)
    }

    fn bytes(&self) -> u64 {
        self.members.iter().map(|(_, bytes)| bytes).sum()
    }

    fn report(self, pause: Duration) -> Result<Moved, Refusal> {
        let mut named = None;
        for (deputy, bytes) in &self.members {
            let mut moved = Moved {
                from: self.source.name().to_owned(),
                to: self.target.name().to_owned(),
                pause: pause + self.precopy.pause,
                bytes: *bytes,
                processes: self.members.len(),
                for_call: None,
                loss: None,
            };

            self.target.record(deputy.pid, &mut moved);
            event_log::moved(deputy, &moved);
            deputy.status.lock().mobility.record(&moved);
            named = named.or((deputy.pid == self.pid).then_some(moved));
        }
        named.ok_or_else(|| MoveError::Ended.into())
    }

    /// Copies the process's memory to the target while the process still runs. If the cause of a
    /// [`Failure::Changed`] also prevents the migration, a later step reports it.
    fn precopy(&mut self) -> Result<Precopy, Failure> {
        let check = || self.watch.check(Progress::Precopy(0));
        check()?;
        let prepared = match self.source.track(self.pid) {
            Ok(Tracked { snapshot, pause }) => match self.check(&snapshot) {
                Err(refusal) if !refusal.is_temporary => return Err(refusal.into()),
                _ => self.target.prepare(snapshot, &check).map(|()| pause),
            },
            Err(refusal) if refusal.is_temporary => return Err(refusal.into()),
            Err(refusal) => Err(refusal.into()),
        };

        // The process may invalidate the copy at any time, for example with `execve`.
        prepared
            .and_then(|pause| self.copy_rounds(pause))
            .map_err(|error| match error {
                MoveError::Cancelled | MoveError::Link { .. } => error.into(),
                _ => Failure::Changed(error),
            })
    }

    /// Copies the memory of the running process for as long as that helps. Its tracking has cost a `pause`.
    fn copy_rounds(&mut self, pause: Duration) -> Result<Precopy, MoveError> {
        let (mut total, mut rounds, mut next) = (Precopy::default(), PrecopyRounds::default(), Some(pause));
        while let Some(pause) = next.take() {
            let begun = Instant::now();
            let bytes = self.copy(self.pid, |count| Progress::Precopy(total.bytes + count))?;
            debug!(
                "pre-copied {bytes} bytes of process {} after a pause of {pause:?}",
                self.pid
            );

            total.bytes += bytes;
            total.pause += pause;
            if let Some(helpful) = rounds.record(bytes, begun.elapsed(), pause) {
                next = self.source.next_round(self.pid, helpful)?;
            }
        }
        Ok(total)
    }

    /// Checks the conditions common to all migrations: the process's root directory, its System V IPC use,
    /// and the target's CPU features.
    fn check(&self, Snapshot { guest, image }: &Snapshot) -> Result<(), Refusal> {
        let root = fs::read_link(format!("/proc/{}/root", guest.spawn.pid));
        if root.map_err(|error| format!("reading /proc/{}/root: {error}", guest.spawn.pid))? != Path::new("/")
        {
            return Err(rows::ROOT_DIRECTORY.refusal("").into());
        }
        afield_sharing::check_system_v(guest.spawn.pid, image)?;
        image
            .check_cpu(&self.target.cpu(), self.force)
            .map_err(|mismatch| Refusal {
                is_temporary: mismatch == CpuMismatch::SignalFrame,
                ..Refusal::new(mismatch.to_string())
            })
    }

    fn create(&mut self) -> Result<(), Failure> {
        let mut snapshots = Vec::with_capacity(self.order.len());
        let mut lenders = Lenders::default();
        for (index, &pid) in self.order.iter().enumerate() {
            let name_it = |refusal: Refusal| blame(self.pid, pid, refusal);
            let Described { deputy, mut snapshot } =
                self.source.describe(pid, &self.order).map_err(name_it)?;
            self.check(&snapshot).map_err(name_it)?;
            if self.retry_policy.is_for_balancing() {
                kernel_text::check(&snapshot, |inode| self.source.path_of(inode))?;
            }
            lenders
                .resolve(&mut snapshot.guest, &self.order)
                .map_err(name_it)?;
            snapshot.guest.sharers = self.order[..index].to_vec();
            snapshots.push((deputy, snapshot));
        }

        let check = || self.watch.check(Progress::Making);
        check()?;
        for (deputy, snapshot) in snapshots {
            self.source.hand_over(deputy.pid)?;
            match self.target.create(&deputy, snapshot, &check) {
                Err(failure) if deputy.pid != self.pid => {
                    return Err(blame(self.pid, deputy.pid, failure).into());
                }
                created => created?,
            }
            self.members.push((deputy, self.precopy.bytes));
        }
        Ok(())
    }

    fn copy(&mut self, pid: Pid, progress: impl Fn(u64) -> Progress) -> Result<u64, MoveError> {
        let (bytes, mut report_at) = (Cell::new(0), Instant::now());
        let check = || self.watch.check(progress(bytes.get()));

        self.target.write(pid, &check, |sink| {
            self.source.read(pid, &mut |piece| {
                bytes.set(bytes.get() + piece.len() as u64);
                sink(piece)?;
                if Instant::now() < report_at {
                    return Ok(());
                }
                report_at = Instant::now() + PROGRESS_INTERVAL;
                check()
            })
        })?;
        Ok(bytes.get())
    }
}
