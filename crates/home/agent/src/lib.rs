//! The agent: the per-user daemon at home that connects deputies to nodes.
//!
//! No other crate of home depends on this one.
//!
//! The main thread decides when the agent exits. It also spawns nodes that run on the home machine, because
//! such a node dies with the thread that spawned it. One thread accepts clients. Each connection to a node,
//! called a session, has its own threads.
//!
//! # Module order
//!
//! A module uses only those on the lines below its own. A test checks the sources against this list.
//!
//! 1. `listener`, `dispatch`: pass the requests of clients and the events of sessions to the layers below.
//! 2. `placement`, `freezing`, `recovery`: decide where and when jobs run, and which start again.
//! 3. `migration`: moves, swaps out and checkpoints processes.
//! 4. `connect`: opens and closes sessions.
//! 5. `session`: serves one node's guests.
//! 6. `process`: the records of deputies, jobs and supervisors.
//! 7. `files`, `stats`, `options`, `threads`: self-contained parts.
//!
//! Only data travels upward: a session's `Event`s, the event loop of a new session, a migration's `LeftHome`,
//! and requests to the main thread.
//!
//! # Locks
//!
//! The announced mounts and the load cache stay locked during calls to the node.

mod connect;
mod dispatch;
mod files;
mod freezing;
mod listener;
mod migration;
mod options;
mod placement;
mod process;
mod recovery;
mod session;
mod stats;
#[cfg(test)]
mod tests;
mod threads;

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_dial::incarnation::Incarnation;
use afield_dial::login;
use afield_home_sys::thread::spawn;
use afield_home_sys::{daemon, interrupt, signals};
use afield_hub::Service;
use afield_jobs::{Freezer, JobQueue};
use afield_linux::{Pid, Timer};
use afield_pause_points::PausePoint;
use afield_proto::runtime::{RuntimeDir, RuntimeError};
use afield_proto::runtime_lock::RuntimeLock;
use afield_sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use thiserror::Error;

use crate::connect::{Connections, MainRequest};
use crate::listener::{Listener, stopping};
use crate::migration::Migrator;
use crate::session::SessionError;
use crate::session::deaths::shutdown::SHUTDOWN_TIMEOUT;

pub use afield_image::local_cpu;
pub use files::stale_sources::{renew, renew_recorded};
pub use migration::cpu::PORTABLE;
pub use options::{ConfigError, Grants, KnownNodes, Loader, Options, ShellProjects, saved_hashes};

/// Interval between checks for a removed runtime directory and a changed configuration.
const REACHABLE_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between attempts to take the runtime directory's lock.
const LOCK_INTERVAL: Duration = Duration::from_millis(10);

/// Lets tests shorten the default of `agent.idle_seconds_max`. Setting that would end resting sessions too.
const DEFAULT_IDLE_TIME: Timer = Timer::new("idle-agent", Duration::MAX, Duration::from_secs(4));

/// Minimum `RLIMIT_NOFILE` that the agent needs to start.
const FILES_MIN: u64 = 256;

/// Capacity of the channels between layers. Their receivers only start a thread for each message.
const HANDOVERS_MAX: usize = 64;

/// An error that prevents the agent from starting or continuing.
#[derive(Debug, Error)]
pub enum AgentError {
    /// The runtime directory is unusable.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// Another instance of the agent is already using the given runtime directory.
    #[error("an agent is already running in {0}")]
    Running(String),
    /// The inherited open file limit is too low and cannot be raised.
    #[error(
        "an agent needs {FILES_MIN} open files, but the limit is {0}: start it under a higher limit (`ulimit -n`) first, with `afield run true`"
    )]
    Files(u64),
    /// A system call failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation or resource that failed.
        what: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// The state of the agent's main thread.
struct Agent {
    connections: Arc<Connections>,
    listener: Arc<Listener>,
    presence: RuntimeLock,
    /// Embedded nodes and login commands, by pid.
    children: HashMap<Pid, Child>,
    /// The version of the access history that was last saved.
    saved_history_count: u64,
    /// Whether the runtime directory has been removed since the agent was last busy, as at a logout.
    is_forsaken: bool,
}

/// Runs the agent until it is stopped or reaches its idle timeout. The calling process should be
/// single-threaded; its standard descriptors may be anything. Returns after an orderly shutdown, with the
/// listening socket removed. `reload` is called periodically to pick up changed options.
pub fn serve(options: Options, reload: Loader) -> Result<(), AgentError> {
    daemon::with_private_fd_table(|| {
        serve_here(options, reload).inspect_err(afield_proto::start::report_failure)
    })
    .map_err(failed("the agent's thread"))?
}

fn serve_here(options: Options, reload: Loader) -> Result<(), AgentError> {
    let runtime = options.runtime.clone();
    runtime.prepare()?;
    afield_home_sys::process::tune_allocator();
    daemon::reset_inherited_state();
    let files = daemon::files_max();
    if files < FILES_MIN {
        return Err(AgentError::Files(files));
    }

    let Some(presence) = take_lock(&runtime)? else {
        afield_proto::start::report_ready();
        return Ok(());
    };

    Incarnation::become_next(runtime.path()).map_err(failed("the file with this home's incarnation"))?;
    runtime.remove_dumps();
    runtime
        .record_view()
        .map_err(failed("recording its file system view"))?;

    let socket = presence
        .listen()
        .map_err(failed(&runtime.socket().display().to_string()))?;
    interrupt::install();
    let end_signals =
        signals::only(libc::SIGTERM) | signals::only(libc::SIGINT) | signals::only(libc::SIGHUP);
    signals::set_blocked(signals::blocked() | end_signals);

    let (main_thread, requests) = mpsc::channel();
    let listener = start_layers(options, reload, main_thread)?;
    let connections = Arc::clone(&listener.connections);
    watch_signals(end_signals, Arc::clone(&connections)).map_err(failed("signals"))?;
    connections.exit_with_owners().map_err(failed("thread"))?;
    listener.listen(socket).map_err(failed("thread"))?;
    afield_proto::start::report_ready();
    tracing::info!(directory = %runtime.path().display(), "agent ready");

    let mut agent = Agent {
        connections,
        listener,
        presence,
        children: HashMap::new(),
        saved_history_count: 0,
        is_forsaken: false,
    };
    agent.run_main_loop(&requests);
    agent.end_daemons(&requests);
    agent.shut_down(requests);
    Ok(())
}

/// Takes the lock of the runtime directory. Returns `None` if this agent was started on demand, and another one serves its launcher.
///
/// The lock's holder may not listen yet, if its own launcher has died, or no longer, if it is exiting.
fn take_lock(runtime: &RuntimeDir) -> Result<Option<RuntimeLock>, AgentError> {
    let deadline = Instant::now() + afield_proto::start::START_TIME_MAX / 2;
    loop {
        let taken = RuntimeLock::take(runtime).map_err(failed(&runtime.lock().display().to_string()))?;
        if taken.is_some() {
            return Ok(taken);
        }
        if !afield_proto::start::is_on_demand() || Instant::now() >= deadline {
            return Err(AgentError::Running(runtime.path().display().to_string()));
        }

        PausePoint::AgentLock.reach();
        if UnixStream::connect(runtime.socket()).is_ok() {
            return Ok(None);
        }
        std::thread::sleep(LOCK_INTERVAL);
    }
}

fn failed(what: &str) -> impl FnOnce(io::Error) -> AgentError + use<> {
    let what = what.to_owned();
    move |source| AgentError::Io { what, source }
}

/// Builds the layers from the bottom up, and starts their threads.
fn start_layers(
    options: Options,
    reload: Loader,
    main_thread: Sender<MainRequest>,
) -> Result<Arc<Listener>, AgentError> {
    if !options.prefetch_policy.is_zero()
        && let Err(error) = afield_file_service::files::prefetch::load_traces(&options.access_history)
    {
        tracing::warn!("{}: {error}", options.access_history.display());
    }
    let hashes = saved_hashes(&options.access_history);
    if let Err(error) = afield_file_service::files::load_hashes(&hashes) {
        tracing::warn!("{}: {error}", hashes.display());
    }

    let (opened, event_loops) = mpsc::sync_channel(HANDOVERS_MAX);
    let connections = Connections::new(options, reload, main_thread, opened);
    let connections = Arc::new(connections.map_err(failed("eventfd"))?);
    connections.activity.touch();

    let migrator = Migrator::new(&connections);
    migrator.start_monitor().map_err(failed("thread"))?;

    let state = connections.options.state.clone();
    let freezer = Freezer::new(Arc::clone(&migrator) as _, Arc::clone(&migrator.frozen), state);
    let shared = (Arc::clone(&migrator), Arc::clone(&freezer));
    spawn("sessions", move || {
        dispatch::serve(&shared.0, &shared.1, event_loops)
    })
    .map_err(failed("thread"))?;

    let queue =
        JobQueue::start(Arc::clone(&migrator) as _, Arc::clone(&freezer)).map_err(failed("the job queue"))?;
    let listener = Arc::new(Listener::new(&migrator, freezer, queue));
    let coordination = Service::new(
        &(Arc::clone(&connections) as _),
        &connections.options.state,
        Arc::clone(&connections.journal),
        Arc::clone(&listener.coordination_usage),
    )
    .map_err(failed("the socket for locks, mail and names"))?;
    spawn("coordination", move || coordination.serve()).map_err(failed("thread"))?;
    Ok(listener)
}

/// Spawns a thread that shuts down the agent when a signal in `set` arrives.
fn watch_signals(set: signals::Set, connections: Arc<Connections>) -> io::Result<()> {
    let descriptor = signals::descriptor(set)?;
    spawn("signals", move || {
        use rustix::event::{PollFd, PollFlags, poll};
        let mut polls = [PollFd::new(&descriptor, PollFlags::IN)];
        while !matches!(poll(&mut polls, None), Ok(count) if count > 0) {}
        connections.tell_main_thread(MainRequest::Stop);
    })
}

impl Agent {
    /// Serves requests to the main thread until the agent is stopped or idle.
    fn run_main_loop(&mut self, requests: &Receiver<MainRequest>) {
        let connections = Arc::clone(&self.connections);
        loop {
            self.restore_socket();
            // A mistake is logged.
            let _ = connections.reload();
            let views_due = connections.end_unused_views();
            let instances_due = connections.instances.end_idle(&connections.sessions);
            let mut idle_left = self.idle_left();
            if idle_left.take_if(|left| left.is_zero()).is_some() && !self.stays_for_break() {
                return tracing::info!("idle timeout: the agent is exiting");
            }

            let timeouts = [views_due, instances_due, idle_left].into_iter().flatten();
            match requests.recv_timeout(timeouts.fold(REACHABLE_INTERVAL, Duration::min)) {
                Ok(MainRequest::Stop) | Err(RecvTimeoutError::Disconnected) => return,
                Ok(request) => self.serve_request(request),
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    fn serve_request(&mut self, request: MainRequest) {
        match request {
            MainRequest::StartNode(link, answer) => {
                let started =
                    daemon::start_node(&self.connections.configuration.current().node_arguments, link);
                let _ = answer.send(started.map(|child| self.add_child(child)));
            }
            MainRequest::StartLogin(login, answer) => {
                let started = login.start();
                let _ = answer.send(started.map(|(child, shell)| (self.add_child(child), shell)));
            }
            MainRequest::SessionOver(pid) => {
                self.save_access_history();
                self.connections.activity.touch();
                pid.into_iter().for_each(|pid| self.end_child(pid));
            }
            MainRequest::EndLogin(pid) => self.end_child(pid),
            MainRequest::Stop | MainRequest::ViewInUse => {}
        }
    }

    /// Lets the jobs' daemons end while their files still work. A shutdown has ended ssh too, so that may need a new login.
    fn end_daemons(&mut self, requests: &Receiver<MainRequest>) {
        let mut shutdown = stopping::Shutdown::begin(&self.connections.sessions.deputies());
        let mut request = None;
        while shutdown.advance(&self.connections.sessions.all()) {
            request
                .into_iter()
                .for_each(|request| self.serve_request(request));
            request = requests.recv_timeout(stopping::POLL_INTERVAL).ok();
        }
    }

    fn add_child(&mut self, child: Child) -> Pid {
        let pid = Pid::of(&child);
        self.children.insert(pid, child);
        pid
    }

    fn end_child(&mut self, pid: Pid) {
        self.children.remove(&pid).iter_mut().for_each(end_node);
    }

    fn shut_down(mut self, requests: Receiver<MainRequest>) {
        let migrator = Arc::clone(&self.listener.migrator);
        let (connections, runtime) = (&migrator.connections, &migrator.connections.options.runtime);
        self.presence.leave();
        afield_hub::remove_sockets(runtime.path());
        // Unblock threads that wait for the main thread to start a process.
        drop(requests);
        connections.logins.stop();

        let deadline = Instant::now() + 2 * SHUTDOWN_TIMEOUT;
        connections.pending_sessions.end(deadline);
        let sessions = connections.sessions.all();
        for session in &sessions {
            session.guests.ending().end(&SessionError::Stopped);
        }

        // The event loops send the deputies their final messages. These are short, but take time on a busy
        // machine.
        while !connections.sessions.deputies().is_empty() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
        for session in &sessions {
            session.link.writer().finish();
        }

        self.save_access_history();
        let hashes = saved_hashes(&connections.options.access_history);
        if let Err(error) = afield_file_service::files::save_hashes(&hashes) {
            tracing::warn!("{}: {error}", hashes.display());
        }

        // A spread job continues without the agent, and still needs its directories. The thread that serves a killed one
        // may not have removed them yet.
        let (gone, running): (Vec<_>, Vec<_>) =
            (migrator.supervisors.all().into_values()).partition(|supervisor| supervisor.has_gone());
        for job in gone.iter().flat_map(|supervisor| &supervisor.jailed) {
            job.jail.remove();
        }
        if running.is_empty() {
            connections.views.remove_directories();
        }

        afield_layers::remove_private_files();
        // Only now, so that no thaw waits for a node.
        migrator.frozen.thaw_all();

        // Kill the children only now: the final messages to remote nodes may travel over ssh.
        self.children.values_mut().for_each(end_node);
        for path in runtime.ssh_connections() {
            login::ssh::close_master(&path);
        }
        self.listener.stop_clients.lock().clear();
        runtime.remove_if_nested();
    }

    /// Recreates the agent's runtime directory and listening socket if they were removed. Otherwise new
    /// clients could not connect.
    fn restore_socket(&mut self) {
        let restored = self.presence.restore();
        self.is_forsaken |= !matches!(restored, Ok(None));
        match restored {
            Ok(Some(socket)) => match self.listener.listen(socket) {
                Ok(()) => tracing::warn!("the agent's directory was removed and has been recreated"),
                Err(error) => tracing::warn!("cannot accept clients on the recreated socket: {error}"),
            },
            Ok(None) => {}
            Err(error) => tracing::debug!("the agent's directory: {error}"),
        }
    }

    /// Saves the record of which files each program has accessed. The agent uses this record for prefetching
    /// after a restart.
    fn save_access_history(&mut self) {
        let path = &self.connections.options.access_history;
        match afield_file_service::files::prefetch::save_traces(path, self.saved_history_count) {
            Ok(additions) => self.saved_history_count = additions,
            Err(error) => tracing::warn!("{}: {error}", path.display()),
        }
    }

    /// Returns whether the agent has resting sessions to stay for, although its idle time is over.
    fn stays_for_break(&self) -> bool {
        // After an upgrade, the next command would find an agent of the wrong version.
        let is_installed = || std::fs::metadata("/proc/self/exe").is_ok_and(|program| program.nlink() > 0);
        self.connections.configuration.current().outlasts_breaks
            && !self.is_forsaken
            && is_installed()
            && self.connections.keep_only_resting()
    }

    /// Returns the time left until the agent exits for being idle. While the agent is busy, returns the delay
    /// until the next check. Returns `None` if the idle timeout is disabled.
    fn idle_left(&mut self) -> Option<Duration> {
        let (connections, listener) = (&self.connections, &self.listener);
        let options = connections.configuration.current();
        let idle = match options.outlasts_breaks {
            true => options.idle.min(DEFAULT_IDLE_TIME.get()),
            false => options.idle,
        };
        if idle.is_zero() {
            return None;
        }

        if listener.is_in_use() {
            connections.activity.touch();
            self.is_forsaken = false;
            // The agent is busy. Check again later; precision is not needed.
            return Some(idle.clamp(Duration::from_millis(100), Duration::from_secs(2)));
        }
        Some(idle.saturating_sub(connections.activity.idle_time()))
    }
}

/// Kills and reaps a child of the agent. The child is either a login command such as ssh, or a node process
/// on the home machine. Killing a node process also destroys its sandbox.
fn end_node(node: &mut Child) {
    let _ = node.kill();
    let _ = node.wait();
}
