//! The `afield move` command.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use afield_home_sys::proc::stat_field;
use afield_home_sys::process::await_end;
use afield_linux::Pid;
use afield_linux::proc::ProcessTree;
use afield_proto::place::{NamedNode, Place};
use afield_proto::reports::{Process, Progress};
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::{bytes, span};
use afield_proto::{agents, client};

use crate::cli::Move;
use crate::config::Settings;
use crate::contact::{Agent, Need};
use crate::failure::Failure;
use crate::output::{output, show_progress};

/// How long to wait, after a failed move, to see whether the process was exiting. A guest exits on its node
/// some time before its deputy does.
const END_TIME_MAX: Duration = Duration::from_secs(2);

/// Migrates a process, optionally with its descendants or its whole job, to the machine selected in
/// `settings`.
pub fn to_node(settings: &Settings, choice: &Move) -> Result<(), Failure> {
    let place = settings.target()?.first_place();
    // Processes not started by afield can be moved too, so no agent may be running yet.
    let agent = Agent::at(agents::of_pid(&settings.runtime(), choice.pid), settings);
    let runtime = agent.start()?;
    if let Some(place) = place.clone() {
        let name = settings.on.value.clone();
        agent.log_in(&[NamedNode { place, name }], Need::Required)?;
    }

    let node = place.as_ref().map(|_| settings.on.value.as_str());
    let pids = match choice.tree || choice.job {
        false => vec![choice.pid],
        true => {
            let processes = client::ps(&runtime)?;
            let mut pids = related(&processes, choice.pid, choice.job);
            pids.retain(|&pid| node.is_none() || !runs_on(&processes, pid, node));
            pids
        }
    };
    let mut failed = Vec::new();
    for (index, &pid) in pids.iter().enumerate() {
        // Processes that share memory move together, so this one may have moved already.
        if index > 0 && runs_on(&client::ps(&runtime)?, pid, node) {
            continue;
        }
        if let Err(why) = move_one(settings, &runtime, pid, place.clone(), choice.force) {
            failed.push((index, pid, why.message));
        }
    }
    // Ignore failures of related processes that exited during the move.
    let deadline = Instant::now() + END_TIME_MAX;
    let left: Vec<_> = failed
        .into_iter()
        .filter(|&(index, pid, _)| index == 0 || !ends_by(pid, deadline))
        .map(|(.., message)| message)
        .collect();
    match left.len() {
        0 => Ok(()),
        _ => Err(Failure::internal(afield_proto::notice::join(&left))),
    }
}

/// Returns whether a process is gone or a zombie.
fn has_ended(pid: Pid) -> bool {
    stat_field(pid, 3).is_none_or(|state| ["Z", "X"].contains(&state.as_str()))
}

/// Waits until `deadline` for a process to exit, and returns whether it has.
fn ends_by(pid: Pid, deadline: Instant) -> bool {
    await_end(pid, deadline.saturating_duration_since(Instant::now()));
    has_ended(pid)
}

/// Returns whether a process runs on `node`, or at home if `node` is `None`.
fn runs_on(processes: &[Process], pid: Pid, node: Option<&str>) -> bool {
    let process = processes.iter().find(|process| process.pid == pid);
    process.map(|process| process.node.as_str()) == node
}

fn move_one(
    settings: &Settings,
    runtime: &RuntimeDir,
    pid: Pid,
    place: Option<Place>,
    force: bool,
) -> Result<(), Failure> {
    let name = &settings.on.value;
    let is_homeward = place.is_none();
    let mut is_lost = false;
    let moved = client::move_to(runtime, pid, place, name, force, |progress| {
        is_lost |= matches!(progress, Progress::Lost);
        show_progress(&match progress {
            Progress::Precopy(count) => format!("{pid}: pre-copying {} of memory", bytes(count)),
            Progress::Stopping => format!("{pid}: stopping its threads"),
            Progress::Making => format!("{pid}: restoring it on {name}"),
            Progress::Copying(count) => format!("{pid}: {} of memory", bytes(count)),
            Progress::Waiting(why) => format!("{pid}: waiting: {why}"),
            Progress::Lost => String::new(),
        });
    });
    show_progress("");
    let moved = moved.map_err(|error| match is_lost || has_ended(pid) {
        true => failure!("process {pid} has ended: {error}"),
        false => failure!("process {pid} stays where it is: {error}"),
    })?;
    let group = match moved.processes {
        0 | 1 => String::new(),
        count => format!(" in a group of {count} processes that share memory"),
    };
    // A process with layers, or one that has recorded device numbers, cannot become a native one.
    let name = match is_homeward && moved.to != "home" {
        true => "the embedded node at home",
        false => name,
    };
    output(&format!(
        "moved {pid} from {} to {name}{group}: {} copied, paused for {}\n",
        moved.from,
        bytes(moved.bytes),
        span(moved.pause)
    ))
}

/// Returns `pid` followed by its descendants or, with `whole_job`, by the rest of its job. For a process at
/// home, the job is its descendants.
fn related(guests: &[Process], pid: Pid, whole_job: bool) -> Vec<Pid> {
    let mut found = vec![pid];
    let own = guests.iter().find(|guest| guest.pid == pid);
    if let Some(own) = own.filter(|_| whole_job) {
        let of_job = guests
            .iter()
            .filter(|guest| guest.job == own.job && guest.pid != pid);
        found.extend(of_job.map(|guest| guest.pid));
        return found;
    }

    let program = |pid: &str| {
        let program = fs::metadata(format!("/proc/{pid}/exe")).ok()?;
        Some((program.dev(), program.ino()))
    };
    let own = program("self");
    // afield's own helpers stay where they are.
    let is_wanted =
        |pid: Pid| guests.iter().any(|guest| guest.pid == pid) || program(&pid.to_string()) != own;
    ProcessTree::snapshot().map_or(found, |tree| tree.descendants(&[pid], is_wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_are_known_by_their_parents_and_ends() {
        let pid = Pid::current();
        assert_eq!(afield_linux::proc::parent(pid), Some(Pid::current_parent()));
        assert!(!has_ended(pid));
        assert!(has_ended(Pid::new(u32::MAX)));
    }

    #[test]
    fn the_end_of_a_process_is_waited_for() {
        let mut child = std::process::Command::new("sleep").arg("0.1").spawn().unwrap();
        assert!(ends_by(Pid::of(&child), Instant::now() + Duration::from_mins(1)));
        child.wait().unwrap();
        assert!(!ends_by(Pid::current(), Instant::now()));
    }
}
