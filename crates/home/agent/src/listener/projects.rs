//! Decides which jobs share a project's container, and tells a job of the containers that it cannot reach.
//!
//! A daemon acts for a job with its own rights and its own view of the files. Jobs therefore share a container only if those are the
//! same. The node compares a digest of them, and only within one session, which implies the same agent.
//!
//! The agent knows only its own containers. The node reports those of other sessions, which it tells by their marks on the volumes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_link::contain::SessionMarks;
use afield_linux::Pid;
use afield_linux::proc::Status;
use afield_proto::messages::RunRequest;
use afield_sync::Mutex;
use afield_view::View;

use crate::process::job::Job;
use crate::process::tenant::Tenant;
use crate::session::Session;
use crate::session::table::Sessions;

/// The lines of `/proc/PID/status` that decide a process's access to files.
const CREDENTIALS: [&str; 4] = ["Uid", "Gid", "Groups", "CapEff"];

#[derive(Default)]
pub(super) struct Projects {
    /// The jobs that have been admitted, but may not be among a session's processes yet.
    starting: Mutex<Vec<(Pid, Arc<Tenant>)>>,
}

/// Keeps a job among the starting ones.
pub(super) struct Admission<'a> {
    projects: &'a Projects,
    pid: Pid,
    /// A message for the job's user.
    pub notice: Option<String>,
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.projects.starting.lock().retain(|(pid, _)| *pid != self.pid);
    }
}

impl Projects {
    /// Completes the request of a job that is about to start in `session`. Returns `None` if it has neither a container nor volumes.
    pub fn admit(
        &self,
        job: &Job,
        request: &mut RunRequest,
        session: &Session,
        all: &Sessions,
    ) -> io::Result<Option<Admission<'_>>> {
        if request.spawn.containment.is_none() && request.view.resources.directories.is_empty() {
            return Ok(None);
        }
        let tenant = Arc::new(identify(job, request, session)?);
        job.tenant.get_or_init(|| Arc::clone(&tenant));

        // In this order, one of two jobs that start together finds the other.
        let mut others = {
            let mut starting = self.starting.lock();
            let others = starting.clone();
            starting.push((job.pid, Arc::clone(&tenant)));
            others
        };
        let mut sessions = all.all();
        sessions.retain(|other| {
            let is_former = other.outages.contact().is_former.load(Ordering::Relaxed);
            other.link.name() == tenant.node && !other.guests.is_over() && !is_former
        });
        let deputies = sessions.iter().flat_map(|other| other.guests.all_deputies());
        let running = deputies.filter(|deputy| !deputy.phase().is_ending());
        others.extend(running.filter_map(|it| Some((it.pid, Arc::clone(it.job_record.tenant.get()?)))));
        others.retain(|(_, other)| other.node == tenant.node);

        if let Some(containment) = &mut request.spawn.containment {
            containment.marks = SessionMarks {
                own: session.outages.volume_mark(),
                known: sessions.iter().map(|it| it.outages.volume_mark()).collect(),
            };
        }
        Ok(Some(Admission {
            projects: self,
            pid: job.pid,
            notice: notice(&tenant, &others),
        }))
    }
}

/// Describes a job, and sets its digest if it shares its container.
fn identify(job: &Job, request: &mut RunRequest, session: &Session) -> io::Result<Tenant> {
    let status = Status::of(job.pid)?;
    let credentials = CREDENTIALS.map(|key| status.text(key));
    let tenant = Tenant {
        node: session.link.name().to_owned(),
        session: (session.link.number(), request.sandbox),
        credentials: format!("{credentials:?}"),
        view: View {
            exclusive: None,
            ..request.view.clone()
        },
        ..Tenant::default()
    };
    let Some(containment) = &mut request.spawn.containment else {
        return Ok(tenant);
    };

    let has_private_tmp = containment.private_tmp.is_some();
    if let Some(project) = &mut containment.project {
        let mut text = format!("{:?}", (&project.directory, credentials, &tenant.view));
        text.extend(has_private_tmp.then_some(" /tmp"));
        let hash = afield_link::contents::hash(text.as_bytes());
        project.digest = u128::from_le_bytes(std::array::from_fn(|index| hash[index]));
        job.project.get_or_init(|| project.clone());
    }
    Ok(Tenant {
        root: containment.started_in.as_ref().map(|root| root.path.clone()),
        project: containment.project.clone(),
        is_apart: containment.is_apart,
        has_private_tmp,
        ..tenant
    })
}

/// Every job hears of a shared volume, first of one in its own project. Only a container's first job hears of locks in home's files.
fn notice(tenant: &Tenant, others: &[(Pid, Arc<Tenant>)]) -> Option<String> {
    let sharing = others
        .iter()
        .filter_map(|(pid, other)| Some((other.root != tenant.root, tenant.shared_volume(other, *pid)?)));
    if let Some((_, text)) = sharing.min_by_key(|(is_foreign, _)| *is_foreign) {
        return Some(text);
    }

    if others.iter().any(|(_, other)| tenant.is_with(other)) {
        return None;
    }
    others
        .iter()
        .find_map(|(pid, other)| tenant.other_container(other, *pid))
}
