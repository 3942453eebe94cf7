//! Contacts nodes through the agent, before a command uses them. ssh can prompt only now, while no job owns the terminal.

pub mod choice;
pub mod task;
pub mod test_job;

use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use afield_proto::agents::{self, Management};
use afield_proto::client;
use afield_proto::place::{NamedNode, Place};
use afield_proto::reports::NodeState;
use afield_proto::runtime::RuntimeDir;
use afield_proto::ssh::connect_on_terminal;

use crate::config::{Settings, hosts};
use crate::failure::{Failure, at};

/// How long to wait for a node that the user has named.
pub const NAMED_TIME_MAX: Duration = Duration::from_secs(30);

/// How long to wait for other nodes.
const OPTIONAL_TIME_MAX: Duration = Duration::from_secs(5);

/// How long later commands skip an optional node that was slow to fail, as one that is switched off is.
const SKIP_TIME: Duration = Duration::from_mins(5);

/// How much a command depends on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    Required,
    /// The user has named the node, but the command can do without it.
    Preferred,
    Optional,
}

/// The user's agent, which need not be running.
pub struct Agent {
    pub runtime: RuntimeDir,
    pub arguments: Vec<OsString>,
}

impl Agent {
    pub fn of(settings: &Settings) -> Self {
        Self::at(settings.runtime(), settings)
    }

    pub fn at(runtime: RuntimeDir, settings: &Settings) -> Self {
        let arguments = settings.options.agent_arguments();
        Self { runtime, arguments }
    }

    /// Starts the agent if it is not running, and returns its runtime directory.
    pub fn start(&self) -> Result<RuntimeDir, Failure> {
        afield_deputy::run::start_agent(&self.runtime, &self.arguments).map_err(Failure::internal)?;
        Ok(self.runtime.clone())
    }

    /// Like [`Self::start`], but first replaces an idle agent that would give a job other rights than this command has.
    pub fn start_for_job(&self) -> Result<RuntimeDir, Failure> {
        afield_proto::start::prepare_for_job(&self.runtime, &self.arguments).map_err(Failure::internal)?;
        Ok(self.runtime.clone())
    }

    /// Logs in to `node` and connects to it. `failed` makes the error for a node that does not answer.
    pub fn reach(&self, node: &NamedNode, failed: impl Fn(String) -> Failure) -> Result<(), Failure> {
        self.log_in(std::slice::from_ref(node), Need::Required)?;
        let mut states = self.ask(vec![node.clone()], Need::Required)?.into_iter();
        states.try_for_each(|(_, state)| state.load.map(drop).map_err(&failed))
    }

    /// Lets ssh prompt for those `nodes` that need it, if this process is in the foreground of a terminal.
    pub fn log_in(&self, nodes: &[NamedNode], need: Need) -> Result<(), Failure> {
        let mut nodes = nodes.to_vec();
        nodes.retain(|node| matches!(node.place, Place::Ssh(..)));
        let is_foreground = afield_home_sys::process::is_in_foreground;
        if nodes.is_empty() || !File::open("/dev/tty").is_ok_and(is_foreground) {
            return Ok(());
        }

        for (place, state) in self.ask(nodes, need)? {
            if let Place::Ssh(url, _) = place
                && state.needs_prompt
                && !connect_on_terminal(&url, &self.runtime.ssh_connection(&url))
                && need == Need::Required
            {
                bail!("node {}: ssh could not log in", state.node);
            }
        }
        Ok(())
    }

    /// Makes the agent connect to `nodes`. The result omits the nodes that were skipped.
    pub fn ask(&self, mut nodes: Vec<NamedNode>, need: Need) -> Result<Vec<(Place, NodeState)>, Failure> {
        let stamp = |place: &Place| {
            let mut hasher = DefaultHasher::new();
            place.hash(&mut hasher);
            self.runtime
                .path()
                .join(format!("unreachable-{:016x}", hasher.finish()))
        };
        let is_skipped = |place: &Place| {
            let failed_at = stamp(place).metadata().and_then(|file| file.modified());
            failed_at.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < SKIP_TIME))
        };
        nodes.retain(|node| need == Need::Required || !is_skipped(&node.place));
        if nodes.is_empty() {
            return Ok(Vec::new());
        }

        self.start_for_job()?;
        let time_max = if need != Need::Optional {
            NAMED_TIME_MAX
        } else {
            OPTIONAL_TIME_MAX
        };
        let began = Instant::now();
        let states = client::nodes(&self.runtime, nodes.clone(), time_max)?;

        let was_slow = began.elapsed() > OPTIONAL_TIME_MAX / 2;
        for (NamedNode { place, name }, state) in nodes.iter().zip(&states) {
            if was_slow
                && state.load.is_err()
                && !state.needs_prompt
                && let Err(error) = fs::write(stamp(place), name)
            {
                afield_proto::print_notice(at(&stamp(place))(error));
            }
        }
        Ok(nodes.into_iter().map(|node| node.place).zip(states).collect())
    }
}

/// Closes the idle sessions with `nodes`, and returns whether jobs are using any of them.
pub fn disconnect(settings: &Settings, nodes: &[NamedNode]) -> Result<bool, Failure> {
    let in_use = agents::collect(&settings.runtime(), |agent| {
        client::manage(agent, Management::Disconnect(nodes.to_vec()))
    })?;
    Ok(in_use
        .iter()
        .any(|NamedNode { place, name }| agents::is_among(nodes, place, name)))
}

/// Runs `action` for each node that `pattern` stands for. A failure does not keep it from the other nodes.
pub fn for_each(pattern: &str, mut action: impl FnMut(&str) -> Result<(), Failure>) -> Result<u8, Failure> {
    let mut code = 0;
    for name in hosts::expand(pattern)? {
        if let Err(failure) = action(&name) {
            afield_proto::print_notice(&failure);
            code = failure.code;
        }
    }
    Ok(code)
}
