//! Connects and reconnects to a node through a remote shell. Either ssh or a configured command provides the
//! shell.
//!
//! A reconnection that reaches a machine with another host name is repeated: every 30 s after 16 misses. A
//! machine that was replaced therefore counts as unreachable. If ssh's configuration has changed, the session's first route is tried too.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use afield_dial::login::credentials::Credentials;
use afield_dial::login::messages::Messages;
use afield_dial::login::routes::Route;
use afield_dial::login::ssh::{self, Connection};
use afield_dial::login::waiters::Waiters;
use afield_dial::login::{Bootstrap, Bridge, Daemon, Login, Refusal, TERMINATE_TIME_MAX, Task, abbreviated};
use afield_dial::nodes::{Connector, GONE, NodeError};
use afield_link::secure::Fingerprint;
use afield_linux::Pid;
use afield_proto::place::Place;
use afield_sync::Mutex;
use afield_sync::mpsc::{self, Sender};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{PidfdFlags, Signal, kill_process_group, pidfd_open};

use super::rejections::{has_master, needs_login};
use super::{Connections, MainRequest};
use crate::session::outages::reachability::LoginPrompt;

/// After this many logins in a row to the wrong machine, each is followed by a pause. They may continue for days.
const PROMPT_MISSES_MAX: u32 = 16;
const MISS_PAUSE: Duration = Duration::from_secs(30);

/// A server's banner is shown only if the login takes longer than this.
const USUAL_SSH_TIME: Duration = Duration::from_secs(3);

/// The number of such logins, and the time and message of the last.
#[derive(Default)]
struct Misses(Option<(u32, Instant, String)>);

impl Misses {
    fn note(&mut self, refusal: Option<&Refusal>) {
        let count = self.0.take().map_or(1, |(count, ..)| count.saturating_add(1));
        let miss = refusal.filter(|refusal| refusal.is_elsewhere());
        self.0 = miss.map(|refusal| (count, Instant::now(), refusal.why.clone()));
    }

    /// Repeats the last refusal during a pause.
    fn pause(&self) -> Option<Refusal> {
        let (count, last, why) = self.0.as_ref()?;
        (*count >= PROMPT_MISSES_MAX && last.elapsed() < MISS_PAUSE).then(|| why.clone().into())
    }
}

impl Connections {
    /// Returns a closure that connects to a node by running ssh or a configured command. The closure is
    /// called again to reconnect, and runs only one such command at a time. Its first connection sets `daemon`.
    pub(crate) fn by_login(
        &self,
        place: &Place,
        name: &str,
        environment: &[Vec<u8>],
        home: Fingerprint,
        waiters: Weak<Waiters>,
        (prompt, daemon): (&Arc<LoginPrompt>, &Arc<OnceLock<Daemon>>),
    ) -> Connector {
        let (place, name) = (place.clone(), name.to_owned());
        let environment = environment.to_vec();
        if let Place::Shell(_) = place {
            self.instances
                .environments
                .lock()
                .insert(place.clone(), environment.clone());
        }
        let (kept, route) = match &place {
            Place::Ssh(url, _) => (self.options.runtime.ssh_connection(url), self.routes.get(url)),
            _ => (PathBuf::new(), None),
        };
        let running = Running {
            main_thread: self.main_thread.clone(),
            pid: Mutex::new(None),
            prompt: Arc::clone(prompt),
            node: name.clone(),
            command: match &place {
                Place::Shell(shell) => Some(abbreviated(shell)),
                _ => None,
            },
        };

        let rejections = Arc::clone(&self.rejections);
        let first_waiters = <Mutex<_>>::new(Some(waiters));
        let (daemon, misses) = (Arc::clone(daemon), Mutex::<Misses>::default());
        let recent = Arc::clone(&self.credentials);
        let accepted = <Mutex<_>>::new(Credentials::of(&environment));
        Box::new(move |_| {
            if let Some(refusal) = misses.lock().pause() {
                return Err(NodeError::Login {
                    node: name.clone(),
                    refusal,
                });
            }

            let task = Task::Bridge(home, daemon.get().map(|it| it.locator.as_str()));
            // Clients wait for the first connection only.
            let is_reconnect = first_waiters.lock().is_none();
            let waiters = first_waiters.lock().take().and_then(|waiters| waiters.upgrade());
            let connect = |login| running.connect(login, waiters.as_deref());
            let attempt = |credentials: &Credentials, environment: &[Vec<u8>], is_barred| match &place {
                Place::Shell(_) if is_barred => Err(needs_login(&name)),
                Place::Shell(shell) => connect(Login::by_shell(shell, environment, task)),
                Place::Ssh(url, options) => {
                    let by = |connection| connect(Login::by_ssh(url, options, environment, connection, task));
                    // On a reconnect, the persistent connection may be the one that was lost, which ssh
                    // notices late.
                    let first = match is_reconnect {
                        _ if is_barred => Err(needs_login(&name)),
                        false if kept.exists() => by(Connection::Persistent(&kept)),
                        _ => by(Connection::Own),
                    };
                    if !is_barred {
                        rejections.note(&place, credentials, &first);
                    }

                    first.or_else(|refusal| match refusal.needs_prompt {
                        true if is_reconnect && has_master(&kept) => by(Connection::PersistentOnly(&kept))
                            .inspect_err(|refusal| {
                                // The user's next login must be able to reach another machine.
                                if refusal.is_elsewhere() {
                                    ssh::retire_master(&kept);
                                }
                            }),
                        true if ssh::is_shared(url, environment) => by(Connection::Shared),
                        _ => Err(refusal),
                    })
                }
                Place::Embedded | Place::Tcp { .. } => {
                    Err("it is not a node that is reached by a login".to_owned().into())
                }
            };

            let with = |credentials: Credentials| {
                let is_barred = || is_reconnect && rejections.contains(&place, &credentials);
                let was_barred = is_barred();
                let outcome = attempt(&credentials, &credentials.apply(&environment), was_barred);
                if !was_barred || outcome.is_ok() {
                    rejections.note(&place, &credentials, &outcome);
                }

                let bridge = outcome.map_err(|refusal| match is_barred() {
                    true => needs_login(&name),
                    false => refusal,
                })?;
                *accepted.lock() = credentials;
                Ok::<_, Refusal>(bridge)
            };

            // The latest job's ssh-agent may lack this node's key.
            let proven = accepted.lock().clone();
            let latest = is_reconnect.then(|| recent.choose(&place)).flatten();
            let outcome = match latest.filter(|latest| *latest != proven) {
                Some(latest) => with(latest).or_else(|refusal| {
                    match (refusal.needs_prompt || refusal.is_rejected) && !proven.have_expired() {
                        true => with(proven),
                        false => Err(refusal),
                    }
                }),
                None => with(proven),
            };

            // Only that route leads to the jobs on the name's former machine. Its failures say nothing about logins to the new one.
            let is_sessions = |bridge: &Bridge| daemon.get().is_none_or(|it| it.key == bridge.daemon.key);
            let is_astray = outcome
                .as_ref()
                .map_or_else(Refusal::is_elsewhere, |it| !is_sessions(it));
            let environment = accepted.lock().apply(&environment);
            let outcome = match (&place, &route) {
                (Place::Ssh(url, options), Some(route))
                    if is_astray && Route::find(url, &environment).is_some_and(|new| new != *route) =>
                {
                    let former = connect(Login::by_ssh(
                        url,
                        options,
                        &environment,
                        Connection::Former(route),
                        task,
                    ));
                    let failed =
                        |why: &str| Refusal::elsewhere(&format!("its former route has failed ({why})"));
                    former.map_err(|refusal| failed(&refusal.why)).and_then(|bridge| {
                        Some(bridge)
                            .filter(is_sessions)
                            .ok_or_else(|| failed("it leads elsewhere too"))
                    })
                }
                _ => outcome,
            };

            misses.lock().note(outcome.as_ref().err());

            // The daemon of an ssh node outlives sshd and any tunnel, so only a login can show that it is gone.
            if let (true, Place::Shell(_), Err(refusal)) = (is_reconnect, &place, &outcome)
                && !refusal.needs_prompt
                && suggests_gone(&refusal.why)
            {
                return Err(NodeError::Unreachable {
                    node: name.clone(),
                    source: io::Error::new(GONE, refusal.why.clone()),
                });
            }

            let bridge = outcome.map_err(|refusal| NodeError::Login {
                node: name.clone(),
                refusal,
            })?;
            daemon.get_or_init(|| bridge.daemon.clone());
            Ok((bridge.stream, Some(bridge.daemon.key)))
        })
    }
}

/// Guesses whether a reconnect failed because the node no longer exists. Returns `false` if the error message
/// `why` suggests a network outage instead. Launch commands reveal the difference only in their
/// message text.
fn suggests_gone(why: &str) -> bool {
    const OUTAGE: [&str; 10] = [
        "timed out",
        "timeout",
        "unreachable",
        "no route",
        "resol",
        "no such host",
        "unable to con",
        "refused",
        "connection reset",
        "connection closed",
    ];
    let why = why.to_lowercase();
    !OUTAGE.iter().any(|phrase| why.contains(phrase))
}

/// The ssh process or launch command through which home is connected to a node. Dropping this terminates the
/// process.
struct Running {
    main_thread: Sender<MainRequest>,
    pid: Mutex<Option<Pid>>,
    prompt: Arc<LoginPrompt>,
    node: String,
    /// The configured command that provides a shell on the node, abbreviated for display. It may wait in a
    /// batch queue. `None` for ssh.
    command: Option<String>,
}

impl Running {
    /// Runs ssh or the configured command to reach the node. First terminates the process started for the
    /// previous connection.
    fn connect(&self, login: io::Result<Login>, waiters: Option<&Waiters>) -> Result<Bridge, Refusal> {
        let gone = || Refusal::from("the agent is shutting down".to_owned());
        let failed = |error: io::Error| Refusal::from(error.to_string());
        self.replace(None);
        let login = login.map_err(failed)?;
        let (answer, answered) = mpsc::channel();
        self.main_thread
            .send(MainRequest::StartLogin(Box::new(login), answer))
            .map_err(|_| gone())?;

        let (pid, mut copying) = answered.recv().map_err(|_| gone())?.map_err(failed)?;
        self.replace(Some(pid));
        waiters.inspect(|waiters| waiters.set_pending(true));
        let shell = self.await_shell(&mut copying, waiters);
        if shell.is_err() {
            terminate(pid);
        }

        waiters.inspect(|waiters| waiters.set_pending(false));
        shell?;
        copying.finish(&|sent, total| {
            waiters.inspect(|waiters| waiters.show_copy(sent, total));
        })
    }

    /// Waits until ssh or the configured launch command provides a shell on the node. A launch command may
    /// sit in a batch queue, so it has no time limit as long as a client is waiting for the node.
    fn await_shell(&self, copying: &mut Bootstrap, waiters: Option<&Waiters>) -> Result<(), Refusal> {
        match (waiters, &self.command) {
            (None, _) => self.await_reconnection(copying),
            (Some(waiters), None) => {
                let began = Instant::now();
                copying.await_attended_shell(&|messages| {
                    // A silent ssh has a timeout, so there is no need to mention it.
                    if began.elapsed() >= USUAL_SSH_TIME && messages.since(0).1 > 0 {
                        waiters.show_messages(&self.node, "ssh", messages);
                    }
                    waiters.check()
                })
            }
            (Some(waiters), Some(command)) => {
                let show = |messages: &Messages| waiters.show_messages(&self.node, command, messages);
                copying.await_shell(None, &|messages| waiters.check().map(|()| show(messages)))?;
                show(&copying.messages);
                Ok(())
            }
        }
    }

    /// Waits for the shell of a reconnection, and passes on any link that the login prints.
    fn await_reconnection(&self, login: &mut Bootstrap) -> Result<(), Refusal> {
        let began = Instant::now();
        let outcome = login.await_attended_shell(&|messages| {
            if began.elapsed() >= USUAL_SSH_TIME && messages.has_link() {
                *self.prompt.lock() = messages.since(0).0;
            }
            Ok(())
        });

        let mut prompt = self.prompt.lock();
        if outcome.is_ok() {
            prompt.clear();
        } else if prompt.is_empty() && login.messages.has_link() {
            // A login that fails at once is repeated every few seconds, so only its first link is shown.
            *prompt = login.messages.since(0).0;
        }
        outcome
    }

    fn replace(&self, pid: Option<Pid>) {
        if let Some(before) = std::mem::replace(&mut *self.pid.lock(), pid) {
            // An error means that the agent is exiting, which kills the command anyway.
            let _ = self.main_thread.send(MainRequest::EndLogin(before));
        }
    }
}

/// Cancels a launch command, such as `srun`, that has not yet reached its node. Sends `SIGTERM` and waits a
/// limited time for the command to exit. `SIGKILL` would leave the job of `srun` in the batch queue.
///
/// `pid` is also the command's process group id. It stays valid because the command is not reaped before
/// [`MainRequest::EndLogin`].
fn terminate(pid: Pid) {
    if let Some(pid) = pid.to_rustix()
        && let Ok(process) = pidfd_open(pid, PidfdFlags::empty())
        && kill_process_group(pid, Signal::TERM).is_ok()
        && let Ok(limit) = Timespec::try_from(TERMINATE_TIME_MAX)
    {
        let mut polls = [PollFd::new(&process, PollFlags::IN)];
        // A command that outlasts the timeout is killed later.
        let _ = rustix::io::retry_on_intr(|| poll(&mut polls, Some(&limit)));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.replace(None);
    }
}
