//! Tells the user why a job has been slow, and which setting would help.
//!
//! A hint must be right or absent, so it comes when the job's first process has ended, and is based on all of the job's waits.
//!
//! | the job | the hint | appears |
//! |---|---|---|
//! | has lost a third of its time to waits that a setting avoids | [that setting](remedy) | on a terminal |
//! | has lost that much to .NET's locks | the variable that turns them off | on a terminal |
//! | has lost that much to other waits, and has hardly computed | that it gains nothing from the node | on a terminal |
//! | is contained, and has often waited for Java's temporary files | `java.io.tmpdir` | on standard error |
//! | connects to [.NET's compiler server](compiler_server) at home | how to compile on the node | there, at once |
//!
//! `--quiet` turns all of them off. No hint names a volume, since that would hide results, and the job could not remove it.

mod compiler_server;
mod remedy;
mod waits;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use afield_link::ports::PortPair;
use afield_linux::Timer;
use afield_proto::messages::{Remedies, RunRequest};
use afield_proto::trips::{Cause, Operation};
use afield_sync::Mutex;

use super::job::Job;
use compiler_server::Sockets;
use remedy::Remedy;
use waits::Waits;

/// Shorter waits are never worth a hint.
const WAITED_MIN: Timer = Timer::new("advice", Duration::from_secs(2), Duration::from_millis(500));
/// Longer ones are, however long the job has run.
const WAITED_MAX: Timer = Timer::new("advice", Duration::from_mins(5), Duration::from_millis(500));

/// The waits for Java's temporary files that are worth a hint.
const JAVA_WAITS_MIN: u64 = 100;

/// Follows one job.
#[derive(Debug)]
pub(crate) struct Adviser {
    remedies: Remedies,
    node: String,
    /// The working directory of `afield run`, to which options are relative.
    directory: PathBuf,
    /// The directory for state that outlasts the agent.
    state: PathBuf,
    is_on_terminal: bool,
    is_contained: bool,
    /// The ports of the key `publish`.
    pub(crate) published: Vec<PortPair>,
    began: Instant,
    waits: Mutex<Waits>,
    pub(crate) sockets: Sockets,
    /// Set at the job's end, if it may get a hint.
    review: OnceLock<Review>,
}

/// The figures of a job that has ended.
#[derive(Debug)]
struct Review {
    waits: Waits,
    /// The lowest, since busy CPUs inflate every other measurement.
    round_trip: Duration,
    time: Duration,
    /// Unknown if a process that outlasts the job may have computed for it.
    cpu: Option<Duration>,
}

impl Review {
    fn time_of(&self, trips: u64) -> Duration {
        self.round_trip
            .saturating_mul(u32::try_from(trips).unwrap_or(u32::MAX))
    }

    fn is_costly(&self, trips: u64) -> bool {
        self.time_of(trips) >= (self.time / 3).min(WAITED_MAX.get()).max(WAITED_MIN.get())
    }

    /// Returns the job's CPU time, if even one CPU of half the speed would have finished sooner at home.
    fn cpu_if_negligible(&self) -> Option<Duration> {
        // The waits of parallel processes overlap.
        let waited = self.time_of(self.waits.total()).min(self.time);
        self.cpu.filter(|cpu| *cpu <= waited / 2)
    }
}

impl Adviser {
    pub(crate) fn new(job: &Job, request: &RunRequest, remedies: Remedies, state: &Path) -> Self {
        let containment = request.spawn.containment.as_ref();
        Self {
            remedies,
            node: request.place_name.clone(),
            directory: std::fs::read_link(format!("/proc/{}/cwd", job.pid)).unwrap_or_default(),
            state: state.to_owned(),
            is_on_terminal: request.wants_advice,
            is_contained: containment.is_some(),
            published: containment.map_or_else(Vec::new, |it| it.ports.on_demand.clone()),
            began: Instant::now(),
            waits: Mutex::default(),
            sockets: Sockets::default(),
            review: OnceLock::new(),
        }
    }

    /// Counts a round trip of the job, for a file if it has a `path`.
    pub(crate) fn count(&self, cause: Cause, operation: Operation, path: Option<&Path>) {
        self.waits.lock().add(cause, operation, path);
    }

    /// Ends the count without any I/O, and returns whether [`hint`](Self::hint) may have something to say. `has_others` tells whether
    /// a process of the job or of its container is still running.
    pub(crate) fn finish(&self, job: &Job, round_trip: Duration, has_others: impl FnOnce() -> bool) -> bool {
        let mut review = Review {
            waits: std::mem::take(&mut *self.waits.lock()).self_paced(),
            round_trip,
            time: self.began.elapsed(),
            cpu: None,
        };
        if !self.is_slow(&review) && !self.waits_for_java(&review) {
            return false;
        }

        if !job.is_split() && !has_others() {
            review.cpu = Some(job.exited_totals().1);
        }
        self.review.set(review).is_ok()
    }

    /// Returns the hint for a job that has finished. This examines files at home.
    pub(crate) fn hint(&self, job: &Job) -> Option<String> {
        let review = self.review.get()?;
        if self.waits_for_java(review) {
            return Some(format!(
                "Java ignores TMPDIR, so this job has waited for home {} times for its files in /tmp. To keep them on the node, set \
                 java.io.tmpdir, as in `afield run sh -c 'JAVA_TOOL_OPTIONS=\"$JAVA_TOOL_OPTIONS -Djava.io.tmpdir=$TMPDIR\" COMMAND'`. \
                 If your jobs leave no results in /tmp, `private_tmp = true` in afield.toml does that too",
                review.waits.java_temporaries()
            ));
        }

        let (trips, each) = (review.waits.total(), review.round_trip.as_secs_f64() * 1000.0);
        let waited = format!("waited for home {trips} times, {each:.0} ms each");
        if review.is_costly(review.waits.dotnet_locks()) {
            return Some(format!(
                "this job has {waited}, {} of them because .NET locks each file that it opens. If no other .NET program changes the \
                 same files meanwhile, set the variable `DOTNET_SYSTEM_IO_DISABLEFILELOCKING=1` for the job",
                review.waits.dotnet_locks()
            ));
        }

        let remedy = Remedy::find(self, job, &review.waits);
        if review.is_costly(remedy.saved) {
            return (!remedy.is_doubtful).then(|| format!("this job has {waited}, {}", remedy.text(self)));
        }

        let cpu = review.cpu_if_negligible().filter(|_| self.remedies.home)?;
        Some(format!(
            "this job gains nothing from {}: it has computed for {:.1} s, and {waited}, most often for {}. It is quicker without \
             afield; `afield explain {}` has the details",
            self.node,
            cpu.as_secs_f64(),
            review.waits.main_operation()?.name(),
            job.pid
        ))
    }

    fn is_slow(&self, review: &Review) -> bool {
        self.is_on_terminal && review.is_costly(review.waits.total())
    }

    /// Only a container has a `TMPDIR` on the node.
    fn waits_for_java(&self, review: &Review) -> bool {
        self.is_contained && review.waits.java_temporaries() >= JAVA_WAITS_MIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the review of a job with this many waits of 100 ms, and these times in seconds.
    fn review(trips: u64, time: u64, cpu: u64) -> Review {
        let mut waits = Waits::default();
        (0..trips).for_each(|_| waits.add(Cause::HomeCall, Operation::Fork, None));
        Review {
            waits,
            round_trip: Duration::from_millis(100),
            time: Duration::from_secs(time),
            cpu: Some(Duration::from_secs(cpu)),
        }
    }

    #[test]
    fn waits_are_weighed_against_the_whole_job() {
        let is_costly = |trips, time| review(trips, time, 0).is_costly(trips);
        assert!(is_costly(40, 10) && is_costly(4000, 36_000));
        assert!(!is_costly(40, 60) && !is_costly(15, 2));
    }

    #[test]
    fn a_parallel_job_may_gain_from_its_node_despite_its_waits() {
        assert!(review(100, 11, 1).cpu_if_negligible().is_some());
        assert!(review(100, 16, 6).cpu_if_negligible().is_none());
        assert!(review(3000, 5, 100).cpu_if_negligible().is_none());
    }
}
