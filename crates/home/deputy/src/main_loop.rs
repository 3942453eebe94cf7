//! The main loop of a deputy.

use std::ffi::CString;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use afield_file_service::files::rights;
use afield_home_sys::process::{self, EXIT_OWN_FAILURE, Title};
use afield_home_sys::stream::{ConnectionSnapshot, snapshot_of};
use afield_home_sys::{proc, signals};
use afield_link::control::Setting;
use afield_link::frame::{Frame, Kind};
use afield_link::wire;
use afield_linux::{Errno, Pid};
use afield_pause_points::PausePoint;
use afield_proto::channel::{ChannelError, Incoming, Received};
use afield_proto::messages::{FromDeputy, LockRequest, LossCause, Lost, RestoreSpec, ToDeputy};
use afield_proto::runtime::RuntimeDir;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::Mode;

use crate::mirror::Mirror;
use crate::operations::open;
use crate::relayed_terminal::{self, Modes};
use crate::rerun::{self, effects};
use crate::restore::{self, Restore};
use crate::{
    Deputy, Loss, caller_group, confinement, exit_gate, forks, relayed_keys, semaphores, terminal, waits,
};

/// State owned by the deputy's main thread.
#[derive(Debug)]
pub struct MainLoop {
    pub(crate) incoming: Incoming,
    /// The agent's pid. A child's channel does not show it, because its parent created the socket pair.
    pub(crate) agent: Option<Pid>,
    has_lock_keeper: bool,
    title: Option<Title>,
    pub(crate) mirror: Mirror,
    /// The state of a migration to home, if one is in progress.
    restore: Restore,
}

/// How the main loop continues after handling a message.
pub(crate) enum Next {
    /// The deputy continues to serve its current guest.
    Same,
    /// Continue as a newly forked child deputy.
    Child(Arc<Deputy>, Box<MainLoop>),
    /// Stop serving, because the guest is lost for the given reason.
    Lost(Lost),
}

impl MainLoop {
    /// Creates the state of a deputy's main loop. `incoming` buffers the frames from the agent, and may
    /// already hold some.
    pub fn new(incoming: Incoming) -> Self {
        Self {
            incoming,
            agent: None,
            has_lock_keeper: false,
            title: Title::of_this_process(),
            mirror: Mirror::default(),
            restore: Restore::default(),
        }
    }

    /// Returns the main loop's state for a forked child.
    pub(crate) fn for_child(&mut self) -> Self {
        Self {
            incoming: Incoming::default(),
            agent: self.agent,
            has_lock_keeper: false,
            title: self.title.take(),
            // The node reports a child's descriptors from scratch, as for a new process.
            mirror: Mirror::default(),
            restore: Restore::default(),
        }
    }

    /// Runs the deputy's main loop. The deputy exits when its guest terminates.
    ///
    /// If the node or the agent is lost, this function can return, but only in the deputy of the job's first
    /// process. Other deputies exit.
    pub fn serve(mut self, mut deputy: Arc<Deputy>) -> Loss {
        self.offer_exit_gate(&deputy);
        if deputy.open_files.lock().may_have_locks() {
            self.offer_lock_keeper(&deputy);
        }

        loop {
            match self.step(&deputy) {
                Ok(Next::Same) => {}
                Ok(Next::Lost(lost)) => return Loss::new(deputy, lost, String::new()),
                Ok(Next::Child(child, lead)) => {
                    // Leak the state copied from the parent: its destructors must not close descriptors here.
                    std::mem::forget(std::mem::replace(&mut deputy, child));
                    std::mem::forget(std::mem::replace(&mut self, *lead));
                    self.offer_exit_gate(&deputy);
                }
                Err(error) => {
                    if let Some(lost) = self.close_reason(&deputy) {
                        return Loss::new(deputy, lost, String::new());
                    }

                    let lost = match error {
                        ChannelError::Closed => LossCause::AgentDied.with("the agent died"),
                        error => LossCause::Node.with(error.to_string()),
                    };
                    let name = deputy.user.root().map_or("job", |root| &root.name);
                    let consequence = format!("; {name} ({}) cannot continue", deputy.pid);
                    return Loss::new(deputy, lost, consequence);
                }
            }
        }
    }

    fn offer_exit_gate(&self, deputy: &Deputy) {
        if let Some(Err(error)) = self
            .agent
            .map(|agent| exit_gate::offer_exit_gate(&deputy.channel, agent))
        {
            deputy.channel.log(format!("no exit gate: {error}"));
        }
    }

    fn offer_lock_keeper(&mut self, deputy: &Deputy) {
        if !std::mem::replace(&mut self.has_lock_keeper, true)
            && let Some(agent) = self.agent
            && let Err(error) = exit_gate::offer_lock_keeper(&deputy.channel, agent)
        {
            deputy.channel.log(format!("no lock keeper: {error}"));
        }
    }

    /// Returns the message that explains why the agent disconnected this deputy, if the agent sent one. That
    /// message may still be unread when a failed send reveals the disconnection.
    fn close_reason(&mut self, deputy: &Deputy) -> Option<Lost> {
        loop {
            while let Ok(Some(frame)) = self.incoming.next_frame() {
                if let (Kind::Control, Ok(ToDeputy::SessionEnded(lost))) =
                    (frame.kind, wire::decode(&frame.payload))
                {
                    return Some(lost);
                }
            }
            match self.incoming.receive(deputy.channel.as_fd(), false) {
                Ok(Received::Data) => {}
                _ => return None,
            }
        }
    }

    /// Runs one iteration of the main loop: handles one frame or polls once.
    fn step(&mut self, deputy: &Arc<Deputy>) -> Result<Next, ChannelError> {
        if let Some(frame) = self.incoming.next_frame()? {
            return self.handle(deputy, frame);
        }

        // If there is no epoll instance yet, use the channel as a placeholder. It is polled anyway.
        let watched = deputy
            .open_files
            .readiness
            .as_fd()
            .unwrap_or(deputy.channel.as_fd());
        let reports = caller_group::reports().map(process::borrow);
        let mut polls = [
            PollFd::from_borrowed_fd(deputy.channel.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(deputy.signals.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(watched, PollFlags::IN),
            PollFd::from_borrowed_fd(reports.unwrap_or(watched), PollFlags::IN),
        ];
        let linger = deputy.user.stderr_linger_remaining();
        let time = linger.and_then(|time| Timespec::try_from(time).ok());
        match poll(&mut polls[..3 + usize::from(reports.is_some())], time.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }

        let [channel, signal, ready, report] = polls.map(|poll| !poll.revents().is_empty());
        if report {
            caller_group::forward_report(&deputy.channel);
        }
        if signal || ready {
            deputy.channel.lock().forward_events()?;
        }
        if channel && self.incoming.receive(deputy.channel.as_fd(), false)? == Received::End {
            return Err(ChannelError::Closed);
        }
        Ok(Next::Same)
    }

    fn handle(&mut self, deputy: &Arc<Deputy>, mut frame: Frame) -> Result<Next, ChannelError> {
        if !confinement::substitute_paths(&deputy.channel, &deputy.open_files, &mut frame) {
            return Ok(Next::Same);
        }
        self.mirror.shrink(deputy);
        match frame.kind {
            Kind::Call => deputy.begin_call(frame.id, &frame.payload)?,
            Kind::Handle => {
                let (header, _) = wire::split::<wire::HandleHeader>(&frame.payload, "operation")?;
                if header.op.get() == wire::HandleOp::Lock as u32 {
                    self.offer_lock_keeper(deputy);
                }
                deputy.begin_operation(frame.id, frame.payload)?
            }
            Kind::Cancel => deputy.workers.cancel(frame.id),
            Kind::Control => return self.control(deputy, frame.id, wire::decode(&frame.payload)?),
            _ => deputy
                .channel
                .log(format!("frame of kind {:?} to a deputy", frame.kind)),
        }
        Ok(Next::Same)
    }

    fn control(&mut self, deputy: &Arc<Deputy>, id: u64, message: ToDeputy) -> Result<Next, ChannelError> {
        match message {
            ToDeputy::Fork { exit_signal, sibling } => {
                return Ok(deputy.fork(self, id, exit_signal, sibling));
            }
            ToDeputy::SiblingForked { pid } => deputy.children.register(pid),
            ToDeputy::Unfork { pid } => forks::unfork(&deputy.channel, &deputy.children, pid),
            ToDeputy::Exec {
                name,
                arguments,
                capabilities,
            } => self.exec(deputy, &name, &arguments, capabilities),
            ToDeputy::Ignores { signal, ignored } => deputy.set_ignored(signal, ignored),
            ToDeputy::Set(setting) => {
                deputy.apply(setting);
                deputy.channel.send_message(id, &FromDeputy::Applied);
            }
            ToDeputy::Name(name) => set_comm(&name),
            ToDeputy::Title(arguments) => self.set_cmdline(deputy, &arguments),
            ToDeputy::ParentThreadExited => {
                if let Err(error) = signals::raise_parent_death_signal() {
                    deputy.channel.log(format!("parent-death signal: {error}"));
                }
            }
            ToDeputy::Exit { status } => deputy.exit(status),
            ToDeputy::Stop {
                signal,
                is_relayed,
                agent,
            } => {
                signals::allow_tracer(agent);
                relayed_terminal::suspend(!is_relayed && signal == libc::SIGTSTP as u32);
                deputy.stop(signal, is_relayed);
            }
            ToDeputy::ChildUsage { pid, usage } => deputy.children.ended(pid, usage),
            ToDeputy::NoUsage(pid) => deputy.children.give_up_usage(&deputy.channel, pid),
            ToDeputy::ChildIsHome { pid } => deputy.children.mark_migrated_home(pid),
            ToDeputy::Reap { pid } => waits::reap(&deputy.channel, &deputy.children, pid),
            ToDeputy::Open {
                handle,
                flags,
                offset,
                is_open,
            } => self.open(deputy, id, handle, flags, offset, is_open)?,
            ToDeputy::Confine(view) => {
                confinement::confine(&deputy.channel, &deputy.open_files, &deputy.dump_directory, *view)
            }
            ToDeputy::Resolved { name } => {
                deputy
                    .channel
                    .resolved
                    .add(id, self.incoming.take_descriptor()?, name)
            }
            ToDeputy::Directory => {
                let directory = self.incoming.take_descriptor()?;
                if let Err(errno) = rustix::process::fchdir(&directory) {
                    deputy.channel.log(format!("working directory: {errno}"));
                }
            }
            ToDeputy::Lock(request) => self.lock(deputy, id, request)?,
            ToDeputy::Share { handle } => deputy.share(id, handle),
            ToDeputy::ReadAhead { handle } => deputy.begin_read_ahead(id, handle),
            ToDeputy::WriteBehind(handle) => deputy.begin_write_behind(id, handle),
            ToDeputy::CancelReadAhead { handle } => deputy.cancel_read_ahead(handle),
            ToDeputy::Take { handle } => deputy.take(handle, self.incoming.take_descriptor()?),
            ToDeputy::Unlock { node } => {
                deputy.locks.remove(node);
                deputy.channel.send_message(id, &FromDeputy::Unlocked);
            }
            ToDeputy::LocksMoved(nodes) => deputy.renumber_locks(&nodes),
            ToDeputy::Barrier => deputy.channel.send_message(id, &FromDeputy::Done),
            ToDeputy::Descriptors(changes) => self.mirror.change(deputy, &changes),
            ToDeputy::PathFd(found) => {
                let file = self.descriptor_if(found)?;
                self.mirror.handle_path_reply(deputy, file);
            }
            ToDeputy::RestoreFile => self.restore.files.push(self.incoming.take_descriptor()?),
            ToDeputy::PrepareRestore(spec) => self.prepare_restore(deputy, *spec),
            ToDeputy::AbortRestore => std::mem::take(&mut self.restore).end_trial(),
            ToDeputy::CommitRestore => {
                deputy.user.await_notices();
                std::mem::take(&mut self.restore).exec();
                process::exit(EXIT_OWN_FAILURE.into());
            }
            ToDeputy::Outage(text) => deputy.user.print_outage(&text),
            ToDeputy::AwaitClock { time, is_coarse } => {
                is_coarse.then(afield_link::file_clock::use_ticks_only);
                afield_link::file_clock::wait_for(time);
            }
            ToDeputy::KeepStderr => deputy.user.set_stderr_linger(Duration::MAX),
            ToDeputy::CloseRetained => deputy.retained.release(),
            ToDeputy::Notice(text) => deputy.user.print_notice(&deputy.workers, None, &text),
            ToDeputy::NoticeTo(handle, text) => {
                deputy.user.print_notice(&deputy.workers, Some(handle), &text)
            }
            ToDeputy::TerminalNotice(text) => {
                relayed_terminal::set(Modes::Interruptible);
                terminal::print(&text);
            }
            ToDeputy::SessionEnded(lost) => {
                std::mem::take(&mut self.restore).end_trial();
                return Ok(Next::Lost(lost));
            }
            ToDeputy::Copying { .. }
            | ToDeputy::Accepted { .. }
            | ToDeputy::Refused(_)
            | ToDeputy::NeedsPrompt(_)
            | ToDeputy::DeviceBusy(_)
            | ToDeputy::ClockAhead(_)
            | ToDeputy::Outlasted(_)
            | ToDeputy::ExecDirectly
            | ToDeputy::Spawned(_) => {
                deputy
                    .channel
                    .log("a job start message was sent to a deputy".to_owned());
            }
        }
        Ok(Next::Same)
    }

    /// Follows the guest's `execve`.
    fn exec(&mut self, deputy: &Deputy, name: &[u8], arguments: &[u8], capabilities: Option<[u64; 3]>) {
        deputy.signals.dispositions().reset();
        semaphores::close_semaphores(&deputy.open_files);
        if let Some(Err(errno)) = capabilities.map(rights::set_capabilities) {
            deputy
                .channel
                .log(format!("capabilities of a new program: {errno}"));
        }
        self.set_title(deputy, name, arguments);
    }

    /// Opens the descriptor that has come with the message, or adopts it if `is_open`.
    fn open(
        &mut self,
        deputy: &Deputy,
        id: u64,
        handle: u64,
        flags: u32,
        offset: i64,
        is_open: bool,
    ) -> Result<(), ChannelError> {
        // Only a file with a lock arrives open.
        if is_open {
            self.offer_lock_keeper(deputy);
        }

        let file = self.incoming.try_take_descriptor()?;
        let file = match file {
            Some(file) if is_open => restore::restore_flags(file.as_fd(), Some(flags))
                .map(|()| file)
                .map_err(Errno::from),
            Some(file) if !deputy.channel.is_out_of_descriptors() => Ok(file),
            _ => Err(Errno::EMFILE),
        };

        match file {
            Ok(file) => open::open(
                &deputy.channel,
                &deputy.open_files,
                &deputy.signals,
                &deputy.workers,
                &deputy.locks,
                open::OpenRequest {
                    id,
                    handle,
                    file,
                    flags: (!is_open).then_some(flags),
                    offset,
                },
            ),
            Err(errno) => deputy.channel.answer_operation(id, Err(errno), &[]),
        }
        Ok(())
    }

    fn lock(&mut self, deputy: &Deputy, id: u64, request: LockRequest) -> Result<(), ChannelError> {
        let file = self.descriptor_if(request.descriptor)?;
        effects::irreversible("it has used record locks");
        self.offer_lock_keeper(deputy);
        deputy.locks.apply(
            &deputy.channel,
            &deputy.open_files,
            &deputy.workers,
            id,
            request,
            file,
        );
        Ok(())
    }

    /// Takes the descriptor that has come with the message, if the agent has sent one.
    fn descriptor_if(&mut self, is_sent: bool) -> Result<Option<OwnedFd>, ChannelError> {
        match is_sent {
            true => self.incoming.try_take_descriptor(),
            false => Ok(None),
        }
    }

    /// Tells the agent whether this process can turn into the program.
    fn prepare_restore(&mut self, deputy: &Deputy, spec: RestoreSpec) {
        if rerun::is_replaying() {
            let why = "it is repeating the input or output of a lost run".to_owned();
            deputy.channel.send_message(0, &FromDeputy::Prepared(Err(why)));
            return;
        }

        deputy.retained.release();
        let (answer, channel) = match self.restore.prepare(deputy, spec) {
            Ok((credentials, channel)) => (Ok(Box::new(credentials)), Some(channel)),
            Err(why) => (Err(why), None),
        };
        deputy
            .channel
            .send_message_with_fd(0, &FromDeputy::Prepared(answer), channel.as_ref());
    }

    /// Sets the deputy's command name and command line to the guest's.
    pub fn set_title(&mut self, deputy: &Deputy, name: &[u8], arguments: &[u8]) {
        self.set_cmdline(deputy, arguments);
        set_comm(name);
    }

    fn set_cmdline(&mut self, deputy: &Deputy, arguments: &[u8]) {
        if let Some(title) = &mut self.title {
            // No other thread may change the program break in the meantime.
            let _alone = deputy.workers.quiesce();
            // The title is only for display, and `afield doctor` reports a kernel that refuses it.
            let _ = title.show(arguments);
        }
    }
}

/// Sets the command name. The caller must be the main thread.
pub(crate) fn set_comm(name: &[u8]) {
    let name = name.split(|&byte| byte == 0).next().unwrap_or_default();
    let _ = rustix::thread::set_name(&CString::new(name).unwrap_or_default());
}

/// Chroots into `place` if `core_pattern` is an absolute path, so that the deputy's core dump does not
/// overwrite the guest's. That fails for all but root.
fn chroot_for_core_dump(place: &Path) -> std::io::Result<()> {
    let pattern = proc::read("sys/kernel/core_pattern")?;
    if let Some(name) = pattern.trim_end().strip_prefix('/')
        && let Some(directory) = Path::new(name).parent()
    {
        std::fs::create_dir_all(place.join(directory))?;
        rustix::process::chroot(place)?;
    }
    Ok(())
}

impl Deputy {
    fn apply(&self, setting: Setting) {
        match setting {
            Setting::Umask(mask) => _ = rustix::process::umask(Mode::from_bits_truncate(mask)),
            Setting::NoChildStops(is_set) => {
                let flags = if is_set { libc::SA_NOCLDSTOP } else { 0 };
                let result = self
                    .signals
                    .dispositions()
                    .set_ignored(libc::SIGCHLD, false, flags);
                if let Err(error) = result {
                    self.channel.log(format!("disposition of SIGCHLD: {error}"));
                }
            }
        }
    }

    fn set_ignored(&self, signal: u32, ignored: bool) {
        // Logging sends to the agent, which locks the dispositions too.
        let changed = self.signals.dispositions().set_ignored(signal as i32, ignored, 0);
        if let Err(error) = changed {
            self.channel
                .log(format!("disposition of signal {signal}: {error}"));
        }
    }

    /// Sends the agent a duplicate of a descriptor.
    fn share(&self, id: u64, handle: u64) {
        let file = self.open_files.get(handle).map(|handle| handle.file);
        let answer = FromDeputy::Shared(file.as_ref().map(|_| ()).ok_or(Errno::EBADF));
        self.channel.send_message_with_fd(id, &answer, file.as_deref());
    }

    /// Lets the agent read from a descriptor by itself.
    fn begin_read_ahead(&self, id: u64, handle: u64) {
        let object = self.open_files.get(handle);
        // The agent reports events after this sample, and `build_and_send` flushes the pending ones. In
        // the opposite order an edge could be lost between the two.
        let course = object.as_ref().map(|object| snapshot_of(object.file.as_fd()));
        let answer = || match &object {
            // For writable non-sockets, the deputy remains the only source of readiness events.
            Some(object) if object.is_writable_non_socket() => {
                FromDeputy::ReadAhead(ConnectionSnapshot::default())
            }
            Some(object) => {
                self.open_files.readiness.delegate(handle, object.file.as_fd());
                FromDeputy::ReadAhead(course.unwrap_or_default())
            }
            None => FromDeputy::Shared(Err(Errno::EBADF)),
        };
        self.channel
            .build_and_send(id, answer, object.as_ref().map(|object| &*object.file));
    }

    /// Lets the agent write to a descriptor by itself.
    fn begin_write_behind(&self, id: u64, handle: u64) {
        let output = crate::job_terminals::output(&self.open_files, handle);
        let answer = match output {
            Some(_) => FromDeputy::ReadAhead(ConnectionSnapshot::default()),
            None => FromDeputy::Shared(Err(Errno::EBADF)),
        };
        self.channel.send_message_with_fd(id, &answer, output.as_deref());
    }

    fn cancel_read_ahead(&self, handle: u64) {
        let object = self.open_files.get(handle);
        if let Some(object) = object.filter(|object| !object.is_writable_non_socket()) {
            self.open_files.readiness.take_back(handle, object.file.as_fd());
        }
    }

    /// Stores a descriptor from the agent under `handle`.
    fn take(&self, handle: u64, file: OwnedFd) {
        if afield_abi::semaphore::is_handle(handle) {
            semaphores::map_semaphore(&self.channel, handle, file.as_fd());
        }

        let mut handles = self.open_files.lock();
        // The deputy may already have the handle, either by inheritance or because it was the sender.
        if handles.get(handle).is_none() {
            handles.insert(handle, file);
        } else {
            handles.pin(file.into());
        }
    }

    fn renumber_locks(&self, nodes: &[(u64, u64)]) {
        let unknown = self.locks.renumber(nodes);
        for file in unknown {
            self.open_files.lock().pin(file);
        }
    }

    /// Prints the pending notices, and terminates like the guest.
    fn exit(&self, status: i32) -> ! {
        PausePoint::DeputyExit.reach();
        self.user.await_notices();
        let status = relayed_keys::release(&self.channel).unwrap_or(status);
        caller_group::end();
        self.user.fail_if_diverged(status);
        self.die(status)
    }

    /// Terminates the deputy with the guest's wait status.
    fn die(&self, mut status: i32) -> ! {
        /// The bit that `WCOREDUMP` tests.
        const CORE_DUMPED: i32 = 0x80;

        // The deputy's core dump could overwrite the guest's, so redirect it. The agent deletes it.
        if libc::WIFSIGNALED(status) && libc::WCOREDUMP(status) {
            let place = RuntimeDir::at(&**self.dump_directory).dump_of(self.pid);
            let _ = std::fs::create_dir(&place);
            if let Err(error) = std::env::set_current_dir(&place).and_then(|()| chroot_for_core_dump(&place))
            {
                self.channel
                    .log(format!("the wait status omits the core dump: {place:?}: {error}"));
                status &= !CORE_DUMPED;
            }
        }
        process::die(status)
    }

    /// Stops the deputy with the guest's stop signal. Once the deputy continues, it notifies the agent.
    fn stop(&self, signal: u32, is_relayed: bool) {
        self.channel.lock().forward_signals();
        let is_copied = is_relayed && signal == libc::SIGTSTP as u32 && !self.signals.was_continued();
        if !(is_copied && self.signals.deliver_stop()) {
            self.raise_stop(signal, is_relayed);
        }
        relayed_terminal::set(Modes::Raw);
        self.channel.send_message(0, &FromDeputy::Continued);
    }

    fn raise_stop(&self, signal: u32, is_relayed: bool) {
        // The stop discards a pending `SIGCONT`, and forwarding a signal may yield the CPU. So look again afterwards.
        for _ in 0..3 {
            self.channel.lock().forward_signals();
        }
        let is_cancelled = is_relayed && self.signals.was_continued();

        let stops = [libc::SIGSTOP, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];
        if let Some(&signal) = stops.iter().find(|&&stop| stop as u32 == signal && !is_cancelled) {
            let ignored = self.signals.dispositions().ignores(signal);
            process::stop(signal, ignored);
        }
    }
}
