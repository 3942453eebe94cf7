//! `afield run`: starts a job on a node and becomes the deputy of the job's first process.

pub mod descriptors;
pub mod program;
pub mod stand_in;

use std::ffi::{CString, OsString};
use std::io::{self};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::sync::Arc;

use afield_home_sys::{interrupt, process, signals};
use afield_link::contain::{Containment, NOTIFY_SOCKET};
use afield_link::frame::Kind;
use afield_link::wire::{self, Spawn, SpawnError};
use afield_linux::seccomp::{LISTENER_REMEDY, LISTENER_TAKEN};
use afield_linux::{Errno, Pid};
use afield_pause_points::PausePoint;
use afield_proto::channel::{self, ChannelError, Incoming, Received};
use afield_proto::messages::{Greeting, LossCause, Lost, Request, RunRequest, SANDBOXES_MAX, ToDeputy};
use afield_proto::place::Place;
use afield_proto::progress::Step;
use afield_proto::runtime::RuntimeDir;
use afield_proto::ssh::connect_on_terminal;
use afield_proto::start::{self, StartError};
use afield_proto::text::strip_os_error_codes;
use rustix::fs::{Mode, OFlags};
use rustix::thread::{CapabilitySet, capabilities};
use thiserror::Error;

use crate::rerun::initial::InitialState;
use crate::rerun::{self, Policy};
use crate::{Deputy, DeputyConfig, Loss, MainLoop, RootJob, Terminal, move_to_high_fd};
use descriptors::Inventory;
pub(crate) use descriptors::describe_handle;
use program::ProgramError;

/// A command to run and the node to run it on.
#[derive(Debug, Clone)]
pub struct Job {
    /// The program's path. If `None`, the first word of `command` is looked up.
    pub program: Option<OsString>,
    /// The command and its arguments; not empty.
    pub command: Vec<OsString>,
    /// The node to run on.
    pub place: Place,
    /// Whether the user chose the node for this job explicitly, rather than as a default.
    pub is_named: bool,
    /// The node's name as given by the user, for messages and `afield ps`.
    pub place_name: String,
    /// The pid of the afield process that assigned this program to a node. Set only with `--spread`, which
    /// distributes a job's programs over machines.
    pub supervisor: Option<Pid>,
    /// Number of interchangeable nodes to choose from, if `place` is a shell command that starts a node. The
    /// job runs on the least loaded one.
    pub instances: u32,
    /// The job's isolation settings, from options such as `--hide`, `--no-network`, `--scratch` and
    /// `--encrypt`.
    pub view: afield_view::View,
    /// Set for a job with `--contain`. Its descriptors are described later.
    pub containment: Option<Containment>,
    /// Report each unsupported system call to the user once.
    pub verbose: bool,
    /// Never migrate home: system calls that work only at home fail instead.
    pub stay: bool,
    /// The job may exit with status 0 although it has lost a process with its node.
    pub allows_lost_workers: bool,
    /// `None` for a program whose job has processes at home that may race with it for names.
    pub holdings: Option<afield_proto::messages::Holdings>,
    /// The normalized names of the Python distributions that the node may look up in a public index.
    pub download: std::collections::BTreeSet<String>,
    /// The files of its volumes that are copied home when it ends.
    pub copies: Vec<afield_link::copies::Selection>,
    /// Set if its project's file gives it volumes.
    pub project_volumes: Option<afield_proto::messages::ProjectVolumes>,
    /// Whether the job must not start if the node's clock is too far ahead.
    pub needs_clock: bool,
    pub volumes: afield_proto::messages::VolumeChoices,
    /// Whether the job has a terminal that shows its progress, and hints about its speed.
    pub wants_advice: bool,
    pub remedies: Option<afield_proto::messages::Remedies>,
    /// The policy for restarting the job if its node or the agent fails. With `None`, the side effects that
    /// matter for a restart are not recorded.
    pub rerun: Option<Policy>,
    /// The directory that holds the sockets of the agent.
    pub runtime: RuntimeDir,
    /// The command-line arguments for starting the agent if it is not running, for example `["agent"]`. The
    /// `--runtime-dir` option is appended.
    ///
    /// `None` disables both starting the agent and interactive ssh logins to the node.
    pub agent_arguments: Option<Vec<OsString>>,
}

/// Tells the caller of `run` how to start a job that did not start or finish as requested, for example by
/// queueing it again.
#[derive(Debug, Clone)]
pub enum AlternativeStart {
    /// Restart the job on any machine, because its node or the agent has failed. [`Job::rerun`] must allow
    /// this. Holds a description of the failure.
    Again(Lost),
    /// Put the job back in the queue. Its assigned device, such as a GPU, has been taken by another job.
    Requeue,
    /// Start the job without [`Job::needs_clock`], or not at all. Holds the message about the node's clock.
    ClockAhead(String),
    /// Start the job with a choice for each of these volumes in [`Job::volumes`], or not at all.
    Outlasted(Vec<afield_proto::messages::Outlasted>),
}

/// Why a job was not started.
#[derive(Debug, Error)]
enum RunError {
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("agent: {0}")]
    Channel(#[from] ChannelError),
    #[error("agent: {0}")]
    Wire(#[from] wire::WireError),
    #[error("agent: unexpected answer")]
    Answer,
    #[error("the running agent is afield {0}, this is {ours}: stop it with `afield agent stop`", ours = env!("CARGO_PKG_VERSION"))]
    Version(String),
    #[error("the job must be started differently")]
    Instead(AlternativeStart),
    #[error("{0}")]
    Refused(String),
    /// ssh needs to prompt the user.
    #[error("{0}")]
    NeedsPrompt(String),
    #[error("{0}")]
    DeviceBusy(String),
    /// The connection to the node or to the agent ended before the job's program was executed.
    #[error("{}", .0.why)]
    SessionEnded(Lost),
    #[error("working directory: {0}")]
    Directory(io::Error),
    #[error("descriptors: {0}")]
    Descriptors(io::Error),
    #[error("node {node}: {error}")]
    Node { node: String, error: SpawnError },
    #[error("{program}: {}", io::Error::from(*errno))]
    Execute { program: String, errno: Errno },
    #[error("signals: {0}")]
    Signals(io::Error),
}

impl RunError {
    /// Returns the exit status for this error, following `env(1)`.
    fn status(&self) -> i32 {
        match self {
            Self::Program(error) => error.status(),
            Self::Execute { errno, .. } if *errno == Errno::ENOENT => 127,
            Self::Execute { .. } => 126,
            _ => process::EXIT_OWN_FAILURE.into(),
        }
    }
}

/// Starts the agent if it is not running, and waits until it is listening.
pub fn start_agent(runtime: &RuntimeDir, agent_arguments: &[OsString]) -> Result<(), StartError> {
    start::connect(runtime, Some(agent_arguments)).map(drop)
}

/// Starts `job` on a node and turns the calling process into the guest's deputy. The process exits when the
/// guest does, with the same status. The agent is started if necessary.
///
/// The process must be single-threaded and still have its inherited signal dispositions, mask and
/// descriptors. In particular, it must not have ignored `SIGPIPE` or opened anything without close-on-exec.
///
/// Errors are printed to standard error. The exit status is 125 for a failure of afield itself, 126 if the
/// command cannot be executed, and 127 if it is not found.
///
/// Returns only to ask the caller to start the job in another way, leaving the process unchanged. For
/// example, the job may have to wait for a busy device.
pub fn run(job: &Job) -> AlternativeStart {
    process::tune_allocator();
    let Err(error) = start_job(job);
    if job.view.devices.is_exclusive && matches!(error, RunError::DeviceBusy(_)) {
        return AlternativeStart::Requeue;
    }
    if let RunError::Instead(instead) = error {
        return instead;
    }
    let message = afield_linux::features::explain(error.to_string());
    afield_proto::print_notice(strip_os_error_codes(&message));
    process::exit(error.status())
}

/// The reason why [`attempt`] returned without completing the program. Whatever the reason, the caller's
/// descriptors and other process state are as before the call.
#[derive(Debug)]
pub enum Stopped {
    /// The program was not executed, because of this error.
    NotStarted(String),
    /// The program was not executed, because another job uses a device that it needs. Holds the message.
    DeviceBusy(String),
    /// The program's node or the agent was lost, for the given reason. The program may be started again.
    Lost(Lost),
}

/// Runs the job like [`run`], but returns to the caller if the program cannot be started. Also returns if the
/// program should be restarted because its node or the agent has failed.
pub fn attempt(job: &Job) -> Stopped {
    process::tune_allocator();
    match start_job(job) {
        Err(RunError::Instead(AlternativeStart::Again(why))) => Stopped::Lost(why),
        Err(RunError::DeviceBusy(why)) => Stopped::DeviceBusy(why),
        Err(error) => Stopped::NotStarted(strip_os_error_codes(&error.to_string())),
    }
}

/// Starts the job and becomes its deputy. Returns only on error.
fn start_job(job: &Job) -> Result<std::convert::Infallible, RunError> {
    if job.containment.is_some() {
        crate::relayed_terminal::separate_input();
    }
    let mut snapshot = Snapshot::take()?;
    let describe = |it| {
        Containment {
            // Reading one's own cannot fail.
            nice: rustix::process::getpriority_process(None).unwrap_or_default() as i8,
            ..crate::relayed_terminal::describe(
                it,
                snapshot.inventory.descriptors(),
                snapshot.terminal.as_ref(),
            )
        }
    };
    snapshot.containment = job.containment.clone().map(describe).map(Box::new);
    snapshot.redirect_notifications();

    let command: Vec<Vec<u8>> = job.command.iter().map(|word| word.clone().into_vec()).collect();
    let name = command.first().cloned().unwrap_or_default();
    let is_on_node = program::may_be_on_node(&name, snapshot.variable(b"PATH"), &job.view.resources);
    let program = match &job.program {
        Some(path) => path.clone().into_vec(),
        // The agent searches through the layers, and the node through its directories.
        None if job.view.has_own_files() || is_on_node => name.clone(),
        None => match program::find(&name, snapshot.variable(b"PATH")) {
            // The program may come with a device's driver. The node then replaces a path that does not exist.
            Err(error) if error.status() == 127 && !job.view.devices.is_empty() => match name.contains(&b'/')
            {
                true => name.clone(),
                false => b"/nonexistent/program".to_vec(),
            },
            found => found?,
        },
    };

    if let Some(policy) = &job.rerun {
        let is_build_step = afield_programs::runs_build_step(&program, &command);
        rerun::prepare(policy, is_build_step, snapshot.inventory.descriptors());
    }

    let attempt = Attempt {
        job,
        name: String::from_utf8_lossy(&name).into_owned(),
    };
    let mut result = attempt.make(&mut snapshot, program.clone(), command.clone());
    if let (Err(RunError::NeedsPrompt(_)), Place::Ssh(url, _)) = (&result, &job.place)
        && job.agent_arguments.is_some()
        && std::fs::File::open("/dev/tty").is_ok()
        && connect_on_terminal(url, &job.runtime.ssh_connection(url))
    {
        result = attempt.make(&mut snapshot, program.clone(), command.clone());
    }

    match result {
        // Unknown executable format: run the file as a shell script, as `execvp` does.
        Err(RunError::Execute {
            errno: Errno::ENOEXEC,
            ..
        }) if !program::is_elf(&program) => {
            let mut arguments = vec![b"/bin/sh".to_vec(), program];
            if job.view.has_own_files() || is_on_node {
                // The script's path is not known here, so the shell repeats the search.
                arguments.splice(1..1, [b"-c".to_vec(), br#"exec "$0" "$@""#.to_vec()]);
            }
            arguments.extend_from_slice(&command[1..]);
            attempt.make(&mut snapshot, b"/bin/sh".to_vec(), arguments)
        }
        result => result,
    }
}

/// The process state that the job inherits.
struct Snapshot {
    directory: Vec<u8>,
    /// A descriptor of the working directory, if it cannot be reached by its path.
    directory_fd: Option<OwnedFd>,
    umask: u32,
    limits: Vec<(u64, u64)>,
    ignored: u64,
    blocked: u64,
    ids: [u32; 6],
    ipc_owner: bool,
    childless: bool,
    environment: Vec<CString>,
    inventory: Inventory,
    terminal: Option<Terminal>,
    containment: Option<Box<Containment>>,
}

impl Snapshot {
    fn take() -> Result<Self, RunError> {
        let inventory = Inventory::take().map_err(RunError::Descriptors)?;
        let (directory, way) = working_directory().map_err(|errno| RunError::Directory(errno.into()))?;
        Ok(Self {
            directory,
            directory_fd: way,
            umask: process::umask(),
            limits: (0..LIMITS).map(process::limit).collect(),
            ignored: signals::ignored(),
            blocked: signals::blocked(),
            ids: process::ids(),
            ipc_owner: capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_OWNER)),
            childless: process::is_childless(),
            environment: process::environment(),
            inventory,
            terminal: Terminal::of_this_process(),
            containment: None,
        })
    }

    fn variable(&self, name: &[u8]) -> Option<&[u8]> {
        self.environment.iter().find_map(|entry| {
            let value = entry.to_bytes().strip_prefix(name)?;
            value.strip_prefix(b"=")
        })
    }

    /// Gives a contained job the `NOTIFY_SOCKET` that its node provides.
    fn redirect_notifications(&mut self) {
        let address = self.variable(b"NOTIFY_SOCKET").map(<[u8]>::to_vec);
        let (Some(containment), Some([b'/' | b'@', ..])) = (&mut self.containment, address.as_deref()) else {
            return;
        };
        containment.notify_socket = address;

        // The first process has another pid. Without this variable, the watchdog applies to any.
        let watchdog = format!("WATCHDOG_PID={}", Pid::current());
        self.environment.retain(|entry| {
            entry.to_bytes() != watchdog.as_bytes() && !entry.to_bytes().starts_with(b"NOTIFY_SOCKET=")
        });
        self.environment
            .extend(CString::new(format!("NOTIFY_SOCKET={NOTIFY_SOCKET}")));
    }

    fn spawn(&self, program: Vec<u8>, arguments: Vec<Vec<u8>>) -> Spawn {
        Spawn {
            pid: Pid::current(),
            program,
            arguments,
            environment: self
                .environment
                .iter()
                .map(|entry| entry.to_bytes().to_vec())
                .collect(),
            directory: self.directory.clone(),
            umask: self.umask,
            limits: self.limits.clone(),
            ignored: self.ignored,
            blocked: self.blocked,
            ids: self.ids,
            ipc_owner: self.ipc_owner,
            childless: self.childless,
            clocks_ns: [0; 2],
            clock_use: Default::default(),
            cpus: Vec::new(),
            is_spread: false,
            containment: self.containment.clone(),
            deferral: Default::default(),
            python_module: None,
            devices: None,
            descriptors: self.inventory.descriptors().to_vec(),
        }
    }
}

/// Returns the working directory's path. Also returns a descriptor if the path does not resolve to the
/// directory, because it was removed or an ancestor is not searchable.
fn working_directory() -> rustix::io::Result<(Vec<u8>, Option<OwnedFd>)> {
    // This link needs no search permission on the directory's ancestors.
    let here = "/proc/self/cwd";
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::open(here, flags, Mode::empty())?;
    let status = rustix::fs::fstat(&directory)?;
    let mut path = rustix::fs::readlink(here, Vec::new())?.into_bytes();
    match rustix::fs::stat(path.as_slice()) {
        Ok(found) if (found.st_dev, found.st_ino) == (status.st_dev, status.st_ino) => {
            return Ok((path, None));
        }
        _ => {}
    }

    if let Some(former) = path.strip_suffix(b" (deleted)")
        && status.st_nlink == 0
    {
        path = former.to_vec();
    }
    Ok((path, Some(directory)))
}

/// Maximum number of attempts to start a job if the connection to the node keeps ending before the program is
/// executed.
const ATTEMPTS_MAX: u32 = 3;

/// Number of `RLIMIT_*` resources.
pub const LIMITS: u32 = 16;

/// An attempt to start the job's program.
struct Attempt<'a> {
    job: &'a Job,
    /// The command name as typed by the user.
    name: String,
}

impl Attempt<'_> {
    /// Starts the job's program on the node. Returns only on error.
    ///
    /// Retries if the connection to the node or to the agent closes before the node has reported the
    /// `execve`. This is safe because the program cannot have done anything yet. If the job has a restart
    /// policy, returns an error instead, so that the caller can choose another machine.
    ///
    /// If another guest's thread already has the job's pid, retries in a different sandbox on the same node.
    fn make(
        &self,
        snapshot: &mut Snapshot,
        program: Vec<u8>,
        arguments: Vec<Vec<u8>>,
    ) -> Result<std::convert::Infallible, RunError> {
        let (mut attempts, mut sandbox_id) = (1, 0);
        loop {
            match self.make_once(snapshot, sandbox_id, program.clone(), arguments.clone()) {
                // Connecting to the lost node again could take long, and the job may run elsewhere.
                Err(RunError::SessionEnded(why)) if self.job.rerun.is_some() => {
                    return Err(RunError::Instead(AlternativeStart::Again(why)));
                }
                Err(RunError::SessionEnded(_)) if attempts < ATTEMPTS_MAX => attempts += 1,
                Err(RunError::Node { error, .. })
                    if error.pid_is_taken() && sandbox_id + 1 < SANDBOXES_MAX =>
                {
                    sandbox_id += 1;
                }
                result => return result,
            }
        }
    }

    fn make_once(
        &self,
        snapshot: &mut Snapshot,
        sandbox_id: u32,
        program: Vec<u8>,
        arguments: Vec<Vec<u8>>,
    ) -> Result<std::convert::Infallible, RunError> {
        let (socket, runtime) = match self.job.agent_arguments.as_deref() {
            Some(arguments) => start::connect_for_job(&self.job.runtime, Some(arguments))?,
            // The program belongs to a job that the agent has admitted already.
            None => start::connect(&self.job.runtime, None)?,
        };
        let channel = move_to_high_fd(socket);
        let mut incoming = Incoming::default();
        self.greet(&channel, &mut incoming).map_err(before_acceptance)?;
        let title = Title::new(&program, &arguments);
        let request = Request::Run(Box::new(RunRequest {
            place: self.job.place.clone(),
            place_name: self.job.place_name.clone(),
            is_named: self.job.is_named,
            instances: self.job.instances,
            sandbox: sandbox_id,
            view: crate::confinement::effective_view(&self.job.view),
            supervisor: self.job.supervisor,
            verbose: self.job.verbose,
            stay: self.job.stay,
            allows_lost_workers: self.job.allows_lost_workers,
            holdings: self.job.holdings.clone(),
            download: self.job.download.clone(),
            copies: self.job.copies.clone(),
            project_volumes: self.job.project_volumes.clone(),
            needs_clock: self.job.needs_clock,
            volumes: self.job.volumes.clone(),
            wants_advice: self.job.wants_advice,
            remedies: self.job.remedies.clone(),
            directory: snapshot.directory_fd.is_some(),
            states: snapshot.inventory.initial_states(),
            spawn: snapshot.spawn(program, arguments),
        }));

        if let Some(journal) = rerun::journal_fd() {
            channel::send_control(channel.as_fd(), 0, &Request::Journal, Some(journal))
                .map_err(|error| before_acceptance(error.into()))?;
        }

        let way = snapshot.directory_fd.as_ref().map(AsFd::as_fd);
        channel::send_control(channel.as_fd(), 0, &request, way)
            .map_err(|error| before_acceptance(error.into()))?;

        // The programs of a spread job share a terminal, on which their supervisor reports.
        let node = &self.job.place_name;
        let connecting = || format!("node {node}: connecting");
        let mut step = Step::begin(self.job.supervisor.is_none().then(connecting));
        let mut is_queued = false;
        let answer = loop {
            let message = next(&channel, &mut incoming, &step).map_err(|error| match is_queued {
                // Another agent would put the job back into the batch queue that this one has just left.
                true => RunError::Refused(format!(
                    "node {}: the agent ended while the job was waiting",
                    self.job.place_name
                )),
                false => before_acceptance(error),
            });
            match message? {
                ToDeputy::Confine(view) => crate::confinement::remember(*view),
                ToDeputy::Copying { sent, total } => {
                    step.text = Some(match (sent * 100).checked_div(total) {
                        Some(percent @ ..100) => {
                            let megabytes = total as f64 / 1e6;
                            format!("copying itself to {node}: {percent} % of {megabytes:.1} MB")
                        }
                        _ => connecting(),
                    });
                }
                ToDeputy::Notice(text) => {
                    is_queued = true;
                    afield_proto::print_notice(text);
                }
                answer => break answer,
            }
        };

        drop(step);
        let handle_first = match answer {
            ToDeputy::Accepted { handle_first } => handle_first,
            ToDeputy::ExecDirectly => return Err(self.execute_here(snapshot, request)),
            ToDeputy::Refused(why) => return Err(RunError::Refused(why)),
            ToDeputy::DeviceBusy(why) => return Err(RunError::DeviceBusy(why)),
            ToDeputy::ClockAhead(why) => return Err(RunError::Instead(AlternativeStart::ClockAhead(why))),
            ToDeputy::Outlasted(volumes) => {
                return Err(RunError::Instead(AlternativeStart::Outlasted(volumes)));
            }
            ToDeputy::NeedsPrompt(why) => return Err(RunError::NeedsPrompt(why)),
            _ => return Err(RunError::Answer),
        };

        // After the exec, signals belong to the guest. Until then they act as they would before any `execve`.
        let mask = signals::set_blocked(signals::ALL);
        let outcome = loop {
            break match next_unless_killed(&channel, &mut incoming, mask) {
                Ok(ToDeputy::Notice(text) | ToDeputy::Outage(text)) => {
                    afield_proto::print_notice(text);
                    continue;
                }
                Ok(ToDeputy::TerminalNotice(text)) => {
                    crate::terminal::print(&text);
                    continue;
                }
                Ok(ToDeputy::Spawned(result)) => result.map_err(|error| self.spawn_error(error)),
                Ok(ToDeputy::Refused(why)) => Err(RunError::Refused(why)),
                Ok(ToDeputy::SessionEnded(why)) => Err(RunError::SessionEnded(why)),
                Ok(_) => Err(RunError::Answer),
                Err(error) => Err(error),
            };
        };
        if let Err(error) = outcome {
            signals::set_blocked(mask);
            return Err(error);
        }
        PausePoint::DeputyStart.reach();
        self.become_deputy(snapshot, channel, runtime, incoming, handle_first, title)
    }

    /// Executes the job's program with a plain `execve`, and returns only on failure. Used when `afield run`
    /// is itself already a guest on the target node.
    fn execute_here(&self, snapshot: &Snapshot, request: Request) -> RunError {
        let Request::Run(request) = request else {
            return RunError::Answer;
        };
        let string = |bytes| CString::new(bytes).unwrap_or_default();
        let arguments: Vec<CString> = request.spawn.arguments.into_iter().map(string).collect();
        // The search may have been left to the agent or the node.
        let program = program::find(&request.spawn.program, snapshot.variable(b"PATH"));
        RunError::Execute {
            program: self.name.clone(),
            errno: Errno::from_raw(process::execute(
                &string(program.unwrap_or(request.spawn.program)),
                &arguments,
                &snapshot.environment,
            )),
        }
    }

    /// Turns the calling process into the guest's deputy. Returns only if setup fails or the job must be
    /// restarted.
    fn become_deputy(
        &self,
        snapshot: &mut Snapshot,
        channel: OwnedFd,
        runtime: RuntimeDir,
        incoming: Incoming,
        handle_first: u64,
        title: Title,
    ) -> Result<std::convert::Infallible, RunError> {
        snapshot.directory_fd = None;
        crate::relayed_terminal::set(crate::relayed_terminal::Modes::Raw);
        snapshot.environment = Vec::new();
        let initial = InitialState {
            spawn: snapshot.spawn(Vec::new(), Vec::new()),
            handle_first,
        };
        let loss = RootDeputySetup {
            may_buffer: true,
            is_contained: self.job.containment.is_some(),
            has_copies: self.job.project_volumes.is_some(),
            channel,
            incoming,
            inventory: std::mem::take(&mut snapshot.inventory),
            handle_first,
            name: self.name.clone(),
            title,
            ignored: snapshot.ignored,
            terminal: snapshot.terminal.take(),
            dump_directory: runtime.path().to_owned(),
        }
        .serve()
        .map_err(RunError::Signals)?;
        let store = self.job.rerun.as_ref().and_then(|policy| policy.store.as_deref());
        Err(RunError::Instead(AlternativeStart::Again(
            loss.rewind(&initial, store),
        )))
    }

    fn greet(&self, channel: &OwnedFd, incoming: &mut Incoming) -> Result<(), RunError> {
        channel::send_control(channel.as_fd(), 0, &Greeting::ours(), None)?;
        let frame = incoming.wait_frame(channel.as_fd())?;
        let greeting: Greeting = wire::decode(&frame.payload)?;
        if greeting.is_compatible() {
            Ok(())
        } else {
            Err(RunError::Version(greeting.version))
        }
    }

    fn spawn_error(&self, error: SpawnError) -> RunError {
        if error.step == wire::SpawnStep::Execute {
            RunError::Execute {
                program: self.name.clone(),
                errno: error.errno,
            }
        } else if error.errno == Errno::EBUSY && error.step == wire::SpawnStep::from(SpawnError::FILTER) {
            RunError::Refused(format!(
                "node {}: {LISTENER_TAKEN}; {LISTENER_REMEDY}",
                self.job.place_name
            ))
        } else {
            RunError::Node {
                node: self.job.place_name.clone(),
                error,
            }
        }
    }
}

/// The state needed to become the deputy of a job's first process.
struct RootDeputySetup {
    /// Whether inherited descriptors may use read-ahead and write-behind. Processes that take turns on a pipe under
    /// a semaphore need each read and write to take effect while they hold it.
    may_buffer: bool,
    is_contained: bool,
    /// Whether files are copied home after its exit, which may have to be reported.
    has_copies: bool,
    channel: OwnedFd,
    incoming: Incoming,
    inventory: Inventory,
    handle_first: u64,
    name: String,
    title: Title,
    ignored: u64,
    terminal: Option<Terminal>,
    dump_directory: PathBuf,
}

impl RootDeputySetup {
    /// Serves as the deputy until the guest terminates, then exits. Returns only if the deputy cannot be set
    /// up, or if the guest is lost.
    fn serve(mut self) -> io::Result<Loss> {
        interrupt::install();
        // The guest's own limit on descriptors is enforced on the node.
        process::raise_limit(libc::RLIMIT_NOFILE);
        // The guest may already be running, so keep any descriptors received with queued messages.
        let own = std::iter::once(self.channel.as_fd()).chain(self.incoming.descriptors());
        let own = own.chain(rerun::journal().map(AsFd::as_fd));
        let (handles, stderr) = self.inventory.hand_over(self.handle_first, own);
        let deputy = Deputy::new(DeputyConfig {
            channel: self.channel,
            handles,
            ignored: self.ignored,
            root: Some(RootJob {
                name: self.name,
                stderr,
            }),
            terminal: self.terminal.map(Arc::new),
            dump_directory: Arc::new(self.dump_directory),
        })?;

        if self.is_contained || self.has_copies {
            deputy
                .user
                .set_stderr_linger(crate::user::CONTAINED_STDERR_LINGER);
        }
        if self.is_contained
            && let Err(error) = crate::caller_group::watch()
        {
            deputy.user.print_to_user(&format!(
                "signals for the caller's process group reach only the job's first process: cannot fork: {error}; check `ulimit -u`"
            ));
        }

        deputy.retained.enable(self.handle_first);
        if self.may_buffer {
            deputy.report_inherited();
        }

        let mut lead = MainLoop::new(self.incoming);
        lead.agent = Some(process::peer_of(deputy.channel.as_fd())?.0);
        lead.set_title(&deputy, &self.title.name, &self.title.arguments);
        let loss = lead.serve(deputy);
        loss.resume_from_checkpoint();
        Ok(loss)
    }
}

/// Turns a closed connection to the agent into an error that allows resubmitting the job. Other errors are
/// unchanged. Use only before the agent has accepted the job; after that, the job may already be running on a
/// node.
fn before_acceptance(error: RunError) -> RunError {
    match error {
        RunError::Channel(ChannelError::Closed) => {
            RunError::SessionEnded(LossCause::Node.with("the agent exited while the job was being submitted"))
        }
        error => error,
    }
}

/// Waits for the next control message from the agent.
fn next(channel: &OwnedFd, incoming: &mut Incoming, step: &Step) -> Result<ToDeputy, RunError> {
    let frame = step.wait_frame(incoming, channel.as_fd(), None)?;
    if frame.kind != Kind::Control {
        return Err(RunError::Answer);
    }
    Ok(wire::decode(&frame.payload)?)
}

/// Waits for the next control message from the agent. As with `ppoll`, the signal mask is `mask` during the
/// wait, so that a signal can kill the waiting deputy.
fn next_unless_killed(
    channel: &OwnedFd,
    incoming: &mut Incoming,
    mask: signals::Set,
) -> Result<ToDeputy, RunError> {
    loop {
        if let Some(frame) = incoming.next_frame()? {
            // A guest whose exec failed closes its descriptors before the failure is reported.
            if frame.kind == Kind::Handle {
                continue;
            }
            if frame.kind != Kind::Control {
                return Err(RunError::Answer);
            }
            return Ok(wire::decode(&frame.payload)?);
        }
        signals::wait_readable(channel.as_fd(), mask);
        if incoming.receive(channel.as_fd(), false)? == Received::End {
            return Err(ChannelError::Closed.into());
        }
    }
}

/// The command name and arguments for `ps` to show.
struct Title {
    name: Vec<u8>,
    arguments: Vec<u8>,
}

impl Title {
    fn new(program: &[u8], arguments: &[Vec<u8>]) -> Self {
        let path = std::path::Path::new(std::ffi::OsStr::from_bytes(program));
        let name = path
            .file_name()
            .map_or_else(|| program.to_vec(), |name| name.as_bytes().to_vec());
        let mut joined = Vec::new();
        for argument in arguments {
            joined.extend_from_slice(argument);
            joined.push(0);
        }
        Self {
            name,
            arguments: joined,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_plain() {
        for (text, plain) in [
            (
                "x: No such file or directory (os error 2)",
                "x: No such file or directory",
            ),
            ("a (os error 2); b (os error 13) c", "a; b c"),
            ("a (os error 2", "a"),
            ("", ""),
        ] {
            assert_eq!(strip_os_error_codes(text), plain);
        }
    }
}
