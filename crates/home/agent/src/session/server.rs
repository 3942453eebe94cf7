//! Home's handlers for RPCs from a node. They run in arrival order, on the thread that reads from the node's
//! connection.

use std::sync::Arc;

use afield_link::control::{
    ARGUMENTS_BYTES_MAX, CpuNeed, DESCRIPTORS_REPORTED_MAX, DescriptorChange, Home, NAME_BYTES_MAX,
    OPENED_REPORTED_MAX, PROGRAM, Setting,
};
use afield_link::copies::Listing;
use afield_link::downloads::Progress;
use afield_link::outage::{CachedOpens, WaitingCall};
use afield_link::undelivered::{Receipt, Target};
use afield_link::wire::{self, Inherited, Usage};
use afield_linux::proc::MEMORY_DEVICES;
use afield_linux::{Errno, Pid};
use afield_proto::messages::ToDeputy;
use afield_proto::trips::Operation;
use afield_rpc::Answer;
use afield_streams::table::{Exit, Holder};

use super::guests::events::Event;
use super::guests::pending::Outstanding;
use super::guests::stops;
use super::parts::PartRef;
use super::{Session, SessionError};
use crate::process::status::join_arguments;

/// Serves one node's calls to the `Home` RPC interface.
pub(crate) struct Server<'a> {
    /// The session with the calling node.
    pub session: &'a Arc<Session>,
}

impl Home for Server<'_> {
    type Fault = SessionError;

    fn fork(
        &self,
        pid: Pid,
        exit_signal: u32,
        sibling: bool,
        answer: Answer<Result<Pid, Errno>>,
    ) -> Result<(), SessionError> {
        let Some(deputy) = self.session.guests.deputy(pid) else {
            return Ok(answer.send(&Err(Errno::ESRCH))?);
        };

        if self
            .session
            .guests
            .lacks_descriptors(pid, afield_file_service::files::DescriptorUsage::NoProcesses)
        {
            return Ok(answer.send(&Err(Errno::EAGAIN))?);
        }

        deputy.count_home_call(Operation::Fork, 0);
        let what = Outstanding::Fork {
            deputy: Arc::clone(&deputy),
            sibling,
            answer,
        };
        let id = self.session.guests.pending().insert_unnumbered(what)?;
        self.session.guests.streams().forking(pid, id);
        let message = ToDeputy::Fork { exit_signal, sibling };
        self.session
            .guests
            .channels()
            .queue_message(&deputy, id, &message)
    }

    fn children(&self, pid: Pid) -> Result<Vec<Pid>, SessionError> {
        let session = self.session;
        if session.guests.deputy(pid).is_none() {
            return Ok(Vec::new());
        }

        // The guest may have reaped a child that its deputy still has.
        session.guests.channels().send_queued();
        session.deaths.await_children();

        let mut children = afield_linux::proc::children(pid);
        children.retain(|&child| {
            session
                .guests
                .deputy(child)
                .is_none_or(|child| !child.phase().is_hidden())
        });
        Ok(children)
    }

    fn unfork(&self, parent: Pid, pid: Pid) -> Result<(), SessionError> {
        self.session.deaths.unfork(parent, pid)
    }

    fn exec(&self, pid: Pid, program: u64, name: Vec<u8>, arguments: Vec<u8>) -> Result<(), SessionError> {
        bounded("name", &name, NAME_BYTES_MAX)?;
        bounded("arguments", &arguments, ARGUMENTS_BYTES_MAX)?;
        let Some(deputy) = self.session.guests.deputy(pid) else {
            return Ok(());
        };

        deputy.job_record.executed(pid);
        let program = self.session.files.prefetch().prefetcher.program_of(program);
        let no_root = {
            let mut status = deputy.status.lock();
            status.program.executed(join_arguments(&arguments), program);
            status.program.no_root
        };
        self.session
            .export
            .files()
            .tree
            .layers_for(pid)
            .executed(&arguments);
        self.session.export.files().labels.forget(pid);
        self.session.reports.log().executed(&deputy);

        let executed = ToDeputy::Exec {
            name,
            arguments,
            capabilities: self.session.export.files().callers.executes(pid, no_root),
        };
        self.session
            .guests
            .channels()
            .queue_message(&deputy, 0, &executed)
    }

    fn name(&self, pid: Pid, name: Vec<u8>) -> Result<(), SessionError> {
        bounded("name", &name, NAME_BYTES_MAX)?;
        self.session
            .guests
            .channels()
            .tell_pid(pid, &ToDeputy::Name(name))
    }

    fn ignores(&self, pid: Pid, signal: u32, ignored: bool) -> Result<(), SessionError> {
        let stops = [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];
        if !stops.contains(&(signal as i32)) {
            return Err(SessionError::Violation(format!(
                "signal {signal} is not a terminal stop signal"
            )));
        }
        self.session
            .guests
            .channels()
            .tell_pid(pid, &ToDeputy::Ignores { signal, ignored })
    }

    fn set(&self, pid: Pid, setting: Setting) -> Result<(), SessionError> {
        let Some(deputy) = self.session.guests.deputy(pid) else {
            return Ok(());
        };
        if setting == Setting::NoChildStops(true) {
            deputy.job_record.set_reports_stops(false);
        }

        let id = self.session.guests.unlocks().expect_setting(pid);
        self.session
            .guests
            .channels()
            .send_message(&deputy, id, &ToDeputy::Set(setting), None)
    }

    fn title(&self, pid: Pid, arguments: Vec<u8>) -> Result<(), SessionError> {
        bounded("arguments", &arguments, ARGUMENTS_BYTES_MAX)?;
        let Some(deputy) = self.session.guests.deputy(pid) else {
            return Ok(());
        };
        deputy.status.lock().program.command = join_arguments(&arguments);
        self.session
            .guests
            .channels()
            .tell(&deputy, &ToDeputy::Title(arguments))
    }

    fn exit(&self, pid: Pid, status: i32, usage: Usage) -> Result<(), SessionError> {
        // A confined deputy has nowhere to put a core dump of its own, which would contain its view.
        const CORE_DUMPED: i32 = 0x80;
        let status = if self.session.export.view().is_plain() {
            status
        } else {
            status & !CORE_DUMPED
        };
        self.session.export.files().tree.layers_for(pid).exited();
        self.session.writes.check_exit(pid);
        self.session.reports.transfers().leave_terminal(pid);
        self.session.deaths.queue_exit(Exit { pid, status, usage })
    }

    fn reap(&self, parent: Pid, pid: Pid) -> Result<(), SessionError> {
        self.session.deaths.reap(parent, pid)
    }

    fn maps(&self, pid: Pid, inode: u64) -> Result<(), SessionError> {
        self.session.calls.report_mapping(pid, inode)
    }

    fn check_program(&self, pid: Pid, inode: u64, handle: u64) -> Result<(), SessionError> {
        let files = self.session.export.files();
        if !files.open_files.is_overwritten(inode, handle) {
            return Ok(());
        }

        let why = format!(
            "the program {} was overwritten while the job ran it; run the job again, and replace a running program with `install` or `mv`",
            wire::presentable(&files.tree.shown_path(inode, None).to_string_lossy())
        );
        for guest in self.session.guests.all_deputies() {
            if guest.pid == pid || guest.job == pid {
                self.session.deaths.end_job_of(guest.pid, &why);
            }
        }
        Ok(())
    }

    fn opened(&self, nodes: Vec<u64>) -> Result<(), SessionError> {
        if nodes.len() > OPENED_REPORTED_MAX {
            return Err(SessionError::Violation(format!(
                "too many opened files reported: {}",
                nodes.len()
            )));
        }
        self.session
            .files
            .prefetch()
            .prefetcher
            .record_prefetch_hits(&nodes);
        Ok(())
    }

    fn stop(&self, pid: Pid, signal: u32, is_relayed: bool) -> Result<(), SessionError> {
        if signal == libc::SIGCONT as u32 {
            // A restricted node must not be able to undo the user's `SIGSTOP`.
            let deputy = self.session.guests.deputy(pid);
            if let Some(deputy) = deputy.filter(|_| !self.session.export.view().is_restricted()) {
                deputy.status.lock().awaits_continue = true;
                stops::continue_if_due(&deputy);
            }
            return Ok(());
        }

        let stops = [libc::SIGSTOP, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];
        if !stops.contains(&(signal as i32)) {
            return Err(SessionError::Violation(format!(
                "signal {signal} is not a stop signal"
            )));
        }
        self.session.reports.transfers().leave_terminal(pid);
        match self.session.guests.deputy(pid) {
            Some(deputy) => self.session.guests.life_cycle().stop(&deputy, signal, is_relayed),
            None => Ok(self.session.link.node().release(pid)?),
        }
    }

    fn needs_cpu(&self, pid: Pid, need: CpuNeed) -> Result<(), SessionError> {
        self.session.guests.events().emit(Event::NeedsCpu(pid, need))
    }

    fn crashes(&self, pid: Pid, core: u64) -> Result<(), SessionError> {
        self.session.guests.events().emit(Event::Crashes { pid, core })
    }

    fn unsupported(&self, pid: Pid, call: u32, errno: Errno) -> Result<(), SessionError> {
        self.session.calls.record_unsupported(pid, call, errno);
        self.session.guests.notices().unsupported(pid, call, errno)
    }

    fn refused(&self, pid: Pid, call: u32, errno: Errno, why: String) -> Result<(), SessionError> {
        self.session.calls.record_unsupported(pid, call, errno);
        self.session.guests.notices().refused(pid, call, errno, &why)
    }

    fn is_linked(&self, inode: u64, path: Vec<u8>) -> Result<bool, SessionError> {
        bounded("path", &path, libc::PATH_MAX as usize)?;
        // A file that home cannot find has no name.
        Ok(self
            .session
            .export
            .files()
            .tree
            .is_linked(inode, &path)
            .unwrap_or(false))
    }

    fn path_of(&self, inode: u64) -> Result<Option<Vec<u8>>, SessionError> {
        Ok(self.session.export.files().tree.visible_path(inode))
    }

    fn uses_directories(&self, directories: Vec<(u64, Pid)>, is_complete: bool) -> Result<(), SessionError> {
        if directories.len() > afield_link::control::USED_DIRECTORIES_MAX {
            return Err(SessionError::Violation(
                "too many directories reported".to_owned(),
            ));
        }

        let files = self.session.export.files();
        for (inode, user) in files.used_directories.update(&directories, is_complete) {
            let text = format!(
                "the directory {} was moved just as the job began to use it, and afield cannot find it, so `..` there may still \
                 mean its former parent: `cd` to the new path, or start the job again",
                afield_link::wire::presentable(&files.tree.last_path(inode, None).to_string_lossy())
            );
            self.session.guests.notices().notice_once(user, text)?;
        }
        self.session.warn_shells(&directories, is_complete)
    }

    fn starves(&self, pid: Pid) -> Result<(), SessionError> {
        self.session.reports.report_starvation(pid)
    }

    fn keep_stderr(&self, pid: Pid) -> Result<(), SessionError> {
        self.session
            .guests
            .channels()
            .tell_pid(pid, &ToDeputy::KeepStderr)
    }

    fn listed(&self, pid: Pid, listing: Result<Listing, String>) -> Result<(), SessionError> {
        let deputy = self.session.guests.deputy(pid);
        if let Some(copies) = deputy.as_ref().and_then(|deputy| deputy.copies()) {
            copies.add_listing(listing);
        }
        Ok(())
    }

    fn deserted(&self, pid: Pid) -> Result<(), SessionError> {
        self.session
            .guests
            .channels()
            .tell_pid(pid, &ToDeputy::ParentThreadExited)
    }

    fn spooling(&self, begins: bool) -> Result<(), SessionError> {
        self.session.outages.set_catching_up(begins);
        Ok(())
    }

    fn receipts(&self, targets: Vec<Target>, answer: Answer<Vec<Receipt>>) -> Result<(), SessionError> {
        self.session.writes.issue_receipts(&targets, answer)
    }

    fn leftovers_changed(&self) -> Result<(), SessionError> {
        self.session.outages.fetch_later(&PartRef::new(self.session));
        Ok(())
    }

    fn downloads(&self, changes: Vec<(u32, Progress)>) -> Result<(), SessionError> {
        self.session.export.downloads().update(changes)
    }

    fn idle_jobs(&self, relays: Vec<Pid>) -> Result<(), SessionError> {
        self.session.outages.set_idle_jobs(relays);
        Ok(())
    }

    fn opened_from_cache(&self, opens: CachedOpens) -> Result<(), SessionError> {
        self.session.outages.check_stale_reads(&opens)
    }

    fn waits(&self, call: WaitingCall) -> Result<(), SessionError> {
        self.session.outages.report_wait(&call)
    }

    fn notice(&self, pid: Pid, text: String) -> Result<(), SessionError> {
        self.session.guests.notices().notice(pid, &text)
    }

    fn shares_volume(&self, pid: Pid, volume: Vec<u8>, mark: u64) -> Result<(), SessionError> {
        self.session.outages.report_shared_volume(pid, &volume, mark)
    }

    fn ports(&self, pid: Pid, report: afield_link::ports::PortReport) -> Result<(), SessionError> {
        self.session.reports.report_ports(pid, &report)
    }

    fn foreground(
        &self,
        pid: Pid,
        command: Option<afield_link::contain::Foreground>,
    ) -> Result<(), SessionError> {
        if let Some(deputy) = self.session.guests.deputy(pid)
            && let Some(shell) = deputy.job_record.shell.get()
        {
            shell.commands.lock().enter(command, std::time::Instant::now());
        }
        Ok(())
    }

    fn evict(&self, pid: Pid, bytes: u64, answer: Answer<Result<(), String>>) -> Result<(), SessionError> {
        self.session
            .guests
            .events()
            .emit(Event::Evicts { pid, bytes, answer })
    }

    fn vacate(&self, answer: Answer<u32>) -> Result<(), SessionError> {
        self.session.guests.events().emit(Event::Drains(answer))
    }

    fn farewell(&self, why: String) -> Result<(), SessionError> {
        Err(SessionError::ClosedByNode(wire::presentable(&why)))
    }

    fn released(&self, handle: u64) -> Result<(), SessionError> {
        self.session.calls.shared().remove(handle);
        self.session.guests.streams().remove_holder(handle, Holder::Agent);
        Ok(())
    }

    fn ping(&self) -> Result<(), SessionError> {
        Ok(())
    }

    fn clocks(&self, pid: Pid) -> Result<Option<[i64; 2]>, SessionError> {
        Ok(self
            .session
            .guests
            .deputy(pid)
            .map(|_| afield_image::Clocks::of(pid).0))
    }

    fn descriptors(&self, pid: Pid, mut changes: Vec<DescriptorChange>) -> Result<(), SessionError> {
        let program = changes.iter().position(|change| change.number == PROGRAM);
        let program = program.map(|place| changes.swap_remove(place).target);
        // The report may follow the guest's exit, after which its program can be rewritten.
        let deputy = self.session.guests.deputy(pid);
        if let (Some(program), Some(deputy)) = (program, deputy.filter(|it| !it.phase().is_ending())) {
            let program = match program {
                Some(Inherited::File { node, .. }) => {
                    self.session.export.files().tree.cached_path_descriptor(node)
                }
                _ => None,
            };
            let executed = program.and_then(|program| self.session.files.programs().protect(&program));
            deputy.status.lock().program.write_guard = executed;
        }

        let most = DESCRIPTORS_REPORTED_MAX as usize;
        if changes.len() > most
            || changes
                .iter()
                .any(|change| change.number >= DESCRIPTORS_REPORTED_MAX)
        {
            return Err(SessionError::Violation(format!("descriptors beyond {most}")));
        }

        // The deputy stores these, and opens a device by its name.
        let is_valid = |target: &Inherited| match target {
            Inherited::File { node, .. } => *target == Inherited::inode(*node),
            Inherited::Device { name, flags: 0 } => MEMORY_DEVICES.iter().any(|(_, known)| known == name),
            other => matches!(other, Inherited::Held(_)),
        };
        if !changes.iter().flat_map(|change| &change.target).all(is_valid) {
            return Err(SessionError::Violation(
                "a malformed report of descriptors".into(),
            ));
        }
        self.session
            .guests
            .channels()
            .tell_pid(pid, &ToDeputy::Descriptors(changes))
    }
}

/// Fails with a protocol violation if a field from the node exceeds `max` bytes.
fn bounded(what: &str, bytes: &[u8], max: usize) -> Result<(), SessionError> {
    match bytes.len() {
        length if length > max => Err(SessionError::Violation(format!("{what} of {length} bytes"))),
        _ => Ok(()),
    }
}
