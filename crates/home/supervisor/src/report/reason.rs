//! The reasons why a program runs where it does, in words for the event log and the summary.

use std::fmt;
use std::time::Duration;

use afield_proto::text::span;

/// The reason why a program was placed at home or on a node, as shown to the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    FirstProcess,
    BuildClient,
    PinnedHome,
    PinnedNode,
    SharesMemory,
    ExecutesAtHome,
    NoNodes,
    Unreachable,
    NoCapacity,
    PageSize,
    Memory,
    Launcher,
    Short,
    /// The machine was chosen by comparing the program's estimated run times at home and on the best node.
    Estimated {
        home: Duration,
        node: Duration,
    },
    /// The process cannot leave home. It is being traced, its namespaces or credentials differ from afield's,
    /// or it holds objects that cannot migrate.
    TiedToHome,
    Refused,
    Rerun,
    /// A build step that runs again because home could not make a change whose success its node had reported.
    FailedWrite,
    Inherited,
    Moved,
    /// A worker that has not computed for long enough to be moved.
    Forked,
    /// A pool's worker or helper, which starts at home and may move later.
    PoolMember,
    Waits,
    RoundTrips,
    HasCpu,
    Moving,
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match *self {
            Self::FirstProcess => "the job's first process",
            Self::BuildClient => "the client of a build server",
            Self::PinnedHome => "listed in `stay`",
            Self::PinnedNode => "listed in `go`",
            Self::SharesMemory => "shares memory with other programs",
            Self::ExecutesAtHome => "executes a program that can run only at home",
            Self::NoNodes => "no node is configured",
            Self::Unreachable => "no node is connected",
            Self::NoCapacity => "no suitable node is free",
            Self::PageSize => "the nodes have another page size",
            Self::Memory => "home is short of memory",
            Self::Launcher => "executes other programs",
            Self::Short => "expected to be short",
            Self::TiedToHome => "cannot leave home",
            Self::Refused => "its node did not run it",
            Self::Rerun => "runs again because its node was lost",
            Self::FailedWrite => "runs again because a write has failed",
            Self::Inherited => "its parent runs there",
            Self::Moved => "moved there",
            Self::Forked => "forked at home",
            Self::PoolMember => "starts at home, where its pool's semaphores are",
            Self::Waits => "mostly waits",
            Self::RoundTrips => "would mostly wait for home on a node",
            Self::HasCpu => "has a CPU at home",
            Self::Moving => "is being moved",
            Self::Estimated { home, node } => {
                return write!(
                    formatter,
                    "expected {} at home, {} on a node",
                    span(home),
                    span(node)
                );
            }
        })
    }
}

impl Reason {
    /// Returns a message for the user about why a job made little use of nodes. `self` is the reason that
    /// kept most of the work at home.
    pub fn diagnosis(self) -> &'static str {
        match self {
            Self::FirstProcess | Self::BuildClient => {
                "the command did most of the work itself, and --spread leaves it at home; to run it on a node, omit --spread"
            }
            Self::PinnedHome | Self::PinnedNode => "the `stay` setting keeps the busiest programs at home",
            Self::SharesMemory => "the programs share memory, so they must run on one machine",
            Self::ExecutesAtHome => "the programs execute others that can run only at home",
            Self::NoNodes => "no node is configured; `afield node add` adds one",
            Self::Unreachable => "no node was connected in time (see `afield nodes`)",
            Self::Memory | Self::NoCapacity => {
                "no node had a free, suitable CPU and enough memory (see `afield nodes`)"
            }
            Self::PageSize => {
                "nodes with another page size get only build steps, and the programs listed in `go`"
            }
            Self::Launcher => "most programs only started other programs",
            Self::Short => "the programs were too short to gain from a node, or ran for the first time",
            Self::Estimated { .. } => {
                "home was expected to be as fast; run more programs at once (more workers, or make -j)"
            }
            Self::TiedToHome => "the programs were traced, sandboxed or tied to objects at home",
            Self::Refused => "the nodes did not run the programs sent to them (see `afield log`)",
            Self::Rerun => "a node was lost, and its programs ran again at home",
            Self::FailedWrite => "writes failed, and their programs ran again at home (see `afield log`)",
            Self::Forked | Self::PoolMember => "the processes ended too soon to gain from a node",
            Self::Waits => "the workers mostly waited",
            Self::RoundTrips => {
                "the workers' tasks were too short for the round trips to a node; make them larger"
            }
            Self::HasCpu => "home was as fast for this number of workers; start more of them",
            Self::Moving => "most of the work was done before the moves had finished",
            Self::Inherited | Self::Moved => "the programs moved back home (see `afield log`)",
        }
    }
}
