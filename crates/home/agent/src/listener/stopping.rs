//! Ends jobs as a shutdown does: for `afield stop`, and before the agent exits.
//!
//! The signals go through the deputies, so that a job that is frozen or stopped reacts as it does to `kill`. A job without contact gets
//! `SIGTERM` when its node is back, and its time begins then.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_home_sys::signals;
use afield_link::contain::{ProjectRoot, SI_MEMBERS, TERMINATION_TIME_MAX};
use afield_linux::{Errno, Pid, Timer, process};
use afield_proto::channel::ChannelError;
use afield_proto::messages::Answer;

use super::{Listener, reply};
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::session::{Session, SessionError};
use crate::threads::small_thread;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A shutdown signals the agent, the deputies and ssh in any order. All of them have their signals after this time.
const SETTLING_TIME: Timer = Timer::new("shutdown-settling", Duration::from_millis(100), Duration::ZERO);

/// How long a shutdown waits for a link to come back.
const RECONNECTION_TIME: Timer = Timer::new("shutdown-reconnection", Duration::from_secs(5), Duration::ZERO);

const TERMINATION_TIME: Timer = Timer::new("termination", TERMINATION_TIME_MAX, Duration::from_millis(500));

impl Listener {
    /// The client may be a process of one of the jobs, so nothing depends on it after the answer.
    pub(super) fn answer_end_jobs(
        &self,
        socket: UnixStream,
        jobs: &[Pid],
        project: Option<OsString>,
    ) -> Result<(), ChannelError> {
        // Within a container, the client may be unable to identify a renamed project.
        let (sessions, project) = (&self.connections.sessions, project.map(ProjectRoot::at));
        let is_named = |deputy: &Arc<DeputyEntry>| {
            let roots = deputy.job_record.started_in.get().zip(project.as_ref());
            jobs.contains(&deputy.job) || roots.is_some_and(|(root, project)| root.has_become(project))
        };
        let named = sessions.deputies().into_iter().filter(is_named);
        let mut endings = HashMap::<_, _>::from_iter(named.map(|it| (it.job, JobEnding::begin(&it))));
        reply(&socket, Answer::Ending)?;
        drop(socket);

        if let Some(project) = project {
            sessions
                .all()
                .into_iter()
                .for_each(|it| terminate_orphans(it, project.clone()));
        }

        // A job's daemons get a new deputy when its first process ends.
        loop {
            let mut is_pending = false;
            for session in sessions.all() {
                let is_away = session.outages.contact().is_unreachable();
                let deputies = session.guests.all_deputies().into_iter();
                for deputy in deputies.filter(|it| !is_early_heir(&session, it)) {
                    let ending = endings.get_mut(&deputy.job);
                    is_pending |= ending.is_some_and(|ending| ending.advance(&deputy, is_away));
                }
            }
            if !is_pending {
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// The progress of `afield stop` for one job.
struct JobEnding {
    job: Arc<Job>,
    /// When it got its present signal, or its node was last away.
    began: Instant,
    is_overdue: bool,
    /// The deputies that have had that signal.
    signalled: HashSet<Pid>,
}

impl JobEnding {
    fn begin(deputy: &DeputyEntry) -> Self {
        Self {
            job: Arc::clone(&deputy.job_record),
            began: Instant::now(),
            is_overdue: false,
            signalled: HashSet::new(),
        }
    }

    /// Sends the signal that is due to a deputy with this job's pid. Returns whether to continue waiting for it.
    fn advance(&mut self, deputy: &DeputyEntry, is_away: bool) -> bool {
        if !Arc::ptr_eq(&self.job, &deputy.job_record) {
            return false;
        }
        if is_away {
            self.began = Instant::now();
        } else if !self.is_overdue && self.began.elapsed() >= TERMINATION_TIME.get() {
            (self.began, self.is_overdue) = (Instant::now(), true);
            self.signalled.clear();
        }

        if !deputy.is_dead() && self.signalled.insert(deputy.pid) {
            let sent = match self.is_overdue {
                true => process::kill(deputy.pid, libc::SIGKILL),
                false => terminate(deputy),
            };
            log_failure(deputy.pid, sent);
        }
        !self.is_overdue || self.began.elapsed() < TERMINATION_TIME_MAX
    }
}

/// Returns whether a deputy stands for the processes that have outlasted the first one of a contained job.
fn is_heir(session: &Session, deputy: &DeputyEntry) -> bool {
    session.export.view().resources.is_contained && deputy.pid != deputy.job
}

/// The node drops an heir's signals until it has passed the job on. It reports the first deputy's end only after that.
fn is_early_heir(session: &Session, deputy: &DeputyEntry) -> bool {
    let precedes = |first: Arc<DeputyEntry>| {
        Arc::ptr_eq(&first.job_record, &deputy.job_record) && !first.phase().is_ending()
    };
    is_heir(session, deputy) && session.guests.deputy(deputy.job).is_some_and(precedes)
}

/// Uses a thread, since the node may not answer.
fn terminate_orphans(session: Arc<Session>, project: ProjectRoot) {
    let ask = move || {
        if let Err(error) = session.outages.terminate_orphans(&project) {
            tracing::warn!("ending orphans on {}: {error}", session.link.name());
        }
    };
    if let Err(error) = small_thread("orphans").spawn(ask) {
        tracing::warn!("ending orphans: {error}");
    }
}

/// Sends `SIGTERM` to all processes for which a deputy stands. A stopped one would not act on it.
fn terminate(deputy: &DeputyEntry) -> io::Result<()> {
    deputy.status.lock().sent.terminates_members = true;
    signals::queue(deputy.pid, libc::SIGTERM, SI_MEMBERS)?;
    process::kill(deputy.pid, libc::SIGCONT)
}

fn log_failure(deputy: Pid, sent: io::Result<()>) {
    if let Err(error) = sent
        && Errno::from(&error) != Errno::ESRCH
    {
        tracing::warn!("cannot signal {deputy}: {error}");
    }
}

/// The time before the agent's exit in which daemons can save their data and remove their locks.
///
/// Any process of a contained job may be a daemon. A plain job's are those that have left its session or outlasted its first process.
pub(crate) struct Shutdown {
    began: Instant,
    /// The start of the daemons' time, which a reconnection postpones.
    connected: Instant,
    /// The processes at that time. A plain job's later ones may be the work of a signal handler.
    earlier: HashSet<Pid>,
    awaited: HashSet<Pid>,
}

impl Shutdown {
    pub fn begin(deputies: &[Arc<DeputyEntry>]) -> Self {
        Self {
            began: Instant::now(),
            connected: Instant::now(),
            earlier: deputies.iter().map(|deputy| deputy.pid).collect(),
            awaited: HashSet::new(),
        }
    }

    /// Sends the signals that are due. Returns whether to continue waiting.
    pub fn advance(&mut self, sessions: &[Arc<Session>]) -> bool {
        let mut deputies = Vec::new();
        for session in sessions.iter().filter(|it| !it.guests.is_over()) {
            let own = session.guests.all_deputies();
            let is_terminated = own.iter().any(|it| self.awaited.contains(&it.pid));
            if !is_terminated && session.outages.leave_work_running() || !self.may_reach(session) {
                session.guests.ending().end(&SessionError::Stopped);
            } else {
                deputies.extend(own.into_iter().map(|it| (session, it)));
            }
        }
        if self.began.elapsed() < SETTLING_TIME.get() {
            return !deputies.is_empty();
        }

        for (session, deputy) in &deputies {
            if !self.awaited.contains(&deputy.pid)
                && !is_early_heir(session, deputy)
                && self.end(session, deputy)
            {
                self.awaited.insert(deputy.pid);
            }
        }
        self.connected.elapsed() < TERMINATION_TIME.get()
            && (deputies.iter()).any(|(session, it)| self.awaited.contains(&it.pid) || is_heir(session, it))
    }

    /// Returns whether a session is connected, or may still reconnect in time.
    fn may_reach(&mut self, session: &Session) -> bool {
        let link = session.link.writer().status().filter(|link| !link.is_resting);
        let Some((down, needs_login)) = link.and_then(|link| Some((link.down?, link.needs_login))) else {
            return !session.outages.contact().is_unreachable();
        };

        let time = RECONNECTION_TIME.get();
        if self.began.elapsed() < time {
            self.connected = Instant::now();
        }
        down < time && !needs_login
    }

    /// Terminates a process if that is due. Returns whether to wait for it.
    fn end(&self, session: &Session, deputy: &DeputyEntry) -> bool {
        if deputy.is_dead() || deputy.phase().is_ending() || !deputy.phase().has_started() {
            return false;
        }
        let is_due = session.export.view().resources.is_contained
            || self.earlier.contains(&deputy.pid) && !has_signal(deputy) && is_daemon(session, deputy);
        if !is_due {
            return has_signal(deputy);
        }

        let first = session.guests.deputy(deputy.job);
        if first.is_some_and(|first| !first.phase().is_ending() && !has_signal(&first)) {
            let explain = || session.outages.gone(&SessionError::Stopped.to_string());
            deputy.job_record.cut_short.get_or_init(explain);
        }
        log_failure(deputy.pid, terminate(deputy));
        true
    }
}

/// Returns whether a guest has just had `SIGTERM`.
fn has_signal(deputy: &DeputyEntry) -> bool {
    let terminated = deputy.status.lock().sent.terminated;
    terminated.is_some_and(|time| time.elapsed() < TERMINATION_TIME_MAX)
}

fn is_daemon(session: &Session, deputy: &DeputyEntry) -> bool {
    let leader = afield_home_sys::process::session;
    let has_first = session.guests.deputy(deputy.job).is_some();
    !has_first || leader(deputy.pid) != leader(deputy.job)
}
