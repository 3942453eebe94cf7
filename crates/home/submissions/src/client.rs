//! Sends a command's requests to a node, through its [contact](crate::contact).

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_link::PROTOCOL;
use afield_proto::runtime::RuntimeDir;
use afield_proto::ssh::connect_on_terminal;
use afield_snapshot::calls::{Call, Request, Submit};
use afield_snapshot::jobs::{SnapshotState, Status};
use afield_snapshot::{Id, frames};
use serde::de::DeserializeOwned;

use crate::contact::{Fault, Local, Upload};
use crate::records::{Node, origin};
use crate::{About, Error, Result, digest};

const SOCKET_PREFIX: &str = "contact-";

/// How long a contact may take to start, and how often it is started meanwhile. The previous one may still be exiting.
const START_TIME_MAX: Duration = Duration::from_secs(30);
const RESTART_INTERVAL: Duration = Duration::from_millis(500);

/// How often a request is repeated at once after the loss of its connection.
const INTERRUPTIONS_MAX: usize = 3;

/// The pause between the attempts of a command that waits for its node.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A command's behaviour while its node cannot be reached.
#[derive(Debug, Clone, Copy)]
pub enum Patience {
    /// It fails after this time, and never prompts.
    Brief(Duration),
    /// It fails if a new login does.
    Normal,
    /// Once it has reached the node, it waits for as long as it takes. This is called with the reason for each outage.
    Endless(fn(&Error)),
}

#[derive(Clone)]
pub struct Client {
    pub node: Node,
    runtime: RuntimeDir,
    /// The arguments with which afield runs a contact, before the node's name and address.
    starter: Vec<OsString>,
    patience: Patience,
    has_reached: Arc<AtomicBool>,
    environment: Vec<Vec<u8>>,
}

pub(crate) fn socket_of(runtime: &RuntimeDir, node: &Node) -> PathBuf {
    let name = digest(format!("{} {}", node.url, origin()).as_bytes());
    runtime
        .common()
        .path()
        .join(format!("{SOCKET_PREFIX}{}", &name[..8]))
}

/// Ends the contact at a socket. One of any version exits when it sees another protocol.
fn stop_at(socket: &std::path::Path) -> Result<()> {
    let Ok(mut stream) = UnixStream::connect(socket) else {
        return Ok(());
    };
    let stopped = stream
        .set_read_timeout(Some(START_TIME_MAX))
        .and_then(|()| frames::write(&stream, 0, &[]));
    match stopped.and_then(|()| io::copy(&mut stream, &mut io::sink())) {
        Err(error) if !matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
            Err(error).at(socket)
        }
        _ => Ok(()),
    }
}

/// Ends all contacts. The jobs continue.
pub fn stop_all(runtime: &RuntimeDir) -> Result<()> {
    let entries = std::fs::read_dir(runtime.common().path())
        .into_iter()
        .flatten()
        .flatten();
    let mut sockets = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(SOCKET_PREFIX));
    sockets.try_for_each(|entry| stop_at(&entry.path()))
}

impl Client {
    pub fn new(node: Node, runtime: RuntimeDir, starter: Vec<OsString>, patience: Patience) -> Self {
        let environment = afield_home_sys::process::environment()
            .into_iter()
            .map(|it| it.into_bytes());
        Self {
            node,
            runtime,
            starter,
            patience,
            has_reached: Arc::default(),
            environment: environment.collect(),
        }
    }

    pub fn failure(&self, why: impl Into<String>) -> Error {
        Error::Node {
            node: self.node.name.clone(),
            why: why.into(),
        }
    }

    pub fn call<C: Call>(&self, call: C) -> Result<C::Reply> {
        let request: Request = call.into();
        self.ask(Local::Forward(
            frames::encode(&request).about("a request")?.into(),
        ))
    }

    /// Like [`call`](Self::call), but also updates the [known](Node::known) status.
    pub fn submit(&self, call: Submit) -> Result<<Submit as Call>::Reply> {
        self.ask(Local::Submit(call.into()))
    }

    /// Asks for the node's present status, and updates the known one.
    pub fn status(&self) -> Result<Status> {
        self.ask(Local::Status { is_fresh: true })
    }

    /// Makes sure that the known status is being kept up to date. That takes no round trip if it is.
    pub fn connect(&self) -> Result<Status> {
        self.ask(Local::Status { is_fresh: false })
    }

    /// Waits briefly until the node has all files of this revision of a snapshot.
    pub fn upload(&self, snapshot: Id, revision: u64) -> Result<(Upload, Option<SnapshotState>)> {
        self.ask(Local::Upload { snapshot, revision })
    }

    pub fn stop(&self) -> Result<()> {
        stop_at(&socket_of(&self.runtime, &self.node))
    }

    /// Starts the node's contact, unless one is running.
    pub fn start(&self) -> Result<()> {
        self.runtime
            .common()
            .prepare()
            .map_err(io::Error::other)
            .about("the runtime directory")?;
        let log = File::options()
            .append(true)
            .create(true)
            .open(self.runtime.common().log());
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("afield")
            .args(&self.starter)
            .args(["--", &self.node.name, &self.node.url]);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.about("the agent's log")?);
        command.env_remove(afield_proto::start::READY_VARIABLE);

        // The contact forks at once. With an ignored `SIGCHLD`, there is no status.
        match command
            .spawn()
            .about("cannot start afield's background process")?
            .wait()
        {
            Err(error) if error.raw_os_error() != Some(libc::ECHILD) => Err(error).about("wait"),
            _ => Ok(()),
        }
    }

    fn open(&self) -> Result<UnixStream> {
        let (socket, began, mut started) = (
            socket_of(&self.runtime, &self.node),
            Instant::now(),
            None::<Instant>,
        );
        self.runtime
            .common()
            .prepare()
            .map_err(io::Error::other)
            .about("the runtime directory")?;
        loop {
            match UnixStream::connect(&socket) {
                Ok(stream) => return Ok(stream),
                Err(error) if began.elapsed() > START_TIME_MAX => {
                    let log = self.runtime.common().log();
                    return Err(error).about(format!(
                        "afield's background process does not start (see {})",
                        log.display()
                    ));
                }
                Err(_) if started.is_some_and(|time| time.elapsed() < RESTART_INTERVAL) => {
                    std::thread::sleep(Duration::from_millis(2));
                }
                Err(_) => started = Some(self.start().map(|()| Instant::now())?),
            }
        }
    }

    fn ask<T: DeserializeOwned>(&self, request: Local) -> Result<T> {
        let message = frames::encode(&(&self.environment, request)).about("a request")?;
        let (mut interruptions, mut has_prompted, mut has_told) = (0, false, false);
        loop {
            let why = match self.exchange(&message)? {
                Ok(reply) => {
                    self.has_reached.store(true, Ordering::Release);
                    let reply: Result<T, String> = frames::decode(&reply).about("the node's reply")?;
                    let node = self.node.name.clone();
                    return reply.map_err(|why| Error::Refused { node, why });
                }
                Err(Fault::Interrupted) if interruptions < INTERRUPTIONS_MAX => {
                    interruptions += 1;
                    continue;
                }
                Err(Fault::NeedsPrompt(_)) if !has_prompted && self.prompt() => {
                    has_prompted = true;
                    continue;
                }
                Err(Fault::NeedsPrompt(why)) => return Err(self.failure(why)),
                Err(Fault::Interrupted) => "the connection breaks again and again".to_owned(),
                Err(Fault::Unreachable(why)) => why,
            };

            match self.patience {
                Patience::Endless(tell) if self.has_reached.load(Ordering::Acquire) => {
                    if !std::mem::replace(&mut has_told, true) {
                        tell(&self.failure(why));
                    }
                    std::thread::sleep(RETRY_INTERVAL);
                }
                _ => return Err(self.failure(why)),
            }
        }
    }

    fn exchange(&self, message: &[u8]) -> Result<Result<serde_bytes::ByteBuf, Fault>> {
        let stream = self.open()?;
        if let Patience::Brief(time) = self.patience {
            stream.set_read_timeout(Some(time)).about("a socket")?;
        }
        match frames::write(&stream, PROTOCOL, message).and_then(|()| frames::read(&stream)) {
            Ok((_, reply)) => frames::decode(&reply).about("the contact's reply"),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                Ok(Err(Fault::Unreachable("it does not answer".into())))
            }
            // The contact has exited, or is of another version.
            Err(_) => Ok(Err(Fault::Interrupted)),
        }
    }

    /// Lets ssh prompt on the terminal, and returns whether it has logged in.
    fn prompt(&self) -> bool {
        !matches!(self.patience, Patience::Brief(_))
            && File::open("/dev/tty").is_ok_and(afield_home_sys::process::is_in_foreground)
            && connect_on_terminal(
                &self.node.url,
                &self.runtime.common().ssh_connection(&self.node.url),
            )
    }
}
