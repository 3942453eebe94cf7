//! The `afield freeze` and `afield thaw` commands.

use afield_linux::Pid;
use afield_proto::freeze::Freeze;
use afield_proto::text::bytes;
use afield_proto::{agents, client, notice};

use super::checkpoint::follow;
use crate::config::Settings;
use crate::contact::Agent;
use crate::failure::Failure;
use crate::output::output;

/// Freezes or thaws a process and its descendants.
pub fn freeze(pid: Pid, how: Freeze, settings: Settings) -> Result<(), Failure> {
    let (pid, settings) = follow(pid, settings)?;
    let runtime = settings.runtime();
    let (verb, done) = match how {
        Freeze::Thaw => ("thaw", "thawed"),
        _ => ("freeze", "froze"),
    };
    if how != Freeze::Thaw {
        // Processes not started by afield can be frozen too, so no agent may be running yet.
        Agent::of(&settings).start()?;
    }
    let frozen = client::freeze(&agents::of_pid(&runtime, pid), pid, how)
        .map_err(|error| failure!("cannot {verb} process {pid}: {error}"))?;
    let mut text = format!("{done} {pid}");
    if frozen.processes > 1 {
        text += &format!(" ({} processes)", frozen.processes);
    }
    if how == Freeze::ToDisk {
        text += &format!(": {} of memory moved to disk", bytes(frozen.bytes));
    }
    output(&(text + "\n"))?;
    let line = |(pid, why): &(Pid, String)| format!("process {pid} is frozen, but keeps its memory: {why}");
    match &Vec::from_iter(frozen.resident.iter().map(line))[..] {
        [] => Ok(()),
        lines => Err(Failure::internal(notice::join(lines))),
    }
}
