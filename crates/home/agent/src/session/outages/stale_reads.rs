//! Warns of files that guests have opened from the cache after a change that an outage had held up.
//!
//! There is no warning if the change was delayed by less than a second, nor for a file that was already open or has
//! been removed, a symbolic link or a directory listing. Renaming a directory above the file ends the warning.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use afield_coordination::events::Kind;
use afield_file_service::files::stale_reads::find;
use afield_link::outage::{CACHED_OPENS_MAX, CachedOpens};
use afield_linux::Pid;
use afield_proto::messages::ToSupervisor;
use afield_undelivered::stale_reads::warning;

use super::{Outages, Records};
use crate::session::error::SessionError;

impl Outages {
    /// Warns of the stale ones among `opens`.
    pub(crate) fn check_stale_reads(&self, opens: &CachedOpens) -> Result<(), SessionError> {
        if opens.files.len() > CACHED_OPENS_MAX {
            return Err(SessionError::Violation(
                "too many cached opens reported".to_owned(),
            ));
        }
        let files = BTreeSet::from_iter(find(self.export.files(), opens));
        self.warn_of(&files).map(drop)
    }

    /// Records stale reads, and warns the session's jobs. Returns whether later jobs can repeat the warning.
    pub(super) fn warn_of(&self, files: &BTreeSet<PathBuf>) -> Result<bool, SessionError> {
        let (Some(mut text), Some(Records { list, .. })) = (warning(files), self.records.get()) else {
            return Ok(true);
        };

        let has_new = files.iter().try_fold(false, |has_new, file| {
            list.add(file).map(|is_new| has_new || is_new)
        });
        if let Err(error) = &has_new {
            text += &format!(
                "; later jobs cannot repeat it: {}: {error}",
                list.path().display()
            );
        }
        self.warn_jobs(&text, !matches!(has_new, Ok(false)))?;
        Ok(has_new.is_ok())
    }

    /// Warns all jobs of the session, since they may use each other's results.
    pub(super) fn warn_jobs(&self, text: &str, is_new: bool) -> Result<(), SessionError> {
        let text = text.to_owned();
        if is_new {
            self.reports.journal().record(Kind::Link, Pid::NONE, text.clone());
        }

        let mut supervisors = BTreeSet::new();
        for deputy in self.guests.all_deputies() {
            match &deputy.job_record.supervisor {
                // A program's standard error may go to its parent.
                Some(supervisor) if is_new && supervisors.insert(Arc::as_ptr(supervisor)) => {
                    supervisor.send(&ToSupervisor::Notice(text.clone()));
                }
                Some(_) => {}
                None => self.guests.notices().notice_once(deputy.pid, text.clone())?,
            }
        }
        Ok(())
    }

    /// Repeats the warning for a new job. Call once it is registered, so that it misses no report that is just arriving.
    pub(crate) fn remind_of_stale_reads(&self, job: Pid) -> Result<(), SessionError> {
        let text = self.records.get().and_then(|records| records.list.reminder());
        text.map_or(Ok(()), |text| self.guests.notices().notice_once(job, text))
    }
}
