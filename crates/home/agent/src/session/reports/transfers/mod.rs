//! Counts the data that each job moves over the link, and reports long transfers on its terminal and in `afield ps`.

mod meter;
mod screen;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use afield_abi::fuse::{Opcode, ReadRequest, RequestHeader};
use afield_file_service::files::FileService;
use afield_link::wire::{HandleHeader, HandleOp, presentable};
use afield_linux::Pid;
use afield_proto::messages::RunRequest;
use afield_proto::notice;
use afield_proto::progress::QUIET_TIME;
use afield_proto::reports::Transfer;
use afield_streams::table::{OutputKind, Streams};
use afield_sync::Mutex;
use zerocopy::FromBytes;

use self::meter::{Backlog, Meter};
use self::screen::Screen;
use super::Reports;
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::session::guests::deputy_table::DeputyTable;

pub(crate) use self::meter::{Direction, PERIOD};

/// The transfers of a session's jobs. No other lock of the session is taken while `jobs` is held.
#[derive(Debug)]
pub(crate) struct Transfers {
    jobs: Mutex<HashMap<Pid, Entry>>,
    /// The guest that has last started a program. It is charged for prefetching.
    starter: AtomicU32,
    deputies: Arc<DeputyTable>,
}

#[derive(Debug)]
struct Entry {
    job: Weak<Job>,
    /// The guest that has last moved data.
    pid: Pid,
    meter: Meter,
    backlog: Backlog,
    screen: Option<Screen>,
    /// When the job was sent to the node.
    began: Instant,
    /// Set until the node has executed the job's program.
    is_starting: bool,
}

impl Entry {
    fn new(deputy: &DeputyEntry, screen: Option<Screen>) -> Self {
        Self {
            job: Arc::downgrade(&deputy.job_record),
            pid: deputy.pid,
            meter: Meter::default(),
            backlog: Backlog::default(),
            began: Instant::now(),
            is_starting: screen.is_some(),
            screen,
        }
    }

    /// Returns what the job is waiting for, if that is worth showing. Call once in each period.
    fn describe(
        &mut self,
        spooled: Option<&Transfer>,
        download: Option<&str>,
        backlog_bytes: u64,
        now: Instant,
    ) -> Option<String> {
        let is_behind = self.backlog.tick(backlog_bytes);
        let elapsed = now.saturating_duration_since(self.began);
        if elapsed < QUIET_TIME.get() {
            return None;
        }

        // A job that moves no data is not waiting for the download.
        if let Some(download) = download.filter(|_| self.meter.is_active() && spooled.is_none()) {
            return Some(download.to_owned());
        }
        if let Some(transfer) = self.meter.transfer().or_else(|| spooled.cloned()) {
            let prefix = if spooled.is_some() { "catching up, " } else { "" };
            return Some(format!("{prefix}{transfer}"));
        }
        if is_behind {
            return Some(format!(
                "sending: {} left",
                afield_proto::text::bytes(backlog_bytes)
            ));
        }

        self.is_starting
            .then(|| format!("starting the job ({} s)", elapsed.as_secs()))
    }
}

impl Transfers {
    pub(crate) fn new(deputies: &Arc<DeputyTable>) -> Self {
        Self {
            jobs: Mutex::default(),
            starter: AtomicU32::default(),
            deputies: Arc::clone(deputies),
        }
    }

    /// Registers a new job, whose terminal shows progress if it wants advice.
    pub(crate) fn begin(&self, root: &DeputyEntry, request: &RunRequest) {
        let containment = request.spawn.containment.as_ref();
        let is_relayed = containment.is_some_and(|it| it.relayed_terminal.is_some());
        let screen = request.wants_advice.then(|| Screen::new(is_relayed));
        self.jobs.lock().insert(root.job, Entry::new(root, screen));
    }

    /// Notes that the node has executed the program of `job`, or has failed to.
    pub(crate) fn end_start(&self, job: Pid) {
        if let Some(entry) = self.jobs.lock().get_mut(&job) {
            entry.is_starting = false;
            entry.screen.iter_mut().for_each(Screen::hide);
        }
    }

    pub(crate) fn set_starter(&self, pid: Pid) {
        self.starter.store(pid.get(), Ordering::Release);
    }

    /// Counts data of a guest. Returns whether its meter has yet to learn a file's name in this period.
    pub(crate) fn count(&self, deputy: &DeputyEntry, direction: Direction, bytes: usize) -> bool {
        let mut jobs = self.jobs.lock();
        let entry = jobs.entry(deputy.job).or_insert_with(|| Entry::new(deputy, None));
        entry.pid = deputy.pid;
        if direction == Direction::Up {
            entry.backlog.add(bytes);
        }
        entry.meter.add(direction, bytes)
    }

    /// Removes the progress from the terminal before a shell takes it back from `job`.
    pub(crate) fn leave_terminal(&self, job: Pid) {
        self.with_screen(job, |screen| screen.handle_output(&[], Instant::now()));
    }

    pub(crate) fn of(&self, deputy: &DeputyEntry) -> Option<Transfer> {
        self.jobs
            .lock()
            .get(&deputy.job)
            .filter(|entry| entry.pid == deputy.pid)?
            .meter
            .transfer()
    }

    fn with_screen(&self, job: Pid, work: impl FnOnce(&mut Screen)) {
        if let Some(screen) = self
            .jobs
            .lock()
            .get_mut(&job)
            .and_then(|entry| entry.screen.as_mut())
        {
            work(screen);
        }
    }

    fn starter(&self) -> Option<Arc<DeputyEntry>> {
        self.deputies.get(Pid::new(self.starter.load(Ordering::Acquire)))
    }

    pub(crate) fn count_prefetch(&self, bytes: usize) {
        if let Some(deputy) = self.starter() {
            self.count(&deputy, Direction::Up, bytes);
        }
    }

    /// Counts a FUSE request if it reads or writes. Returns the job that it is for.
    pub(crate) fn count_file(&self, files: &FileService, request: &[u8], reply: &[u8]) -> Option<Pid> {
        let (header, body) = RequestHeader::read_from_prefix(request).ok()?;
        let (direction, bytes) = match Opcode::from_wire(header.opcode)? {
            Opcode::Read | Opcode::Open => (Direction::Up, reply.len()),
            Opcode::Write => (Direction::Down, request.len()),
            _ => return None,
        };

        // The node's own reads name their job as the lock owner.
        let deputy = match ReadRequest::read_from_prefix(body) {
            Ok((read, _)) if header.pid == Pid::NONE && direction == Direction::Up => {
                match read.lock_owner as u32 {
                    0 => self.starter(),
                    job => self.deputies.get(Pid::new(job)),
                }
            }
            _ => self.deputies.get(header.pid),
        }?;

        if self.count(&deputy, direction, bytes) {
            let path = presentable(&files.tree.path_of_request(request).to_string_lossy());
            self.jobs
                .lock()
                .get_mut(&deputy.job)?
                .meter
                .set_path(direction, path);
        }
        Some(deputy.job)
    }

    /// Counts an operation on a descriptor. Call before executing it, since output must find the terminal as the job has left it.
    pub(crate) fn count_operation(&self, streams: &Streams, header: &HandleHeader, data: &[u8]) {
        let (direction, bytes) = match HandleOp::from_wire(header.op.get()) {
            Some(HandleOp::Append | HandleOp::Write | HandleOp::Send) => (Direction::Down, data.len()),
            Some(HandleOp::Consume) => (Direction::Up, header.argument.get() as u32 as usize),
            _ => return,
        };
        let Some(deputy) = self.deputies.get(header.pid.get()) else {
            return;
        };
        self.count(&deputy, direction, bytes);

        let mut has_screen = false;
        self.with_screen(deputy.job, |_| has_screen = true);
        if direction == Direction::Down && has_screen {
            let kind = streams.output_kind(header.handle.get());
            self.with_screen(deputy.job, |screen| match kind {
                Some(OutputKind::File) => {}
                Some(OutputKind::Pipe) => screen.handle_piped_output(),
                Some(OutputKind::Terminal) | None => screen.handle_output(data, Instant::now()),
            });
        }
    }
}

impl Reports {
    /// Ends a period of all meters, and updates the terminals. Call every [`PERIOD`].
    pub(crate) fn tick_transfers(&self, is_catching_up: bool) {
        let (now, mut shown) = (Instant::now(), Vec::new());
        let status = self.link.writer().status().filter(|status| status.down.is_none());
        let backlog_bytes = status.map_or(0, |it| {
            (it.traffic.unacknowledged_bytes + it.traffic.waiting_bytes) as u64
        });

        let download = self.export.downloads().status();

        let mut jobs = self.transfers.jobs.lock();
        jobs.retain(|_, entry| entry.job.strong_count() > 0);
        // The embedded node has no link to wait for.
        if self.link.embedded_pid().is_none() {
            jobs.values_mut().for_each(|entry| entry.meter.tick(now));
        }

        // Every job waits for the spool.
        let spooled = jobs
            .values()
            .filter(|_| is_catching_up)
            .filter_map(|entry| entry.meter.transfer());
        let spooled = spooled.max_by_key(|transfer| transfer.bytes_per_second);
        for (job, entry) in jobs.iter_mut() {
            match (
                entry.describe(spooled.as_ref(), download.as_deref(), backlog_bytes, now),
                &mut entry.screen,
            ) {
                (Some(text), Some(_)) => shown.push((*job, text)),
                (None, Some(screen)) => screen.hide(),
                (_, None) => {}
            }
        }
        drop(jobs);

        for (job, text) in shown {
            let is_member = |pid| self.guests.deputy(pid).is_some_and(|deputy| deputy.job == job);
            let terminal = is_member(job)
                .then(|| screen::foreground_terminal(job, is_member))
                .flatten();
            self.transfers.with_screen(job, |screen| match terminal {
                Some(terminal) => screen.show(
                    terminal,
                    &notice::in_place(format!("node {}: {text}", self.link.name())),
                    now,
                ),
                None => screen.hide(),
            });
        }
    }
}
