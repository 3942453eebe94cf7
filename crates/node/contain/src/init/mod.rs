//! The init of a contained job: its setup and its main loop.
//!
//! The main thread never waits for home, so that signals always reach the job.

mod calls;
mod cgroups;
pub(crate) mod connections;
mod datagrams;
pub(crate) mod ending;
mod first;
mod first_stop;
mod foreground;
mod leftovers;
mod locks;
mod members;
pub(crate) mod mounts;
pub(crate) mod names;
pub(crate) mod network;
mod pauses;
mod pids;
mod priority;
mod processes;
mod publishing;
mod servers;
mod services;
mod ssh_agent;
mod terminal;
mod unreachable;
mod volumes;
mod watches;

use std::convert::Infallible;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_guests::contained::{Channel, FromInit, ToInit};
use afield_guests::sys::{credentials, signals};
use afield_link::contain::SI_MEMBERS;
use afield_link::wire::SpawnError;
use afield_linux::Pid;
use afield_linux::process::{close_all_but, exit};
use afield_linux::seccomp::Listener;
use afield_pause_points::PausePoint;
use rustix::event::{PollFd, PollFlags};

use self::connections::Connections;
use self::datagrams::Datagrams;
use self::first::First;
use self::locks::Locks;
use self::mounts::Mounts;
use self::pids::Pids;
use self::priority::Priority;
use self::processes::Processes;
use self::publishing::Publishing;
use self::ssh_agent::Placeholder;
use self::watches::Watches;
use crate::container::{Entry, Ticket};
use crate::messages::{FromRelay, Stop, ToRelay};
use crate::terminal_numbers::{HomeNumbers, Reserved};
use crate::{OWN_FAILURE, Program, Settings, Step, sys};

/// How long other members may outlast the first process without an heir. Helpers often exit as soon as it closes their pipe.
const GRACE_TIME: Duration = Duration::from_millis(20);

/// The shared state of init's threads.
struct Init {
    session: Channel<FromInit, ToInit>,
    relay: Arc<Channel<ToRelay, FromRelay>>,
    /// Set in a shared container.
    ticket: Option<Ticket>,
    listener: Listener,
    mounts: Mounts,
    ssh_agent: Option<Placeholder>,
    /// Home's host name.
    home_name: Vec<u8>,
    /// The path at home of the terminal that the job's is joined to.
    home_terminal: Option<String>,
    connections: Connections,
    publishing: Publishing,
    datagrams: Datagrams,
    watches: Watches,
    locks: Locks,
    pids: Pids,
    /// The paths of the job's volumes.
    volumes: Vec<PathBuf>,
    is_shell: bool,
}

impl Init {
    fn report(&self, message: &FromInit) {
        // Without the session, the job has no files.
        if self.session.send(message).is_err() {
            self.end();
        }
    }

    /// Ends init and all other members.
    fn end(&self) -> ! {
        // They could not be distinguished from other jobs' members without this process.
        if self
            .ticket
            .as_ref()
            .is_some_and(|ticket| ticket.end_job().is_ok())
        {
            loop {
                std::thread::park();
            }
        }
        exit(OWN_FAILURE)
    }

    /// Takes a job without members out of its container. Returns whether it was the last.
    fn leave(&self) -> io::Result<bool> {
        let Some(ticket) = &self.ticket else {
            return Ok(true);
        };

        let (answer, theirs) = Channel::<(), bool>::pair()?;
        self.session.send_with(&FromInit::Leave, theirs)?;
        let is_last = answer.receive()?;
        if is_last {
            ticket.vacate()?;
        }
        Ok(is_last)
    }

    fn begin_stop(&self, stop: Stop, has_terminal: bool) -> io::Result<()> {
        // An editor restores the screen just before it stops.
        if has_terminal {
            return self.relay.send(&ToRelay::Flush(stop));
        }
        self.report_stop(stop);
        Ok(())
    }

    fn report_stop(&self, Stop { signal, is_relayed }: Stop) {
        self.report(&FromInit::Stopped { signal, is_relayed });
    }

    fn tell_user(&self, text: String) {
        self.report(&FromInit::Notice(text));
    }

    /// Runs `work` on a new thread. If it fails, the job ends.
    fn spawn(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let init = Arc::clone(self);
        crate::spawn(move || work(&init).unwrap_or_else(|error| init.fail(&error)))
    }

    /// Asks the session to end the job. Until that has printed the reason, the members must keep standard error open.
    fn fail(&self, error: &io::Error) -> ! {
        // A closed channel means that another process has been killed, which the session explains if necessary.
        use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
        if !matches!(error.kind(), UnexpectedEof | BrokenPipe | ConnectionReset) {
            self.report(&FromInit::Failed(error.to_string()));
            // The job ends either way.
            let _ = self.session.await_close();
        }
        self.end()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The first process has not ended.
    Running,
    /// It has, and the relay will be notified when the others have too, or at this time.
    Waiting(Option<Instant>),
    /// The relay has been notified.
    Ending,
    Finished,
}

struct MainLoop {
    init: Arc<Init>,
    processes: Processes,
    priority: Priority,
    /// Set until the job starts.
    first: Option<First>,
    /// The messages for the user, until the job starts.
    notices: Vec<String>,
    phase: Phase,
    /// Whether the end of the last member has been handled. An heir can outlast it.
    is_vacated: bool,
    /// A shared container's init holds them instead.
    _reserved_terminals: Reserved,
}

pub(crate) fn run(
    settings: &Settings,
    session: Channel<FromInit, ToInit>,
    relay: OwnedFd,
    entry: Option<Entry>,
    program: &dyn Program,
) -> ! {
    let kept = entry.iter().flat_map(Entry::descriptors);
    close_all_but(
        kept.chain([session.as_fd().as_raw_fd(), relay.as_raw_fd()])
            .collect(),
    );
    let relay = Arc::new(Channel::from(relay));

    match MainLoop::new(settings, session, &relay, entry, program) {
        Ok(mut main) => {
            let Err(error) = main.run();
            main.init.fail(&error)
        }
        Err(error) => exit(
            relay
                .send(&ToRelay::Prepared(Err(error)))
                .map_or(OWN_FAILURE, |()| 0),
        ),
    }
}

impl MainLoop {
    fn new(
        settings: &Settings,
        session: Channel<FromInit, ToInit>,
        relay: &Arc<Channel<ToRelay, FromRelay>>,
        mut entry: Option<Entry>,
        program: &dyn Program,
    ) -> Result<Self, SpawnError> {
        rustix::thread::set_name(c"afield-init").step("naming init")?;
        rustix::process::setsid().step("setsid")?;
        let home_name = rustix::system::uname().nodename().to_bytes().to_vec();
        if let Some(entry) = &entry {
            entry.join().step("joining the project's container")?;
        } else {
            names::set_host_name(settings.pid).step("sethostname")?;
            network::configure().step("configuring the job's network")?;
        }
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();

        let (mounts, hidden) = Mounts::create(settings, entry.as_ref())?;
        let reserved_master = entry.as_mut().and_then(|entry| entry.master.take());
        let first_pid = entry.as_ref().map(|entry| entry.welcome.first_pid);
        let (ticket, notice) = entry.map(|entry| (entry.ticket, entry.welcome.notice)).unzip();
        let mut notices = Vec::from_iter(notice.flatten());
        let ssh_agent = settings.containment.ssh_agent.as_deref().and_then(|path| {
            let tell = |errno: &_| notices.push(format!("the container's /tmp hides SSH_AUTH_SOCK: {errno}"));
            Placeholder::create(path).inspect_err(tell).ok()
        });

        let terminal = settings
            .containment
            .relayed_terminal
            .as_ref()
            .map(|settings| terminal::create(settings, reserved_master))
            .transpose();
        let terminal = terminal.step("creating the job's terminal")?;
        let (master, slave) = terminal.as_ref().map(|(master, slave)| (master, slave)).unzip();
        let (first, listener) = First::prepare(settings, hidden, slave, program)?;
        let priority = Priority::new(first.pid, settings.containment.nice);
        credentials::set_limit(libc::RLIMIT_CORE, 0, 0).step("setrlimit")?;

        let mut reserved = Reserved::default();
        if let (Some(home), None) = (&settings.containment.relayed_terminal, &ticket) {
            reserved.add_job(terminal::TERMINALS.as_ref(), Some(HomeNumbers::of(home)));
        }

        let notifications = services::bind_notifications(settings).step("creating NOTIFY_SOCKET")?;

        let init = Arc::new(Init {
            connections: Connections::new(&settings.containment.ports, ticket.is_some())
                .step("reserving the ports of --home-port (see `afield ps` for the container's servers)")?,
            publishing: Publishing::new(&settings.containment.ports, first.pid),
            datagrams: Datagrams::new(host).step("eventfd")?,
            watches: Watches::default(),
            locks: Locks::new(
                mounts::mirrored_temporary(settings.containment, settings.pid)
                    .zip(settings.home_temporary.clone()),
            ),
            pids: Pids {
                first: first_pid.unwrap_or(first.group),
                is_confined: settings.containment.confinement.is_some(),
            },
            volumes: Vec::from_iter(
                (settings.containment.directories_at_home.iter()).map(|it| PathBuf::from(&it.path)),
            ),
            is_shell: settings.containment.is_shell,
            session,
            relay: Arc::clone(relay),
            ticket,
            listener: Listener(listener),
            mounts,
            ssh_agent,
            home_name,
            home_terminal: (settings.containment.relayed_terminal.as_ref()).and_then(|it| it.name.clone()),
        });

        PausePoint::InitSetup.reach();
        for (scope, root) in &init.mounts.in_memory {
            init.session
                .send_with(&FromInit::MemoryMount(*scope), root)
                .step("reporting to the session")?;
        }
        init.session
            .send_with(&FromInit::Ready, &init.listener.0)
            .step("reporting to the session")?;
        let prepared = ToRelay::Prepared(Ok(()));
        master
            .map_or_else(
                || relay.send(&prepared),
                |master| relay.send_with(&prepared, master),
            )
            .step("reporting to the relay")?;

        // The relay expects no error from here on, so a further step may fail only if the relay is gone.
        if let Some((message, socket)) = notifications {
            relay.send_with(&message, socket).step("reporting to the relay")?;
        }

        Ok(Self {
            init,
            processes: Processes::new(first.pid, first.group, terminal),
            priority,
            first: Some(first),
            notices,
            phase: Phase::Running,
            is_vacated: false,
            _reserved_terminals: reserved,
        })
    }

    fn run(&mut self) -> io::Result<Infallible> {
        let (init, children) = (Arc::clone(&self.init), signals::child_descriptor()?);
        loop {
            let limit = match self.phase {
                Phase::Waiting(Some(deadline)) => Some(deadline.saturating_duration_since(Instant::now())),
                _ => self.processes.ending.poll_interval(),
            };
            let files = [init.session.as_fd(), init.relay.as_fd(), children.as_fd()];
            let events = crate::wait(
                files
                    .map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN))
                    .into(),
                limit,
            )?;

            if !events[0].is_empty() {
                let (message, received) = init.session.receive_with()?;
                self.handle_session(message, received.descriptor)?;
            }
            if !events[1].is_empty() {
                self.handle_relay(init.relay.receive()?)?;
            }
            if !events[2].is_empty() {
                signals::read_signalfd(&children);
                let has_terminal = self.processes.has_terminal();
                self.processes.reap(|stop| init.begin_stop(stop, has_terminal))?;
            }
            if self.processes.first_stop.take_continuation() {
                init.report(&FromInit::Continued);
            }
            self.processes.ending.hang_up_shells()?;
            self.advance()?;
        }
    }

    fn handle_session(&mut self, message: ToInit, descriptor: Option<OwnedFd>) -> io::Result<()> {
        let resize = || self.init.relay.send(&ToRelay::Resize);
        match message {
            ToInit::Join => Err(afield_linux::Errno::EPROTO.into()),
            ToInit::Fail(why) => Err(io::Error::other(why)),
            ToInit::Start => self.start(),
            ToInit::Call(call) => calls::dispatch(&self.init, call),
            ToInit::Rename(call, volume) => self.init.spawn(move |_| {
                let session = Channel::<_, ()>::from(descriptor.ok_or(afield_linux::Errno::EMFILE)?);
                session.send(&volumes::move_to_volume(&call, volume.as_ref()))
            }),
            ToInit::Signal {
                signal: libc::SIGWINCH,
                ..
            } if self.processes.has_terminal() => resize(),
            // The relay is waiting for a peer to accept the rest of the job's data. `afield stop` and a shutdown leave it time for that.
            ToInit::Signal {
                signal: signal @ (libc::SIGINT | libc::SIGTERM | libc::SIGQUIT),
                code,
            } if self.phase == Phase::Ending && self.processes.are_gone() && code != SI_MEMBERS => {
                self.finish(signal, None)
            }
            ToInit::Signal { signal, code } => self.processes.signal(signal, code),
            ToInit::Priority(nice) => self.priority.follow(nice, &self.processes),
            ToInit::Ports(ports) => self.init.spawn(move |init| {
                if let Err(errno) = init.connections.set_ports(&ports, init.ticket.is_some()) {
                    init.tell_user(format!(
                        "the new `home_ports` do not apply: {errno}; end the container's server on that port, and run `afield shell` again"
                    ));
                }
                publishing::set_ports(init, ports)
            }),
            ToInit::Hold(hold) => {
                // A stopped job does not hear of a new size.
                if hold == Default::default() {
                    resize()?;
                }
                let stop = self.processes.hold(hold)?;
                self.init.report(&FromInit::Held);
                stop.map_or(Ok(()), |stop| {
                    self.init.begin_stop(stop, self.processes.has_terminal())
                })
            }
        }
    }

    fn start(&mut self) -> io::Result<()> {
        let first = self.first.take();
        for text in std::mem::take(&mut self.notices) {
            self.init.tell_user(text);
        }
        self.init.relay.send(&ToRelay::Start)?;
        if self.init.is_shell && self.processes.has_terminal() {
            self.init.spawn(|init| foreground::follow(init))?;
        }

        self.init.spawn(move |init| {
            PausePoint::InitStart.reach();
            // Returning would drop the first process, whose exit could pass for the job's result.
            publishing::start(init).unwrap_or_else(|error| init.fail(&error));
            first.map_or(Ok(()), First::release)
        })
    }

    fn handle_relay(&mut self, message: FromRelay) -> io::Result<()> {
        self.processes.are_leftovers |= matches!(message, FromRelay::Ended(_));
        match message {
            FromRelay::Notice(text) => self.init.tell_user(text),
            FromRelay::Failed(why) => return Err(io::Error::other(format!("its relay has failed: {why}"))),
            FromRelay::Flushed(stop) if self.processes.first_stop.is_active() => self.init.report_stop(stop),
            FromRelay::Flushed(_) => {}
            FromRelay::HungUp => self.processes.close_terminal(),
            FromRelay::Ended(_) if self.phase == Phase::Finished => {}
            FromRelay::Ended(Ok(heir)) => {
                // No process waits for an heir's status.
                let status = self.processes.status.replace(0).unwrap_or_default();
                self.finish(status, heir)?;

                // From now on, only members keep the terminal open.
                if heir.is_some() {
                    self.processes.terminal = None;
                    if let Some(terminal) = self.init.mounts.terminal.lock().take() {
                        crate::spawn(move || drop(terminal))?;
                    }
                }
            }
            FromRelay::Ended(Err(errno)) => {
                self.init.tell_user(format!(
                    "waiting for the job's other processes, which cannot get a deputy: {errno}"
                ));
                self.phase = Phase::Waiting(None);
            }
        }
        Ok(())
    }

    fn finish(&mut self, status: i32, heir: Option<Pid>) -> io::Result<()> {
        PausePoint::InitFinish.reach();
        self.init.report(&FromInit::Finished {
            status,
            usage: sys::usage_of_children()?,
            heir,
        });
        self.phase = heir.map_or(Phase::Finished, |_| Phase::Waiting(None));
        Ok(())
    }

    fn advance(&mut self) -> io::Result<()> {
        if self.phase == Phase::Running
            && let Some(status) = self.processes.status
        {
            self.init.report(&FromInit::Exited(status));
            self.phase = Phase::Waiting(Some(Instant::now() + GRACE_TIME));
        }

        let has_members = !self.processes.are_gone();
        match self.phase {
            Phase::Waiting(deadline)
                if !has_members || deadline.is_some_and(|deadline| Instant::now() >= deadline) => {}
            _ => return Ok(()),
        }

        self.phase = Phase::Ending;
        if std::mem::replace(&mut self.is_vacated, !has_members) {
            return self.init.relay.send(&ToRelay::End { has_members });
        }
        self.init.spawn(move |init| {
            init.publishing.end_job(has_members)?;
            init.locks.end_job(has_members)?;
            if !has_members {
                init.datagrams.flush(init)?;
            }
            if has_members || !init.leave()? {
                leftovers::report(init);
            } else {
                leftovers::keep(init)?;
            }
            init.relay.send(&ToRelay::End { has_members })
        })
    }
}
