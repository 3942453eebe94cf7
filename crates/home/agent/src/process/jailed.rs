//! Accepts requests to the agent from a job's sandboxed processes at home.
//!
//! If `afield run --spread` sends some of a job's programs to an untrusted node, the programs that stay at
//! home may run code written by that node. They are therefore confined to a [`Jail`], and reach the agent
//! only through a private socket. They may only ask to start a program on one of the job's nodes, under the
//! job's access rules.

use std::io;
use std::os::unix::net::UnixListener;

use afield_confine::jail::Jail;
use afield_linux::{Errno, Pid};
use afield_proto::messages::{FromDeputy, Request};
use afield_proto::place::{NamedNode, Place};
use afield_proto::runtime::RuntimeDir;

use super::deputies::DeputyEntry;

/// The settings of a `--spread` job that is sandboxed at home. They come from the job's supervisor, which
/// runs outside the sandbox.
#[derive(Debug)]
pub(crate) struct JailedJob {
    pub(crate) jail: Jail,
    pub(crate) nodes: Vec<NamedNode>,
    /// The environment variables for ssh and other commands that connect to the job's nodes. These commands
    /// run outside the job's sandbox.
    pub(crate) environment: Vec<Vec<u8>>,
}

impl JailedJob {
    /// Binds the private socket through which a sandboxed job reaches the agent. Replaces any socket left by
    /// an earlier daemon.
    pub(crate) fn listen(&self) -> io::Result<UnixListener> {
        let path = RuntimeDir::at(&self.jail.directory).socket();
        afield_linux::own_files::remove_socket(&path)?;
        UnixListener::bind(path)
    }

    /// Returns whether the agent should accept `request` from the sandboxed process `pid`. The process may
    /// only ask to run a program, either on one of its job's nodes or on a node that runs on the home
    /// machine. Overwrites the fields of `request` that the process must not choose, such as the access
    /// rules.
    pub(crate) fn admit(&self, pid: Pid, request: &mut Request) -> bool {
        let Request::Run(run) = request else {
            return false;
        };
        run.place_name = match self
            .nodes
            .iter()
            .find(|NamedNode { place, .. }| *place == run.place)
        {
            Some(NamedNode { name, .. }) => name.clone(),
            None if run.place == Place::Embedded => "embedded".to_owned(),
            None => return false,
        };
        run.view = self.jail.view.clone();
        run.instances = 1;
        !run.directory && self.jail.contains(pid)
    }
}

/// Returns the sandbox that confines `deputy` at home, if any. A job has such a sandbox only if it
/// distributes its programs over nodes (`--spread`) and one of those nodes is untrusted.
pub(crate) fn jail_of(deputy: &DeputyEntry) -> Option<&Jail> {
    Some(&deputy.job_record.supervisor.as_ref()?.jailed.as_ref()?.jail)
}

/// Validates the child pid that a sandboxed deputy reports after a fork. If that process is outside the
/// deputy's sandbox, replaces the pid in `message` with the error `EAGAIN`.
pub(crate) fn check_child(deputy: &DeputyEntry, mut message: FromDeputy) -> FromDeputy {
    if let FromDeputy::Forked(result) = &mut message
        && jail_of(deputy).is_some_and(|jail| result.is_ok_and(|child| !jail.contains(child)))
    {
        *result = Err(Errno::EAGAIN);
    }
    message
}
