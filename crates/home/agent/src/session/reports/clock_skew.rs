//! Warns a job whose guest has arrived on a node with a wrong clock.

use std::time::Instant;

use afield_linux::Pid;

use super::Reports;

impl Reports {
    /// Gives the [warning](crate::session::link::NodeLink::clock_warning) to the job of a guest that has just been
    /// moved or restored to the node.
    pub(crate) fn warn_arrival(&self, pid: Pid) {
        let Some(guest) = self.guests.deputy(pid) else {
            return;
        };
        let supervisor = guest.job_record.supervisor.as_ref();
        let began = supervisor.map_or_else(Instant::now, |supervisor| supervisor.began);
        if let Some(text) = self.link.clock_warning(began) {
            self.guests
                .end_on_error(self.guests.notices().notice_once(pid, text));
        }
    }
}
