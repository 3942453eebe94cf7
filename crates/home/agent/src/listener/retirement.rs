//! Decides whether the agent is idle, and lets it make way for one with [other rights](afield_proto::inheritance).

use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use afield_linux::{Pid, Timer};
use afield_proto::channel::ChannelError;
use afield_proto::inheritance::is_sandboxed_from;
use afield_proto::messages::{Answer, Retirement};
use afield_proto::start::READY_VARIABLE;

use super::{Listener, reply};
use crate::connect::MainRequest;

/// Maximum time to wait for what a job that has just ended still holds.
const SETTLING_TIME_MAX: Timer = Timer::new("retirement", Duration::from_secs(1), Duration::ZERO);

impl Listener {
    /// Returns whether the agent's exit would disturb any process. Sessions without guests do not count.
    pub(crate) fn is_in_use(&self) -> bool {
        // A starting job counts as activity until it has a guest, so the order matters.
        self.connections.activity.is_busy()
            || self.connections.logins.is_busy()
            || self.connections.sessions.guest_count() > 0
            || afield_image::monitor::is_active()
            || self.queue.is_busy()
            || !self.migrator.frozen.is_empty()
            || self.coordination_usage.in_use.load(Ordering::Acquire)
    }

    pub(super) fn answer_retire(&self, client: Pid, socket: UnixStream) -> Result<(), ChannelError> {
        if self.sessions().iter().any(|session| session.runs(client)) {
            return reply(&socket, Answer::Retirement(Retirement::Nested));
        }

        // A successor would lack the options of an agent that was started by hand.
        let is_foreground = std::env::var_os(READY_VARIABLE).is_none();
        if is_foreground || !self.close_if_idle() {
            let declined = Retirement::Declined {
                is_foreground,
                is_sandboxed: is_sandboxed_from(client),
            };
            return reply(&socket, Answer::Retirement(declined));
        }

        // No job can begin any more, so the agent must exit even if the client has gone.
        tracing::info!(%client, "the agent is exiting, because a command with other rights replaces it");
        let replied = reply(&socket, Answer::Retirement(Retirement::Ending));
        self.stop_clients.lock().push(socket);
        self.connections.tell_main_thread(MainRequest::Stop);
        replied
    }

    fn close_if_idle(&self) -> bool {
        if self.await_leaving() > 0 {
            return false;
        }

        let deadline = Instant::now() + SETTLING_TIME_MAX.get();
        while !self.connections.activity.close_unless(|| self.is_in_use()) {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        true
    }
}
