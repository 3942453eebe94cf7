//! Shows messages about guests to their jobs' users, each message once.

use std::path::Path;
use std::sync::Arc;

use afield_link::wire;
use afield_linux::{Errno, Pid};
use afield_proto::messages::{ToDeputy, ToSupervisor};

use super::channels::Channels;
use super::deputy_table::DeputyTable;
use crate::process::deputies::DeputyEntry;
use crate::process::refusals::call_name;
use crate::session::error::SessionError;

#[derive(Debug)]
pub(crate) struct Notices {
    /// The node's name.
    name: String,
    deputies: Arc<DeputyTable>,
    channels: Channels,
}

impl Notices {
    pub(crate) fn new(name: &str, deputies: &Arc<DeputyTable>, channels: &Channels) -> Self {
        Self {
            name: name.to_owned(),
            deputies: Arc::clone(deputies),
            channels: channels.clone(),
        }
    }

    /// Shows a node's diagnostic message `text` to the user who runs guest `pid`. Repeated messages are
    /// suppressed.
    pub(crate) fn notice(&self, pid: Pid, text: &str) -> Result<(), SessionError> {
        self.notice_once(pid, format!("node {}: {}", self.name, wire::presentable(text)))
    }

    pub(crate) fn notice_once(&self, pid: Pid, text: String) -> Result<(), SessionError> {
        let Some(guest) = self.deputies.get(pid) else {
            return Ok(());
        };
        let root = self.deputies.get(guest.job).unwrap_or(guest);
        if !root.status.lock().notices.admit_text(&text) {
            return Ok(());
        }

        // Only the deputy of a program's first process prints, and that process may have exited or left the node.
        if let (true, Some(supervisor)) = (root.pid != root.job, &root.job_record.supervisor) {
            supervisor.send(&ToSupervisor::Notice(text));
            return Ok(());
        }
        self.channels.tell(&root, &ToDeputy::Notice(text))
    }

    /// Shows `text` on the terminal of the job whose first deputy is `root`.
    pub(crate) fn on_terminal(&self, root: &Arc<DeputyEntry>, text: String) -> Result<(), SessionError> {
        self.channels.tell(root, &ToDeputy::TerminalNotice(text))
    }

    /// Tells the user why a guest's `execve` of `program` fails on the node although it would work at home.
    pub(crate) fn report_unusable(&self, pid: Pid, program: &Path, why: &str) -> Result<(), SessionError> {
        let program = wire::presentable(&program.to_string_lossy());
        let text = format!("execve: {program} {why}; `afield run --on home` runs it at home");
        self.notice_once(pid, text)
    }

    pub(crate) fn unsupported(&self, pid: Pid, call: u32, errno: Errno) -> Result<(), SessionError> {
        let Some(root) = self.verbose_root(pid) else {
            return Ok(());
        };
        if !root.status.lock().notices.admit_call(call) {
            return Ok(());
        }

        let text = self.refusal(pid, call, errno);
        self.channels.tell(&root, &ToDeputy::Notice(text))
    }

    /// With `-v`, tells the user that the node refused a guest's system call, and gives `why` as the reason.
    /// Duplicate messages are suppressed.
    pub(crate) fn refused(&self, pid: Pid, call: u32, errno: Errno, why: &str) -> Result<(), SessionError> {
        if self.verbose_root(pid).is_none() {
            return Ok(());
        }
        let text = self.refusal(pid, call, errno);
        self.notice_once(pid, format!("{text}: {}", wire::presentable(why)))
    }

    /// With `-v`, tells the user why a guest cannot migrate home. The guest has attempted the operation
    /// `what`, which works only at home.
    pub(crate) fn explain_stay(&self, pid: Pid, what: &str, why: &str) -> Result<(), SessionError> {
        if !self.deputies.get(pid).is_some_and(|guest| guest.verbose) {
            return Ok(());
        }
        self.notice_once(pid, format!("process {pid} cannot come home for {what}: {why}"))
    }

    /// If guest `pid` belongs to a job run with `-v`, returns the job's first deputy. That deputy prints
    /// messages to the user.
    fn verbose_root(&self, pid: Pid) -> Option<Arc<DeputyEntry>> {
        let deputy = self.deputies.get(pid)?;
        self.deputies.get(deputy.job).filter(|root| root.verbose)
    }

    fn refusal(&self, pid: Pid, call: u32, errno: Errno) -> String {
        let name = call_name(call);
        let error = format!("{errno:?}");
        let command = self
            .deputies
            .get(pid)
            .map_or_else(String::new, |deputy| deputy.command());
        let program = command.split(' ').next().unwrap_or_default();
        format!("{program} ({pid}): {name} is not supported on a node and fails with {error}")
    }
}
