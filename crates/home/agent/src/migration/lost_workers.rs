//! Keeps a job from exiting with status 0 if it has lost a process on another machine than that of its first process.
//!
//! A first process on a node gets its status from the agent. One that has come home is traced until it exits. A job whose
//! parent is a supervisor needs neither.

use std::collections::HashMap;
use std::io::Write;
use std::sync::Arc;

use afield_home_sys::process::EXIT_OWN_FAILURE;
use afield_home_sys::thread::spawn;
use afield_image::ExitWatch;
use afield_linux::proc::{self, parent};
use afield_linux::{Pid, pidfd};
use afield_proto::text::lost_workers;
use afield_sync::Mutex;
use afield_sync::mpsc;

use super::Migrator;
use crate::connect::Connections;
use crate::process::deputies::DeputyEntry;
use crate::process::job::{Job, NativeFirst};
use crate::process::supervisor::ANCESTORS_MAX;
use crate::session::peers::Located;

/// The first processes of the jobs that `afield run` has started on nodes. Unlike a job's record, an entry outlasts moves
/// home.
#[derive(Debug, Default)]
pub(crate) struct FirstProcesses(Mutex<HashMap<Pid, FirstProcess>>);

#[derive(Debug, Clone, Copy)]
struct FirstProcess {
    /// Detects the reuse of the pid.
    started: u64,
    /// Set by `--allow-lost-workers`, and once the process is traced.
    is_exempt: bool,
}

impl FirstProcesses {
    pub(crate) fn insert(&self, pid: Pid, is_exempt: bool) {
        let Some(started) = proc::start_time(pid) else {
            return;
        };

        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|&pid, first| proc::start_time(pid) == Some(first.started));
            let count = all.len();
            all.reserve(count);
        }
        all.insert(pid, FirstProcess { started, is_exempt });
    }

    fn get(&self, pid: Pid) -> Option<FirstProcess> {
        let first = self.0.lock().get(&pid).copied();
        first.filter(|first| proc::start_time(pid) == Some(first.started))
    }
}

impl Migrator {
    /// Records the loss of guests that do not run again. Call before their deputies are dismissed.
    pub(crate) fn lose_workers(&self, node: &str, deputies: &[Arc<DeputyEntry>]) {
        let is_lost = |pid: Pid| deputies.iter().any(|deputy| deputy.pid == pid);
        let running = deputies
            .iter()
            .filter(|deputy| deputy.phase().has_started() && !deputy.phase().is_ending());

        for first in running.filter_map(|deputy| self.first_process_above(deputy)) {
            if is_lost(first) || self.firsts.get(first).is_some_and(|first| first.is_exempt) {
                continue;
            }
            match self.sessions.find_guest(first) {
                Some(Located { deputy, .. }) => drop(deputy.job_record.lost_with.set(node.to_owned())),
                None => self.fail_at_exit(first, node),
            }
        }
    }

    /// Returns the process whose exit status stands for the job of a guest.
    fn first_process_above(&self, deputy: &DeputyEntry) -> Option<Pid> {
        let lineage = || std::iter::successors(Some(deputy.pid), |&pid| parent(pid)).take(ANCESTORS_MAX);
        // An orphan has only its record.
        let started_by_run = lineage()
            .chain([deputy.job])
            .find(|&pid| self.firsts.get(pid).is_some());
        let moved = || lineage().find(|&pid| pid == deputy.job && deputy.job_record.supervisor.is_none());
        started_by_run.or_else(moved)
    }

    /// Records that the native process `first` has lost a worker with `node`.
    pub(super) fn fail_at_exit(&self, first: Pid, node: &str) {
        self.firsts.insert(first, true);
        replace_success(
            Arc::clone(&self.connections),
            first,
            lost_workers(&format!("node {node}")),
        );
    }

    /// Lets a failed write reach the status of `job` even after its first process has come home.
    pub(super) fn prepare_failure(&self, job: &Job) {
        let (pid, connections) = (job.pid, Arc::downgrade(&self.connections));
        let Some(first) = self.firsts.get(pid) else { return };

        let fail = move |why: &str| {
            let is_running = proc::start_time(pid) == Some(first.started)
                && proc::Stat::of(pid).is_ok_and(|stat| !stat.is_in("ZX"));
            if let Some(connections) = connections.upgrade().filter(|_| is_running) {
                // Standard error may be a full pipe, which must not stop the session.
                let text = why.to_owned();
                if let Err(error) = spawn("notice", move || print_for(pid, &text)) {
                    tracing::warn!(%pid, "{why} (not shown: {error})");
                }
                replace_success(
                    connections,
                    pid,
                    "the job's processes on nodes were ended: see `afield log`".to_owned(),
                );
            }
            is_running
        };
        job.native_first.get_or_init(|| NativeFirst(Box::new(fail)));
    }
}

/// Makes the native process `first` fail with `text` if it would succeed. Returns once it cannot exit unnoticed.
fn replace_success(connections: Arc<Connections>, first: Pid, text: String) {
    let (attached, is_attached) = mpsc::channel::<()>();

    let started = spawn("exit watch", move || {
        let _busy = connections.activity.begin();
        let watch = ExitWatch::attach(first);
        drop(attached);

        match watch.map(|watch| watch.replace_success(EXIT_OWN_FAILURE, || print_for(first, &text))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%first, "waiting for its exit: {error}"),
            Err(error) => print_for(
                first,
                &format!("{text}; its exit status cannot show this: {error}"),
            ),
        }
    });
    match started {
        // The channel only closes.
        Ok(()) => is_attached.iter().for_each(drop),
        Err(error) => tracing::warn!(%first, "its exit status does not show its lost workers: {error}"),
    }
}

/// Writes a message to the standard error of a native process.
fn print_for(pid: Pid, text: &str) {
    let written = pidfd::descriptor_of(pid, 2).and_then(|file| {
        let line = afield_proto::notice::for_file(&file, text);
        std::fs::File::from(file).write_all(line.as_bytes())
    });
    if let Err(error) = written {
        tracing::warn!(%pid, "{text} (its standard error: {error})");
    }
}
