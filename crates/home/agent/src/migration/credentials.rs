//! Keeps a process at home whose groups are not the agent's, with which a node would access its files.

use std::collections::BTreeSet;

use afield_linux::Pid;
use afield_linux::proc::Status;

use super::MoveError;

pub(super) fn check_groups(pid: Pid) -> Result<(), MoveError> {
    // Root takes on the groups of each guest.
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }

    let (process, agent) = (groups_of(pid)?, groups_of(Pid::current())?);
    match process == agent {
        true => Ok(()),
        false => Err(MoveError::OtherGroups { process, agent }),
    }
}

/// Lists a process's groups like `id -G`, with the primary one first.
fn groups_of(pid: Pid) -> Result<String, MoveError> {
    let status = Status::of(pid)?;
    let [.., primary] = status.ids("Gid").ok_or(MoveError::UnreadableIds)?;
    let mut others = BTreeSet::from_iter(status.numbers::<u32>("Groups"));
    others.remove(&primary);

    let all = [primary].into_iter().chain(others);
    Ok(Vec::from_iter(all.map(|group| group.to_string())).join(" "))
}
