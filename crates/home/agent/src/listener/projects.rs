//! Decides which jobs share a project's container.
//!
//! A daemon acts for a job with its own rights and its own view of the files. Jobs therefore share a container only if those are the
//! same. The node compares a digest of them, and only within one session, which implies the same agent.

use std::io;
use std::sync::Arc;

use afield_link::contain::Project;
use afield_link::wire::Spawn;
use afield_linux::proc::Status;
use afield_view::View;

use crate::process::job::Job;
use crate::session::Session;

/// The lines of `/proc/PID/status` that decide a process's access to files.
const CREDENTIALS: [&str; 4] = ["Uid", "Gid", "Groups", "CapEff"];

/// Sets the digest of a job that shares its container, and is about to start in `session`. Returns a message for its user if it gets a
/// new container beside another of its project.
pub(super) fn admit(
    job: &Job,
    spawn: &mut Spawn,
    view: &View,
    session: &Session,
    all: &[Arc<Session>],
) -> io::Result<Option<String>> {
    let containment = spawn.containment.as_mut();
    let Some(project) = containment.and_then(|it| it.project.as_mut()) else {
        return Ok(None);
    };

    let status = Status::of(job.pid)?;
    let credentials = CREDENTIALS.map(|key| status.text(key));
    let view = View {
        exclusive: None,
        ..view.clone()
    };
    let hash =
        afield_link::contents::hash(format!("{:?}", (&project.directory, credentials, view)).as_bytes());
    project.digest = u128::from_le_bytes(std::array::from_fn(|index| hash[index]));

    job.project.get_or_init(|| project.clone());
    Ok(other_container(project, session, all))
}

/// Names a job of `project` that the new one cannot reach, although it may hold locks in the same volumes and files.
fn other_container(project: &Project, session: &Session, all: &[Arc<Session>]) -> Option<String> {
    let mut own = session.guests.all_deputies().into_iter();
    if own.any(|deputy| deputy.job_record.project.get() == Some(project)) {
        return None;
    }

    let node = session.link.name();
    let on_node = all.iter().filter(|other| other.link.name() == node);
    let other = on_node
        .flat_map(|other| other.guests.all_deputies())
        .find(|deputy| {
            let is_of_project = |other: &Project| other.directory == project.directory;
            deputy.job_record.project.get().is_some_and(is_of_project) && !deputy.phase().is_ending()
        })?;

    Some(format!(
        "this job cannot join the project's container on {node}, as happens with other options or rights. That one's processes may \
         still hold locks: `afield ps` lists them under pid {0}, and `afield stop {0}` ends them",
        other.pid
    ))
}
