//! Parses the `[scheduling]` table of the configuration file. The table sets the time allowed for evacuating
//! a node, the job queue's time slice, the memory that home keeps free, and whether home computes.

use std::fmt;

use serde::Deserialize;
use toml::Spanned;

use super::environment::{boolean, choose, number, size};
use super::file::with_line;
use super::{ConfigError, Environment, Setting, line};

/// The `[scheduling]` table as written in the configuration file.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Table {
    drain_seconds: Option<Spanned<u64>>,
    slice_seconds: Option<Spanned<u64>>,
    #[serde(deserialize_with = "super::spelling::size")]
    reserve_bytes: Option<Spanned<u64>>,
    compute_at_home: Option<Spanned<bool>>,
}

/// The effective values of the `[scheduling]` table.
#[derive(Debug)]
pub struct Scheduling {
    /// Time that a node gives its guests to leave after `SIGTERM`.
    pub drain_seconds: Setting<u64>,
    /// Seconds that a job started from the job queue may run before a waiting job of the same priority
    /// preempts it; 0 means no limit.
    pub slice_seconds: Setting<u64>,
    /// Bytes of memory that home keeps free when accepting guests evicted from a node. A node evicts guests
    /// when it runs short of memory. With 0, afield chooses the amount.
    pub reserve_bytes: Setting<u64>,
    /// If false, work waits for a node instead of running on this machine.
    pub compute_at_home: Setting<bool>,
}

impl Scheduling {
    pub(super) fn resolve(
        table: Table,
        source: &str,
        environment: Environment<'_>,
    ) -> Result<Self, ConfigError> {
        let setting = |variable, entry, default| {
            number(environment, variable)
                .map(|value| choose(("", None), (variable, value), with_line(source, entry), default))
        };
        let reserve = "AFIELD_SCHEDULING_RESERVE_BYTES";
        let compute = "AFIELD_SCHEDULING_COMPUTE_AT_HOME";
        let drain = afield_daemon::listener::DRAIN_TIME_DEFAULT.as_secs();
        Ok(Self {
            drain_seconds: setting("AFIELD_SCHEDULING_DRAIN_SECONDS", table.drain_seconds, drain)?,
            slice_seconds: setting("AFIELD_SCHEDULING_SLICE_SECONDS", table.slice_seconds, 0)?,
            reserve_bytes: choose(
                ("", None),
                (reserve, size(environment, reserve)?),
                with_line(source, table.reserve_bytes),
                0,
            ),
            compute_at_home: choose(
                ("", None),
                (compute, boolean(environment, compute)?),
                // A login machine shares its configuration with the machines on which batch scripts run.
                with_line(source, table.compute_at_home).filter(|_| environment("SLURMD_NODENAME").is_none()),
                true,
            ),
        })
    }
}

impl fmt::Display for Scheduling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n[scheduling]")?;
        for (key, setting) in [
            ("drain_seconds", &self.drain_seconds),
            ("slice_seconds", &self.slice_seconds),
            ("reserve_bytes", &self.reserve_bytes),
        ] {
            line(f, key, &setting.value.to_string(), &setting.source)?;
        }
        let compute = &self.compute_at_home;
        line(f, "compute_at_home", &compute.value.to_string(), &compute.source)
    }
}
