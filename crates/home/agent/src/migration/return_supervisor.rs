//! Sends CPU-bound programs back to a node after their job has migrated home.
//!
//! A job migrates home if it mostly waits for round trips. A supervisor process then intercepts the job's
//! `execve` calls with a seccomp filter, as for `--spread` (see [`returned`]). Each migrated process gets the
//! filter before its first instruction at home, and its descendants inherit it.
//!
//! The supervisor is a separate process because the job may outlive the agent. Normally the agent starts it.
//! If only ancestors may trace a process (`Scope`), the job is instead started as the supervisor's child
//! ([`spread::supervise`](afield_supervisor::supervise)).

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use afield_home_sys::daemon;
use afield_image::Restore;
use afield_linux::arch::{Call, nr};
use afield_linux::inject::succeeded;
use afield_linux::seccomp::listener_flags;
use afield_linux::{Pid, memory, pidfd};
use afield_proto::channel;
use afield_proto::messages::ParentSupervisor;
use afield_proto::place::Place;
use afield_supervisor::returned::{self, Returned, SupervisorArgs};
use afield_supervisor::{job_filter, random};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

use super::Migrator;
use crate::process::deputies::has_gone;
use crate::threads::small_thread;

/// A connection to the supervisor of a job that migrates home. The supervisor is a helper process. It sends
/// any CPU-bound program that the job later executes back to the node.
#[derive(Debug)]
pub(crate) struct ReturnSupervisor {
    /// The pid of the helper process that chooses where the job's programs run.
    pid: Pid,
    channel: UnixStream,
    /// A random token for bypassing afield's interception of `execve`. The seccomp filter lets a system call
    /// through if this token is passed as an argument.
    pass: u64,
}

impl Migrator {
    /// Starts the supervisor process for a job that migrates home. When the job later executes a CPU-bound
    /// program, the supervisor sends that program to the node `place`. The supervisor runs with the job's
    /// environment.
    pub(crate) fn start_return_supervisor(
        &self,
        (place, name): (&Place, &str),
        environment: &[Vec<u8>],
    ) -> io::Result<ReturnSupervisor> {
        let pass = random().map_err(io::Error::other)?;
        let pins = &self.connections.configuration.current().pins;
        let instruction = SupervisorArgs {
            place: place.clone(),
            place_name: name.to_owned(),
            runtime: self
                .connections
                .options
                .runtime
                .path()
                .as_os_str()
                .as_bytes()
                .to_vec(),
            profiles: self.connections.options.profiles.as_os_str().as_bytes().to_vec(),
            store: self.connections.options.store.clone().into(),
            pins: (pins.stay.clone(), pins.go.clone()),
            bypass_token: pass,
        };

        let instruction = instruction.encode().map_err(io::Error::other)?;
        let (ours, theirs) = UnixStream::pair()?;
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("afield")
            .arg(returned::SUBCOMMAND)
            .arg(std::ffi::OsStr::from_bytes(instruction.as_bytes()))
            .env_clear()
            .current_dir("/")
            .stdin(Stdio::from(OwnedFd::from(theirs)))
            .stdout(Stdio::null())
            .stderr(Stdio::inherit());

        for entry in environment {
            let mut parts = entry.splitn(2, |&byte| byte == b'=');
            if let (Some(name), Some(value)) = (parts.next(), parts.next())
                && !name.is_empty()
            {
                command.env(
                    std::ffi::OsStr::from_bytes(name),
                    std::ffi::OsStr::from_bytes(value),
                );
            }
        }

        daemon::outlive_starter(&mut command);
        let mut child = command.spawn()?;
        let pid = child.id();
        // Without this thread, the exited supervisor remains a zombie until the agent exits.
        let _ = small_thread("reaper").spawn(move || child.wait());
        Ok(ReturnSupervisor {
            pid: Pid::new(pid),
            channel: ours,
            pass,
        })
    }
}

impl ReturnSupervisor {
    /// Wraps the socket to a job's supervisor, the process that chooses where its programs run. Used when the
    /// supervisor has started the job as its own child.
    pub(crate) fn of_parent(parent: ParentSupervisor, channel: OwnedFd) -> Self {
        Self {
            pid: parent.pid,
            channel: channel.into(),
            pass: parent.pass,
        }
    }

    /// Lets a helper process intercept the `execve` calls of `pid`, which is migrating home. The helper can
    /// then start the new programs on the node. Interception needs a seccomp filter; if installing the filter
    /// fails, the programs run at home.
    pub(crate) fn supervise(&self, migrator: &Migrator, pid: Pid, command: &str, restore: &mut Restore) {
        match self.install_filter(pid, restore) {
            Ok(Some(listener)) => {
                migrator.supervisors.adopt(pid, self.pid);
                let returned = Returned {
                    pid,
                    command: command.to_owned(),
                };
                let sent = channel::send_control(self.channel.as_fd(), 0, &returned, Some(listener.as_fd()));
                if let Err(error) = sent {
                    tracing::warn!(%pid, "its programs stay at home: {error}");
                }
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%pid, "its programs stay at home: {error}"),
        }
    }

    /// Installs a seccomp filter that intercepts `execve` in process `pid`. Returns the filter's listener
    /// descriptor, or `None` if the process already has a filter with a listener.
    fn install_filter(&self, pid: Pid, restore: &mut Restore) -> io::Result<Option<OwnedFd>> {
        // Under a filter without a listener, every `execve` would fail.
        if has_gone(&self.channel) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }

        let scratch = restore.scratch();
        memory::write(pid, scratch, &job_filter(self.pass).to_bytes(scratch))?;
        let mut call = |number, arguments: [u64; 3]| {
            succeeded(
                restore
                    .call(Call::new(number, arguments))
                    .map_err(io::Error::other)?,
            )
        };

        let filter = [libc::SECCOMP_SET_MODE_FILTER.into(), listener_flags(), scratch];
        let installed = match call(nr::SECCOMP, filter) {
            // `no_new_privs` is acceptable: setuid programs gain no privileges on nodes either.
            Err(error) if error.raw_os_error() == Some(libc::EACCES) => {
                call(nr::PRCTL, [libc::PR_SET_NO_NEW_PRIVS as u64, 1, 0])?;
                call(nr::SECCOMP, filter)
            }
            other => other,
        };
        let number = match installed {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => return Ok(None),
            number => number?,
        };

        let process = pidfd::open(pid)?;
        let listener = pidfd_getfd(&process, number as i32, PidfdGetfdFlags::empty());
        call(nr::CLOSE, [number, 0, 0])?;
        Ok(Some(listener?))
    }
}
