//! The accounts under which afield runs on simulated machines. The benchmark itself stays root.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::Failure;
use crate::cluster::output_of;

/// An account other than the benchmark's own.
#[derive(Debug, Clone, Copy)]
pub struct User {
    uid: u32,
    gid: u32,
}

impl User {
    pub const NOBODY: Self = Self {
        uid: 65_534,
        gid: 65_534,
    };

    /// Looks up an account. Returns `None` for root.
    pub fn named(name: &str) -> Result<Option<Self>, Failure> {
        let id = |option| {
            let mut command = Command::new("id");
            command.args([option, "--", name]);
            output_of(command)?.parse().map_err(Failure::workload_command)
        };
        let (uid, gid) = (id("-u")?, id("-g")?);
        Ok((uid != 0).then_some(Self { uid, gid }))
    }

    /// Switches the calling thread to this account for good. This only makes system calls.
    pub(super) fn assume(self) -> io::Result<()> {
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        set_thread_groups(&[])?;
        set_thread_res_gid(gid, gid, gid)?;
        Ok(set_thread_res_uid(uid, uid, uid)?)
    }

    /// Calls `work` as `user`, who then owns the files and processes that it creates.
    pub fn act<T: Send>(user: Option<Self>, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        super::in_thread(|| user.map_or(Ok(()), Self::assume).and_then(|()| work()))
    }

    /// Makes a command that runs outside the simulated machines run as this user.
    pub fn apply(self, command: &mut Command) {
        command.uid(self.uid).gid(self.gid);
    }

    /// Returns the part of root's `PATH` that this user can reach. A node cannot cache that the rest is denied.
    pub fn search_path(self) -> io::Result<std::ffi::OsString> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        Self::act(Some(self), || {
            let reachable = std::env::split_paths(&path).filter(|directory| directory.try_exists().is_ok());
            std::env::join_paths(reachable).map_err(io::Error::other)
        })
    }

    pub fn give(self, path: &Path) -> io::Result<()> {
        std::os::unix::fs::chown(path, Some(self.uid), Some(self.gid))
    }
}

/// How afield runs on each side. `None` is the benchmark's own user.
#[derive(Debug, Clone, Copy, Default)]
pub struct Accounts {
    pub home: Option<User>,
    pub node: Option<User>,
    /// Whether nodes do without their user's subordinate ids.
    pub lacks_subordinate_ids: bool,
    /// Whether nodes record how long their locks are held, which slows them down a little.
    pub counts_lock_times: bool,
}
