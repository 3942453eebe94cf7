//! Tells the user which accesses a restricted node was denied.

use afield_linux::Pid;
use afield_proto::messages::ToDeputy;

use super::Reports;
use crate::session::error::SessionError;
use crate::session::export::confinement::DENIED;

impl Reports {
    /// Runs `serve` for a request from guest `pid`, and reports denied access to the user. This applies only to
    /// nodes with `restrict = true`. Each distinct denial is reported once per job.
    pub(crate) fn reporting_denials<T>(
        &self,
        pid: Pid,
        serve: impl FnOnce() -> T,
    ) -> Result<T, SessionError> {
        if !self.export.view().is_restricted() {
            return Ok(serve());
        }

        DENIED.set(None);
        let result = serve();
        let Some((node, denial)) = DENIED.take() else {
            return Ok(result);
        };

        if let Some(root) = self
            .guests
            .deputies()
            .get(pid)
            .and_then(|deputy| self.guests.deputies().get(deputy.job))
        {
            let job = &root.job_record;
            let shown = job
                .supervisor
                .as_ref()
                .map_or(&job.denials, |supervisor| &supervisor.denials);
            if let Some(text) = shown.message(self.export.guard(), &node, denial) {
                tracing::info!(%pid, "{text}");
                self.guests.channels().tell(&root, &ToDeputy::Notice(text))?;
            }
        }
        Ok(result)
    }
}
