//! Makes the next build notice the edits that guests have missed, because they have opened a file from the cache while the link held its change up.
//!
//! Such files are [renewed](stale_sources) at once, again whenever a process ends that may have used them, and when a job starts or ends. They stay
//! in the lasting list until the session has no job left, so that a later job does that if the session is lost.
//!
//! A file over which a job was ended is renewed when the next one starts or ends.
//!
//! A stall shorter than [`LATE`](afield_link::outage::LATE) counts only for tracked files. Nothing is done for a file that was already open or has
//! been removed, a symbolic link or a directory listing.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use afield_coordination::events::Kind;
use afield_file_service::files::stale_reads::{edited_since, find, is_result, take_collided};
use afield_link::outage::{CACHED_OPENS_MAX, CachedOpens};
use afield_linux::Pid;
use afield_proto::messages::ToSupervisor;

use super::Outages;
use crate::files::stale_sources::{self, RenewalError, is_editable, is_tracked, notice};
use crate::session::error::SessionError;

/// The files whose old versions the running jobs may have read.
#[derive(Debug, Clone, Default)]
pub(super) struct Pending {
    files: BTreeSet<PathBuf>,
    /// The position of the first such change in the log of invalidations.
    position: u64,
    /// The files that were renewed last, including the later edits.
    renewed: BTreeSet<PathBuf>,
}

impl Outages {
    /// Renews the stale ones among `opens`.
    pub(crate) fn check_stale_reads(&self, opens: &CachedOpens) -> Result<(), SessionError> {
        if opens.files.len() > CACHED_OPENS_MAX {
            return Err(SessionError::Violation(
                "too many cached opens reported".to_owned(),
            ));
        }
        let mut stale = find(self.export.files(), opens);
        stale.retain(|(file, is_late)| is_editable(file) && (*is_late || is_tracked(file)));
        if stale.is_empty() && !opens.has_reader_ended {
            return Ok(());
        }

        let mut pending = self.stale.lock();
        if pending.files.is_empty() {
            pending.position = opens.position;
        }
        let new = stale
            .into_iter()
            .filter(|(file, _)| pending.files.insert(file.clone()));
        let late = BTreeSet::from_iter(new.filter_map(|(file, is_late)| is_late.then_some(file)));
        drop(pending);

        if let Some(text) = notice(&late) {
            self.tell_jobs(&text)?;
        }
        self.renew(true);
        if self.guests.deputies().count() == 0 {
            // A guest that was abandoned may still be writing, so the next job repeats this.
            *self.stale.lock() = Pending::default();
        }
        Ok(())
    }

    /// Call before `job` starts, and when its first process has exited, before anything can learn of that.
    pub(crate) fn renew_for(&self, job: Pid) {
        let mut collided = take_collided(self.export.files());
        collided.retain(|file| is_editable(file));
        let mut pending = self.stale.lock();
        pending.files.append(&mut collided);
        if pending.files.is_empty() {
            return;
        }
        drop(pending);

        let is_last = (self.guests.all_deputies().iter()).all(|it| it.pid == job || it.phase().is_ending());
        self.renew(!is_last);
        if is_last {
            *self.stale.lock() = Pending::default();
        }
    }

    /// Renews the pending files, and keeps them in the lasting list if they will `need_more`.
    fn renew(&self, need_more: bool) {
        let (pending, files) = (self.stale.lock().clone(), self.export.files());
        let Some(session) = files.cache.coherence().filter(|_| !pending.files.is_empty()) else {
            return;
        };

        let edited = edited_since(files, pending.position);
        let latest = SystemTime::UNIX_EPOCH + self.export.latest_time();
        let renew = || stale_sources::renew(&pending.files, edited, latest, |file| is_result(files, file));
        let result = match session.change_for_nobody(renew) {
            Ok(renewed) if need_more => {
                self.stale.lock().renewed.clone_from(&renewed);
                self.record(&renewed)
            }
            Ok(_) => Ok(()),
            Err(error) => self.record(&pending.files).and(Err(error)),
        };
        if let Err(error) = result {
            self.fail_jobs(&error);
        }
    }

    /// Adds `files` to the lasting list.
    pub(super) fn record(&self, files: &BTreeSet<PathBuf>) -> Result<(), RenewalError> {
        let Some(list) = self.records.get().map(|records| &records.list) else {
            return Ok(());
        };
        let mut editable = files.iter().filter(|file| is_editable(file));
        editable
            .try_for_each(|file| list.add(file))
            .map_err(RenewalError::at(list.path()))
    }

    /// Renews the files in the lasting list, and tells the session's jobs.
    pub(super) fn renew_recorded(&self) -> Result<(), SessionError> {
        let Some(records) = self.records.get() else {
            return Ok(());
        };

        let running = self.stale.lock().renewed.clone();
        match stale_sources::renew_recorded_except(&records.list, &running) {
            Ok(text) => text.map_or(Ok(()), |text| self.tell_jobs(&text)),
            Err(error) => {
                self.fail_jobs(&error);
                Ok(())
            }
        }
    }

    /// Gives the session's jobs the status 125, since any of them may use a stale result.
    pub(super) fn fail_jobs(&self, error: &RenewalError) {
        self.reports
            .journal()
            .record(Kind::Link, Pid::NONE, error.to_string());
        for deputy in self.guests.all_deputies() {
            deputy.job_record.cut_short.get_or_init(|| error.to_string());
        }
    }

    /// Tells all jobs of the session, since they may use each other's results.
    fn tell_jobs(&self, text: &str) -> Result<(), SessionError> {
        self.reports
            .journal()
            .record(Kind::Link, Pid::NONE, text.to_owned());

        let mut supervisors = BTreeSet::new();
        for deputy in self.guests.all_deputies() {
            match &deputy.job_record.supervisor {
                // A program's standard error may go to its parent.
                Some(supervisor) if supervisors.insert(Arc::as_ptr(supervisor)) => {
                    supervisor.send(&ToSupervisor::Notice(text.to_owned()));
                }
                Some(_) => {}
                None => self.guests.notices().notice_once(deputy.pid, text.to_owned())?,
            }
        }
        Ok(())
    }
}
