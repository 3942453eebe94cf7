//! The interfaces through which the file service, the access rules and the lock service ask about a session.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_file_service::files::Occupancy;
use afield_linux::Pid;

use super::Session;
use super::export::confinement::Owner;
use super::export::delegation::named_trees;
use crate::files::stale_sources;
use crate::process::daemons::served_jobs;
use crate::process::job::Job;
use crate::process::undo;

impl Session {
    /// Returns the jobs that must all have named a path for guest `pid` to hold it, or none if it may hold nothing. That is its own
    /// job, but for a project's daemons it is the running ones.
    fn owning_jobs(&self, pid: Pid) -> Vec<Arc<Job>> {
        let Some(deputy) = self.guests.deputy(pid) else {
            return Vec::new();
        };
        let served = served_jobs(&deputy, || self.guests.all_deputies());
        let jobs = served.unwrap_or_else(|| vec![Arc::clone(&deputy.job_record)]);

        let owns =
            |job: &Arc<Job>| named_trees(job).is_some() && !job.has_returned_trees.load(Ordering::SeqCst);
        if jobs.iter().all(owns) { jobs } else { Vec::new() }
    }
}

impl Occupancy for Session {
    fn has_guests(&self) -> bool {
        self.guests.deputies().count() > 0
    }

    fn owns(&self, pid: Pid, directory: &dyn Fn() -> Option<PathBuf>) -> bool {
        let jobs = self.owning_jobs(pid);
        let Some(path) = (!jobs.is_empty()).then(directory).flatten() else {
            return false;
        };
        let mut all = jobs.iter().filter_map(|job| named_trees(job));
        all.all(|holdings| holdings.directories.iter().any(|tree| path.starts_with(tree)))
    }

    fn awaits_index(&self, pid: Pid) -> bool {
        self.owning_jobs(pid)
            .iter()
            .any(|job| job.tracked.get().is_some())
    }

    fn names_file(&self, pid: Pid, file: &dyn Fn() -> Option<PathBuf>) -> bool {
        // Recording a change for a checkpoint opens the file, and could not wait for its lease.
        let jobs = self.owning_jobs(pid);
        if jobs.is_empty() || undo::recorder_of(pid).is_some() {
            return false;
        }

        // Of a database's companions, SQLite locks only this one.
        let is_named = |path: &[u8]| {
            let mut all = jobs.iter().filter_map(|job| named_trees(job));
            all.all(|holdings| holdings.directories.iter().any(|it| it.as_bytes() == path))
        };
        file().is_some_and(|path| {
            let path = path.as_os_str().as_bytes();
            is_named(path) || path.strip_suffix(b"-shm").is_some_and(is_named)
        })
    }

    fn is_tracked(&self, file: &Path) -> bool {
        stale_sources::is_tracked(file)
    }
}

impl afield_hub::GuestControl for Session {
    fn has_guest(&self, pid: Pid) -> bool {
        self.guests.deputy(pid).is_some()
    }

    fn is_down(&self) -> bool {
        self.link_report()
            .transport
            .is_some_and(|transport| transport.down.is_some())
            && !self.outages.contact().is_waking()
    }

    fn grant(&self, pid: Pid) {
        // No fence covers the node's own files, network and devices.
        if self.export.view().is_pinned() {
            self.guests.end_on_error(self.link.node().leased(pid));
        }
    }

    fn fence(&self, pid: Pid) {
        self.deaths.fencing().lock_lost(pid);
    }

    fn unfence(&self, pid: Pid) {
        self.deaths.fencing().lock_renewed(pid);
    }
}

impl Owner for Session {
    fn is_member(&self, pid: Pid) -> bool {
        self.guests.deputy(pid).is_some()
    }
}
