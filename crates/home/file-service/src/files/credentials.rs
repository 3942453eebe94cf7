//! Selects the credentials with which home's file server executes a guest's FUSE request.
//!
//! An unprivileged server always acts as its own user. A server running as root takes on the guest's
//! file-system IDs and supplementary groups, and the capabilities of the guest's deputy. The change affects
//! only the serving thread, and lasts for one request.

use std::cell::{Cell, RefCell};

use afield_abi::fuse::Opcode;
use afield_linux::Pid;
use afield_linux::proc::{self, Status};
use rustix::io::Errno;

use super::rights::{CapabilityOverrides, Rights};
use super::{Result, sys};

/// The uid and gid in requests that the kernel issues on its own behalf.
const NOBODY: u32 = u32::MAX;

/// `CAP_SETGID` and `CAP_SETUID`, which a thread retains so that it can restore its groups and IDs.
const CAPABILITIES_KEPT: u64 = 1 << 6 | 1 << 7;

/// The file service's own credentials.
#[derive(Debug)]
pub struct Credentials {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    capabilities: sys::CapabilitySets,
    overrides: CapabilityOverrides,
}

/// The IDs, groups and capabilities with which a guest's file request is executed.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Identity {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    /// Effective capabilities.
    capabilities: u64,
}

thread_local! {
    /// The credentials of the guest that this thread is impersonating for a FUSE request, if any.
    static ASSUMED: RefCell<Option<Identity>> = const { RefCell::new(None) };
    /// This thread's umask, once the thread has unshared it.
    static UMASK: Cell<Option<u32>> = const { Cell::new(None) };
}

impl Credentials {
    /// Captures the calling thread's credentials as the file server's own. The thread must not be
    /// impersonating a guest.
    pub fn of_this_thread() -> Result<Self> {
        Ok(Self {
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            groups: rustix::process::getgroups()?
                .iter()
                .map(|group| group.as_raw())
                .collect(),
            capabilities: sys::thread_capabilities()?,
            overrides: CapabilityOverrides::default(),
        })
    }

    /// Returns the user and group IDs of home's file server itself.
    pub fn own(&self) -> (u32, u32) {
        (self.uid, self.gid)
    }

    /// Records a guest's current capabilities.
    pub fn note(&self, pid: Pid, rights: &Rights) {
        if self.uid == 0 {
            self.overrides.note(pid, rights, self.capabilities.effective());
        }
    }

    /// Returns the guests whose capabilities differ from the default for their uid.
    pub fn overrides(&self) -> &CapabilityOverrides {
        &self.overrides
    }

    /// Gives this thread the credentials of guest `pid` until the returned guard is dropped. Returns `None`
    /// if the file server already has those credentials or does not run as root.
    pub fn assume(&self, opcode: Opcode, uid: u32, gid: u32, pid: Pid) -> Result<Option<Assumed<'_>>> {
        let noted = self.overrides.of(pid);
        let is_own = (uid, gid) == (self.uid, self.gid) && noted.is_none();
        if self.uid != 0 || is_own || uid == NOBODY || gid == NOBODY {
            return Ok(None);
        }
        let usual = if uid == 0 {
            self.capabilities.effective()
        } else {
            0
        };
        let (deputy_uid, groups) = match ids_of(pid) {
            // A write checks no permissions, and the guest may already have its result.
            Err(_) if opcode == Opcode::Write => Default::default(),
            ids => ids?,
        };

        // The deputy of a contained job stays root when one of the job's processes becomes another user.
        let has_left_root = uid != 0 && deputy_uid == Some(0);
        let identity = Identity {
            uid,
            gid,
            groups: if deputy_uid == Some(uid) {
                groups
            } else {
                Vec::new()
            },
            capabilities: noted.filter(|_| !has_left_root).unwrap_or(usual),
        };
        self.become_caller(&identity)?;
        ASSUMED.set(Some(identity));
        Ok(Some(Assumed { own: self }))
    }

    /// Runs `work` with the file server's own credentials, even while [`assume`](Self::assume) has given this
    /// thread a guest's. Used to reopen inodes that the guest has already looked up.
    pub fn as_service<T>(&self, work: impl FnOnce() -> T) -> T {
        let Some(identity) = ASSUMED.take() else {
            return work();
        };
        self.become_service();
        let result = work();

        if let Err(errno) = self.become_caller(&identity) {
            // Callers that tolerate a failure of `work` would execute the rest of the request as root.
            tracing::error!("the file service cannot return to a guest's identity: {errno}");
            std::process::abort();
        }
        ASSUMED.set(Some(identity));
        result
    }

    fn become_caller(&self, identity: &Identity) -> Result<()> {
        let change = || {
            set_groups(&identity.groups)?;
            sys::set_file_group(identity.gid)?;
            sys::set_file_user(identity.uid)?;
            if identity.uid != 0 || identity.capabilities != self.capabilities.effective() {
                let capabilities = identity.capabilities | CAPABILITIES_KEPT;
                sys::set_thread_capabilities(&self.capabilities.with_effective(capabilities))?;
            }
            Ok(())
        };
        change().inspect_err(|_: &Errno| self.become_service())
    }

    fn become_service(&self) {
        let change = || {
            sys::set_thread_capabilities(&self.capabilities)?;
            sys::set_file_user(self.uid)?;
            sys::set_file_group(self.gid)?;
            set_groups(&self.groups)?;
            // Changing the fsuid also changes capabilities, so set them again.
            sys::set_thread_capabilities(&self.capabilities)
        };
        if let Err(errno) = change() {
            // Continuing would run every later request on this thread with the wrong credentials.
            tracing::error!("the file service cannot return to its own identity: {errno}");
            std::process::abort();
        }
    }
}

/// Sets the calling thread's supplementary groups, unless they are already correct. Even a redundant
/// `setgroups` would fail for root in an unprivileged user namespace.
fn set_groups(groups: &[u32]) -> Result<()> {
    let current = rustix::process::getgroups()?;
    match current
        .iter()
        .map(|group| group.as_raw())
        .eq(groups.iter().copied())
    {
        true => Ok(()),
        false => sys::set_thread_groups(groups),
    }
}

/// A guard under which this thread has a guest's credentials. Dropping it restores the file server's own.
#[derive(Debug)]
pub struct Assumed<'a> {
    own: &'a Credentials,
}

impl Drop for Assumed<'_> {
    fn drop(&mut self) {
        if ASSUMED.take().is_some() {
            self.own.become_service();
        }
    }
}

/// Returns the fsuid and the supplementary groups of a guest's deputy, unless that has exited.
fn ids_of(pid: Pid) -> Result<(Option<u32>, Vec<u32>)> {
    if pid == Pid::NONE {
        return Ok(Default::default());
    }

    let status =
        Status::of(pid).inspect_err(|error| tracing::debug!(%pid, "cannot read its groups: {error}"));
    let status =
        proc::empty_if_gone(status).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    let field = |key| status.numbers::<u32>(key);
    // Real, effective, saved and file-system user id.
    Ok((field("Uid").get(3).copied(), field("Groups")))
}

/// Runs `create` with a guest's umask. The kernel must apply that, since only it knows whether a default ACL overrides it.
pub fn with_umask<T>(umask: u32, create: impl FnOnce() -> Result<T>) -> Result<T> {
    let set = || rustix::process::umask(rustix::fs::Mode::from_raw_mode(umask & 0o777));
    // Containers deny `unshare`, and the process's umask protects the agent's own files.
    if UMASK.get().is_none() && sys::unshare_file_context().is_err() {
        return sys::with_own_file_context(|| {
            set();
            create()
        })?;
    }

    if UMASK.replace(Some(umask)) != Some(umask) {
        set();
    }
    create()
}
