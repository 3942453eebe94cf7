//! The contact: the background process that keeps one ssh login to a node's gateway. Users know it as a part of the agent.
//!
//! It passes on the commands' requests, sends the rest of each snapshot, and answers the misses of unfinished jobs. It has no state that matters,
//! so any later one continues its work. It is apart from the agent's sessions, so that an upload of gigabytes does not delay a shell, and so that
//! neither keeps the other from ending.

mod answers;
mod link;
mod uploads;

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_archives::Hosts;
use afield_link::PROTOCOL;
use afield_link::secure::Fingerprint;
use afield_linux::own_files;
use afield_proto::runtime::RuntimeDir;
use afield_snapshot::calls::{Submit, Watch};
use afield_snapshot::jobs::{SnapshotState, Status};
use afield_snapshot::{Id, frames};
use afield_sync::{Condvar, Mutex};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use self::link::Link;
pub use self::uploads::Upload;
use crate::client::socket_of;
use crate::records::{Node, Record, origin};
use crate::{About, Error, Result, spawn};

/// How long a wait for home must last to be shown.
pub const NOTABLE_WAIT_MS: i64 = 1000;

/// How long a contact stays without an unfinished job or a command.
const IDLE_TIME: Duration = Duration::from_mins(10);

/// The pauses between failed logins. Each is twice the previous one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// How long a command's question about an upload waits for its end.
const UPLOAD_WAIT: Duration = Duration::from_millis(250);

/// Maximum number of commands' requests at once. Further ones wait to be accepted.
const CLIENTS_MAX: usize = 256;
const CLIENT_TIME_MAX: Duration = Duration::from_mins(1);

/// A command's request. It follows the command's environment, which ssh needs. The reply is a [`Fault`], or else encoded as a node's.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Local {
    /// An encoded request for the node.
    Forward(ByteBuf),
    Submit(Box<Submit>),
    Status {
        is_fresh: bool,
    },
    Upload {
        snapshot: Id,
        revision: u64,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Fault {
    Unreachable(String),
    /// Another attempt without the user could lock their account.
    NeedsPrompt(String),
    /// The connection has ended before the reply.
    Interrupted,
}

pub struct Options {
    pub node: Node,
    pub runtime: RuntimeDir,
    pub home: Fingerprint,
    /// Absent if nodes may download nothing.
    pub download_hosts: Option<Hosts>,
}

struct Contact {
    options: Options,
    socket: PathBuf,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    /// Set once the node's status is known.
    link: Option<Arc<Link>>,
    status: Status,
    /// The number of logins that have begun, and the number and cause of the last that has failed.
    logins: u64,
    failure: Option<(u64, Fault)>,
    /// Whether a command waits for a login.
    is_wanted: bool,
    environment: Vec<Vec<u8>>,
    clients: usize,
    used_at: Instant,
    uploads: HashMap<Id, Upload>,
    /// Whether one of them is large. Another would probably send the same environment.
    has_large_upload: bool,
}

/// Runs a contact until it is idle or stopped. Returns at once if the node has one.
pub fn serve(options: Options) -> Result<()> {
    let socket = socket_of(&options.runtime, &options.node);
    let path = socket.with_extension("lock");
    let lock = File::create(&path).at(&path)?;
    if lock.try_lock().is_err() {
        return Ok(());
    }
    let listener = own_files::remove_socket(&socket)
        .and_then(|()| UnixListener::bind(&socket))
        .at(&socket)?;

    let environment = afield_home_sys::process::environment()
        .into_iter()
        .map(|it| it.into_bytes());
    let contact = Arc::new(Contact {
        options,
        socket,
        state: Mutex::new(State {
            link: None,
            status: Status::default(),
            logins: 0,
            failure: None,
            is_wanted: false,
            environment: environment.collect(),
            clients: 0,
            used_at: Instant::now(),
            uploads: HashMap::new(),
            has_large_upload: false,
        }),
        changed: Condvar::new(),
    });
    let server = Arc::clone(&contact);
    spawn("clients", move || server.accept(&listener))?;

    contact.keep_logged_in();
    contact.exit()
}

impl Contact {
    fn exit(&self) -> ! {
        own_files::remove_socket(&self.socket).unwrap_or_else(|error| tracing::debug!("{error}"));
        afield_linux::process::exit(0)
    }

    fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_all();
    }

    fn is_active(&self) -> bool {
        self.options
            .node
            .is_active()
            .inspect_err(|error| tracing::warn!("{error}"))
            .unwrap_or(false)
    }

    fn is_idle(&self) -> bool {
        let state = self.state.lock();
        let is_unused = state.clients == 0 && (state.used_at.elapsed() >= IDLE_TIME || !self.socket.exists());
        drop(state);
        is_unused && !self.is_active()
    }

    /// ssh ends with the thread that has started it, so this is the main thread's job.
    fn keep_logged_in(self: &Arc<Self>) {
        let mut pause = Duration::ZERO;
        while !self.is_idle() {
            let (mut state, _) = self
                .changed
                .wait_timeout_while(self.state.lock(), pause, |it| !it.is_wanted);
            let is_wanted = std::mem::take(&mut state.is_wanted);
            let is_barred = matches!(state.failure, Some((_, Fault::NeedsPrompt(_))));
            drop(state);

            pause = (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            if !is_wanted && (is_barred || !self.is_active()) {
                continue;
            }
            let mut state = self.state.lock();
            state.logins += 1;
            let (number, environment) = (state.logins, state.environment.clone());
            drop(state);

            let fault = match link::log_in(&self.options, &environment) {
                Ok(login) => {
                    let fault = self.watch(&login.link);
                    if self.state.lock().link.take().is_some() {
                        pause = PAUSE_MIN;
                    }
                    login.explain(fault)
                }
                Err(fault) => fault,
            };
            tracing::debug!(node = self.options.node.name, ?fault, "no contact");
            self.update(|state| state.failure = Some((number, fault)));
        }
    }

    /// Follows the node's status, until the link fails or is no longer needed.
    fn watch(self: &Arc<Self>, link: &Arc<Link>) -> Fault {
        let (answers, mut seen) = (Arc::new(answers::Answers::default()), None);
        while !self.is_idle() {
            let status = match link.call(Watch { seen }) {
                Ok(Ok(status)) => status,
                Ok(Err(why)) => return Fault::Unreachable(why),
                Err(fault) => return fault,
            };
            seen = Some(status.digest());
            self.note(link, &status);

            for snapshot in status.snapshots.iter().filter(|it| !it.waits.is_empty()) {
                if let Some(record) = self.authorization(snapshot) {
                    answers.start(&self.options.node, link, snapshot, &record);
                }
            }
        }
        Fault::Interrupted
    }

    /// Returns home's record of a snapshot, if the node may ask for its files now.
    fn authorization(&self, snapshot: &SnapshotState) -> Option<Record> {
        let record = snapshot
            .is_running()
            .then(|| self.options.node.record(snapshot.id))?;
        let record = record.inspect_err(|error| tracing::warn!("{error}")).ok()??;
        (record.origin == origin()).then_some(record)
    }

    /// Takes a status as the latest, unless a reply has overtaken it, and starts the uploads that it calls for.
    fn note(self: &Arc<Self>, link: &Arc<Link>, status: &Status) {
        let mut state = self.state.lock();
        let is_overtaken = (1..60_000).contains(&state.status.now_ms.saturating_sub(status.now_ms));
        if !is_overtaken || state.link.is_none() {
            self.options
                .node
                .save(status)
                .unwrap_or_else(|error| tracing::warn!("{error}"));
            state.status = status.clone();
        }
        if !link.is_closed() {
            (state.link, state.failure) = (Some(Arc::clone(link)), None);
        }

        for snapshot in &status.snapshots {
            let is_due = state
                .uploads
                .get(&snapshot.id)
                .is_none_or(|it| it.is_due(snapshot.revision));
            if let Some(record) = is_due.then(|| self.authorization(snapshot)).flatten() {
                let (contact, link, id) = (Arc::clone(self), Arc::clone(link), snapshot.id);
                let started = spawn("upload", move || uploads::run(&contact, &link, id, &record));
                state.uploads.entry(id).or_default().begin(started.err());
            }
        }
        drop(state);
        self.changed.notify_all();
    }

    /// Returns the link, after a new login if there is none.
    fn link(&self) -> Result<Arc<Link>, Fault> {
        let mut state = self.state.lock();
        let earlier = state.logins;
        loop {
            match (&state.link, &state.failure) {
                (Some(link), _) if !link.is_closed() => return Ok(Arc::clone(link)),
                (_, Some((number, fault))) if *number > earlier => return Err(fault.clone()),
                _ => state.is_wanted |= state.logins == earlier,
            }
            self.changed.notify_all();
            // Each step of a login has its own timeout.
            state = self.changed.wait_while(state, |it| {
                let has_failed = it.failure.as_ref().is_some_and(|(number, _)| *number > earlier);
                !has_failed
                    && it.link.as_ref().is_none_or(|link| link.is_closed())
                    && (it.is_wanted || it.logins > earlier)
            });
        }
    }

    fn accept(self: &Arc<Self>, listener: &UnixListener) {
        for client in listener.incoming() {
            let Ok(client) = client else {
                // Descriptors may become available again.
                std::thread::sleep(PAUSE_MIN);
                continue;
            };
            self.changed
                .wait_while(self.state.lock(), |it| it.clients >= CLIENTS_MAX)
                .clients += 1;

            let contact = Arc::clone(self);
            let leave = |contact: &Self| {
                contact.update(|it| (it.clients, it.used_at) = (it.clients - 1, Instant::now()))
            };
            let work = move || {
                contact
                    .serve_client(&client)
                    .unwrap_or_else(|error| tracing::debug!("a command was not served: {error}"));
                leave(&contact);
            };
            if spawn("client", work).is_err() {
                leave(self);
            }
        }
    }

    fn serve_client(self: &Arc<Self>, mut client: &UnixStream) -> std::io::Result<()> {
        if afield_home_sys::process::peer_of(client.as_fd())?.1 != rustix::process::geteuid().as_raw() {
            return Ok(());
        }
        client.set_read_timeout(Some(CLIENT_TIME_MAX))?;
        client.set_write_timeout(Some(CLIENT_TIME_MAX))?;
        let (PROTOCOL, message) = frames::read(client)? else {
            self.exit();
        };

        let (environment, request) = frames::decode(&message)?;
        self.state.lock().environment = environment;
        let reply = self
            .link()
            .and_then(|link| self.answer(&link, request))
            .map(ByteBuf::from);
        frames::write(client, PROTOCOL, &frames::encode(&reply)?).and_then(|()| client.flush())
    }

    fn answer(self: &Arc<Self>, link: &Arc<Link>, request: Local) -> Result<Vec<u8>, Fault> {
        let encoded = match request {
            Local::Forward(request) => return link.exchange(&request),
            Local::Submit(call) => {
                let reply = link.call(*call)?;
                reply.iter().flatten().for_each(|it| self.note(link, &it.status));
                frames::encode(&reply)
            }
            Local::Status { is_fresh: true } => {
                let reply = link.call(Watch { seen: None })?;
                reply.iter().for_each(|status| self.note(link, status));
                frames::encode(&reply)
            }
            Local::Status { is_fresh: false } => frames::encode(&Ok::<_, String>(&self.state.lock().status)),
            Local::Upload { snapshot, revision } => {
                let is_busy =
                    |it: &mut State| !it.uploads.get(&snapshot).is_some_and(|it| it.has_ended(revision));
                let (state, _) = self
                    .changed
                    .wait_timeout_while(self.state.lock(), UPLOAD_WAIT, is_busy);
                let upload = state.uploads.get(&snapshot).cloned().unwrap_or_default();
                frames::encode(&Ok::<_, String>((upload, state.status.snapshot(snapshot))))
            }
        };
        encoded.map_err(|error| Fault::Unreachable(error.to_string()))
    }
}

/// Makes a request from the contact itself.
fn call<C: afield_snapshot::calls::Call>(node: &Node, link: &Link, call: C) -> Result<C::Reply> {
    let reply = link
        .call(call)
        .unwrap_or_else(|_| Err("the connection was lost".into()));
    reply.map_err(|why| Error::Node {
        node: node.name.clone(),
        why,
    })
}
