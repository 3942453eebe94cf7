//! Tracks the arrival of a node's spool after an outage, and reports the calls that had to wait.

use std::ffi::CString;
use std::sync::atomic::Ordering;
use std::time::Duration;

use afield_coordination::events::Kind;
use afield_link::outage::{WaitingCall, format_duration, uptime};
use afield_link::wire::presentable;
use afield_linux::Timer;
use afield_proto::messages::ToDeputy;

use super::Outages;
use super::reachability::LONG_SILENCE;
use crate::process::refusals::call_name;
use crate::session::error::SessionError;

/// A shorter wait is only logged.
const REPORTED_WAIT_MIN: Timer = Timer::new("reported-waits", LONG_SILENCE, Duration::ZERO);

const REMEDY: &str = "to keep a job going while this machine is away, start it with `afield run --detach`";

impl Outages {
    /// Returns whether the writes that the node has spooled are still arriving.
    pub fn is_catching_up(&self) -> bool {
        self.is_catching_up.load(Ordering::Acquire)
    }

    pub fn set_catching_up(&self, is_catching_up: bool) {
        self.is_catching_up.store(is_catching_up, Ordering::Release);
    }

    /// Tells the user which call has held a job up during an outage.
    pub(crate) fn report_wait(&self, call: &WaitingCall) -> Result<(), SessionError> {
        let Some(deputy) = self.guests.deputy(call.pid) else {
            return Ok(());
        };

        let mut what = call.number.map_or_else(|| "a page fault".to_owned(), call_name);
        let is_blocked_write = call.is_spool_full && what.contains("write");
        if let Some((inode, name)) = &call.file {
            let name = CString::new(&name[..]).ok().filter(|name| !name.is_empty());
            let path = self.export.files().tree.shown_path(*inode, name.as_deref());
            what += &format!(" on {}", presentable(&path.to_string_lossy()));
        }
        if is_blocked_write {
            what += ", because the node's spool was full and could store no more writes during the outage";
        }

        let waited = uptime().saturating_sub(self.began).saturating_sub(call.since);
        let program = presentable(deputy.command().split(' ').next().unwrap_or_default());
        let mut text = format!(
            "{program} ({}) waited {} for home in {what}",
            call.pid,
            format_duration(waited)
        );
        self.reports.journal().record(Kind::Link, call.pid, text.clone());

        let is_long = waited >= REPORTED_WAIT_MIN.get();
        if let Some(first) = self.guests.deputy(deputy.job).filter(|_| is_long) {
            let job = &first.job_record;
            let can_detach = job.supervisor.is_none() && job.shell.get().is_none();
            if can_detach && first.status.lock().notices.admit_text(REMEDY) {
                text += &format!("; {REMEDY}");
            }
            self.guests
                .channels()
                .tell(&first, &ToDeputy::Outage(text.clone()))?;
            self.guests.notices().on_terminal(&first, text)?;
        }
        Ok(())
    }
}
