//! Warns `afield shell` when one of its processes enters a project whose volumes its container lacks, and gives it newly approved ports.
//!
//! The node reports each `chdir` into a directory that the job is not using yet, ahead of the output that follows. So the warning precedes the
//! next prompt or the output of a build, whichever shell has entered, and `cd` waits for nothing.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::time::Duration;

use afield_linux::{Pid, proc};
use afield_proto::messages::RunRequest;

use super::{Session, SessionError};
use crate::options::ShellProjects;
use crate::process::job::Job;
use crate::process::shell::Shell;
use crate::threads::small_thread;

/// How often the directories in use are checked for a file that has been changed or approved.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Session {
    /// Begins to follow a job that is about to start, if it is a shell.
    pub(crate) fn follow_shell(
        self: &Arc<Self>,
        job: &Arc<Job>,
        request: &RunRequest,
        projects: ShellProjects,
    ) -> io::Result<()> {
        let Some(containment) = request.spawn.containment.as_ref().filter(|it| it.is_shell) else {
            return Ok(());
        };
        let start = OsString::from_vec(proc::link(&format!("{}/cwd", job.pid))?).into();
        let (description, environment) = (containment.description.clone(), request.spawn.environment.clone());
        job.shell.get_or_init(|| {
            Shell::new(
                projects,
                description,
                environment,
                start,
                containment.ports.clone(),
            )
        });

        let (session, job) = (Arc::downgrade(self), Arc::downgrade(job));
        let check = move || {
            std::thread::sleep(CHECK_INTERVAL);
            let (session, job) = session.upgrade().zip(job.upgrade())?;
            // The job's record outlasts its first process if that leaves daemons.
            proc::start_time(job.pid)?;
            for text in job.shell.get()?.check_again() {
                session
                    .guests
                    .end_on_error(session.guests.notices().notice_once(job.pid, text));
            }

            let view = session.export.view();
            if view.has_network()
                && let Some(ports) = job.shell.get()?.changed_ports(!view.is_restricted())
                && let Err(error) = session.link.node().set_ports(job.pid, ports)
            {
                tracing::warn!("shell {} does not get its new ports: {error}", job.pid);
            }
            Some(())
        };
        small_thread("shell")
            .spawn(move || while check().is_some() {})
            .map(drop)
    }

    /// Handles a report of [`uses_directories`](afield_link::control::Home::uses_directories).
    pub(super) fn warn_shells(
        &self,
        directories: &[(u64, Pid)],
        is_complete: bool,
    ) -> Result<(), SessionError> {
        if !self.export.resources().is_contained {
            return Ok(());
        }

        for deputy in self.guests.all_deputies().iter().filter(|it| it.pid == it.job) {
            let job = &deputy.job_record;
            let Some(shell) = job.shell.get() else {
                continue;
            };
            if is_complete {
                let used = HashSet::<u64>::from_iter(directories.iter().map(|(inode, _)| *inode));
                shell.forget_unless(|inode| used.contains(&inode));
                continue;
            }

            // An earlier job may have left the tmux server to which the shell has attached.
            let is_shells = |user: Pid| {
                self.guests.deputy(user).is_some_and(|user| {
                    let is_beside = job.project.get().is_some() && user.job_record.project == job.project;
                    user.job == deputy.job || user.pid != user.job && is_beside
                })
            };
            for &(inode, _) in directories.iter().filter(|(_, user)| is_shells(*user)) {
                let path = self.export.files().tree.visible_path(inode);
                if let Some(text) = path.and_then(|path| shell.enter(inode, OsString::from_vec(path).into()))
                {
                    self.guests.notices().notice_once(deputy.pid, text)?;
                }
            }
        }
        Ok(())
    }
}
