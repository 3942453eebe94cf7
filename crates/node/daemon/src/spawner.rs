//! Starts the first guest of each job, through the sandbox's init.

use std::collections::HashSet;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use afield_context::threads;
use afield_devices::{Lender, Loan};
use afield_fuse_server::FuseServer;
use afield_fuse_server::programs;
use afield_guests::pid_max;
use afield_guests::sys::{seccomp, sockets};
use afield_image::{Template, affinity};
use afield_intercept::{SupervisorState, notify};
use afield_link::copies::{CopyReply, CopyRequest};
use afield_link::resources::{Claims, NodeDirectory, Volume};
use afield_link::wire::{Descriptor, Inherited, InitialState, MountPoint, Spawn, SpawnError, SpawnStep};
use afield_linux::{Errno, Pid, pidfd};
use afield_pause_points::PausePoint;
use afield_proxies::Handles;
use afield_rpc::Answer;
use afield_sync::mpsc::{Sender, sync_channel};
use afield_sync::{Condvar, Mutex, rank};
use afield_trace::{Order, died};
use tracing::debug;

use crate::admission::{self, Limits, Quota, QuotaPermit};
use crate::containers::Containers;
use crate::keeper::Keeper;
use crate::loan::{LoanError, LoanState};
use crate::removable_volumes::Volumes;
use crate::sandbox::{Sandbox, SandboxError};

/// A task for the thread that starts guests and updates the sandbox's mounts. The thread delegates the work
/// to the sandbox's init process.
#[derive(Debug)]
pub enum Task {
    /// Start a guest.
    Start(Box<Spawn>, Vec<InitialState>),
    /// Creates the process that receives a migrating guest's memory while the guest still runs on another
    /// machine.
    Prepare(Box<PrecopySpawn>),
    /// Creates that process as a fork of a template, without descriptors.
    Fork(Box<Spawn>, Arc<Template>),
    /// Send a migrating guest's descriptors to the process that holds its pre-copied memory.
    SendDescriptors(DescriptorTransfer),
    /// Recreates home's mounts in the sandbox. The mutex holds home's latest mount table, so a newer table
    /// can replace it while this task is queued.
    Mount(Arc<Mutex<Option<Vec<MountPoint>>>>),
    /// Looks a path up in the sandbox, and then closes the socket.
    LookUp(Vec<u8>, UnixStream),
    /// Frees the devices and volumes.
    ReturnLoan,
    /// Reserves them again.
    RenewLoan(Answer<bool>),
    ReplaceVolumes(Replacement),
    /// Puts files into a volume, ahead of the start of the job that needs them.
    WriteVolume(Box<(Lender, CopyRequest)>, Answer<Result<CopyReply, String>>),
}

/// A request to give the session other volumes.
#[derive(Debug)]
pub struct Replacement {
    pub volumes: Vec<NodeDirectory>,
    pub claims: Claims,
    /// It tells other sessions which volumes this one's jobs can change.
    pub keeper: Option<Arc<Keeper>>,
    pub answer: Answer<Option<Result<Vec<Volume>, String>>>,
}

/// A request to create a migrating guest's new process. The process receives the guest's memory while the
/// guest still runs elsewhere.
#[derive(Debug)]
pub struct PrecopySpawn {
    /// The settings of the process to create for a migrating guest. At first, the process has only the
    /// guest's memory-mapped files and a [socket](Inherited::Channel) open. The guest's own descriptors
    /// arrive on that socket later.
    pub spawn: Spawn,
    /// Numbers of the guest's descriptors whose file offset is maintained at home.
    pub seekable: Vec<u32>,
    /// The socket on which the newly created process will later receive the migrating guest's descriptors.
    pub channel: OwnedFd,
}

/// A request to reopen a migrating guest's descriptors and send them to its new process. That process was
/// created earlier, to receive the guest's memory in advance.
#[derive(Debug)]
pub struct DescriptorTransfer {
    pub pid: Pid,
    /// The migrating guest's descriptors, which must be reopened on this node.
    pub descriptors: Vec<Descriptor>,
    /// The socket for sending the descriptors to the migrating guest's new process.
    pub channel: OwnedFd,
    /// The channel for reporting whether the descriptors were sent to the migrating guest's new process.
    pub answer: Sender<Result<(), SpawnError>>,
}

/// Maximum number of guests that start at the same time.
const STARTS_MAX: usize = 64;

/// Starts guests. Each gets a thread, because its `execve` may wait for home.
pub struct Spawner {
    /// The guests that are starting.
    starting: Mutex<HashSet<Pid>>,
    started: Condvar,
    /// Held while a guest's CPUs are chosen, so that two guests do not get the same.
    choosing_cpus: Mutex<(), rank::CpuChoice>,
    supervisor: Arc<SupervisorState>,
    files: Arc<FuseServer>,
    limits: Limits,
    quota: Quota,
    loan: LoanState,
    sandbox: Arc<Sandbox>,
    volumes: Arc<Volumes>,
    containers: Containers,
    /// The result of mounting the sandbox's file systems.
    ready: Result<(), SandboxError>,
}

impl Spawner {
    /// Creates the state for starting guests in `new_sandbox`. `ready` is the result of mounting the
    /// sandbox's file systems; if mounting failed, every attempt to start a guest fails with that error.
    pub fn new(
        supervisor: Arc<SupervisorState>,
        files: Arc<FuseServer>,
        (limits, quota, loan): (Limits, Quota, LoanState),
        new_sandbox: Sandbox,
        ready: Result<(), SandboxError>,
    ) -> Self {
        let sandbox = Arc::new(new_sandbox);
        Self {
            volumes: Volumes::new(&sandbox, &supervisor, &files),
            starting: Mutex::default(),
            started: Condvar::new(),
            choosing_cpus: Mutex::default(),
            supervisor,
            files,
            limits,
            quota,
            loan,
            sandbox,
            containers: Containers::default(),
            ready,
        }
    }

    /// Carries out one request to create a process, send it descriptors or update the sandbox's mounts.
    pub fn run(self: &Arc<Self>, task: Task) {
        let handles = self.supervisor.proxies.handles();
        match task {
            Task::Start(mut spawn, states) => {
                let loan = self.sandbox.loan();
                loan.apply(&mut spawn);
                if let Some(text) = loan.shortfall()
                    && let Err(error) = self.supervisor.context.home.notice(spawn.pid, text.to_owned())
                {
                    debug!("notifying home: {error}");
                }
                let seekable = note_objects(handles, &spawn.descriptors);
                self.supervisor
                    .proxies
                    .streams()
                    .set_initial_states(&spawn.descriptors, states);
                self.spawn_in_thread(spawn, seekable);
            }
            Task::LookUp(path, channel) => {
                if let Err(error) = self.sandbox.look_up(path, &channel) {
                    debug!("asking the sandbox's init for a lookup: {error}");
                }
            }
            Task::Prepare(prepared) => {
                self.spawn(&prepared.spawn, &prepared.seekable, Some(prepared.channel));
            }
            Task::Fork(spawn, template) => {
                let result = self.fork(&spawn, template);
                if result.is_err() {
                    self.supervisor.tracer.send(Order::Unexpect { pid: spawn.pid });
                }
                self.supervisor.tracer.started(spawn.pid, result);
            }
            Task::SendDescriptors(DescriptorTransfer {
                pid,
                descriptors,
                channel,
                answer,
            }) => {
                note_objects(handles, &descriptors);
                let inherited = handles_of(&descriptors);
                let sent =
                    programs::open_for(&self.files, pid, || self.send_descriptors(descriptors, channel));
                // The receiver may have timed out.
                let _ = answer.send(sent);
                handles.end_inheriting(&inherited);
            }
            Task::WriteVolume(write, answer) => {
                if let Err(error) = answer.send(&crate::copies::serve(&write.0, &write.1)) {
                    debug!("notifying home: {error}");
                }
            }
            Task::ReturnLoan => {
                if !self.loan.release(&self.sandbox.loan(), || self.is_empty()) {
                    self.supervisor.context.writer.shutdown();
                }
            }
            Task::RenewLoan(answer) => {
                if let Err(error) = answer.send(&self.loan.renew(&self.sandbox.loan(), &self.limits)) {
                    debug!("notifying home: {error}");
                }
            }
            Task::ReplaceVolumes(replacement) => {
                let result = self.replace_volumes(&replacement.volumes, replacement.keeper.as_deref());
                let result = result.inspect_err(|error| debug!("cannot replace the volumes: {error}"));
                afield_fuse_server::home::end_mounts(&self.files);

                let claimed = result.ok().map(|()| self.loan.claim(replacement.claims));
                if let Err(error) = replacement.answer.send(&claimed) {
                    debug!("notifying home: {error}");
                }
            }
            Task::Mount(points) => {
                let points = points.lock().take();
                points.into_iter().for_each(|points| self.mount(points));
            }
        }
    }

    /// Returns whether the sandbox has no jobs. A relay counts as a guest until its container is gone.
    fn is_empty(&self) -> bool {
        self.starting.lock().is_empty()
            && self.supervisor.context.guests.leaders().is_empty()
            && self.volumes.are_settled()
    }

    fn replace_volumes(&self, volumes: &[NodeDirectory], keeper: Option<&Keeper>) -> Result<(), LoanError> {
        let supervisor = &self.supervisor;
        if self.ready.is_err() || !supervisor.context.guests.are_contained() {
            return Err(LoanError::Unavailable);
        }

        let mount = |loan: Loan| {
            supervisor.descriptors.directories.set(loan.directories())?;
            self.sandbox.replace_volumes(loan, &supervisor.tree, &self.files)
        };
        let former = self.sandbox.loan();
        self.loan
            .replace(&former, volumes, &self.limits, || self.is_empty(), mount)?;

        if let Some(keeper) = keeper {
            keeper.set_directories(volumes.iter().map(ToString::to_string).collect());
        }
        Ok(())
    }

    fn spawn_in_thread(self: &Arc<Self>, spawn: Box<Spawn>, seekable: Vec<u32>) {
        // After a failed `execve`, home may start the same pid again.
        let is_full =
            |starting: &mut HashSet<Pid>| starting.len() >= STARTS_MAX || starting.contains(&spawn.pid);
        self.started
            .wait_while(self.starting.lock(), is_full)
            .insert(spawn.pid);

        let spawner = Arc::clone(self);
        let start = Arc::new(move || {
            spawner.spawn(&spawn, &seekable, None);
            spawner
                .supervisor
                .proxies
                .handles()
                .end_inheriting(&handles_of(&spawn.descriptors));
            spawner.starting.lock().remove(&spawn.pid);
            spawner.started.notify_one();
        });
        let in_thread = Arc::clone(&start);
        if let Err(error) = threads::start("start", move || in_thread()) {
            debug!("no thread for a guest's start: {error}");
            start();
        }
    }

    fn mount(&self, points: Vec<MountPoint>) {
        if self.ready.is_err() {
            return;
        }
        let places = &self.supervisor.tree.mounts;
        self.supervisor.tree.begin_mounts(&points);
        let made = self.sandbox.mount(points);
        places.end(
            made.inspect_err(|error| debug!("mounting home's file systems: {error}"))
                .ok(),
        );
    }

    /// Starts a guest and reports any failure to home. A successful start is reported instead by the thread
    /// that traces guests.
    fn spawn(&self, spawn: &Spawn, seekable: &[u32], channel: Option<OwnedFd>) {
        let start = || self.start(spawn, seekable, channel.as_ref(), self.admit(spawn)?);
        let result = match &self.ready {
            Ok(()) => start().or_else(|error| {
                let is_pid_refused = error == SpawnError::at_clone(spawn.pid, Errno::EINVAL);
                if is_pid_refused
                    && pid_max::make_room(spawn.pid).map_err(|why| failure(&why, Errno::EINVAL))?
                {
                    return start();
                }
                Err(error)
            }),
            Err(SandboxError::Step { step, source }) => Err(failure(step, Errno::from(source))),
            Err(error) => Err(failure(error.to_string(), Errno::EIO)),
        };
        if let Err(error) = result {
            self.supervisor.tracer.send(Order::Unexpect { pid: spawn.pid });
            if !self.is_dying() {
                self.supervisor.tracer.started(spawn.pid, Err(error));
            }
        }
        if self.ready.is_err() {
            // The job has its error. End the session, so that the next job gets a fresh sandbox.
            self.supervisor.context.writer.shutdown();
        }
    }

    /// Returns true if the sandbox's init process has died. In that case the connection to home is about to
    /// close. Failures to start a job need not be reported, because home will retry the job.
    fn is_dying(&self) -> bool {
        matches!(self.ready, Err(SandboxError::Died)) || (self.ready.is_ok() && self.sandbox.has_lost_init())
    }

    /// Checks that the home may start a job on this node now. On success, counts the job's first guest
    /// against the home's limit on guests.
    fn admit(&self, spawn: &Spawn) -> Result<QuotaPermit, SpawnError> {
        self.check_grant()?;
        self.check_containment(spawn)?;
        self.check_descriptors(&spawn.descriptors)?;
        if !self.loan.is_held() {
            return Err(failure(
                "the session has returned its devices and volumes",
                Errno::EBUSY,
            ));
        }
        if self.quota.is_draining() {
            return Err(failure(
                "it accepts no new programs: its owner is shutting it down",
                Errno::EAGAIN,
            ));
        }
        let seat = self.quota.take();
        seat.map_err(|most| failure(admission::limit_message(most), Errno::EAGAIN))
    }

    fn check_containment(&self, spawn: &Spawn) -> Result<(), SpawnError> {
        // Any other guest could reach the relays, and a move would inject calls into one.
        let is_contained = self.supervisor.context.guests.are_contained();
        if spawn.containment.is_some() != is_contained || is_contained && spawn.program.is_empty() {
            return Err(failure(
                "contained jobs need a session of their own",
                Errno::EINVAL,
            ));
        }
        if is_contained && self.supervisor.descriptors.directories.are_lent() {
            let why = "a contained job could connect to the owner's sockets in a lent --node-dir: use a volume, or omit --contain";
            return Err(failure(why, Errno::EPERM));
        }
        Ok(())
    }

    fn check_grant(&self) -> Result<(), SpawnError> {
        let granted = self.loan.granted();
        let granted = granted.as_ref().unwrap_or(&self.limits);
        if let Some(why) = granted.closed(crate::sys::wall::moment()) {
            return Err(failure(&why, Errno::EPERM));
        }

        if let Some(cache) = self.files.contents() {
            cache.permit_downloads(granted.has_network);
        }

        let uses_network = self.limits.has_network && self.supervisor.sockets.network.is_enabled();
        let is_contained = self.supervisor.context.guests.are_contained();
        let Some(option) = self.limits.excess(
            granted,
            !self.sandbox.loan().is_empty(),
            uses_network,
            is_contained,
        ) else {
            return Ok(());
        };
        if self.supervisor.context.guests.leaders().is_empty() {
            // Home starts the job again in a new session.
            self.supervisor.context.writer.shutdown();
        }
        let why = format!(
            "its owner has lowered this home's limits ({option}); new jobs can start once the running ones have ended or moved away"
        );
        Err(failure(why, Errno::EAGAIN))
    }

    fn check_descriptors(&self, descriptors: &[Descriptor]) -> Result<(), SpawnError> {
        let are_lent = self.supervisor.descriptors.directories.are_lent();
        let is_guest = |pid| self.supervisor.context.guests.leader_of(pid).is_some();

        match descriptors
            .iter()
            .find(|it| !admission::may_inherit(it, are_lent, is_guest))
        {
            Some(refused) => Err(failure(format!("descriptor {}", refused.number), Errno::EPERM)),
            None => Ok(()),
        }
    }

    /// Creates a guest process under ptrace, and waits until it has executed its program. In a pre-copy
    /// migration, the guest later receives its descriptors on `channel`.
    fn start(
        &self,
        spawn: &Spawn,
        seekable: &[u32],
        channel: Option<&OwnedFd>,
        seat: QuotaPermit,
    ) -> Result<(), SpawnError> {
        let step = |step: &'static str| move |error: std::io::Error| failed(step, &error);
        let (mut ours, theirs) = UnixStream::pair().map_err(step("socketpair"))?;
        // Running guests need the last eighth of the limit, since the session inspects them through `/proc`.
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile)
            .current
            .unwrap_or(u64::MAX);
        if std::os::fd::AsRawFd::as_raw_fd(&ours) as u64 > limit / 8 * 7 {
            return Err(failure(
                "it needs a higher `ulimit -Hn` for more programs",
                Errno::EMFILE,
            ));
        }

        sockets::pass_credentials(&ours).map_err(step("SO_PASSCRED"))?;
        self.volumes
            .prepare(spawn)
            .map_err(step("preparing the volumes"))?;
        PausePoint::SessionSpawn.reach();
        self.sandbox
            .spawn(spawn, seekable, &theirs)
            .map_err(|error| failure("asking the sandbox's init", Errno::from(&error)))?;
        drop(theirs);

        let mut tag = [0; 1];
        let hello = sockets::receive_with(&ours, &mut tag).map_err(step("handshake with the guest"))?;
        if hello.count == 0 || tag[0] != b'H' {
            return Err(read_failure(&mut ours, hello.count == 1 && tag[0] == b'E'));
        }
        let tid = hello
            .sender
            .ok_or_else(|| failure("identity of the guest", Errno::EIO))?;
        PausePoint::SessionSeize.reach();
        let (answer, answered) = sync_channel(1);
        self.supervisor.tracer.send(Order::Seize {
            pid: spawn.pid,
            tid,
            seat,
            answer,
        });
        answered
            .recv()
            .map_err(|_| failure("tracing the guest", Errno::ESRCH))?
            .map_err(step(
                "tracing the guest (is ptrace restricted by kernel.yama.ptrace_scope or a sandbox?)",
            ))?;
        if !self.limits.competes
            && let Err(error) = afield_guests::sys::process::set_idle_policy(tid)
        {
            debug!("idle priority of {}: {error}", spawn.pid);
        }
        self.pin(spawn, tid)?;
        self.note_inherited(spawn);
        let joined = self.containers.join(&self.sandbox, spawn);
        let joined = joined.map_err(step("joining the project's container"))?;
        let ticket = joined.as_ref().map(|(_, ticket)| ticket);
        let contained = spawn
            .containment
            .as_ref()
            .map(|_| crate::contained::channel(ticket));
        let (contained, for_init) = contained.transpose().map_err(step("socketpair"))?.unzip();
        match for_init.as_ref().or(channel) {
            Some(channel) => sockets::send_with(&ours, b"s", channel.as_fd()),
            None => ours.write_all(b"s"),
        }
        .map_err(step("start of the guest"))?;

        drop(for_init);
        ours.read_exact(&mut tag).map_err(step("preparing the guest"))?;
        if tag[0] != b'F' {
            return Err(read_failure(&mut ours, tag[0] == b'E'));
        }
        let mut number = [0; 4];
        ours.read_exact(&mut number)
            .map_err(step("preparing the guest"))?;
        let listener = self
            .take_listener(spawn.pid, tid, RawFd::from_le_bytes(number))
            .map_err(step("taking the filter's listener"))?;
        notify::start(&self.supervisor, listener, spawn.is_spread).map_err(step("starting a thread"))?;
        PausePoint::SessionExecute.reach();
        ours.write_all(b"x").map_err(step("start of the guest"))?;

        // A successful `execve` closes the channel.
        match ours.read(&mut tag) {
            Ok(0) => {
                if let Some(channel) = contained {
                    let job = (spawn, handles_of(&spawn.descriptors), &*self.sandbox.loan());
                    crate::contained::start(
                        &self.supervisor,
                        (&self.files, &self.volumes),
                        job,
                        (channel, joined),
                        (&self.limits, &self.quota),
                    )
                    .map_err(step("starting the contained job"))?;
                }
                // EOF can also mean that the process died.
                self.supervisor.tracer.send(Order::Executing { pid: spawn.pid });
                Ok(())
            }
            Ok(_) => Err(read_failure(&mut ours, tag[0] == b'E')),
            Err(error) => Err(failed(SpawnStep::Execute, &error)),
        }
    }

    fn fork(&self, spawn: &Spawn, template: Arc<Template>) -> Result<(), SpawnError> {
        let guest = (spawn.pid, self.admit(spawn)?);
        let forked = self.supervisor.tracer.run(move |tracer| {
            tracer
                .migrations
                .fork_arriving(&mut tracer.tracees, guest, &template)
        });
        let tid = forked
            .and_then(|tid| tid)
            .map_err(|refusal| failure(refusal.why, Errno::EAGAIN))?;

        self.note_inherited(spawn);
        self.pin(spawn, tid)
    }

    /// Gives a new guest as many CPUs as it has at home, if it is restricted there.
    fn pin(&self, spawn: &Spawn, tid: Pid) -> Result<(), SpawnError> {
        if spawn.cpus.is_empty() {
            return Ok(());
        }

        let _choosing = self.choosing_cpus.lock();
        let guests = self.supervisor.context.guests.leaders().into_iter();
        let occupied: Vec<u16> = guests
            .flat_map(|leader| affinity::restriction(leader.tid))
            .collect();
        affinity::restrict(tid, &spawn.cpus, &occupied).map_err(|error| failed("sched_setaffinity", &error))
    }

    fn send_descriptors(&self, descriptors: Vec<Descriptor>, channel: OwnedFd) -> Result<(), SpawnError> {
        self.check_descriptors(&descriptors)?;

        let step = |step: &'static str| move |error: std::io::Error| failed(step, &error);
        let (mut ours, theirs) = UnixStream::pair().map_err(step("socketpair"))?;
        let asked = self.sandbox.send_descriptors(descriptors, &theirs);
        asked.map_err(|error| failure("asking the sandbox's init", Errno::from(&error)))?;
        drop(theirs);
        let mut tag = [0; 1];
        for expected in *b"HD" {
            ours.read_exact(&mut tag).map_err(step("opening descriptors"))?;
            if tag[0] != expected {
                return Err(read_failure(&mut ours, tag[0] == b'E'));
            }
            if expected == b'H' {
                sockets::send_with(&ours, b"s", channel.as_fd()).map_err(step("opening descriptors"))?;
            }
        }
        Ok(())
    }

    /// Records a new guest's inherited state in the guest registry. This includes whether `SIGCHLD` is
    /// ignored, and which open files have several descriptors.
    fn note_inherited(&self, spawn: &Spawn) {
        let mut seen = HashSet::new();
        let mut register = self.supervisor.context.guests.lock();
        let Some(process) = register.process_mut(spawn.pid) else {
            return;
        };
        process.deferral = (spawn.pid, spawn.deferral);
        // Where each `stat` stops anyway, home's numbers cost nothing. But the node's own disks may have the same.
        let owners = self.supervisor.context.owners();
        let stops = owners.is_some_and(|owners| owners.needs_correction())
            && self.supervisor.descriptors.directories.is_empty();
        process.devices = spawn
            .devices
            .clone()
            .or_else(|| stops.then(Vec::new))
            .filter(|_| spawn.containment.is_none());
        process.python_module.clone_from(&spawn.python_module);
        process.sigchld.ignored = spawn.ignored & 1 << (libc::SIGCHLD - 1) != 0;
        let here = spawn.childless && process.sigchld.keeps_zombies();
        self.supervisor
            .calls
            .families
            .lock()
            .begin(spawn.pid, spawn.ids[0], here);
        for descriptor in &spawn.descriptors {
            if let Inherited::Handle { handle, .. } = descriptor.object
                && !seen.insert(handle)
            {
                process.duplicates.add(handle);
            }
        }
    }

    fn take_listener(&self, pid: Pid, tid: Pid, number: RawFd) -> std::io::Result<seccomp::Listener> {
        let listener = pidfd::descriptor_of(tid, number)?;
        let number = self
            .supervisor
            .descriptors
            .installer
            .add_listener(listener.try_clone()?)?;
        let stopped = self.supervisor.tracer.stopped_calls(pid)?;
        Ok(seccomp::Listener::new(listener, number, stopped))
    }
}

fn handles_of(descriptors: &[Descriptor]) -> HashSet<u64> {
    let handle = |descriptor: &Descriptor| match descriptor.object {
        Inherited::Handle { handle, .. } => Some(handle),
        _ => None,
    };
    descriptors.iter().filter_map(handle).collect()
}

/// Tells the proxies which of a new guest's descriptors are held at home, until [`Handles::end_inheriting`]. Returns the numbers of the
/// seekable ones, whose file offsets home maintains.
fn note_objects(handles: &Handles, descriptors: &[Descriptor]) -> Vec<u32> {
    handles.begin_inheriting(&handles_of(descriptors));

    // The supervisor does not see the `epoll_ctl` calls that restore these registrations.
    let mut edges = HashSet::new();
    for descriptor in descriptors {
        if let Inherited::Epoll { watched, .. } = &descriptor.object {
            let triggered = watched
                .iter()
                .filter(|(_, events, _)| events & libc::EPOLLET as u32 != 0);
            edges.extend(triggered.map(|(number, ..)| *number));
        }
    }
    let mut seekable = Vec::new();
    for descriptor in descriptors {
        handles.import(&descriptor.object);
        if let Inherited::Handle { handle, stream, .. } = descriptor.object {
            if edges.contains(&descriptor.number) {
                handles.want_edges(handle);
            }
            if !stream {
                seekable.push(descriptor.number);
            }
        }
    }
    seekable
}

/// Converts an I/O error in the named `step` of starting a guest into a `SpawnError`. In any step, a closed
/// socket or `ESRCH` is reported as the guest having been killed.
fn failed(step: impl Into<SpawnStep>, error: &std::io::Error) -> SpawnError {
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => died(),
        _ => match Errno::from(error) {
            Errno::ESRCH => died(),
            errno => failure(step, errno),
        },
    }
}

fn failure(step: impl Into<SpawnStep>, errno: Errno) -> SpawnError {
    SpawnError {
        step: step.into(),
        errno,
    }
}

/// Reads from `channel` the reason why a new guest failed to start. If the guest sent no valid message, the
/// returned error says only that it died.
fn read_failure(channel: &mut UnixStream, has_reported: bool) -> SpawnError {
    let mut text = Vec::new();
    if has_reported && let Err(error) = channel.take(4096).read_to_end(&mut text) {
        debug!("a guest's final report: {error}");
    }
    afield_link::wire::decode(&text).unwrap_or_else(|_| died())
}
