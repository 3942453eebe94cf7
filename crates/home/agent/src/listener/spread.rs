//! Serves the supervisor of a `--spread` job, and the job's jailed processes.

use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use afield_confine::grant::Origin;
use afield_confine::jail::Jail;
use afield_coordination::events::Kind;
use afield_hub::EventQueue;
use afield_link::wire;
use afield_linux::Pid;
use afield_proto::activity::LogEntry;
use afield_proto::channel::Incoming;
use afield_proto::messages::FromSupervisor;
use afield_proto::place::{NamedNode, Place};
use rustix::event::{PollFd, PollFlags, poll};

use super::Listener;
use crate::placement::sampling;
use crate::process::jailed::JailedJob;
use crate::process::supervisor::{Supervisor, SupervisorOptions};
use crate::threads::small_thread;

impl Listener {
    /// Keeps connections to `nodes` open for a `--spread` job. Reports the nodes' status to process `pid`,
    /// which schedules the job, until that process disconnects.
    pub(crate) fn spread(
        self: &Arc<Self>,
        pid: Pid,
        (socket, incoming): (UnixStream, Incoming),
        nodes: &[NamedNode],
        environment: &[Vec<u8>],
        jail: Option<Jail>,
        options: SupervisorOptions,
    ) {
        let view = jail.as_ref().map(|jail| jail.view.clone()).unwrap_or_default();
        let jailed = jail.map(|jail| JailedJob {
            jail,
            nodes: nodes.to_vec(),
            environment: environment.to_vec(),
        });
        // Without its socket, a jailed job runs all its programs at home.
        let listener = jailed.as_ref().and_then(|job| {
            job.listen()
                .inspect_err(|error| tracing::warn!(%pid, "the job's socket: {error}"))
                .ok()
        });

        let origin = || {
            Some(Origin {
                environment: environment.to_vec(),
                ..Origin::of_process(pid)
            })
        };
        let view_on = |place: &Place| {
            (
                place.clone(),
                self.connections.view_on(place, &view, environment, origin),
            )
        };

        let views = nodes.iter().map(|node| view_on(&node.place)).collect();
        let supervisor = Arc::new(Supervisor::new(socket, views, jailed, options));
        let _busy = self.connections.activity.begin_job();
        self.migrator.supervisors.insert(pid, &supervisor);

        std::thread::scope(|scope| {
            let copy = || read_messages(&self.connections.journal, &supervisor, incoming);
            // Without this thread, the log lacks the supervisor's entries, and pools do not grow.
            let _ = small_thread("supervisor log").spawn_scoped(scope, copy);
            if let Some(listener) = &listener {
                let accept = || accept_jailed(self, &supervisor, listener);
                if std::thread::Builder::new().spawn_scoped(scope, accept).is_err() {
                    let _ = supervisor.socket.shutdown(std::net::Shutdown::Both);
                }
            }
            sampling::run(&self.migrator, &supervisor, nodes, environment);
        });
        supervisor.jailed.iter().for_each(|job| job.jail.remove());
        self.migrator.supervisors.remove(pid, &supervisor);
    }
}

/// Accepts connections on `listener`, the socket through which one job's sandboxed processes reach the agent.
/// Returns when the supervisor of the job disconnects.
fn accept_jailed(server: &Arc<Listener>, supervisor: &Arc<Supervisor>, listener: &UnixListener) {
    while !supervisor.has_gone() {
        let mut polls = [
            PollFd::new(listener, PollFlags::IN),
            PollFd::new(&supervisor.socket, PollFlags::RDHUP),
        ];
        if poll(&mut polls, None).is_ok() && !polls[0].revents().is_empty() {
            match listener.accept() {
                Ok((socket, _)) => server.start_client(socket, Some(Arc::clone(supervisor))),
                // Descriptors may become available again.
                Err(_) => std::thread::sleep(Duration::from_millis(10)),
            }
        }
    }
}

/// Records the log entries and the demand that a job's supervisor sends, until it disconnects.
fn read_messages(journal: &EventQueue, supervisor: &Supervisor, mut incoming: Incoming) {
    let socket = &supervisor.socket;
    let _ = socket.set_read_timeout(None);
    while let Ok(frame) = incoming.wait_frame(socket.as_fd()) {
        match wire::decode(&frame.payload) {
            Ok(FromSupervisor::Log(entries)) => entries.into_iter().for_each(|entry| match entry {
                LogEntry::Place(pid, text) => journal.record(Kind::Place, pid, text),
                LogEntry::End(pid, text) => journal.record(Kind::End, pid, text),
            }),
            Ok(FromSupervisor::Waiting(count)) => supervisor.waiting.store(count, Ordering::Relaxed),
            Err(error) => tracing::debug!("a supervisor's message: {error}"),
        }
    }
}
