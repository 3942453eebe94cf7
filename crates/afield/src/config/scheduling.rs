//! Parses the `[scheduling]` table of the configuration file. The table sets the time allowed for evacuating
//! a node, the job queue's time slice, the memory that home keeps free, and whether home computes.

use serde::Deserialize;
use toml::Spanned;

use super::environment::{Sources, boolean, number, size};
use super::{ConfigError, Setting};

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
#[derive(Debug, Clone)]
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
    pub(super) fn resolve(table: Table, from: &Sources<'_>) -> Result<Self, ConfigError> {
        let drain = afield_daemon::listener::DRAIN_TIME_DEFAULT.as_secs();
        // A login machine shares its configuration with the machines on which batch scripts run.
        let computes = (table.compute_at_home).filter(|_| (from.environment)("SLURMD_NODENAME").is_none());
        Ok(Self {
            drain_seconds: from.get(
                "AFIELD_SCHEDULING_DRAIN_SECONDS",
                number,
                table.drain_seconds,
                drain,
            )?,
            slice_seconds: from.get("AFIELD_SCHEDULING_SLICE_SECONDS", number, table.slice_seconds, 0)?,
            reserve_bytes: from.get("AFIELD_SCHEDULING_RESERVE_BYTES", size, table.reserve_bytes, 0)?,
            compute_at_home: from.get("AFIELD_SCHEDULING_COMPUTE_AT_HOME", boolean, computes, true)?,
        })
    }
}
