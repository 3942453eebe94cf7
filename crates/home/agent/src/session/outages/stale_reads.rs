//! Warns of files that guests have opened from the cache after a change that an outage had held up.

use std::collections::BTreeSet;
use std::sync::Arc;

use afield_coordination::events::Kind;
use afield_file_service::files::stale_reads::find;
use afield_link::outage::{CACHED_OPENS_MAX, CachedOpens};
use afield_linux::Pid;
use afield_proto::messages::ToSupervisor;
use afield_undelivered::stale_reads::{StaleReads, warning};

use super::Outages;
use crate::session::error::SessionError;

impl Outages {
    /// Records the stale ones among `opens`, and warns all jobs of the session, since they may use each other's results.
    pub(crate) fn check_stale_reads(&self, opens: &CachedOpens) -> Result<(), SessionError> {
        if opens.files.len() > CACHED_OPENS_MAX {
            return Err(SessionError::Violation(
                "too many cached opens reported".to_owned(),
            ));
        }
        let files = BTreeSet::from_iter(find(self.export.files(), opens));
        let (Some(mut text), Some(list)) = (warning(&files), self.stale_reads.get()) else {
            return Ok(());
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
        let has_new = has_new.unwrap_or(true);
        if has_new {
            self.reports.journal().record(Kind::Link, Pid::NONE, text.clone());
        }

        let mut supervisors = BTreeSet::new();
        for deputy in self.guests.all_deputies() {
            match &deputy.job_record.supervisor {
                // A program's standard error may go to its parent.
                Some(supervisor) if has_new && supervisors.insert(Arc::as_ptr(supervisor)) => {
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
        let text = self.stale_reads.get().and_then(StaleReads::reminder);
        text.map_or(Ok(()), |text| self.guests.notices().notice_once(job, text))
    }
}
