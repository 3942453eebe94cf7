//! Migrates processes between home, nodes and checkpoint files.
//!
//! The `driver` module runs each migration. Processes that share memory migrate together (see `group`). These
//! submodules implement the two ends:
//!
//! | location | module for the source | module for the target |
//! |---|---|---|
//! | a node | `guest` | `node` |
//! | home | `native` | `home` |
//! | a file | `checkpoint::source` | `checkpoint::save` (the process keeps running) |
//!
//! # Kinds of state
//!
//! | state | how it is carried |
//! |---|---|
//! | objects at home | Their handles are unique across sessions, and stay valid. |
//! | files | They are reopened by a path to the same inode, or by a temporary alias if a group maps an unlinked file (`file_service::files::aliases`). |
//! | node-local pipes, socket pairs, eventfds, timers and `epoll` instances | They are recreated with their contents. The restored process itself sets up state that the kernel binds to its creator: `/proc/self` files, signal owners, signalfds in `epoll`. |
//! | pipes and offsets shared with other guests; unlinked files | They are first converted to objects at home (`daemon::migration::common`), so guests can move one by one. |
//! | shared memory | Its users move as a group (`agent::migration::group`, `sharing`). All are stopped before any is created, and all are restored before any runs. |
//! | POSIX semaphores of a spread job | They stay at home (`abi::semaphore`). |
//! | file locks | The deputy holds record locks. A locked open file becomes an object at home (`agent::migration::guest::locks`). |
//! | credentials | They stay at home. A move from or to home involves an `execve`, whose effects on ids and capabilities are undone before any code runs (`image::credentials`). |
//! | a group stop | The agent runs the deputy under ptrace, so no `SIGCONT` is needed (`agent::migration::stopped`). |
//! | resource usage | The tracer adds the usage on earlier machines to the results of system calls (`trace::usage`). |
//! | unlinked libraries at home | They are copied as memory (`image::removed`). |
//!
//! # Automatic moves
//!
//! * A draining node notifies its homes, which move their guests to other nodes or home
//!   (`agent::migration::vacate`).
//! * A node that is short of memory has home take its largest guest (`daemon::admission::memory`,
//!   `agent::migration::pressure`).
//! * A guest moves home for a call that works only there, including `ptrace`
//!   (`agent::migration::home_calls`), and to dump core (`trace::crash`).
//! * Only the planner of a spread job moves processes for speed (`sched::planner`).

pub(crate) mod checkpoint;
pub(crate) mod cpu;
mod credentials;
mod debugging;
mod driver;
mod error;
mod group;
mod guest;
mod home;
pub(crate) mod home_calls;
mod kernel_text;
mod lost_workers;
pub(crate) mod mappings;
pub(crate) mod memory;
pub(crate) mod native;
mod node;
pub(crate) mod pressure;
mod refuges;
pub(crate) mod removed;
mod retry;
pub(crate) mod starved_readers;
pub(crate) mod stopped;
pub(crate) mod swap;
mod ties;
pub(crate) mod vacate;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use afield_confine::grant::Origin;
use afield_jobs::FrozenJobs;
use afield_life::table::Activity;
use afield_link::migration::Refusal;
use afield_link::wire::presentable;
use afield_linux::Pid;
use afield_linux::proc::{Status, parent};
use afield_proto::place::Place;
use afield_proto::reports::{Moved, Progress};
use afield_rpc::CallError;
use afield_sched::Loss;
use afield_streams::readers::is_afield;
use afield_text::counted;
use afield_view::View;
use error::UnusableFile;

use self::checkpoint::periodic::Schedules;
use self::cpu::Faults;
use self::driver::Driver;
use self::guest::Guests;
use self::home::{Home, RecordedFiles};
use self::lost_workers::FirstProcesses;
use self::mappings::split_jobs::Homecoming;
use self::native::Natives;
use self::native::process::refuse_foreign;
use self::node::Node;
use crate::connect::Connections;
use crate::process::lives::Claim;
use crate::process::supervisor::{ANCESTORS_MAX, Supervisors};
use crate::session::peers::Located;
use crate::session::table::Sessions;
use crate::stats::returned::Returned;

pub(super) use error::MoveError;
pub(super) use home::{BeforeResume, FailedCall};
pub(super) use retry::RetryPolicy;

/// The machine name used for home in a migration report ([`Moved`]).
pub(crate) const HOME: &str = "home";

/// Size from which a process that leaves home to balance its load is pre-copied. A smaller one reaches its free CPU
/// sooner if it is captured only once, and other processes use home's CPU during its pause.
const PRECOPY_BYTES_MIN: u64 = 16 << 20;

/// Progress callback for a migration. Returning an error aborts the migration.
pub(crate) type Watcher<'a> = dyn FnMut(Progress) -> Result<(), MoveError> + 'a;

/// The reason for migrating a guest home.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReturnReason<'a> {
    /// The migration was explicitly requested.
    Asked,
    /// The guest's node is about to shut down, or is short of memory.
    Drained,
    /// The guest cannot begin a transaction in an SQLite database from its node.
    BusyDatabase,
    /// The guest made the named system call, which only works at home.
    Call(&'a str),
    /// A process at home, or on its way there, may use memory that the guest maps.
    Sharing,
    /// The guest belongs to a spread job, and mostly waits for round trips.
    Waits(Loss),
}

impl ReturnReason<'_> {
    /// Formats the reason why a guest migrated home, as a suffix for the log message.
    fn text(self) -> String {
        match self {
            Self::Asked => String::new(),
            Self::BusyDatabase => ": its database changes too often to be read from a node".to_owned(),
            Self::Drained => ": the node is draining or short of memory".to_owned(),
            Self::Call(call) => format!(": {call} is possible only there"),
            Self::Sharing => ": its job shares memory there".to_owned(),
            Self::Waits(Loss { trips, time }) => {
                format!(
                    ": it had waited for home {} in {:.1} s",
                    counted(trips, "time", "times"),
                    time.as_secs_f64()
                )
            }
        }
    }
}

/// Why a process migrates to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The user asked for it, or the process needs the node's CPU.
    Required,
    /// afield chose the node to distribute load.
    Balancing,
}

/// The destination of a migration.
pub(crate) enum Destination<'a, 'b> {
    /// A node: how to reach it, its name as the user gave it, and the environment for ssh.
    Node(&'a Place, &'a str, &'a [Vec<u8>], Purpose),
    Home(ReturnReason<'a>, Option<&'a mut BeforeResume<'b>>),
}

/// Moves, freezes and checkpoints processes.
pub(crate) struct Migrator {
    pub connections: Arc<Connections>,
    pub sessions: Arc<Sessions>,
    pub supervisors: Supervisors,
    pub returned: Returned,
    pub firsts: FirstProcesses,
    pub schedules: Schedules,
    mappings: mappings::Mappings,
    faults: Faults,
    pub frozen: Arc<FrozenJobs>,
}

impl Migrator {
    pub(crate) fn new(connections: &Arc<Connections>) -> Arc<Self> {
        Arc::new(Self {
            connections: Arc::clone(connections),
            sessions: Arc::clone(&connections.sessions),
            supervisors: Supervisors::default(),
            returned: Returned::default(),
            firsts: FirstProcesses::default(),
            schedules: Schedules::default(),
            mappings: Default::default(),
            faults: Faults::default(),
            frozen: Arc::default(),
        })
    }

    /// [Migrates](Self::migrate) a guest home without reporting progress.
    pub(crate) fn bring_home(
        &self,
        pid: Pid,
        why: ReturnReason<'_>,
        retry: RetryPolicy,
    ) -> Result<Moved, MoveError> {
        self.migrate(pid, Destination::Home(why, None), false, retry, &mut |_| Ok(()))
    }

    /// Migrates a guest home for `call`, which works only there.
    fn bring_for(
        &self,
        pid: Pid,
        call: &str,
        force: bool,
        hook: Option<&mut BeforeResume<'_>>,
    ) -> Result<Moved, MoveError> {
        let to = Destination::Home(ReturnReason::Call(call), hook);
        self.migrate(pid, to, force, RetryPolicy::for_each(), &mut |_| Ok(()))
    }

    /// Migrates a process, and those that share memory with it, retrying as `retry_policy` allows. With
    /// `force`, migrates even if the destination lacks CPU features that the process may use.
    pub(crate) fn migrate(
        &self,
        pid: Pid,
        mut to: Destination<'_, '_>,
        force: bool,
        retry_policy: RetryPolicy,
        watcher: &mut Watcher<'_>,
    ) -> Result<Moved, MoveError> {
        if let Some(why) = self
            .sessions
            .find_guest(pid)
            .and_then(|Located { session, .. }| session.export.device_obstacle())
        {
            return Err(Refusal::new(why).into());
        }

        if let Destination::Node(place, _, environment, _) = &to {
            self.check_unscheduled(
                pid,
                &self
                    .connections
                    .view_on(place, &View::default(), environment, || None),
            )?;
        }

        let mut driver = Driver {
            pid,
            force,
            retry_policy,
            watcher,
            starts: Vec::new(),
        };
        loop {
            // A call cannot do without its move, so it waits for another one to end.
            let timeout = match to {
                Destination::Home(ReturnReason::Call(_) | ReturnReason::Sharing, _) => Duration::MAX,
                _ => Duration::ZERO,
            };
            let reserved = Claim::new(pid, Activity::Move, timeout);
            let result = reserved.and_then(|_reserved| match &mut to {
                Destination::Node(place, name, environment, purpose) => {
                    self.drive_to_node(&mut driver, place, name, environment, *purpose)
                }
                // Nothing would enforce the view of a native process.
                Destination::Home(..)
                    if !self.view_of(pid).is_plain()
                        && self
                            .sessions
                            .find_guest(pid)
                            .is_some_and(|Located { session, .. }| session.link.embedded_pid().is_none()) =>
                {
                    self.drive_to_node(&mut driver, &Place::Embedded, "embedded", &[], Purpose::Required)
                }
                Destination::Home(why, hook) => self.drive_home(&mut driver, *why, hook.as_deref_mut()),
            });

            match result {
                Ok(moved) => {
                    self.frozen.moved(pid);
                    driver.await_starts()?;
                    if let Some(Located { session, .. }) = self.sessions.find_guest(pid) {
                        session.reports.warn_arrival(pid);
                    }
                    return Ok(moved);
                }
                Err(refusal) => driver.retry_policy.wait(refusal, driver.watcher)?,
            }
        }
    }

    fn drive_to_node(
        &self,
        driver: &mut Driver<'_, '_>,
        place: &Place,
        name: &str,
        environment: &[Vec<u8>],
        purpose: Purpose,
    ) -> Result<Moved, Refusal> {
        let (pid, found) = (driver.pid, self.sessions.find_guest(driver.pid));
        if found.is_none() {
            if let Some(job) = self.frozen.job_of(pid) {
                return Err(format!("it is frozen at home (see `afield thaw {job}`)").into());
            }
            refuse_foreign(pid, self.supervisors.above(pid).is_some())?;
        }

        let session = self
            .connections
            .session_with(
                &self.view_after_move(pid, place, environment),
                place,
                0,
                name,
                environment,
                None,
            )
            .map_err(MoveError::from)?;
        if purpose == Purpose::Balancing && session.outages.contact().is_unreachable() {
            return Err(MoveError::Silent(session.link.name().to_owned()).into());
        }

        if let Some(why) = session
            .link
            .page_obstacle(found.as_ref().map(|found| &*found.session.link))
        {
            return Err(why.into());
        }

        let mut target = Node::new(&session);
        let supervisor = self.supervisors.above(pid);
        if (purpose == Purpose::Balancing || supervisor.is_some()) && !session.link.has_other_page_size() {
            target.store_pages()?;
        }
        target.python_module = supervisor.and_then(|supervisor| supervisor.python_module.clone());

        match found {
            Some(Located { session: source, .. }) if Arc::ptr_eq(&source, &session) => {
                Err(format!("process {pid} is already on {name}").into())
            }
            Some(Located { session: source, .. })
                if !session.export.view().includes(source.export.view()) =>
            {
                Err("its node was being reconnected: try again".into())
            }
            Some(Located {
                deputy,
                session: source,
            }) => driver.run(&mut Guests::new(&source, Some(&session), &deputy)?, &mut target),
            None => {
                if purpose == Purpose::Balancing && is_small(pid) {
                    driver.retry_policy.may_precopy = false;
                }
                let mut source = Natives::new(self, &session, purpose);
                driver.run(&mut source, &mut target)
            }
        }
    }

    /// Returns the isolation settings (`--hide`, `--scratch` and so on) of guest `pid`. They are empty for a
    /// process that runs at home.
    fn view_of(&self, pid: Pid) -> View {
        self.sessions
            .find_guest(pid)
            .map(|Located { session, .. }| session.export.view().clone())
            .unwrap_or_default()
    }

    /// Returns the isolation settings that process `pid` will have on the node `place`. Examples are `--hide`
    /// and `--scratch`. `environment` belongs to the command that requested the migration.
    pub(crate) fn view_after_move(&self, pid: Pid, place: &Place, environment: &[Vec<u8>]) -> View {
        let view = self.view_of(pid);
        let of_spread_job = self
            .supervisors
            .above(pid)
            .and_then(|supervisor| supervisor.views.get(place).cloned());
        of_spread_job.filter(|_| view.is_plain()).unwrap_or_else(|| {
            self.connections
                .view_on(place, &view, environment, || Some(Origin::of_process(pid)))
        })
    }

    fn drive_home(
        &self,
        driver: &mut Driver<'_, '_>,
        why: ReturnReason<'_>,
        mut hook: Option<&mut BeforeResume<'_>>,
    ) -> Result<Moved, Refusal> {
        let Located {
            deputy,
            session: source,
        } = self.sessions.find_guest(driver.pid).ok_or_else(|| {
            match afield_home_sys::proc::start_time(driver.pid) {
                Some(_) => "it is at home",
                None => "there is no such process",
            }
        })?;
        if !source.export.view().is_plain() {
            return Err("it has layers or restrictions, and cannot run directly at home".into());
        }
        if let Some(why) = source.link.page_obstacle(None) {
            return Err(why.into());
        }

        self.prepare_failure(&deputy.job_record);
        let mut attempt = |driver: &mut Driver<'_, '_>, files| -> Result<_, Refusal> {
            let mut home = Home::new(self, &source, &deputy, why, hook.as_deref_mut());
            home.files = files;
            let mut guests = Guests::new(&source, None, &deputy)?;
            guests.homecoming = Homecoming::begin(self, &source, &deputy);
            let result = driver.run(&mut guests, &mut home);
            Ok((result, home.files))
        };
        let needs_native = matches!(why, ReturnReason::Call(_) | ReturnReason::Sharing);
        let files = match needs_native || driver.force {
            true => RecordedFiles::Ignore,
            false => RecordedFiles::Check,
        };
        let refusal = match attempt(driver, files)? {
            (Err(refusal), RecordedFiles::Found) => refusal,
            (result, _) => return result,
        };

        match why {
            // The guest would get little done during a pre-copy.
            ReturnReason::Waits(_) => driver.retry_policy.may_precopy = false,
            _ if driver.retry_policy.is_for_balancing() => return Err(refusal),
            _ => {}
        }

        // The embedded node has home's CPUs, and translates the numbers.
        match self.drive_to_node(driver, &Place::Embedded, "embedded", &[], Purpose::Required) {
            Ok(moved) => Ok(moved),
            Err(_) if matches!(why, ReturnReason::Drained) => attempt(driver, RecordedFiles::Ignore)?.0,
            Err(other) if other.is_temporary => Err(other),
            Err(_) => Err(refusal),
        }
    }

    /// Fails if `view` would restrict process `pid` of a job with periodic checkpoints. The job would resume
    /// without the restriction, on files that the node has written.
    pub(crate) fn check_unscheduled(&self, pid: Pid, view: &View) -> Result<(), Refusal> {
        let Some(restriction) = view.restrictions.last() else {
            return Ok(());
        };

        let job = self
            .sessions
            .find_guest(pid)
            .map(|Located { deputy, .. }| deputy.job);
        let lineage = std::iter::successors(Some(pid), |&pid| parent(pid));
        if lineage
            .take(ANCESTORS_MAX)
            .chain(job)
            .any(|pid| self.schedules.covers(pid))
        {
            return Err(format!(
                "node {} is restricted, and a job with --checkpoint-every would not be confined after it resumes; \
                 choose another node",
                restriction.node
            ).into());
        }
        Ok(())
    }

    /// Translates a user-supplied pid to the process that the user means. If afield starts a job under a
    /// supervisor process, the shell shows the supervisor's pid. That pid maps to the job's first process;
    /// any other pid is returned unchanged.
    pub(crate) fn resolve_pid(&self, pid: Pid) -> Pid {
        if !is_afield(pid) || self.sessions.find_guest(pid).is_some() {
            return pid;
        }

        let deputies = self.sessions.deputies();
        let first = deputies.iter().filter(|deputy| deputy.pid == deputy.job);
        let mut jobs = first.map(|deputy| deputy.pid).chain(self.returned.pids());
        jobs.find(|&job| parent(job) == Some(pid)).unwrap_or(pid)
    }
}

fn is_small(pid: Pid) -> bool {
    Status::of(pid).is_ok_and(|status| status.total_bytes(&["RssAnon", "VmSwap"]) < PRECOPY_BYTES_MIN)
}

/// Unwraps the reply to an RPC to `node`. Both a failure of the RPC and an error returned by the node become
/// an error that is safe to print.
pub(crate) fn flatten_reply<T>(
    node: &str,
    result: Result<Result<T, String>, CallError>,
) -> Result<T, MoveError> {
    match result {
        Ok(result) => result.map_err(|why| MoveError::RefusedByNode(presentable(&why))),
        Err(error) => Err(MoveError::link(node, error)),
    }
}

/// Unwraps a node's reply about a guest that is migrating off it. An RPC error or a refusal by the node
/// becomes a `Refusal` that is safe to print.
fn flatten_refusal<T>(node: &str, result: Result<Result<T, Refusal>, CallError>) -> Result<T, Refusal> {
    match result {
        Ok(result) => result.map_err(|refusal| Refusal {
            why: presentable(&refusal.why),
            ..refusal
        }),
        Err(error) => Err(MoveError::link(node, error).into()),
    }
}
