//! Tells home on which ports of its loopback a contained job has found no server, since the user may have meant home's.
//!
//! The node's kernel executes such a `connect`, and the session does not see the result. A thread therefore looks for the server,
//! while the call continues. Many clients start their server after a refusal, or wait for it, so a report is delayed until
//! `SERVER_TIME` has passed or the first process has ended. The job never waits for home on this account.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use afield_context::{Context, threads};
use afield_link::ports::PortReport;
use afield_linux::Pid;
use afield_linux::proc::TcpListener;
use afield_sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};

/// How long a server may take to appear after a refusal.
const SERVER_TIME: Duration = Duration::from_secs(2);
/// How often the delayed reports are sent, and how long a port that has a server is not examined again.
const INTERVAL: Duration = Duration::from_secs(1);
const QUEUE_LENGTH: usize = 256;
/// How long the end of a job waits for the thread.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(1);

enum Event {
    Connect(u16),
    Listen(u16),
    /// Report at once, and then drop the sender.
    Flush(SyncSender<()>),
}

/// The loopback connections of one job.
pub struct RefusedPorts {
    context: Arc<Context>,
    relay: Pid,
    /// A process in the job's network namespace, by its pid on the node.
    init: Pid,
    /// The queue of the thread, which starts with the first event.
    events: OnceLock<SyncSender<Event>>,
}

impl RefusedPorts {
    pub fn new(context: &Arc<Context>, relay: Pid, init: Pid) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            relay,
            init,
            events: OnceLock::new(),
        })
    }

    /// Notes that thread `tid` is about to connect its descriptor `number` to `port`.
    pub(crate) fn note(&self, tid: Pid, number: u32, port: u16) {
        // The resolver connects UDP sockets in order to sort its results.
        let (link, mut protocol) = (format!("/proc/{tid}/fd/{number}"), [0_u8; 32]);
        if rustix::fs::getxattr(link, "system.sockprotoname", &mut protocol[..]).is_err()
            || !protocol.starts_with(b"TCP")
        {
            return;
        }

        self.send(Event::Connect(port));
    }

    /// Notes that the job has had a server on `port`. A test's server is often gone before the thread looks for it, and home may have
    /// one on the same port by chance.
    pub fn note_server(&self, port: u16) {
        self.send(Event::Listen(port));
    }

    fn send(&self, event: Event) {
        if self.events.get_or_init(|| self.start()).try_send(event).is_err() {
            tracing::trace!("a socket of job {} is not examined", self.relay);
        }
    }

    /// Sends the delayed reports.
    pub fn flush(&self) {
        let Some(events) = self.events.get() else {
            return;
        };

        let (sender, done) = mpsc::sync_channel(0);
        if events.try_send(Event::Flush(sender)).is_err()
            || done.recv_timeout(FLUSH_TIME_MAX) == Err(RecvTimeoutError::Timeout)
        {
            tracing::debug!("job {} ends before its refused ports are reported", self.relay);
        }
    }

    fn start(&self) -> SyncSender<Event> {
        let (sender, events) = mpsc::sync_channel(QUEUE_LENGTH);
        let (context, relay, init) = (Arc::clone(&self.context), self.relay, self.init);

        let log =
            move |error: io::Error| tracing::debug!("examining the connections of job {relay}: {error}");
        threads::start("refused ports", move || {
            examine(&events, &context, relay, init).unwrap_or_else(log)
        })
        .unwrap_or_else(log);
        sender
    }
}

fn examine(events: &Receiver<Event>, context: &Context, relay: Pid, init: Pid) -> io::Result<()> {
    let (mut refused, mut served) = (HashMap::<u16, Instant>::new(), HashSet::<u16>::new());
    let mut own = HashSet::<u16>::new();
    let mut next_report = Instant::now();
    loop {
        let first = match refused.is_empty() {
            true => events.recv().map_err(|_| RecvTimeoutError::Disconnected),
            false => events.recv_timeout(next_report.saturating_duration_since(Instant::now())),
        };
        if matches!(first, Err(RecvTimeoutError::Disconnected)) {
            return Ok(());
        }

        let now = Instant::now();
        let is_time = now >= next_report;
        if is_time {
            next_report = now + INTERVAL;
            served.clear();
        }

        let mut flushes = Vec::new();
        for event in first.into_iter().chain(events.try_iter().take(QUEUE_LENGTH)) {
            match event {
                Event::Connect(port) if served.contains(&port) => {}
                Event::Connect(port) => _ = refused.entry(port).or_insert(now),
                Event::Listen(port) => _ = own.insert(port),
                Event::Flush(sender) => flushes.push(sender),
            }
        }
        refused.retain(|port, _| !own.contains(port));
        if refused.is_empty() {
            continue;
        }

        served = TcpListener::all(init)?
            .iter()
            .map(|it| it.address.port())
            .collect();
        refused.retain(|port, _| !served.contains(port));

        let due =
            refused.extract_if(|_, since| !flushes.is_empty() || is_time && now - *since >= SERVER_TIME);
        let ports = Vec::from_iter(due.map(|(port, _)| port));
        if !ports.is_empty() {
            let report = PortReport::Refused(ports);
            context.home.ports(relay, report).map_err(io::Error::other)?;
        }
    }
}
