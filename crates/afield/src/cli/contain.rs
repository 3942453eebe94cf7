//! The options of `afield run` for contained jobs.

use std::collections::BTreeSet;

use afield_link::ports::{PortPair, Ports};
use clap::Args;

use crate::config::ports::{Port, Publish};

#[derive(Debug, Default, Clone, PartialEq, Args)]
pub struct ContainArguments {
    /// Run in a container on the node; faster for tests
    ///
    /// The container has your files, but its own processes, localhost and TMPDIR, so the job waits for this machine
    /// much less often. It cannot move to another machine.
    #[arg(long)]
    pub contain: bool,
    /// Make a TCP port of the container reachable on this machine's localhost, like Docker's -p. `auto` does so for
    /// all of the job's servers
    #[arg(
        long,
        value_name = "[HOME:]JOB",
        help_heading = "Contained jobs",
        hide_short_help = true
    )]
    pub publish: Vec<Publish>,
    /// Let the container reach this port of this machine's localhost, such as a database's
    #[arg(
        long,
        value_name = "HOME[:JOB]",
        help_heading = "Contained jobs",
        hide_short_help = true
    )]
    pub home_port: Vec<Port>,
}

impl ContainArguments {
    pub fn ports(&self) -> Ports {
        let distinct = |ports: Vec<PortPair>| Vec::from_iter(BTreeSet::from_iter(ports));
        Ports {
            published: distinct(Publish::ports(&self.publish)),
            on_demand: Vec::new(),
            is_automatic: self.publish.contains(&Publish::Auto),
            at_home: distinct(self.home_port.iter().map(|port| port.0).collect()),
        }
    }
}
