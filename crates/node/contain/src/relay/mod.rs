//! The relay: the guest that uses home's terminal, network and `inotify` for a contained job.
//!
//! It blocks all signals. The session passes the deputy's to init.

mod connections;
mod keys;
mod notifications;
mod probes;
mod pump;
mod tasks;
mod terminal;
mod watches;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use afield_guests::contained::Channel;
use afield_guests::sys::credentials;
use afield_link::wire::SpawnError;
use afield_linux::{Errno, Pid, process};
use afield_pause_points::PausePoint;

use self::connections::{Connector, Publisher};
use self::notifications::Notifier;
use self::probes::Prober;
use self::tasks::Tasks;
use self::terminal::Terminal;
use self::watches::Watcher;
use crate::messages::{FromRelay, ToRelay};
use crate::{OWN_FAILURE, Settings, Step};

type Init = Arc<Channel<FromRelay, ToRelay>>;

/// The relay of a job that is ready to start.
#[derive(Debug)]
pub struct Relay {
    init: Init,
    terminal: Option<Arc<Terminal>>,
}

impl Relay {
    pub(crate) fn new(settings: &Settings, init: Channel<FromRelay, ToRelay>) -> Result<Self, SpawnError> {
        credentials::set_limit(libc::RLIMIT_CORE, 0, 0).step("setrlimit")?;

        let (message, received) = init.receive_with().step("starting the job's init")?;
        if let ToRelay::Prepared(Err(error)) = message {
            return Err(error);
        }

        let terminal = received.descriptor.zip(settings.terminal.as_ref());
        let terminal = terminal
            .map(|(master, path)| {
                Terminal::open(
                    master,
                    settings.input.as_ref().unwrap_or(path),
                    path,
                    settings.containment.leads_group,
                )
            })
            .transpose();
        Ok(Self {
            init: Arc::new(init),
            terminal: terminal.step("opening the terminal")?,
        })
    }

    /// Serves init until the session kills this process. The guests' seccomp filter must be in place.
    pub fn run(self) -> ! {
        let Err(error) = self.serve();

        // The session kills init when this process ends, so init must pass the reason on first. Without init, the session gives its own.
        let sent = self.init.send(&FromRelay::Failed(error.to_string()));
        let _ = sent.and_then(|()| self.init.await_close());
        process::exit(OWN_FAILURE)
    }

    fn serve(&self) -> io::Result<Infallible> {
        let (mut tasks, mut may_have_heir) = (Tasks::new(&self.init), true);
        loop {
            let (message, received) = self.init.receive_with()?;
            match (message, received.descriptor, &self.terminal) {
                (ToRelay::Start, _, Some(terminal)) => terminal.start(&tasks)?,
                (ToRelay::Resize, _, Some(terminal)) => tasks.add(terminal.resizing()),
                (ToRelay::Connect(kind, address, service), Some(channel), _) => {
                    tasks.add(Connector::new(kind, address, service, channel))
                }
                (ToRelay::Datagrams(address), Some(socket), _) => {
                    tasks.add(Connector::for_datagrams(address, socket))
                }
                (ToRelay::Notifications(address), Some(socket), _) => tasks.add(Notifier { address, socket }),
                (ToRelay::Publish(port), Some(channel), _) => tasks.add(Publisher::new(port, channel)),
                (ToRelay::Watch, Some(channel), _) => tasks.add(Watcher::new(channel)),
                (ToRelay::Probe(pid), Some(channel), _) => tasks.add(Prober {
                    pid,
                    init: channel.into(),
                }),
                (ToRelay::Flush(stop), _, Some(terminal)) => {
                    terminal.copy_output()?;
                    self.init.send(&FromRelay::Flushed(stop))?;
                }
                (ToRelay::End { has_members }, ..) => {
                    tasks = self.end(tasks, has_members, std::mem::take(&mut may_have_heir))?
                }
                // If the descriptor table is full, init sees that its channel is closed.
                _ => {}
            }
        }
    }

    /// Returns the tasks with which this process continues, which is the heir unless the fork has failed.
    fn end(&self, tasks: Arc<Tasks>, has_members: bool, may_have_heir: bool) -> io::Result<Arc<Tasks>> {
        PausePoint::RelayEnd.reach();
        if let Some(terminal) = &self.terminal {
            terminal.copy_output()?;
        }
        let _keys = self.terminal.as_ref().map(|terminal| terminal.await_keys());
        if !has_members && tasks.flush(may_have_heir) {
            return self.finish(None);
        }

        let pause = tasks.pause();
        match crate::sys::fork() {
            Ok(Pid::NONE) => Ok(tasks.restart()),
            Ok(heir) => self.finish(Some(heir)),
            Err(error) => {
                drop(pause);
                self.init.send(&FromRelay::Ended(Err(Errno::from(error))))?;
                Ok(tasks)
            }
        }
    }

    /// Reports the end, and waits for the session to kill this process, which it also does if init dies. Further messages are for the heir.
    fn finish<T>(&self, heir: Option<Pid>) -> io::Result<T> {
        self.init.send(&FromRelay::Ended(Ok(heir)))?;
        loop {
            std::thread::park();
        }
    }
}
