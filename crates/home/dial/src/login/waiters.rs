//! Lets several afield commands, such as `afield run`, wait for home to log in to the same node.
//!
//! A login through `srun` may spend hours in a batch queue. The login continues as long as any command waits
//! for it, so interrupting one command does not cost the others their place in the queue. Every waiting
//! command shows the login's output.

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_proto::channel;
use afield_proto::messages::{Answer, ToDeputy};
use afield_proto::place::Place;
use afield_proto::reports::Progress;
use afield_sync::{Condvar, Mutex, rank};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::messages::Messages;
use super::{LOGIN_TIME_MAX, POLL_PERIOD, TERMINATE_TIME_MAX};

/// Delay before the user sees the output of a login command such as ssh. A quick login thus prints nothing.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// How long a login command may stay silent before afield prints a "waiting" message.
const SILENT_TIME_MAX: Duration = Duration::from_secs(10);

/// A client, such as `afield run`, that waits for the login to a node and shows its progress to the user.
pub trait Requester: Send + Sync {
    /// Returns whether the client is still connected.
    fn is_waiting(&self) -> bool;

    /// Shows the user why the node is not ready. Must not block.
    fn show(&self, text: String);

    /// Shows how much of the afield executable has been uploaded to the node. Must not block.
    fn show_copy(&self, _sent: u64, _total: u64) {}
}

/// The client connection of `afield run` or `afield move`.
pub struct Client {
    socket: OwnedFd,
    is_move: bool,
}

impl Client {
    /// Returns an object that reports login progress to the `afield run` client on `socket`. Returns `None`
    /// if the agent is out of descriptors.
    pub fn of_job(socket: BorrowedFd<'_>) -> Option<Arc<dyn Requester>> {
        Self::duplicate(socket, false)
    }

    /// Returns an object that reports login progress to the `afield move` client on `socket`. Returns `None`
    /// if the agent is out of descriptors.
    pub fn of_move(socket: BorrowedFd<'_>) -> Option<Arc<dyn Requester>> {
        Self::duplicate(socket, true)
    }

    fn duplicate(socket: BorrowedFd<'_>, is_move: bool) -> Option<Arc<dyn Requester>> {
        let socket = socket.try_clone_to_owned().ok()?;
        Some(Arc::new(Self { socket, is_move }))
    }

    fn is_ready(&self, events: PollFlags) -> bool {
        let mut polls = [PollFd::new(&self.socket, events)];
        poll(&mut polls, Some(&Timespec::default())).is_ok_and(|count| count > 0)
    }

    /// Sends a login progress message to this client, such as `afield run`. Drops the message if the socket
    /// is full, so that a stopped client cannot delay the login for others.
    fn send(&self, message: &impl serde::Serialize) {
        if self.is_ready(PollFlags::OUT) {
            let _ = channel::send_control(self.socket.as_fd(), 0, message, None);
        }
    }
}

impl Requester for Client {
    fn is_waiting(&self) -> bool {
        !self.is_ready(PollFlags::RDHUP)
    }

    fn show(&self, text: String) {
        match self.is_move {
            true => self.send(&Answer::Moving(Progress::Waiting(text))),
            false => self.send(&ToDeputy::Notice(text)),
        }
    }

    fn show_copy(&self, sent: u64, total: u64) {
        if !self.is_move {
            self.send(&ToDeputy::Copying { sent, total });
        }
    }
}

/// The clients, such as `afield run`, that wait for home to log in to a node through ssh or another command.
/// They are grouped by node and connection number, since home may have several connections to one node.
#[derive(Default)]
pub struct Logins {
    nodes: Mutex<HashMap<(Place, u32), Weak<Waiters>>>,
    stopping: Arc<AtomicBool>,
}

impl Logins {
    /// Takes the lock for logging in to a node, waiting for any login in progress.
    ///
    /// `requester` is the client that needs the login, such as `afield run`, and can cancel the wait. With a
    /// requester, the wait may be unbounded, because a login can sit in a batch system's queue. With `None`,
    /// the login timeout applies.
    ///
    /// # Errors
    ///
    /// Returns the reason if the wait was abandoned.
    pub fn take_turn(
        &self,
        key: (Place, u32),
        requester: Option<Arc<dyn Requester>>,
    ) -> Result<LoginGuard, String> {
        let waiters = {
            let mut nodes = self.nodes.lock();
            let entry = nodes.entry(key).or_default();
            entry.upgrade().unwrap_or_else(|| {
                let waiters = Arc::new(Waiters {
                    state: Mutex::default(),
                    released: Condvar::new(),
                    stopping: Arc::clone(&self.stopping),
                });
                *entry = Arc::downgrade(&waiters);
                waiters
            })
        };
        let id = waiters.enter(requester)?;
        Ok(LoginGuard { waiters, id })
    }

    fn all(&self) -> Vec<Arc<Waiters>> {
        self.nodes.lock().values().filter_map(Weak::upgrade).collect()
    }

    /// Whether any client is waiting for a login to a node.
    pub fn is_busy(&self) -> bool {
        !self.all().is_empty()
    }

    /// Cancels the logins to nodes that are still waiting for a remote shell. Waits a limited time for the
    /// login commands to exit, so that a command such as Slurm's `srun` can cancel its queued job.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        let deadline = Instant::now() + 2 * POLL_PERIOD + TERMINATE_TIME_MAX;
        for waiters in self.all() {
            let left = deadline.saturating_duration_since(Instant::now());
            let state = waiters.state.lock();
            drop(
                waiters
                    .released
                    .wait_timeout_while(state, left, |state| state.is_pending),
            );
        }
    }
}

/// The afield commands, such as `afield run`, that are waiting for home to log in to one node.
pub struct Waiters {
    state: Mutex<State, rank::LoginWaiters>,
    /// Signalled when a thread finishes trying to log in to the node, so that another thread may try.
    released: Condvar,
    stopping: Arc<AtomicBool>,
}

#[derive(Default)]
struct State {
    /// True while a thread is logging in to this node. Other threads must wait their turn.
    is_taken: bool,
    /// Whether the login command, such as `srun`, is still waiting for a remote shell.
    is_pending: bool,
    waiters: HashMap<u64, Waiter>,
    last_id: u64,
}

struct Waiter {
    requester: Option<Arc<dyn Requester>>,
    since: Instant,
    /// Number of lines of login output, such as ssh's, already sent to `requester`. `None` until `requester`
    /// gets its first progress message.
    seen: Option<u64>,
}

impl State {
    /// Fails if a thread should stop waiting for home to log in to the node. A thread that serves a command
    /// such as `afield run` waits until that command disconnects. Any other thread gives up if the remote
    /// shell has not started within `LOGIN_TIME_MAX`.
    fn check(&self, waiter: &Waiter) -> Result<(), String> {
        match &waiter.requester {
            Some(requester) if !requester.is_waiting() => Err("the wait was interrupted".to_owned()),
            None if self.is_pending && waiter.since.elapsed() > LOGIN_TIME_MAX => {
                Err(format!("no shell within {} s", LOGIN_TIME_MAX.as_secs()))
            }
            _ => Ok(()),
        }
    }

    fn check_id(&self, id: u64) -> Result<(), String> {
        self.waiters.get(&id).map_or(Ok(()), |waiter| self.check(waiter))
    }
}

impl Waiters {
    /// Blocks until no other thread is logging in to this node, and takes the login lock. `requester` is the
    /// client that needs the node, such as `afield run`. The client is first registered as a waiter, and its
    /// waiter ID is returned.
    fn enter(&self, requester: Option<Arc<dyn Requester>>) -> Result<u64, String> {
        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        let waiter = Waiter {
            requester,
            since: Instant::now(),
            seen: None,
        };
        state.waiters.insert(id, waiter);
        while state.is_taken {
            state = self.released.wait_timeout(state, POLL_PERIOD).0;
            if let Err(why) = state.check_id(id) {
                state.waiters.remove(&id);
                return Err(why);
            }
        }
        state.is_taken = true;
        Ok(id)
    }

    /// Records whether the login command, such as ssh or `srun`, is running but has not yet started a shell
    /// on the node.
    pub fn set_pending(&self, is_pending: bool) {
        self.state.lock().is_pending = is_pending;
    }

    /// Returns an error if logging in to the node should be abandoned. That is the case if the agent is
    /// stopping, or if every waiting client has given up.
    pub fn check(&self) -> Result<(), String> {
        if self.stopping.load(Ordering::Acquire) {
            return Err("the agent was stopped".to_owned());
        }
        let state = self.state.lock();
        let checks = state.waiters.values().map(|waiter| state.check(waiter));
        checks.reduce(Result::or).unwrap_or(Ok(()))
    }

    /// Sends the new output lines of the login `command`, such as ssh, to each client that waits for the
    /// login to `node`.
    pub fn show_messages(&self, node: &str, command: &str, messages: &Messages) {
        for waiter in self.state.lock().waiters.values_mut() {
            let waited = waiter.since.elapsed();
            let Some(requester) = waiter.requester.as_ref().filter(|_| waited >= QUIET_TIME) else {
                continue;
            };
            let (mut lines, count) = messages.since(waiter.seen.unwrap_or(0));
            if lines.is_empty() && waiter.seen.is_none() && waited >= SILENT_TIME_MAX {
                lines.push(format!("waiting for `{command}` to give a shell"));
            }
            for line in lines {
                requester.show(format!("node {node}: {line}"));
                waiter.seen = Some(count);
            }
        }
    }

    /// Reports how much of the afield executable has been uploaded to the node. The report goes to every
    /// client, such as `afield run`, that is waiting for the node.
    pub fn show_copy(&self, sent: u64, total: u64) {
        let state = self.state.lock();
        let requesters = state.waiters.values().flat_map(|waiter| &waiter.requester);
        requesters.for_each(|requester| requester.show_copy(sent, total));
    }
}

/// The exclusive right to log in to a node.
pub struct LoginGuard {
    waiters: Arc<Waiters>,
    id: u64,
}

impl LoginGuard {
    /// Returns the clients that wait for the login to this node.
    pub fn waiters(&self) -> Weak<Waiters> {
        Arc::downgrade(&self.waiters)
    }

    /// Fails if the command that requested this login to a node, such as `afield run`, has stopped waiting
    /// for the login. The login itself may continue, because other commands may need the same node.
    pub fn check(&self) -> Result<(), String> {
        self.waiters.state.lock().check_id(self.id)
    }
}

impl Drop for LoginGuard {
    fn drop(&mut self) {
        let mut state = self.waiters.state.lock();
        state.waiters.remove(&self.id);
        state.is_taken = false;
        state.is_pending = false;
        // The next login runs another command.
        state.waiters.values_mut().for_each(|waiter| waiter.seen = None);
        self.waiters.released.notify_all();
    }
}
