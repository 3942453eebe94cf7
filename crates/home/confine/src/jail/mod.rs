//! Sandboxes a job's processes at home if the job also runs processes on an untrusted node (`restrict =
//! true`).
//!
//! Such a node can modify any file in the job's working tree, and so could plant code that the job runs at
//! home. The job's first process therefore enters a sandbox before it executes the user's command:
//!
//! * A mount namespace contains only the files that the job may access (`mounts`).
//! * Landlock, dropped capabilities and a seccomp filter block other escapes (`privileges`, `filter`).
//! * The job reaches the agent only through a dedicated socket. The agent distrusts that socket's
//!   clients, and gives them no descriptor that leads out of the mount namespace (`descriptors`).
//! * A process outside creates and opens files for the job, unless they configure a repository (`broker`).
//!
//! Before Linux 6.12, only a network namespace hides abstract sockets, so the job cannot have the network. A
//! job that inherits a descriptor of a directory is refused. Without root, other users' files appear with the
//! overflow id. Sockets in read-only trees can be connected to before version 9 of Landlock's interface.

mod broker;
mod descriptors;
mod filter;
mod leftovers;
mod mounts;
mod privileges;
mod sys;

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use afield_linux::own_files;
use afield_linux::process::unshare;
use afield_view::View;
use rustix::process::{getegid, geteuid};

use crate::paths::resolve;
pub use broker::Broker;
pub use leftovers::Leftovers;

/// A sandbox at home for a job whose programs run both there and on untrusted nodes. Such a node can write
/// code into the job's working tree, and the programs at home might then execute that code.
#[derive(Debug, Clone)]
pub struct Jail {
    /// The access limits that the sandbox enforces: those of all the job's nodes that have `restrict = true`.
    pub view: View,
    /// The directory of the socket through which the sandboxed job reaches the agent. Its path is the same
    /// inside and outside the sandbox.
    pub directory: PathBuf,
}

impl Jail {
    /// Prepares a sandbox for the `--spread` job that the calling process is starting. `runtime` is the
    /// socket directory of the agent. The access rules in `view` must hide that directory from the job.
    pub fn create(view: View, runtime: &Path) -> io::Result<Jail> {
        let directory = resolve(&std::path::absolute(runtime)?)
            .path
            .join(format!("job-{}", std::process::id()));
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)?;
        Ok(Jail { view, directory })
    }

    /// Removes the directory that holds the sandboxed job's socket to the agent. Processes that outlive the
    /// job stay sandboxed.
    pub fn remove(&self) {
        // Both the supervisor and the agent do this, because either may be killed.
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let _ = own_files::remove_socket(&entry.path());
        }
        let _ = fs::remove_dir(&self.directory);
    }

    /// Returns the path at which afield's executable is mounted in the job's sandbox. That path does not
    /// exist outside the sandbox.
    pub fn program(&self) -> PathBuf {
        self.directory.with_extension("afield")
    }

    /// Confines the calling process, which must be single-threaded, and all its descendants. The error is a message for
    /// the user; the process must then exit.
    pub fn enter(&self) -> Result<(), String> {
        self.confine().map_err(|error| {
            let node = self.node();
            format!(
                "--spread with restricted node {node} must confine the job at home too, but cannot: {error}; \
                 `afield run --on {node}` works without --spread"
            )
        })
    }

    fn confine(&self) -> io::Result<()> {
        let (directory, program) = (std::env::current_dir()?, std::env::current_exe()?);
        let ruleset = privileges::ruleset(self)?;
        self.unshare()
            .map_err(context("namespaces (see `afield doctor`)"))?;
        let writable = mounts::build(self, &program)?;
        std::env::set_current_dir(&directory).map_err(context(directory.display()))?;
        privileges::drop_capabilities().map_err(context("capabilities"))?;
        privileges::enforce(ruleset, &writable, self.brokers_files())
            .map_err(io::Error::other)
            .map_err(context("Landlock"))?;
        afield_linux::seccomp::install(&filter::program(self.view.has_network())).map_err(context("seccomp"))
    }

    fn unshare(&self) -> io::Result<()> {
        let (user, group) = (geteuid().as_raw(), getegid().as_raw());
        let network = if self.view.has_network() {
            0
        } else {
            libc::CLONE_NEWNET
        };
        let flags = libc::CLONE_NEWNS | libc::CLONE_NEWIPC | network;
        // In a user namespace, root would lose access to the files of other owners in its working tree.
        if unshare(flags).is_ok() {
            return Ok(());
        }
        unshare(flags | libc::CLONE_NEWUSER)?;
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
        fs::write("/proc/self/gid_map", format!("{group} {group} 1"))
    }

    /// Returns the name of the job's first untrusted node (`restrict = true`), for messages.
    fn node(&self) -> &str {
        self.view.restrictions.first().map_or("", |grant| &grant.node)
    }

    fn brokers_files(&self) -> bool {
        self.view.repositories().next().is_some()
    }

    fn limits_signals(&self) -> bool {
        self.view.restrictions.iter().any(|grant| !grant.signals)
    }

    /// Returns advice for a job that has ended with a wait `status`, because the kernel does not report the reads that it denies.
    pub fn advice(&self, status: i32) -> Option<String> {
        let node = self.node();
        (libc::WIFEXITED(status) && libc::WEXITSTATUS(status) != 0).then(|| {
            format!(
                "this job had only the rights of node {node} at home too; if it needs more, set that node's `read`, \
                 `write`, `network` or `signals`"
            )
        })
    }
}

/// Returns a function that prefixes an error with the thing that failed.
fn context(what: impl std::fmt::Display) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{what}: {error}"))
}
