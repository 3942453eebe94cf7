//! Helpers shared by the lock, mail, name and log commands.
//!
//! A *hub* serves locks, mailboxes (message queues) and service names. It is either the agent, or a node that several homes share.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use afield_client::{Error, Hub, Line, LineWriter, Reply};
use afield_dial::nodes::{self, NodeError};
use afield_link::secure::{Fingerprint, Identity};
use afield_proto::place::Place;
use afield_text::printable;

use crate::cli::WaitOptions;
use crate::config::{Settings, Target};
use crate::contact::Agent;
use crate::failure::{EXIT_INTERNAL, Failure};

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
            _ => EXIT_INTERNAL,
        };
        Self {
            message: error.to_string(),
            code,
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
            _ => Err(failure!(
                "{name} does not share locks, mail and names: the node must run `afield node --share` and \
                 be trusted with `afield trust add`"
            )),
        }
    }

    fn connect(&self, identity: Identity) -> Result<Hub, NodeError> {
        nodes::connect_to_hub(&self.address, &self.name, self.key, identity).map(Hub::over)
    }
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
        let connect = |node: &HubNode| {
            node.connect(identity.clone())
                .map_err(|why| Error::Refused(why.to_string()))
        };
        let connecting = Vec::from_iter(nodes.iter().map(|node| scope.spawn(move || connect(node))));
        let connected = connecting.into_iter().map(|thread| thread.join());
        Vec::from_iter(connected.map(|result| result.unwrap_or(Err(Error::Closed))))
    }))
}

/// Connects to the hub of `node`, or else to the agent's. Starts the agent if needed.
pub fn connect(settings: &Settings, node: Option<&str>) -> Result<Hub, Failure> {
    if let Some(node) = node {
        let identity = Identity::load_or_make(&settings.key())?;
        let hub = HubNode::find(settings, node)?.connect(identity);
        return hub.map_err(Failure::internal);
    }

    // All batch jobs and mount namespaces share the locks of the agent in the runtime directory itself.
    let runtime = settings.runtime().common().exact();
    match Hub::connect_in(runtime.path()) {
        Err(Error::NoAgent { .. }) => {}
        other => return Ok(other?),
    }
    Agent::at(runtime.clone(), settings).start()?;
    Hub::connect_in(runtime.path()).map_err(|error| match error {
        Error::NoAgent { .. } => {
            failure!("the running agent is a different version: stop it with `afield agent stop`")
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

/// Sends `request` to the hub of `node`, or else to the agent's. Returns `None` if the agent is not running.
pub fn ask(settings: &Settings, node: Option<&str>, request: &str) -> Result<Option<Reply>, Failure> {
    let hub = match node {
        Some(_) => Some(connect(settings, node)?),
        None => connect_if_running(settings)?,
    };
    Ok(hub.map(|mut hub| hub.ask(request, &[])).transpose()?)
}

/// Returns the timeout selected by `--wait` or `--no-wait`.
pub fn limit(wait_options: &WaitOptions) -> Option<Duration> {
    duration(wait_options.no_wait.then_some(0.0).or(wait_options.wait))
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

pub fn spawn(command: &mut Command) -> Result<Child, Failure> {
    let child = command.spawn();
    child.map_err(|error| Failure::not_started(command.get_program(), &error))
}

/// Converts an exit status to a shell-style exit code, using 128 + N for signal N.
pub fn code(status: ExitStatus) -> u8 {
    let signal = status.signal().map(|signal| 128 + signal);
    status.code().or(signal).map_or(EXIT_INTERNAL, |code| code as u8)
}

/// Returns the value of `key` in a protocol line for display, with control characters replaced by `?`.
pub fn display_value(line: Line<'_>, key: &str) -> String {
    printable(&line.value(key).unwrap_or_default())
}
