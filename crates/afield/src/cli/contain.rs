//! The options of `afield run` for contained jobs.

use std::collections::BTreeSet;

use afield_link::ports::{PortPair, Ports};
use clap::Args;

use crate::config::ports::{Port, Publish};

#[derive(Debug, Default, Clone, PartialEq, Args)]
pub struct ContainArguments {
    /// Keep only files and the outside network at home, which is much faster
    #[arg(long)]
    pub contain: bool,
    /// The directory of the project whose container the job joins. Only its `afield.toml` sets this.
    #[arg(skip)]
    pub project: Option<std::path::PathBuf>,
    /// Make the contained job's TCP port reachable on home's loopback; `auto` does so for all its servers
    #[arg(
        long,
        value_name = "[HOME:]JOB",
        help_heading = "Contained jobs",
        hide_short_help = true
    )]
    pub publish: Vec<Publish>,
    /// Let the contained job reach this port of home's loopback
    #[arg(
        long,
        value_name = "HOME[:JOB]",
        help_heading = "Contained jobs",
        hide_short_help = true
    )]
    pub home_port: Vec<Port>,
    /// The ports that a project's file publishes. Home binds them only while the job listens.
    #[arg(skip)]
    pub on_demand: Vec<PortPair>,
}

impl ContainArguments {
    pub fn ports(&self) -> Ports {
        let distinct = |ports: Vec<PortPair>| Vec::from_iter(BTreeSet::from_iter(ports));
        Ports {
            published: distinct(Publish::ports(&self.publish)),
            on_demand: distinct(self.on_demand.clone()),
            is_automatic: self.publish.contains(&Publish::Auto),
            at_home: distinct(self.home_port.iter().map(|port| port.0).collect()),
        }
    }
}
