//! What the commands for locks, mail, names and the log have in common.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use afield_client::{Error, Hub, Line, LineWriter};
use afield_home::agent::nodes::{self, NodeError};
use afield_home::place::Place;
use afield_link::secure::{Fingerprint, Identity};

use super::run::agent_arguments;
use crate::cli::Patience;
use crate::config::{Options, Settings, Target};
use crate::failure::{Failure, NOT_EXECUTABLE, NOT_FOUND, plain};

/// Exit status of what did not happen in time.
pub const NOT_IN_TIME: u8 = 1;

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::TimedOut
            | Error::Full
            | Error::NobodyReceives
            | Error::ReceiverGone
            | Error::NoService(_) => NOT_IN_TIME,
            _ => crate::failure::OWN,
        };
        Self {
            message: error.to_string(),
            code,
        }
    }
}

/// Whom a command asks: this home's agent, or the hub that homes share on a node.
#[derive(Debug)]
pub struct Authority<'a> {
    /// What the command line says.
    pub options: &'a Options,
    node: Option<String>,
}

impl<'a> Authority<'a> {
    /// Home's agent, unless there is a node.
    pub fn new(options: &'a Options, node: Option<String>) -> Self {
        Self { options, node }
    }

    /// Connects; an agent is started if there is none.
    pub fn connect(&self) -> Result<Hub, Failure> {
        match &self.node {
            Some(node) => connect_at(self.options, node),
            None => connect(self.options),
        }
    }

    /// The same, but starts nothing.
    pub fn connect_if_running(&self) -> Result<Option<Hub>, Failure> {
        match &self.node {
            Some(node) => connect_at(self.options, node).map(Some),
            None => connect_if_running(self.options),
        }
    }
}

/// A node whose hub is asked for.
struct Shared {
    name: String,
    address: String,
    key: Fingerprint,
}

impl Shared {
    fn find(options: &Options, name: &str) -> Result<Self, Failure> {
        let options = Options {
            on: Some(name.to_owned()),
            ..options.clone()
        };
        match Settings::load(&options)?.target()? {
            Target::Node(Place::Tcp { address, key }) => Ok(Self {
                name: name.to_owned(),
                address,
                key,
            }),
            _ => Err(Failure::own(format!(
                "{name} does not share locks, mail and names: the node must run `afield node --share` and \
                 be trusted with `afield trust add`"
            ))),
        }
    }

    fn connect(&self, identity: Identity) -> Result<Hub, NodeError> {
        nodes::connect_to_hub(&self.address, &self.name, self.key, identity).map(Hub::over)
    }
}

fn connect_at(options: &Options, node: &str) -> Result<Hub, Failure> {
    let identity = Identity::load_or_make(&Settings::load(options)?.key())?;
    Shared::find(options, node)?
        .connect(identity)
        .map_err(Failure::own)
}

/// Nodes by their names, in an order that is the same for all homes, whatever they call them.
fn find_all(options: &Options, names: &[String]) -> Result<Vec<Shared>, Failure> {
    let found: Result<Vec<_>, _> = names.iter().map(|name| Shared::find(options, name)).collect();
    let mut nodes = found?;
    nodes.sort_by_key(|node| *node.key.bytes());
    nodes.dedup_by_key(|node| *node.key.bytes());
    Ok(nodes)
}

/// What a lock is called here that these nodes give and this home keeps for its programs, and the request that has the agent do so.
pub fn travel(options: &Options, name: &str, nodes: &[String]) -> Result<(String, String), Failure> {
    let nodes = find_all(options, nodes)?;
    let joined = |word: fn(&Shared) -> String| nodes.iter().map(word).collect::<Vec<_>>().join(",");
    let here = format!("{name}@{}", joined(|node| node.name.clone()));
    let line = LineWriter::new("travel")
        .word(&here)
        .value("name", name)
        .value("nodes", joined(|node| format!("{}/{}", node.address, node.key)));
    Ok((here, line.finish()))
}

/// Connects to the hubs of several nodes at once.
pub fn connect_to_all(options: &Options, names: &[String]) -> Result<Vec<Result<Hub, Error>>, Failure> {
    let identity = Identity::load_or_make(&Settings::load(options)?.key())?;
    let nodes = find_all(options, names)?;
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

/// Connects to the agent, which is started if there is none.
pub fn connect(options: &Options) -> Result<Hub, Failure> {
    let settings = Settings::load(options)?;
    let runtime = settings.runtime();
    match Hub::connect_in(runtime.path()) {
        Err(Error::NoAgent { .. }) => {}
        other => return Ok(other?),
    }
    afield_home::run::start_agent(&runtime, &agent_arguments(options)).map_err(Failure::own)?;
    Hub::connect_in(runtime.path()).map_err(|error| match error {
        Error::NoAgent { .. } => {
            Failure::own("the running agent is a different version: stop it with `afield agent stop`")
        }
        error => error.into(),
    })
}

/// Connects to the agent if there is one.
pub fn connect_if_running(options: &Options) -> Result<Option<Hub>, Failure> {
    let settings = Settings::load(options)?;
    match Hub::connect_in(settings.runtime().path()) {
        Ok(hub) => Ok(Some(hub)),
        Err(Error::NoAgent { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// What the options say of waiting.
pub fn limit(patience: &Patience) -> Option<Duration> {
    duration(match patience.no_wait {
        true => Some(0.0),
        false => patience.wait,
    })
}

/// Seconds as a time limit; what is too long for one is none.
pub fn duration(seconds: Option<f64>) -> Option<Duration> {
    Duration::try_from_secs_f64(seconds?).ok()
}

/// A command with something in its environment.
pub fn command(words: &[OsString], variable: &str, value: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(words.first().map(OsString::as_os_str).unwrap_or_default());
    command.args(words.iter().skip(1)).env(variable, value);
    command
}

/// Executes it in place of this process. Returns only if that fails.
pub fn replace_by(mut command: Command) -> Failure {
    let error = command.exec();
    not_started(&command, &error)
}

/// Why a command did not start, as env(1) has it.
pub fn not_started(command: &Command, error: &io::Error) -> Failure {
    Failure {
        message: format!("{}: {}", command.get_program().display(), plain(error)),
        code: match error.kind() {
            io::ErrorKind::NotFound => NOT_FOUND,
            _ => NOT_EXECUTABLE,
        },
    }
}

/// The exit status that stands for a command's end, as shells have it.
pub fn code(status: ExitStatus) -> u8 {
    let signal = status.signal().map(|signal| 128 + signal);
    status.code().or(signal).unwrap_or(i32::from(crate::failure::OWN)) as u8
}

/// A value of a line, for people: without control characters.
pub fn shown(line: Line<'_>, key: &str) -> String {
    let value = line.value(key).unwrap_or_default();
    value
        .chars()
        .map(|char| if char.is_control() { '?' } else { char })
        .collect()
}

/// Lines of columns; each column but the last is as wide as it has to be.
pub fn table<const N: usize>(heading: [&str; N], rows: &[[String; N]]) -> String {
    let width = |column: usize| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.chain([heading[column].len()]).max().unwrap_or(0)
    };
    let widths: Vec<_> = (0..N).map(width).collect();
    let mut text = String::new();
    let mut add = |row: [&str; N]| {
        let mut line = String::new();
        for (cell, width) in row.iter().zip(&widths) {
            line.push_str(&format!("{cell:<width$} "));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    };
    add(heading);
    for row in rows {
        add(std::array::from_fn(|column| row[column].as_str()));
    }
    text
}
