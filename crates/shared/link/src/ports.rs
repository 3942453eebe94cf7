//! The loopback ports that join a contained job's network to home's.

use std::collections::BTreeSet;
use std::fmt;

use afield_linux::Errno;
use serde::{Deserialize, Serialize};

/// A port of home's loopback, and the job's port that corresponds to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortPair {
    pub home: u16,
    pub job: u16,
}

impl PortPair {
    pub fn same(port: u16) -> Self {
        Self {
            home: port,
            job: port,
        }
    }

    /// Returns whether both use the same port on either side.
    pub fn overlaps(self, other: Self) -> bool {
        self.home == other.home || self.job == other.job
    }
}

impl fmt::Display for PortPair {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.home == self.job {
            true => write!(formatter, "{}", self.job),
            false => write!(formatter, "{}:{}", self.home, self.job),
        }
    }
}

/// The ports of one job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    /// These lead to the job, and are bound at home for as long as it runs.
    pub published: Vec<PortPair>,
    /// Likewise, but only while one of its processes listens.
    pub on_demand: Vec<PortPair>,
    /// Whether the job's other servers are published too, unless they are detached.
    pub is_automatic: bool,
    /// These lead from the job to home.
    pub at_home: Vec<PortPair>,
}

impl Ports {
    /// Returns whether the job's `listen` can concern home.
    pub fn follows_servers(&self) -> bool {
        self.is_automatic || !self.on_demand.is_empty()
    }

    /// Returns the pairs of all three lists.
    pub fn named(&self) -> impl Iterator<Item = &PortPair> {
        self.published.iter().chain(&self.on_demand).chain(&self.at_home)
    }

    /// Adds the ports of a project's file, except those that would share a number with one of these.
    pub fn with(&self, project: &Self) -> Self {
        let merge = |own: &[PortPair], more: &[PortPair]| {
            let is_free = |pair: &&PortPair| !self.named().any(|it| it.overlaps(**pair));
            Vec::from_iter(BTreeSet::from_iter(
                more.iter().filter(is_free).chain(own).copied(),
            ))
        };
        Self {
            published: self.published.clone(),
            on_demand: merge(&self.on_demand, &project.on_demand),
            is_automatic: self.is_automatic || project.is_automatic,
            at_home: merge(&self.at_home, &project.at_home),
        }
    }

    /// Lists the job's ports that lead home.
    pub fn leading_home(&self) -> Vec<u16> {
        self.at_home.iter().map(|pair| pair.job).collect()
    }
}

/// News of a job's ports, for its user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortReport {
    Published(PortPair),
    NotPublished(PortPair, Errno),
    /// One of the job's servers listens on this port, which is not published, and has had no connection.
    Unreachable(u16),
    /// The job has tried to connect to these ports of its loopback, and nothing listens there.
    Refused(Vec<u16>),
}
