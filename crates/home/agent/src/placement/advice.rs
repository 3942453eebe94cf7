//! Tells the user, once, why a job that stays on its node mostly waits for home, and what would help.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use afield_export::files::allows_write_behind;
use afield_home_sys::thread::lock;
use afield_link::deferred::NAMES_MAX;
use afield_link::shortcuts::{Shortcut, Shortcuts};
use afield_sched::mostly_waits;
use afield_text::{printable, shell_word};
use tracing::debug;

use crate::process::job::Job;
use crate::session::deputy_table::DeputyTable;
use crate::session::lost_writes::allows_owning;
use crate::session::{NodeCalls, Session};
use crate::stats::waits::Waits;
use crate::threads::small_thread;

/// A job must mostly wait in two intervals in a row.
const INTERVAL: Duration = Duration::from_millis(1500);

/// Watches a job that is about to start, until its first process leaves the node.
pub(crate) fn watch(session: &Arc<Session>, job: &Arc<Job>, disabled: Shortcuts) {
    let adviser = Adviser {
        session: Arc::downgrade(session),
        job: Arc::downgrade(job),
        directory: std::fs::read_link(format!("/proc/{}/cwd", job.pid)).unwrap_or_default(),
        may_delegate: !disabled.contains(Shortcut::Delegation)
            && job.supervisor.is_none()
            && allows_owning(session.confinement.view()),
    };
    *lock(&job.waits) = Some(Waits::default());

    let work = move || {
        adviser.advise();
        if let Some(job) = adviser.job.upgrade() {
            *lock(&job.waits) = None;
        }
    };
    if let Err(error) = small_thread("advice").spawn(work) {
        debug!("cannot watch a job's waits: {error}");
    }
}

struct Adviser {
    session: Weak<Session>,
    job: Weak<Job>,
    /// The working directory of `afield run`, to which `--own` is relative.
    directory: PathBuf,
    may_delegate: bool,
}

impl Adviser {
    fn advise(&self) -> Option<()> {
        let (mut began, mut cpu) = (Instant::now(), None);
        loop {
            std::thread::sleep(INTERVAL);
            let (session, job) = self.session.upgrade().zip(self.job.upgrade())?;
            let root = session
                .deputy(job.pid)
                .filter(|root| Arc::ptr_eq(&root.job_record, &job))?;

            let waits = lock(&job.waits).replace(Waits::default())?;
            let time = std::mem::replace(&mut began, Instant::now()).elapsed();
            // Busy CPUs inflate every measurement but the lowest.
            let (_, round_trip) = session.writer.status()?.round_trip.unwrap_or_default();
            let is_slow = |cpu| mostly_waits(waits.total(), round_trip, cpu, time);

            // The node is asked only about a job with enough round trips.
            let before = cpu;
            cpu = is_slow(Duration::ZERO)
                .then(|| cpu_time(&session.deputies, &session.node, &job))
                .flatten();
            if cpu
                .zip(before)
                .is_some_and(|(now, before)| is_slow(now.saturating_sub(before)))
            {
                let text = format!(
                    "this job mostly waits for home, {} ms each time, {}",
                    round_trip.as_millis(),
                    self.cause_and_remedy(&job, &waits)?
                );
                session.end_on_error(session.notices.on_terminal(&root, text));
                return Some(());
            }
        }
    }

    fn cause_and_remedy(&self, job: &Job, waits: &Waits) -> Option<String> {
        let may_hold = |directory: &Path| self.may_delegate && could_hold(job, directory).unwrap_or(false);
        // Other programs change the home directory all the time.
        let is_private = |tree: &Path| std::env::home_dir().is_none_or(|home| !home.starts_with(tree));
        if let Some(tree) = waits
            .tree_to_hold(may_hold)
            .filter(|tree| may_hold(tree) && is_private(tree))
        {
            // The job may be filling only one part of a tree that it has made.
            let made = tree
                .ancestors()
                .take_while(|above| is_new(job, above) && may_hold(above) && is_private(above));
            let tree = self.shown(made.last().unwrap_or(tree));
            return Some(format!(
                "to create, rename or remove files in {tree}; if nothing else changes that directory, run it with `--own {tree}`"
            ));
        }

        let (operation, directory) = waits.main_cause()?;
        let place = directory.map(|directory| format!(" in {}", self.shown(directory)));
        Some(format!(
            "most often for {}{}; run it at home or on a nearer node, or see `afield explain {}`",
            operation.name(),
            place.unwrap_or_default(),
            job.pid
        ))
    }

    fn shown(&self, path: &Path) -> String {
        let relative = path.strip_prefix(&self.directory).ok();
        let relative =
            relative.filter(|path| !matches!(path.as_os_str().as_encoded_bytes(), [] | [b'-', ..]));
        printable(&shell_word(relative.unwrap_or(path)))
    }
}

/// Returns whether `--own` would give `job` a directory that it has not held so far, and that is not for all users.
fn could_hold(job: &Job, path: &Path) -> io::Result<bool> {
    let holdings = job.holdings.get();
    if holdings.is_some_and(|holdings| holdings.directories.iter().any(|tree| path.starts_with(tree))) {
        return Ok(false);
    }

    // The dot fails for anything but a directory, such as a FIFO that has taken its place.
    let directory = File::open(path.join("."))?;
    let status = directory.metadata()?;
    Ok(status.uid() == rustix::process::geteuid().as_raw()
        && status.mode() & libc::S_ISVTX == 0
        && allows_write_behind(&directory)
        && std::fs::read_dir(path)?.nth(NAMES_MAX).is_none())
}

/// Returns whether `path` was created after `job` started.
fn is_new(job: &Job, path: &Path) -> bool {
    let start = UNIX_EPOCH + Duration::from_millis(job.started_ms);
    path.metadata()
        .and_then(|status| status.created())
        .is_ok_and(|created| created > start)
}

/// Returns the CPU time that `job` has used on the node.
fn cpu_time(deputies: &DeputyTable, node: &NodeCalls, job: &Job) -> Option<Duration> {
    let uses = node
        .uses()
        .inspect_err(|error| debug!("a job's CPU time: {error}"))
        .ok()?;
    let its = uses
        .iter()
        .filter(|usage| deputies.get(usage.pid).is_some_and(|guest| guest.job == job.pid));
    let times = its.map(|usage| Duration::from_nanos(usage.cpu_ns));
    Some(times.fold(job.exited_totals().1, Duration::saturating_add))
}
