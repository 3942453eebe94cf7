//! Home as the source of a migration.
//!
//! Once the node has a complete copy of a process, the original executes afield and so becomes the deputy,
//! with the same pid, parent, terminal, descriptors and children. Until then, a failure just resumes the
//! process.

pub(super) mod checkpoint;
pub(super) mod describe;
mod open_files;
pub(super) mod process;
pub(crate) mod sharing;

use std::collections::HashMap;
use std::fs;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_deputy::run::stand_in::DeputyHandoff;
use afield_file_service::files::Offer;
use afield_home_sys::proc;
use afield_image::{Image, Pages, StoppedProcess, Throttle, Tracking};
use afield_link::migration::{CHUNK_BYTES_MAX, Refusal};
use afield_link::wire::DESCRIPTORS_MAX;
use afield_linux::Pid;
use afield_linux::proc::parent;
use afield_proto::channel::Incoming;
use afield_proto::messages::{FromDeputy, ToDeputy};
use afield_sharing::{Object, Survey, may_share};

use self::describe::Captured;
use self::process::{Process, refuse_foreign};
use self::sharing::{SharedObjects, changing_path, depart, find_by_name, reachable_path};
use super::driver::{Described, Failure, Sharers, Sink, Snapshot, Source, Tracked};
use super::group::check_address_space;
use super::removed::Aliases;
use super::{HOME, Migrator, MoveError, Purpose, stopped};
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::process::lives::LifeEvent;
use crate::process::status::join_arguments;
use crate::session::guests::handles::new_handles;
use crate::session::{Session, from_deputies};

pub(super) struct Natives<'a> {
    migrator: &'a Migrator,
    target: &'a Arc<Session>,
    purpose: Purpose,
    /// The result of the latest search for processes that share memory with the migrating processes. It is
    /// used to fill in the `shared` field.
    survey: Survey,
    shared: Option<SharedObjects>,
    aliases: Aliases,
    /// It outlasts the reading of a round, because a slow link takes long to deliver the last pages.
    throttle: Option<Throttle>,
    tracking: Option<Tracking>,
    stopped: HashMap<Pid, Process>,
    described: HashMap<Pid, Member>,
    pages: HashMap<Pid, Pages>,
}

/// The state needed to turn a process at home into a deputy once the process has been copied to a node.
struct Member {
    deputy: Arc<DeputyEntry>,
    image: Image,
    closed_on_execve: Vec<u32>,
    offers: Vec<Offer>,
    semaphores: Vec<(u64, OwnedFd)>,
    order: DeputyHandoff,
}

impl<'a> Natives<'a> {
    pub(super) fn new(migrator: &'a Migrator, target: &'a Arc<Session>, purpose: Purpose) -> Self {
        Self {
            migrator,
            target,
            purpose,
            survey: Survey::default(),
            shared: None,
            aliases: Aliases::new(target),
            throttle: None,
            tracking: None,
            stopped: HashMap::new(),
            described: HashMap::new(),
            pages: HashMap::new(),
        }
    }

    /// Captures the state of a stopped process for migration, and checks that the target can take it.
    fn capture(
        &self,
        process: &Process,
        shared: &SharedObjects,
        is_final: bool,
    ) -> Result<Captured, Refusal> {
        let (pid, target) = (process.pid, self.target);
        super::credentials::check_groups(pid)?;

        let semaphores = |image: &mut Image| shared.survey.detach_semaphores(image);
        let captured = Captured::of(
            process,
            shared,
            is_final.then_some(&**target),
            semaphores,
            |file| self.aliases.path_to(file),
        )?;
        captured.open.check_queues(pid)?;
        captured
            .open
            .refuse_renumbering(|device, inode| target.export.files().tree.inode_shown(device, inode))?;

        if target.export.files().callers.job_begins(pid) {
            target
                .link
                .node()
                .rights_differ()
                .map_err(|error| MoveError::Session(error.into()))?;
        }
        Ok(captured)
    }

    /// Checks that the surveyed group may leave home, where the rest of a `--spread` job would map its shared
    /// memory.
    fn check_spread_sharing(&self) -> Result<(), Refusal> {
        let members = self.survey.members();
        let Some(supervisor) = members
            .iter()
            .find_map(|&pid| self.migrator.supervisors.above(pid))
        else {
            return Ok(());
        };

        let changing = || changing_path(self.target.export.files(), &members);
        let path = reachable_path(self.migrator, &self.survey).or_else(changing);
        match (path, self.purpose) {
            (None, _) => Ok(()),
            (Some(path), Purpose::Balancing) => {
                Err(format!("other processes may share its mapping of {path}").into())
            }
            (Some(_), Purpose::Required) => depart(&mut supervisor.sharers.lock(), self.migrator, members),
        }
    }

    /// Restarts the throttle, if the process is being pre-copied.
    fn start_throttle(&mut self, pid: Pid) {
        let stop = move |threads: Vec<Pid>, wait: &dyn Fn()| {
            if let Err(error) = StoppedProcess::stop_during(pid, &threads, wait) {
                tracing::debug!("process {pid} is not throttled: {error}");
            }
        };
        self.throttle = None;
        self.throttle = self.tracking.as_ref().map(|tracking| tracking.throttle(stop));
    }

    fn shared_objects(&mut self, order: &[Pid]) -> Result<SharedObjects, MoveError> {
        match self.shared.take() {
            Some(shared) => Ok(shared),
            None => SharedObjects::new(
                self.migrator,
                std::mem::take(&mut self.survey),
                order.to_vec(),
                |file| self.aliases.path_to(file),
            ),
        }
    }

    /// Returns the job that process `pid` joins when it migrates from home to a node.
    ///
    /// The process gets a new job unless both of these conditions hold, in which case it joins its parent's
    /// job:
    ///
    /// * The parent is a guest, or is part of the same migration.
    /// * Neither process runs under `afield run --spread`.
    fn job_of(&self, pid: Pid) -> Arc<Job> {
        let supervisor = self.migrator.supervisors.above(pid);
        let job = |parent| match self.described.get(&parent) {
            Some(member) => Some(Arc::clone(&member.deputy.job_record)),
            None => Some(Arc::clone(
                &self.migrator.sessions.find_guest(parent)?.deputy.job_record,
            )),
        };
        let parents = parent(pid)
            .and_then(job)
            .filter(|job| supervisor.is_none() && job.supervisor.is_none());
        parents.unwrap_or_else(|| Job::new(pid, supervisor))
    }
}

impl Source for Natives<'_> {
    fn name(&self) -> &str {
        HOME
    }

    fn sharers(&mut self, seeds: &[Pid]) -> Result<Sharers, Refusal> {
        // A node intercepts futex calls only in spread jobs.
        let is_spread = |&pid: &Pid| {
            self.migrator.supervisors.above(pid).is_some() && afield_home_sys::proc::has_added_filter(pid)
        };
        let leaves_semaphores = self.target.export.view().is_plain() && seeds.iter().all(is_spread);
        self.survey = survey(self.migrator, seeds, leaves_semaphores)?;

        // This also runs once the group has stopped, so it covers mappings that are newer than the request.
        self.check_spread_sharing()?;
        let is_named = |object: &&Object| object.is_posix() && find_by_name(object).is_some();
        Ok(Sharers {
            pids: self.survey.members(),
            has_names: self.survey.objects().iter().any(is_named),
        })
    }

    fn track(&mut self, pid: Pid) -> Result<Tracked, Refusal> {
        let shared = self.shared_objects(&[pid])?;
        let (process, begun) = (Process::stop(pid)?, Instant::now());
        // The survey was taken while it ran, so what fails here may still work in the final stop.
        let captured = self
            .capture(&process, &shared, false)
            .map_err(MoveError::Refused)?;
        let guest = captured.describe_for_precopy()?;
        let tracking = Tracking::begin_captured(&process.held, &captured.image).map_err(MoveError::from)?;
        if self.migrator.supervisors.above(pid).is_some() && !captured.image.inherited().is_empty() {
            tracking.yield_cpu();
        }
        self.pages
            .insert(pid, self.tracking.insert(tracking).round().map_err(read_error)?);

        // A worker may now wait for the copy of its first sibling.
        drop(process);
        self.start_throttle(pid);

        Ok(Tracked {
            snapshot: Snapshot {
                guest,
                image: captured.image,
            },
            pause: begun.elapsed(),
        })
    }

    fn next_round(
        &mut self,
        pid: Pid,
        dirty_bytes: RangeInclusive<u64>,
    ) -> Result<Option<Duration>, MoveError> {
        self.throttle = None;
        let tracking = self
            .tracking
            .as_mut()
            .ok_or(MoveError::OutOfStep("is not tracked"))?;
        if !dirty_bytes.contains(&tracking.dirty_bytes().map_err(read_error)?) {
            return Ok(None);
        }
        let (process, begun) = (Process::stop(pid)?, Instant::now());
        process.held.hide_stop();
        process.held.record_waits();
        self.pages.insert(pid, tracking.next_round().map_err(read_error)?);
        Ok(Some(begun.elapsed()))
    }

    fn stop(&mut self, pid: Pid) -> Result<bool, Failure> {
        self.throttle = None;
        refuse_foreign(pid, self.migrator.supervisors.above(pid).is_some())?;
        let process = Process::stop(pid)?;
        check_address_space(pid)?;
        if !self.stopped.is_empty() {
            process.check_deputy()?;
        }
        self.stopped.insert(pid, process);
        self.survey = Survey::default();
        Ok(may_share(pid))
    }

    fn describe(&mut self, pid: Pid, order: &[Pid]) -> Result<Described, Refusal> {
        let shared = self.shared_objects(order)?;
        if order.first() == Some(&pid) {
            shared.check_hidden_users()?;
        }
        let mut process = self.stopped.remove(&pid).ok_or(MoveError::NOT_STOPPED)?;
        let mut captured = self.capture(&process, &shared, true)?;
        let pages = match self.tracking.take() {
            Some(tracking) => tracking.finish(&mut captured.image),
            None => Pages::new(pid, &captured.image),
        };
        let mut pages = pages.map_err(read_error)?;
        shared.assign_pages(pid, &captured.image, &mut pages)?;

        let handle_first = new_handles(DESCRIPTORS_MAX as u64);
        let guest = captured.describe(handle_first)?;
        let Captured {
            image,
            open,
            inventory,
            semaphores,
            ..
        } = captured;
        let channel = process.make_channel(&open.process)?;
        let deputy = Arc::new(DeputyEntry::new(
            pid,
            self.job_of(pid),
            None,
            channel,
            Incoming::default(),
        ));

        let (target, arguments) = (self.target, fs::read(format!("/proc/{pid}/cmdline"))?);
        deputy.hold();
        deputy.status.lock().program.command = join_arguments(&arguments);
        let order = DeputyHandoff {
            inventory,
            handle_first,
            name: image
                .threads
                .first()
                .map_or_else(Vec::new, |thread| thread.name.clone()),
            arguments,
            runtime: target.guests.runtime().path().as_os_str().to_owned().into_vec(),
            has_semaphores: !semaphores.is_empty(),
        };

        let member = Member {
            deputy: Arc::clone(&deputy),
            image: image.clone(),
            closed_on_execve: open.closed_on_execve,
            offers: open.offers,
            semaphores,
            order,
        };
        self.described.insert(pid, member);
        self.stopped.insert(pid, process);
        self.pages.insert(pid, pages);
        self.shared = Some(shared);
        Ok(Described {
            deputy,
            snapshot: Snapshot { guest, image },
        })
    }

    fn hand_over(&mut self, pid: Pid) -> Result<(), MoveError> {
        let member = self.described.get(&pid).ok_or(MoveError::NOT_STOPPED)?;
        self.target.guests.deputies().add_arriving(&member.deputy);
        Ok(())
    }

    fn read(&mut self, pid: Pid, sink: &mut Sink<'_>) -> Result<(), MoveError> {
        self.start_throttle(pid);
        // The reader outlives the pause, because ending its write tracking visits every page.
        let (pages, mut piece) = (
            self.pages.get_mut(&pid).ok_or(MoveError::NOT_STOPPED)?,
            Vec::new(),
        );

        while pages.next(CHUNK_BYTES_MAX, &mut piece).map_err(read_error)? {
            if let Some(throttle) = &self.throttle {
                throttle.record(piece.len());
            }
            sink(&mut piece)?;
        }
        Ok(())
    }

    fn commit(&mut self, pid: Pid) -> Result<(), MoveError> {
        let member = self.described.remove(&pid).ok_or(MoveError::NOT_STOPPED)?;
        let process = self.stopped.get_mut(&pid).ok_or(MoveError::NOT_STOPPED)?;
        let (target, deputy, name) = (self.target, &member.deputy, member.order.name.clone());
        // The signals that arrived during the pause precede those that the new deputy forwards.
        let unread = deputy.incoming.lock();
        target.register_running(deputy)?;

        let news = process
            .execute_deputy(&member.image, &member.closed_on_execve, member.order, deputy)
            .inspect_err(|_| {
                deputy.life.record(LifeEvent::Landed);
                target.deaths.unregister(deputy.pid);
            })?;
        target.reports.log().left_home(deputy);
        target.guests.deputies().remove_arriving(deputy.pid);

        member.offers.into_iter().for_each(Offer::commit);
        for (handle, file) in member.semaphores {
            target.guests.end_on_error(target.guests.channels().send_message(
                deputy,
                0,
                &ToDeputy::Take { handle },
                Some(file),
            ));
        }
        for signal in news {
            target.guests.end_on_error(from_deputies::handle_message(
                target,
                deputy,
                0,
                FromDeputy::Signal(signal),
                None,
            ));
        }
        drop(unread);

        if process.held.is_group_stopped || proc::is_stopped(pid) {
            stopped::start_deputy(target, deputy, &name);
        }
        let history = self.migrator.returned.take(deputy.pid);
        deputy.status.lock().mobility.history = history;
        Ok(())
    }

    fn resume(&mut self) {
        self.target
            .guests
            .deputies()
            .retain_arriving(|pid| !self.stopped.contains_key(&pid));
        *self = Self::new(self.migrator, self.target, self.purpose);
    }
}

/// Finds the processes running at home that share memory with the processes whose pids are in `seeds`.
pub(super) fn survey(migrator: &Migrator, seeds: &[Pid], leaves_semaphores: bool) -> Result<Survey, Refusal> {
    let program = |pid: Pid| fs::read_link(format!("/proc/{pid}/exe")).ok();
    let (own, sessions) = (program(Pid::current()), migrator.sessions.all());
    let process = |pid: Pid| {
        let is_deputy = sessions
            .iter()
            .any(|session| session.guests.deputy(pid).is_some());
        Some(afield_sharing::Process {
            pid,
            tid: pid,
            may_join: Some(program(pid)?) != own && !is_deputy,
        })
    };
    let all: Vec<_> = proc::processes()?
        .into_iter()
        .filter(|pid| *pid != Pid::current())
        .filter_map(process)
        .collect();
    let joining = all
        .iter()
        .filter(|process| process.may_join && seeds.contains(&process.pid));
    let mut survey =
        Survey::take(&all, &joining.map(|process| process.pid).collect::<Vec<_>>()).map_err(read_error)?;
    if leaves_semaphores {
        survey.leave_semaphores(seeds);
    }

    if let Some(pid) = survey.outsider() {
        return Err(format!(
            "it shares a memfd or semaphore with process {pid}, which runs on a node; move that process home first"
        ).into());
    }
    Ok(survey)
}

fn read_error(error: std::io::Error) -> MoveError {
    MoveError::system("reading its memory")(error)
}
