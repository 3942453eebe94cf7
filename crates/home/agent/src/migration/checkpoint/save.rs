//! Writes checkpoints of a process or process tree to a file.
//!
//! To keep the pause short, most memory is copied while the processes run. The processes also resume before
//! the last pages are compressed and flushed to disk.
//!
//! Nodes track dirty pages between periodic checkpoints, so that the next checkpoint can append just those
//! pages.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Instant;

use afield_abi::state::process as rows;
use afield_checkpoint::{Digests, MemoryRecords, Programs, StateRecorder, Writer, tree};
use afield_home_sys::{proc, process};
use afield_link::migration::Refusal;
use afield_linux::Pid;
use afield_proto::checkpoint::{SaveRequest, Saved};
use afield_proto::reports::Progress;
use afield_sched::PrecopyRounds;

use super::members::{Location, Member, Members};
use super::periodic::Scheduled;
use crate::migration::driver::{Snapshot, Source};
use crate::migration::native::checkpoint::NativeGroup;
use crate::migration::{Migrator, MoveError, RetryPolicy, Watcher};
use crate::session::Session;

/// Slack in the size limit of a checkpoint file. Incremental checkpoints are appended until the file reaches
/// twice its initial size plus this many bytes. The file is then rewritten from scratch.
const GROWTH_BYTES_MIN: u64 = 16 << 20;

/// Writes successive checkpoints of a process or process tree to one file.
pub(super) struct Series<'a> {
    migrator: &'a Migrator,
    request: SaveRequest,
    client: Pid,
    scheduled: Option<&'a Scheduled>,
    /// The current checkpoint file's writer and base size. The base size is that of the initial full
    /// checkpoint, to which incremental ones are appended.
    file: Option<(Writer, u64)>,
    /// The guests whose dirty pages are tracked for the next incremental checkpoint, by pid. Each value holds
    /// the guest's node connection and a record index. The guest's memory starts at that record of the
    /// checkpoint file.
    tracked: HashMap<Pid, (Weak<Session>, u64)>,
    digests: Digests,
    programs: Programs,
}

/// The file writer, statistics and progress callback for a checkpoint that is being written.
struct Output<'a, 'b> {
    writer: Writer,
    report: Saved,
    watcher: &'a mut Watcher<'b>,
}

impl Output<'_, '_> {
    /// Appends the unsaved pages of process `pid` to the checkpoint file, and returns their size in bytes.
    /// The outer `Result` fails if writing the file or reporting progress fails; the inner one, if reading
    /// the process's memory fails.
    fn copy(&mut self, pid: Pid, member: &mut Member<'_>) -> Result<Result<u64, MoveError>, MoveError> {
        let (before, mut stored) = (self.report.memory_bytes, Ok(()));
        let read = member.read(pid, &mut |chunk| {
            self.report.memory_bytes += chunk.len() as u64;
            let appended = self.writer.append(pid.into(), chunk).map_err(MoveError::from);
            stored = appended.and_then(|()| (self.watcher)(Progress::Copying(self.report.memory_bytes)));
            // This only ends the reading. The caller gets the error in `stored`.
            stored.as_ref().copied().map_err(|_| MoveError::Cancelled)
        });
        stored.map(|()| read.map(|()| self.report.memory_bytes - before))
    }

    /// Copies memory to the checkpoint while the process runs: all of it the first time, and only dirty pages
    /// later. Returns false if dirty pages cannot be tracked.
    fn precopy(&mut self, pid: Pid, member: &mut Member<'_>) -> Result<bool, MoveError> {
        let (mut rounds, mut next) = (PrecopyRounds::default(), Some(0..=u64::MAX));
        while let Some(dirty_bytes) = next {
            let round = match (&mut member.location, member.first_record) {
                (Location::Home(native), _) => native.round(dirty_bytes).map_err(MoveError::from),
                (Location::Node(guest, _), None) => guest
                    .track(pid)
                    .map(|tracked| Some(tracked.pause))
                    .map_err(MoveError::from),
                (Location::Node(guest, _), Some(_)) => guest.next_round(pid, dirty_bytes),
            };
            let Ok(Some(pause)) = round else {
                return Ok(round
                    .inspect_err(|why| tracing::debug!("process {pid} is not pre-copied: {why}"))
                    .is_ok());
            };
            member.first_record.get_or_insert(self.writer.position());
            self.report.pause += pause;
            let begun = Instant::now();
            let Ok(bytes) = self.copy(pid, member)? else {
                return Ok(false);
            };
            next = rounds.record(bytes, begun.elapsed(), pause);
        }
        Ok(true)
    }
}

impl<'a> Series<'a> {
    /// Prepares to write successive checkpoints of a process or tree to one file. `client` is the pid of the
    /// requesting command. `scheduled` is `None` unless the checkpoints are periodic.
    pub fn new(
        migrator: &'a Migrator,
        request: SaveRequest,
        client: Pid,
        scheduled: Option<&'a Scheduled>,
    ) -> Self {
        Self {
            migrator,
            request,
            client,
            scheduled,
            file: None,
            tracked: HashMap::new(),
            digests: Digests::default(),
            programs: Programs::default(),
        }
    }

    /// Takes a checkpoint, retrying as `retry_policy` allows. On failure the processes keep running, and the
    /// file still holds the previous checkpoint.
    pub fn take(
        &mut self,
        mut retry_policy: RetryPolicy,
        watcher: &mut Watcher<'_>,
    ) -> Result<Saved, Refusal> {
        loop {
            match self.attempt(watcher) {
                Ok(saved) => return Ok(saved),
                Err(refusal) => retry_policy.wait(refusal, watcher)?,
            }
        }
    }

    fn attempt(&mut self, watcher: &mut Watcher<'_>) -> Result<Saved, Refusal> {
        self.forget_exited();
        let (sessions, request) = (self.migrator.sessions.all(), self.request.clone());
        let mut members = Members {
            migrator: self.migrator,
            sessions: &sessions,
            request: &request,
            client: self.client,
            reserved: HashMap::new(),
        };
        members.get(request.pid)?;

        let found = members.find(&[])?;
        let is_extensible = |(writer, base): &(Writer, u64)| {
            !self.tracked.is_empty() && writer.is_published() && writer.size() < 2 * base + GROWTH_BYTES_MIN
        };
        let (writer, base) = match self.file.take().filter(is_extensible) {
            Some((writer, base)) => (writer, Some(base)),
            None => (
                Writer::create(Path::new(&request.file)).map_err(MoveError::from)?,
                None,
            ),
        };
        let mut output = Output {
            writer,
            report: Saved::default(),
            watcher,
        };

        let tracked = std::mem::take(&mut self.tracked);
        for &pid in &found {
            // The final stop reports why a process is unavailable.
            let Ok(member) = members.get(pid) else { continue };
            if let (Location::Node(guest, session), Some((tracker, first)), Some(_)) =
                (&mut member.location, tracked.get(&pid), base)
                && tracker.as_ptr() == Arc::as_ptr(*session)
            {
                guest.assume_tracked(pid);
                member.first_record = Some(*first);
                if output.precopy(pid, member)? {
                    continue;
                }
                // A move or another checkpoint has ended the tracking.
                member.resume();
                member.first_record = None;
            }
            if !output.precopy(pid, member)? {
                members.reserved.remove(&pid);
            }
        }

        (output.watcher)(Progress::Stopping)?;
        let begun = Instant::now();
        output.report.pids = members.stop_all(found)?;
        let mut recorder = self.record(&mut members, &mut output)?;
        if !request.exit {
            self.resume(&mut members);
        }

        output.report.pause += begun.elapsed();
        members.reserved.retain(|_, _| request.exit);
        output.report.input_losses = std::mem::take(&mut recorder.input_losses);
        let (input, mut state) = (recorder.input.take(), recorder.finish(&mut self.digests)?);
        let Output {
            mut writer,
            mut report,
            watcher,
        } = output;
        if base.is_none() {
            self.programs = Programs::default();
        }

        self.programs.store(&mut state, &mut writer)?;
        // The user can still cancel.
        watcher(Progress::Copying(report.memory_bytes))?;
        match self.scheduled {
            Some(scheduled) => scheduled.commit(&mut writer, &state, input)?,
            None => writer.commit(&state).map_err(MoveError::from)?,
        }

        for (pid, member) in &mut members.reserved {
            // The command reports a process that does not exit.
            if let Err(error) = process::kill(*pid, libc::SIGKILL) {
                tracing::warn!("killing the saved process {pid}: {error}");
            }
            if let Location::Node(guest, _) = &mut member.location {
                guest.abandon();
            }
        }

        (report.file_bytes, report.losses) = (writer.size(), state.losses);
        self.file = Some((writer, base.unwrap_or(report.file_bytes)));
        Ok(report)
    }

    /// Captures the state of the processes stopped for a checkpoint. Also appends to `output` the memory that
    /// was not copied while they ran.
    fn record(
        &self,
        members: &mut Members<'_>,
        output: &mut Output<'_, '_>,
    ) -> Result<StateRecorder, Refusal> {
        let (mut recorder, order) = (
            StateRecorder::new(self.request.pid, self.scheduled.is_some()),
            output.report.pids.clone(),
        );
        let mut handles = Vec::new();
        output.writer.defer();
        let is_native = |pid: &Pid| {
            members
                .reserved
                .get(pid)
                .is_some_and(|member| matches!(member.location, Location::Home(_)))
        };
        let natives: Vec<Pid> = order.iter().copied().filter(is_native).collect();
        let group = (!natives.is_empty())
            .then(|| NativeGroup::new(self.migrator, natives))
            .transpose()?;
        for &pid in &order {
            let recorded = members.get(pid).and_then(|member| {
                let stopped = output.writer.position();
                let memory = MemoryRecords {
                    first: member.first_record.unwrap_or(stopped),
                    stopped,
                };
                let is_guest = matches!(member.location, Location::Node(..));
                let (Snapshot { guest, image }, resolve) = match &mut member.location {
                    Location::Home(native) => {
                        native.describe(group.as_ref().ok_or(MoveError::NOT_STOPPED)?)?
                    }
                    Location::Node(guest, _) => guest.describe_with_files(pid, &order)?,
                };
                if proc::link(&format!("{pid}/root"))? != b"/" {
                    return Err(rows::ROOT_DIRECTORY.refusal("").into());
                }
                afield_sharing::check_system_v(pid, &image)?;
                if let Some(scheduled) = self.scheduled.filter(|_| is_guest) {
                    handles.extend(scheduled.note_handles(&guest, &resolve)?);
                }
                recorder.add(guest, image, memory, resolve)?;
                Ok(output.copy(pid, member)??)
            });
            recorded.map_err(|refusal| members.blame(pid, refusal))?;
        }

        let deputies = self.migrator.sessions.deputies();
        let saved = deputies.iter().filter(|deputy| order.contains(&deputy.pid));
        let jobs: Vec<Pid> = saved.map(|deputy| deputy.job).collect();
        let guests = deputies.iter().filter(|deputy| jobs.contains(&deputy.job));
        let guests = guests.map(|deputy| deputy.pid).collect();
        recorder.capture(
            &mut output.writer,
            self.client,
            |pid| members.is_hidden(pid),
            guests,
        )?;
        if let Some(scheduled) = self.scheduled {
            scheduled.begin_log(recorder.attach_log(), &handles, group.is_some())?;
        }
        Ok(recorder)
    }

    fn resume(&mut self, members: &mut Members<'_>) {
        for (&pid, member) in &mut members.reserved {
            if let (Location::Node(guest, session), Some(first), Some(_)) =
                (&mut member.location, member.first_record, self.scheduled)
                && guest.resume_tracked(pid)
            {
                self.tracked.insert(pid, (Arc::downgrade(*session), first));
            }
            member.resume();
        }
    }

    /// Asks nodes to stop tracking the dirty pages of guests that have exited since the last checkpoint.
    pub fn forget_exited(&mut self) {
        for (pid, (session, _)) in self.tracked.extract_if(|pid, _| tree::has_exited(*pid)) {
            // If the link is gone, so is the thread.
            let _ = session.upgrade().map(|session| session.link.node().stay(pid));
        }
    }
}
