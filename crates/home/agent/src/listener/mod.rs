//! Serves the local clients of the agent. Each connection has a thread until its request is answered or
//! handed off.

mod projects;
mod queries;
mod retirement;
mod spread;
pub(crate) mod stopping;
mod volumes;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use afield_confine::jail::Jail;
use afield_dial::login::waiters::Client;
use afield_dial::nodes::NodeError;
use afield_home_sys::thread::spawn;
use afield_hub::CoordinationUsage;
use afield_jobs::{Freezer, JobQueue};
use afield_link::contain::ProjectRoot;
use afield_link::shortcuts::Shortcut;
use afield_link::wire;
use afield_linux::Pid;
use afield_pause_points::PausePoint;
use afield_proto::channel::{self, ChannelError, Incoming};
use afield_proto::messages::{Answer, Greeting, Request, RunRequest, ToDeputy};
use afield_proto::place::Place;
use afield_proto::reports::Moved;
use afield_rerun::EffectJournal;
use afield_sched::Loss;
use afield_sync::Mutex;
use afield_view::View;

use crate::connect::{Connections, MainRequest};
use crate::freezing;
use crate::migration::{Destination, Migrator, MoveError, Purpose, RetryPolicy, ReturnReason};
use crate::placement::choice::Choices;
use crate::process::advice::Adviser;
use crate::process::deputies::has_gone;
use crate::process::job::Job;
use crate::process::supervisor::{Supervisor, SupervisorOptions};
use crate::session::{Session, start};
use crate::stats::now_ms;
use crate::threads::small_thread;

/// Maximum time that the agent waits for the next message from a local client.
const CLIENT_TIME_MAX: Duration = Duration::from_secs(10);

/// Maximum number of clients served concurrently. Others wait to be accepted.
const CLIENTS_MAX: usize = 256;

/// Maximum time that the agent, when asked to stop, waits for exiting guests to finish.
const LEAVING_TIME_MAX: Duration = Duration::from_secs(5);

/// How long a request waits for the removal of deputies that have exited.
const REMOVAL_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum time that `afield agent stop` waits for the agent's clients to release their resources. A
/// program's locks, service registrations and queued messages are released shortly after it exits.
const HOLDINGS_TIME_MAX: Duration = Duration::from_millis(500);

/// Maximum time to wait for nodes to answer a status query.
const NODES_TIME_MAX: Duration = Duration::from_hours(1);

/// Serves the clients of the agent's socket.
pub(crate) struct Listener {
    pub connections: Arc<Connections>,
    pub migrator: Arc<Migrator>,
    freezer: Arc<Freezer>,
    pub queue: Arc<JobQueue>,
    /// The use of locks, mailboxes and names, which keeps the agent from counting as idle.
    pub coordination_usage: Arc<CoordinationUsage>,
    /// The clients that asked the agent to stop. Each sees EOF when the agent exits.
    pub stop_clients: Mutex<Vec<UnixStream>>,
    /// Number of clients being served.
    clients: AtomicUsize,
    choices: Choices,
    projects: projects::Projects,
    started_ms: u64,
}

impl Listener {
    pub(crate) fn new(migrator: &Arc<Migrator>, freezer: Arc<Freezer>, queue: Arc<JobQueue>) -> Self {
        Self {
            connections: Arc::clone(&migrator.connections),
            migrator: Arc::clone(migrator),
            freezer,
            queue,
            coordination_usage: Arc::default(),
            stop_clients: Mutex::default(),
            clients: AtomicUsize::new(0),
            choices: Choices::default(),
            projects: Default::default(),
            started_ms: now_ms(),
        }
    }

    fn sessions(&self) -> Vec<Arc<Session>> {
        self.connections.sessions.all()
    }

    /// Starts a thread that accepts clients until the process exits.
    pub(crate) fn listen(self: &Arc<Self>, socket: UnixListener) -> io::Result<()> {
        let listener = Arc::clone(self);
        spawn("clients", move || {
            for client in socket.incoming() {
                match client {
                    Ok(client) => listener.start_client(client, None),
                    // Descriptors may become available again.
                    Err(_) => std::thread::sleep(Duration::from_millis(10)),
                }
            }
        })
    }

    /// Spawns a thread to serve a local client of the agent. If the client runs in a job's sandbox, `jailer`
    /// identifies the supervisor of that job.
    pub(crate) fn start_client(self: &Arc<Self>, socket: UnixStream, jailer: Option<Arc<Supervisor>>) {
        // The supervisor of a spread job stays connected until the job ends, and must not lock others out.
        while self.clients.load(Ordering::Relaxed) >= CLIENTS_MAX + self.migrator.supervisors.all().len() {
            std::thread::sleep(Duration::from_millis(1));
        }

        self.clients.fetch_add(1, Ordering::Relaxed);
        let listener = Arc::clone(self);
        let work = move || {
            if let Err(error) = listener.serve_client(socket, jailer) {
                tracing::debug!(%error, "a client was not served");
            }
            listener.clients.fetch_sub(1, Ordering::Relaxed);
        };
        let started = small_thread("client").spawn(work);
        if started.is_err() {
            self.clients.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn serve_client(
        self: &Arc<Self>,
        socket: UnixStream,
        jailer: Option<Arc<Supervisor>>,
    ) -> Result<(), ChannelError> {
        let (pid, uid) = afield_home_sys::process::peer_of(socket.as_fd())?;
        if uid != rustix::process::geteuid().as_raw() {
            return Ok(());
        }

        socket.set_read_timeout(Some(CLIENT_TIME_MAX))?;
        let mut incoming = Incoming::default();
        if !greet(&socket, &mut incoming)? {
            // `Stop` must work across versions.
            let frame = incoming.wait_frame(socket.as_fd())?;
            if jailer.is_none()
                && let Ok(Request::Stop { force }) = wire::decode(&frame.payload)
            {
                self.answer_stop(socket, force)?;
            }
            return Ok(());
        }

        let (mut request, journal) = read_request(&socket, &mut incoming)?;
        if let Some(job) = jailer.as_ref().and_then(|jailer| jailer.jailed.as_ref())
            && !job.admit(pid, &mut request)
        {
            let why = "a job with a restricted node can only start programs on its own nodes".to_owned();
            return channel::send_control(socket.as_fd(), 0, &ToDeputy::Refused(why), None);
        }

        self.serve_request(pid, request, journal, socket, incoming, jailer)
    }

    /// Answers the request of process `pid`, or hands its connection to whatever serves it from now on.
    fn serve_request(
        self: &Arc<Self>,
        pid: Pid,
        request: Request,
        journal: Option<EffectJournal>,
        socket: UnixStream,
        mut incoming: Incoming,
        jailer: Option<Arc<Supervisor>>,
    ) -> Result<(), ChannelError> {
        // A shell can run its next command before the agent has noticed the previous job's exit. Requests from within a job need not wait.
        let is_from_job = match &request {
            Request::Run(request) => request.supervisor.is_some(),
            request => matches!(request, Request::ExitGate { .. }),
        };
        if !is_from_job {
            self.connections.await_removals(REMOVAL_TIME_MAX, |_, _, deputy| {
                deputy.phase().is_ending() && deputy.is_dead()
            });
        }

        match request {
            // A job has only one.
            Request::Journal => Ok(()),
            Request::Run(request) => {
                let directory = match request.directory {
                    true => Some(incoming.take_descriptor()?),
                    false => None,
                };
                socket.set_read_timeout(None)?;
                self.start_job(
                    pid,
                    (*request, directory),
                    journal,
                    socket.into(),
                    incoming,
                    jailer,
                )
            }
            Request::ExitGate { tid, child } => Ok(crate::process::exit_gate::hold_parent(
                pid,
                tid,
                child,
                socket.into(),
            )?),
            Request::Ps => reply(&socket, self.processes(Session::processes)),
            Request::PsWithMembers => reply(&socket, self.processes(Session::processes_with_members)),
            Request::Explain { pid } => reply(&socket, self.explain(pid)),
            Request::ShortcutHits => reply(&socket, self.shortcut_hits()),
            Request::Manage(request) => {
                reply(&socket, Answer::InUse(as_text(self.connections.manage(request))))
            }
            Request::Checkpoint(request) => {
                crate::migration::checkpoint::serve(&self.migrator, pid, *request, &socket, incoming)
            }
            Request::HomeJobs => reply(&socket, self.home_jobs()),
            Request::Links => reply(&socket, self.links()),
            Request::Status => reply(&socket, self.status()),
            Request::Measure {
                place,
                place_name,
                calls,
            } => reply(&socket, self.measure(&place, &place_name, calls)),
            Request::Spread {
                nodes,
                environment,
                jail,
                verbose,
                python_module,
            } => {
                let jail = jail.map(|(view, directory)| Jail {
                    view: *view,
                    directory: directory.into(),
                });
                self.spread(
                    pid,
                    (socket, incoming),
                    &nodes,
                    &environment,
                    jail,
                    SupervisorOptions {
                        verbose,
                        python_module,
                    },
                );
                Ok(())
            }
            Request::Nodes {
                nodes,
                environment,
                time_max,
                allocates,
            } => {
                let show = |text| reply(&socket, Answer::LoginSays(text)).is_ok();
                let states = self.connections.query_nodes(
                    nodes,
                    environment,
                    time_max.min(NODES_TIME_MAX),
                    allocates,
                    &show,
                );
                reply(&socket, Answer::Nodes(states))
            }
            Request::Choose { nodes, is_for_job } => {
                let chosen = self
                    .choices
                    .choose(pid, &nodes, is_for_job, &self.connections.sessions);
                reply(&socket, Answer::Chosen(chosen))
            }
            Request::Devices(node, names) => {
                let inventory = self.connections.inventory(&node, names);
                reply(&socket, Answer::Devices(as_text(inventory)))
            }
            Request::Volumes(node, request) => {
                let volumes = self.connections.volumes(&node, request);
                reply(&socket, Answer::Volumes(as_text(volumes)))
            }
            Request::Copy(node, request) => {
                let copied = self.connections.copy(&node, request);
                reply(&socket, Answer::Copy(as_text(copied)))
            }
            Request::Storage(node, request) => {
                let stored = self.connections.storage(&node, request);
                reply(&socket, Answer::Stored(as_text(stored)))
            }
            Request::Cache(node) => reply(&socket, Answer::Cache(as_text(self.connections.cache(&node)))),
            Request::Recover(node, request) => reply(
                &socket,
                Answer::Leftovers(as_text(self.connections.recover(&node, request))),
            ),
            Request::Queue(queue_request) => {
                self.queue.submit(pid, *queue_request, socket);
                Ok(())
            }
            Request::Freeze(pid, how) => {
                let frozen = freezing::freeze(&self.migrator, &self.freezer, pid, how);
                reply(&socket, Answer::Frozen(as_text(frozen)))
            }
            Request::ChangeQueue { pid, change } => {
                reply(&socket, Answer::Queue(self.queue.change(pid, change)))
            }
            Request::CancelQueued(project) => {
                let cancelled = self.queue.cancel(&ProjectRoot::at(project));
                reply(&socket, Answer::Cancelled(cancelled))
            }
            Request::Move {
                pid: named,
                loss,
                force,
                place,
                place_name,
                environment,
            } => {
                let target = place.as_ref().map(|place| (place, &*place_name, &*environment));
                let moved = self.move_process(pid, &socket, named, target, loss, force);
                reply(&socket, Answer::Moved(as_text(moved)))
            }
            Request::Stop { force } => self.answer_stop(socket, force),
            Request::Retire => self.answer_retire(pid, socket),
            Request::EndJobs(jobs, project) => self.answer_end_jobs(socket, &jobs, project),
        }
    }

    /// Moves process `named` for `client`, which sees the progress on `socket`. `target` is a node's place and name, and the
    /// environment for reaching it, or `None` for home.
    fn move_process(
        self: &Arc<Self>,
        client: Pid,
        socket: &UnixStream,
        named: Pid,
        target: Option<(&Place, &str, &[Vec<u8>])>,
        loss: Option<Loss>,
        force: bool,
    ) -> Result<Moved, MoveError> {
        let mut watcher = |progress| {
            if has_gone(socket) {
                return Err(MoveError::Cancelled);
            }
            Ok(reply(socket, Answer::Moving(progress))?)
        };
        let (purpose, retries) = match self.migrator.supervisors.get(client) {
            Some(_) => (Purpose::Balancing, RetryPolicy::for_balancing()),
            None => (Purpose::Required, RetryPolicy::for_one()),
        };
        self.migrator.supervisors.adopt_orphan(named, client);

        let pid = self.migrator.resolve_pid(named);
        match target {
            Some((place, name, environment)) => self
                .await_allocation(pid, place, name, environment, socket)
                .and_then(|()| {
                    self.migrator.migrate(
                        pid,
                        Destination::Node(place, name, environment, purpose),
                        force,
                        retries,
                        &mut watcher,
                    )
                }),
            None => {
                let why = loss.map_or(ReturnReason::Asked, ReturnReason::Waits);
                self.migrator
                    .migrate(pid, Destination::Home(why, None), force, retries, &mut watcher)
            }
        }
    }

    /// Waits for the target node to come up before process `pid` migrates there. This applies only to nodes
    /// launched by a command such as `srun`. Gives up if the requesting client closes `socket`.
    fn await_allocation(
        self: &Arc<Self>,
        pid: Pid,
        place: &Place,
        name: &str,
        environment: &[Vec<u8>],
        socket: &UnixStream,
    ) -> Result<(), MoveError> {
        // Do not wait if the pid is invalid, so that the migration reports it immediately.
        if matches!(place, Place::Shell(_)) && afield_home_sys::proc::stat_field(pid, 3).is_some() {
            let view = self.migrator.view_after_move(pid, place, environment);
            if view.is_pinned() || self.migrator.check_unscheduled(pid, &view).is_err() {
                return Ok(());
            }
            self.connections.session_with(
                &view,
                place,
                0,
                name,
                environment,
                Client::of_move(socket.as_fd()),
            )?;
        }
        Ok(())
    }

    fn answer_stop(&self, socket: UnixStream, force: bool) -> Result<(), ChannelError> {
        let busy = self.await_leaving();
        if busy > 0 && !force {
            return reply(&socket, Answer::Busy(busy));
        }
        let held = self.await_holdings();
        if held > 0 && !force {
            return reply(&socket, Answer::HoldsState(held as u32));
        }
        reply(&socket, Answer::Ending)?;
        // Keep the connection open, so that the client sees EOF when the agent exits.
        self.stop_clients.lock().push(socket);
        self.connections.tell_main_thread(MainRequest::Stop);
        Ok(())
    }

    /// Counts the locks, service registrations and queued messages held by the agent. First waits briefly for
    /// the count to reach zero, since their owners may have just exited.
    fn await_holdings(&self) -> usize {
        let deadline = Instant::now() + HOLDINGS_TIME_MAX;
        loop {
            let held = self.coordination_usage.count.load(Ordering::Acquire);
            if held == 0 || Instant::now() >= deadline {
                return held;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Counts the remaining guests, to decide whether the agent may stop. If all guests are already exiting,
    /// first waits a limited time for them to finish.
    fn await_leaving(&self) -> u32 {
        let deadline = Instant::now() + LEAVING_TIME_MAX;
        loop {
            let deputies = self.connections.sessions.deputies();
            let all = self.connections.sessions.guest_count() as u32;
            let staying = deputies.iter().filter(|deputy| !deputy.is_leaving()).count() as u32;
            if staying > 0 || all == 0 {
                return staying;
            }
            if Instant::now() >= deadline {
                return all;
            }
            PausePoint::AgentStop.reach();
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn start_job(
        self: &Arc<Self>,
        pid: Pid,
        (mut request, directory): (RunRequest, Option<OwnedFd>),
        journal: Option<EffectJournal>,
        channel: OwnedFd,
        incoming: Incoming,
        jailer: Option<Arc<Supervisor>>,
    ) -> Result<(), ChannelError> {
        let tell = |message| channel::send_control(channel.as_fd(), 0, &message, None);
        let refuse = |why| tell(ToDeputy::Refused(why));

        // A nested `afield run`: the caller is already a guest.
        // A confined guest cannot connect, so a caller with its pid must not execute the program.
        let of_guest = |session: &Arc<Session>| session.runs(pid) && !session.export.view().confines();
        if let Some(session) = self.sessions().into_iter().find(of_guest) {
            let layers = |view: &View| View {
                exclusive: None,
                resources: Default::default(),
                ..view.clone()
            };
            let (outer, inner) = (session.export.view(), layers(&request.view));
            if !session.export.resources().includes(&request.view.resources) {
                return refuse(format!(
                    "this program already runs on a node and cannot add {}: give that to the outer `afield run`",
                    request.view.resources
                ));
            }
            if !inner.is_plain() && inner != layers(outer) {
                return refuse("this program already runs on a node and cannot add layers or devices: give these options to the outer `afield run`".to_owned());
            }
            if request.is_named && request.place_name != session.link.name() {
                return refuse(format!(
                    "this program already runs on {} and cannot start jobs on {} from there: run it from home, or without `--on`",
                    session.link.name(),
                    request.place_name
                ));
            }
            return tell(ToDeputy::ExecDirectly);
        }

        let jailed = jailer.as_ref().and_then(|jailer| jailer.jailed.as_ref());
        if jailed.is_none() {
            let supervisor = request
                .supervisor
                .and_then(|pid| self.migrator.supervisors.get(pid));
            self.connections
                .apply_view(pid, &mut request, supervisor.as_deref());
            if let Err(refusal) = self.migrator.check_unscheduled(pid, &request.view) {
                return refuse(refusal.why);
            }
            if request.view.is_restricted() {
                // The node can change the job's files from now on, even if it never starts the job.
                tell(ToDeputy::Confine(Box::new(request.view.clone())))?;
            }
        }

        // Connecting again could take many seconds. The supervisor has other machines.
        let is_silent = |session: &Arc<Session>| {
            session.link.name() == request.place_name
                && !session.guests.is_over()
                && !session.rest.is_resting()
                && !session.outages.contact().is_connected()
        };
        if request.supervisor.is_some()
            && let Some(session) = self.sessions().into_iter().find(is_silent)
        {
            return refuse(session.outages.gone("no contact"));
        }

        let busy = self.connections.activity.begin_job();
        // The reservation counts toward the node's load until the job appears among the session's processes.
        let chosen = self
            .connections
            .instances
            .choose(&mut request, &self.connections.sessions);
        let claim = self
            .connections
            .claim_private_tmp(&mut request, journal.is_some());
        let loan = self.connections.begin_loan(&mut request);
        let spawn = &request.spawn;
        let client = Client::of_job(channel.as_fd());
        match self.connections.session_for(
            &request,
            jailed.map_or(&spawn.environment, |job| &job.environment),
            client,
        ) {
            Err(ref error @ NodeError::Login { ref refusal, .. }) if refusal.needs_prompt => {
                tell(ToDeputy::NeedsPrompt(error.to_string()))
            }
            Err(
                error @ NodeError::Refused {
                    why: wire::SessionRefusal::DeviceBusy(_),
                    ..
                },
            ) => tell(ToDeputy::DeviceBusy(error.to_string())),
            Err(error) => refuse(error.to_string()),

            Ok(session) => {
                if let Some(why) = session.link.page_obstacle(None)
                    && self.migrator.schedules.covers(pid)
                {
                    return refuse(format!("--checkpoint-every cannot save this job: {why}"));
                }

                if request.needs_clock
                    && let Some(why) = session.link.clock_obstacle()
                {
                    return tell(ToDeputy::ClockAhead(why));
                }

                let state = &self.connections.options.state;
                // The request of a spread job's program may come from a restricted node's code.
                if jailer.is_some() || request.supervisor.is_some() {
                    request.volumes = Default::default();
                }
                let mut notices = session.export.directory_notices(&request.view, state);
                let obstacle = self.prepare_volumes(&session, &request.volumes, &mut notices);
                for text in notices {
                    tell(ToDeputy::Notice(text))?;
                }
                if let Some(refusal) = obstacle {
                    return tell(refusal);
                }
                let supervisor = jailer
                    .clone()
                    .or_else(|| self.migrator.supervisors.get(request.supervisor?));
                if supervisor.is_none() {
                    // A client that has gone fails the next message too.
                    let say = |text| drop(tell(ToDeputy::Notice(text)));
                    if let Err(error) = session.export.seed_volumes(&request, state, &say) {
                        return refuse(error.to_string());
                    }
                    let home = session.export.destination(state, request.spawn.umask);
                    for build in crate::process::copies::build_directories(&request) {
                        // If the session has ended, the start fails in a way that lets the job try another.
                        let notice = session.export.retire_on_node(&build, home);
                        notice.unwrap_or_else(Some).into_iter().for_each(say);
                    }
                }
                if request.supervisor.is_none() {
                    self.migrator.firsts.insert(pid, request.allows_lost_workers);
                }
                let began = supervisor
                    .as_ref()
                    .map_or_else(Instant::now, |supervisor| supervisor.began);
                if session.deaths.guest_count() == 0 {
                    session.export.files().cache.guest_watches.forget();
                }
                session.export.files().cache.revalidate_shared(began);
                match (session.link.clock_warning(began), &supervisor) {
                    (Some(text), Some(supervisor)) => {
                        supervisor.send(&afield_proto::messages::ToSupervisor::Notice(text))
                    }
                    (Some(text), None) => tell(ToDeputy::Notice(text))?,
                    (None, _) => {}
                }

                if let Some(containment) = &mut request.spawn.containment {
                    containment.confinement = session.export.view().digest_of_rights();
                    containment
                        .ssh_agent
                        .take_if(|_| containment.confinement.is_some());
                    if session.export.view().is_restricted()
                        && std::mem::take(&mut containment.ports.is_automatic)
                    {
                        let text = "ports are not published automatically on a restricted node: name those that you need";
                        tell(ToDeputy::Notice(text.to_owned()))?;
                    }
                }

                let job = Job::new(pid, supervisor);
                let sessions = &self.connections.sessions;
                let mut admission = match self.projects.admit(&job, &mut request, &session, sessions) {
                    Ok(admission) => admission,
                    Err(error) => return refuse(format!("cannot read the job's user and groups: {error}")),
                };
                if let Some(text) = admission.as_mut().and_then(|it| it.notice.take()) {
                    tell(ToDeputy::Notice(text))?;
                }
                let project = (request.spawn.containment.as_ref()).and_then(|it| it.started_in.as_ref());
                let project = project.map(|project| job.started_in.get_or_init(|| project.clone()));
                session.outages.note_job(pid, project);
                if let Err(error) =
                    session.follow_shell(&job, &request, self.connections.options.shell_projects)
                {
                    tracing::warn!("shell {pid} gets no warning of other projects: {error}");
                }
                if let Err(error) = session.follow_builds(&job, &request, state) {
                    return refuse(format!("cannot follow the job's build directories: {error}"));
                }
                job.recovery.record_in(journal);
                if let Err(error) = session.export.send_placeholders(&job, &request, state) {
                    return refuse(error.to_string());
                }
                job.plan_copies(&request, &self.connections.options.state);
                crate::migration::cpu::make_portable(&mut request.spawn, &session.link.welcome().cpu);
                // A job with checkpoints may well resume at home, where nothing translates a node's device numbers.
                if self.migrator.schedules.covers(pid) {
                    request.spawn.devices.get_or_insert_default();
                }

                if request.place != Place::Embedded {
                    job.announces_move.store(request.wants_advice, Ordering::Relaxed);
                    if let Some(mut remedies) = request.remedies.take() {
                        let disabled = self.connections.options.prefetch_policy.disabled;
                        remedies.own &= !disabled.contains(Shortcut::Delegation);
                        job.adviser
                            .get_or_init(|| Adviser::new(&job, &request, remedies, state));
                    }
                }
                let reservations = (admission, loan, claim, chosen, busy);
                if let Err(error) =
                    start::start_job(&session, job, request, directory, channel, incoming, reservations)
                {
                    session.guests.ending().end(&error);
                }
                Ok(())
            }
        }
    }
}

/// Exchanges greetings with a client, and returns whether its version is compatible.
fn greet(socket: &UnixStream, incoming: &mut Incoming) -> Result<bool, ChannelError> {
    let greeting: Greeting = wire::decode(&incoming.wait_frame(socket.as_fd())?.payload)?;
    channel::send_control(socket.as_fd(), 0, &Greeting::ours(), None)?;
    Ok(greeting.is_compatible())
}

/// Reads a client's request, and the job's journal if that precedes it.
fn read_request(
    socket: &UnixStream,
    incoming: &mut Incoming,
) -> Result<(Request, Option<EffectJournal>), ChannelError> {
    let mut request: Request = wire::decode(&incoming.wait_frame(socket.as_fd())?.payload)?;
    let mut journal = None;
    if let Request::Journal = request {
        journal = Some(EffectJournal::open(incoming.take_descriptor()?)?);
        request = wire::decode(&incoming.wait_frame(socket.as_fd())?.payload)?;
    }
    Ok((request, journal))
}

fn reply(client: &UnixStream, answer: Answer) -> Result<(), ChannelError> {
    channel::send_control(client.as_fd(), 0, &answer, None)
}

/// Converts an error to the message that a client shows.
fn as_text<T>(result: Result<T, impl ToString>) -> Result<T, String> {
    result.map_err(|error| error.to_string())
}
