//! Helpers shared by the lock, mail, name and log commands.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use afield_client::{Error, Hub, Line, LineWriter};
use afield_dial::nodes::{self, NodeError};
use afield_link::secure::{Fingerprint, Identity};
use afield_proto::place::Place;
use afield_text::printable;

use crate::cli::WaitOptions;
use crate::config::{Settings, Target};
use crate::contact::Agent;
use crate::failure::Failure;

/// Exit status for a timeout, a full mailbox (message queue), or a missing receiver or service.
pub const EXIT_UNAVAILABLE: u8 = 1;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::TimedOut
            | Error::Full
            | Error::NobodyReceives
            | Error::ReceiverGone
            | Error::NoService(_) => EXIT_UNAVAILABLE,
            _ => crate::failure::EXIT_INTERNAL,
        };
        Self {
            message: error.to_string(),
            code,
        }
    }
}

/// Selects a command's server for locks, mailboxes (message queues) and service names. The server is either
/// the agent or a node shared by several homes.
#[derive(Debug)]
pub struct Authority<'a> {
    pub settings: &'a Settings,
    node: Option<String>,
}

impl<'a> Authority<'a> {
    /// Selects `node` as the server for locks, mailboxes (message queues) and service names. `None` selects
    /// the agent.
    pub fn new(settings: &'a Settings, node: Option<String>) -> Self {
        Self { settings, node }
    }

    /// Connects to the selected server for locks, message queues and service names. If that server is the
    /// agent, starts the agent if needed.
    pub fn connect(&self) -> Result<Hub, Failure> {
        match &self.node {
            Some(node) => connect_at(self.settings, node),
            None => connect(self.settings),
        }
    }

    /// Connects to the selected server for locks, mailboxes (message queues) and service names. Returns
    /// `None` if that server is the agent and the agent is not running.
    pub fn connect_if_running(&self) -> Result<Option<Hub>, Failure> {
        match &self.node {
            Some(node) => connect_at(self.settings, node).map(Some),
            None => connect_if_running(self.settings),
        }
    }
}

/// A node that serves locks, mailboxes (message queues) and service names to several home machines.
struct HubNode {
    name: String,
    address: String,
    key: Fingerprint,
}

impl HubNode {
    fn find(settings: &Settings, name: &str) -> Result<Self, Failure> {
        match settings.target_of(name)? {
            Target::Node(Place::Tcp { address, key }) => Ok(Self {
                name: name.to_owned(),
                address,
                key,
            }),
            _ => Err(Failure::internal(format!(
                "{name} does not share locks, mail and names: the node must run `afield node --share` and \
                 be trusted with `afield trust add`"
            ))),
        }
    }

    fn connect(&self, identity: Identity) -> Result<Hub, NodeError> {
        nodes::connect_to_hub(&self.address, &self.name, self.key, identity).map(Hub::over)
    }
}

fn connect_at(settings: &Settings, node: &str) -> Result<Hub, Failure> {
    let identity = Identity::load_or_make(&settings.key())?;
    HubNode::find(settings, node)?
        .connect(identity)
        .map_err(Failure::internal)
}

/// Resolves node names and sorts the nodes by key fingerprint, so that all homes use the same order whatever
/// they call the nodes.
fn find_all(settings: &Settings, names: &[String]) -> Result<Vec<HubNode>, Failure> {
    let found: Result<Vec<_>, _> = names.iter().map(|name| HubNode::find(settings, name)).collect();
    let mut nodes = found?;
    nodes.sort_by_key(|node| *node.key.bytes());
    nodes.dedup_by_key(|node| *node.key.bytes());
    Ok(nodes)
}

/// Builds a request for the agent to acquire the distributed lock `name`. The agent obtains the lock from the
/// servers on `nodes` and caches it for local programs. Returns the lock's local name and the request.
pub fn token_lock_request(
    settings: &Settings,
    name: &str,
    nodes: &[String],
) -> Result<(String, String), Failure> {
    let nodes = find_all(settings, nodes)?;
    let joined = |word: fn(&HubNode) -> String| nodes.iter().map(word).collect::<Vec<_>>().join(",");
    let here = format!("{name}@{}", joined(|node| node.name.clone()));
    let line = LineWriter::new("travel")
        .word(&here)
        .value("name", name)
        .value("nodes", joined(|node| format!("{}/{}", node.address, node.key)));
    Ok((here, line.finish()))
}

/// Connects in parallel to the named nodes' servers for locks and mailboxes (message queues).
pub fn connect_to_all(settings: &Settings, names: &[String]) -> Result<Vec<Result<Hub, Error>>, Failure> {
    let identity = Identity::load_or_make(&settings.key())?;
    let nodes = find_all(settings, names)?;
    let identity = &identity;
    Ok(std::thread::scope(|scope| {
        let connecting: Vec<_> = nodes
            .iter()
            .map(|node| {
                let connect = move || node.connect(identity.clone()).map_err(|error| error.to_string());
                scope.spawn(connect)
            })
            .collect();
        let connected = connecting.into_iter().map(|thread| match thread.join() {
            Ok(connected) => connected.map_err(Error::Refused),
            Err(_) => Err(Error::Closed),
        });
        connected.collect()
    }))
}

/// Connects to the agent to use its locks and mailboxes (message queues). Starts it if needed.
pub fn connect(settings: &Settings) -> Result<Hub, Failure> {
    // All batch jobs and mount namespaces share the locks of the agent in the runtime directory itself.
    let runtime = settings.runtime().common().exact();
    match Hub::connect_in(runtime.path()) {
        Err(Error::NoAgent { .. }) => {}
        other => return Ok(other?),
    }
    Agent::at(runtime.clone(), settings).start()?;
    Hub::connect_in(runtime.path()).map_err(|error| match error {
        Error::NoAgent { .. } => {
            Failure::internal("the running agent is a different version: stop it with `afield agent stop`")
        }
        error => error.into(),
    })
}

/// Connects to the agent to use its locks and mailboxes (message queues). Returns `None` if the agent is not
/// running.
pub fn connect_if_running(settings: &Settings) -> Result<Option<Hub>, Failure> {
    match Hub::connect_in(settings.runtime().common().path()) {
        Ok(hub) => Ok(Some(hub)),
        Err(Error::NoAgent { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns the timeout selected by `--wait` or `--no-wait`.
pub fn limit(wait_options: &WaitOptions) -> Option<Duration> {
    duration(match wait_options.no_wait {
        true => Some(0.0),
        false => wait_options.wait,
    })
}

/// Converts seconds to a timeout. A value too large for `Duration` means no timeout.
pub fn duration(seconds: Option<f64>) -> Option<Duration> {
    Duration::try_from_secs_f64(seconds?).ok()
}

/// Builds a command from `words` with one extra environment variable.
pub fn command(words: &[OsString], variable: &str, value: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(words.first().map(OsString::as_os_str).unwrap_or_default());
    command.args(words.iter().skip(1)).env(variable, value);
    command
}

/// Executes `command` in place of this process. Returns only on failure.
pub fn replace_by(mut command: Command) -> Failure {
    let error = command.exec();
    Failure::not_started(command.get_program(), &error)
}

/// Converts an exit status to a shell-style exit code, using 128 + N for signal N.
pub fn code(status: ExitStatus) -> u8 {
    let signal = status.signal().map(|signal| 128 + signal);
    status
        .code()
        .or(signal)
        .unwrap_or(i32::from(crate::failure::EXIT_INTERNAL)) as u8
}

/// Returns the value of `key` in a protocol line for display, with control characters replaced by `?`.
pub fn display_value(line: Line<'_>, key: &str) -> String {
    printable(&line.value(key).unwrap_or_default())
}
