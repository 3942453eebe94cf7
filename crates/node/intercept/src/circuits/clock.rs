//! The timer thread for guests' sockets to mailboxes (afield's message queues). When the node serves such a
//! socket in place of home, this thread enforces `SO_RCVTIMEO`, and [reports to home which messages were
//! read](super::traffic).
//!
//! A read may first wait on the node and later be forwarded to home. Home's kernel would start the timeout
//! again, so this thread cancels the read at its original deadline.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Instant;

use afield_mount::session;
use tracing::debug;

use super::requests::{Request, answer};
use super::state::State;
use super::{Task, ThreadKind, run_tasks};
use crate::SupervisorState;

impl Request {
    /// Returns the task that fails this read with `EAGAIN`, for use when the socket's receive timeout has
    /// expired.
    pub fn expired(&self) -> Task {
        Task::Answer(self.kind, self.id, answer(-i64::from(libc::EAGAIN)))
    }

    fn is_due(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|until| until <= now)
    }
}

impl State {
    /// Schedules a timer wakeup for a blocked read's deadline, unless an earlier wakeup is pending.
    pub fn schedule_deadline(&mut self, until: Option<Instant>) {
        if let Some(until) = until
            && self.next_deadline.is_none_or(|next| until < next)
        {
            self.next_deadline = Some(until);
            self.tasks.push(Task::WakeAt(until));
        }
    }

    /// Times out guests' reads from afield mailboxes (message queues) once their `SO_RCVTIMEO` deadline has
    /// passed. Returns the earliest remaining deadline.
    fn expire(&mut self, now: Instant) -> Option<Instant> {
        let mut waiting = Vec::new();
        for socket in self.sockets.values_mut() {
            let asked = socket.pending.iter_mut();
            for asked in asked.filter(|asked| !asked.is_timed_out && asked.request.deadline.is_some()) {
                asked.is_timed_out = asked.request.is_due(now);
                match asked.is_timed_out {
                    true if asked.is_sent => self.tasks.push(Task::Cancel(asked.request.id)),
                    true => {}
                    false => waiting.extend(asked.request.deadline),
                }
            }
            let Some(lent) = &mut socket.lent else { continue };
            let readers = lent.readers.iter().map(|(request, _)| request);
            for request in readers.chain(&lent.held) {
                match request.is_due(now) {
                    true => self.tasks.push(request.expired()),
                    false => waiting.extend(request.deadline),
                }
            }
            lent.readers.retain(|(request, _)| !request.is_due(now));
            lent.held.retain(|request| !request.is_due(now));
        }
        self.next_deadline = waiting.into_iter().min();
        self.next_deadline
    }
}

/// Starts the thread that times out guests' reads from afield mailboxes (message queues). Returns the channel
/// for scheduling the thread's wakeups. The thread runs until `supervisor` is dropped.
pub(super) fn start(supervisor: &Arc<SupervisorState>) -> Sender<Instant> {
    let (sender, receiver) = channel();
    let supervisor = Arc::downgrade(supervisor);
    if let Err(error) = session::start("clock", move || serve(&supervisor, &receiver)) {
        debug!("reads of mailboxes have no time limit: {error}");
    }
    sender
}

fn serve(supervisor: &Weak<SupervisorState>, times: &Receiver<Instant>) {
    let mut next: Option<Instant> = None;
    loop {
        let heard = match next {
            Some(next) => times.recv_timeout(next.saturating_duration_since(Instant::now())),
            None => times.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        match (heard, supervisor.upgrade()) {
            (Ok(time), _) => next = Some(next.map_or(time, |next| next.min(time))),
            (Err(RecvTimeoutError::Timeout), Some(supervisor)) => {
                let now = Instant::now();
                let mut state = supervisor.circuits.lock();
                let limit = state.expire(now);
                run_tasks(&supervisor, state, ThreadKind::Unrestricted);
                let news = supervisor
                    .circuits
                    .traffic
                    .flush_reports(&supervisor.mount.writer, now);
                next = limit.into_iter().chain(news).min();
            }
            (Err(_), _) => return,
        }
    }
}
