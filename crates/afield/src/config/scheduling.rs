//! Parses the `[scheduling]` table of the configuration file. The table sets the time allowed for evacuating
//! a node, the job queue's time slice, and the memory that home keeps free.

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
    await_successor: Option<Spanned<bool>>,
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
    /// Whether the jobs of a launcher's node that has drained are frozen at home until its successor is granted.
    pub await_successor: Setting<bool>,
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
        let successor = "AFIELD_SCHEDULING_AWAIT_SUCCESSOR";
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
            await_successor: choose(
                ("", None),
                (successor, boolean(environment, successor)?),
                with_line(source, table.await_successor),
                false,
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
        let successor = &self.await_successor;
        line(
            f,
            "await_successor",
            &successor.value.to_string(),
            &successor.source,
        )
    }
}
