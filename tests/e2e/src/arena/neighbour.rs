//! Runs the tests of contained jobs in a project's container, beside another job, if `AFIELD_E2E_SHARED` is set.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::{Arena, Job};
use crate::{Ended, Place};

/// The job notes a `SIGCONT`, which would show that another job's stop has reached it.
const SCRIPT: &str =
    "cd /; trap 'echo continued' CONT; echo ready; while :; do sleep 1000 & wait $!; done # neighbour";

/// The tests that have their own project, stop the agent, or check that a job's container is its own, by the start of their names.
const EXEMPT: [&str; 7] = [
    "contain::failures::",
    "contain::projects::",
    "contain::services::nscd",
    "contain::a_lent_node_confines_it",
    "contain::files_in_shared_memory_are_kept",
    "contain::pids_and_temporary_files_are_its_own",
    "contain::results_in_tmpdir_are_kept",
];

impl Arena {
    pub(super) fn is_shared(&self) -> bool {
        let is_exempt = |name: String| EXEMPT.iter().any(|start| name.starts_with(start));
        std::env::var_os("AFIELD_E2E_SHARED").is_some()
            && crate::is_contained()
            && !afield_runner::current_name().is_some_and(is_exempt)
            && self.mode.place != Place::Native
    }

    /// Starts the other job, unless it is running or not wanted.
    pub fn start_neighbour(&self) {
        let mut neighbour = self.neighbour.lock().unwrap();
        if self.is_shared() && neighbour.is_none() {
            let job = Job::new(Duration::from_hours(1)).with_arguments(self.run_command());
            let running = neighbour.insert(self.start(&job.with_arguments(["sh", "-c", SCRIPT])));
            running.until_output("ready\n");
        }
    }

    /// Ends the other job, and reports if the test's jobs have disturbed it. A lost write or link ends it with 125.
    pub(super) fn stop_neighbour(&self) -> Option<String> {
        let running = self.neighbour.lock().unwrap().take()?;
        kill_process(Pid::from_raw(running.pid())?, Signal::TERM).expect("it has not been reaped");

        let outcome = running.wait();
        let is_expected = matches!(
            outcome.ended,
            Ended::Exit(125)
                | Ended::Signal {
                    number: libc::SIGTERM,
                    ..
                }
        );
        (!is_expected || outcome.output() != "ready\n").then(|| {
            format!(
                "the other job in the container: {}: {}{}",
                outcome.ended,
                outcome.output(),
                outcome.message()
            )
        })
    }
}
