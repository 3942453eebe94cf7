//! Tracks the capabilities with which home's file server acts for each guest.
//!
//! By default, a file server running as root uses all its capabilities for root guests and none for other
//! guests. This module records the exceptions, such as root in a container that has dropped some
//! capabilities.
//!
//! A guest's capabilities are read from its deputy. The deputy does not call `execve` when the guest does, so
//! this module computes how that call would change them.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_linux::Pid;
use afield_linux::proc::{self, Fields};
use afield_sync::RwLock;

use super::{Result, sys};

/// A process's capability sets, and the user IDs that affect them on `execve`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rights {
    /// Real, effective and file-system user IDs.
    users: [u32; 3],
    inheritable: u64,
    permitted: u64,
    effective: u64,
    bounding: u64,
    ambient: u64,
}

impl Rights {
    /// Reads a process's capabilities. Returns `None` if the process no longer exists, or `/proc` is unreadable.
    pub fn of(pid: Pid) -> Option<Self> {
        Self::parse(&*proc::Status::of(pid).ok()?)
    }

    fn parse(status: &Fields) -> Option<Self> {
        let [real, effective, _, files] = status.ids("Uid")?;
        Some(Self {
            users: [real, effective, files],
            inheritable: status.mask("CapInh")?,
            permitted: status.mask("CapPrm")?,
            effective: status.mask("CapEff")?,
            bounding: status.mask("CapBnd")?,
            ambient: status.mask("CapAmb")?,
        })
    }

    /// Computes the capabilities after executing a program without file capabilities (capabilities(7)). A
    /// deputy cannot gain capabilities, so those that root would regain are omitted. `no_root` is
    /// `SECBIT_NOROOT`.
    pub fn after_exec(mut self, no_root: bool) -> Self {
        let [real, effective, _] = self.users;
        let is_root = !no_root && (real == 0 || effective == 0);
        let granted = match is_root {
            true => self.inheritable | self.bounding | self.ambient,
            false => self.ambient,
        };
        self.permitted &= granted;
        self.effective = match effective == 0 && !no_root {
            true => self.permitted,
            false => self.permitted & self.ambient,
        };
        self
    }

    /// Returns true if the process may bypass permission checks on System V IPC objects.
    pub fn owns_ipc(&self) -> bool {
        /// The bit of `CAP_IPC_OWNER` in a capability set.
        const OWNS_IPC: u64 = 1 << 15;
        self.effective & OWNS_IPC != 0
    }

    /// Returns the effective, permitted and inheritable sets, in `capset` order.
    pub fn sets(&self) -> [u64; 3] {
        [self.effective, self.permitted, self.inheritable]
    }
}

/// Returns a process's effective capabilities, or `None` if it no longer exists. Unlike [`Rights::of`], this needs no descriptor.
pub(super) fn effective_of(pid: Pid) -> Option<u64> {
    let pid = rustix::process::Pid::from_raw(pid.get() as i32)?;
    Some(rustix::thread::capabilities(Some(pid)).ok()?.effective.bits())
}

/// Sets the calling thread's effective, permitted and inheritable capabilities.
pub fn set_capabilities(sets: [u64; 3]) -> Result<()> {
    sys::set_thread_capabilities(&sys::CapabilitySets::new(sets))
}

/// Guests whose capabilities differ from the default for their uid.
#[derive(Debug, Default)]
pub struct CapabilityOverrides {
    /// Whether any guest has ever had non-default capabilities. While false, the `guests` map is known to be
    /// empty without locking it.
    any: AtomicBool,
    /// The guests' effective capabilities, by home pid.
    guests: RwLock<HashMap<Pid, u64>>,
}

impl CapabilityOverrides {
    /// Records a guest's effective capabilities if they differ from the default. The default is `all` for
    /// root, and the empty set for other users.
    pub fn note(&self, pid: Pid, rights: &Rights, all: u64) {
        let usual = if rights.users[2] == 0 { all } else { 0 };
        match rights.effective == usual {
            true if !self.any.load(Ordering::Acquire) => {}
            true => drop(self.lock().remove(&pid)),
            false => self.set(pid, rights.effective),
        }
    }

    /// Records a guest's effective capabilities, whatever the default.
    pub(super) fn set(&self, pid: Pid, effective: u64) {
        self.lock().insert(pid, effective);
        self.any.store(true, Ordering::Release);
    }

    /// Gives a forked child its parent's non-default capabilities, if any.
    pub fn inherit(&self, parent: Pid, child: Pid) {
        if let Some(effective) = self.of(parent) {
            self.lock().insert(child, effective);
        }
    }

    /// Discards the capabilities recorded for a guest that has exited.
    pub fn forget(&self, pid: Pid) {
        if self.any.load(Ordering::Acquire) {
            self.lock().remove(&pid);
        }
    }

    /// Returns a guest's effective capabilities, or `None` if it has the default ones for its user ID.
    pub fn of(&self, pid: Pid) -> Option<u64> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        let guests = self.guests.read();
        guests.get(&pid).copied()
    }

    fn lock(&self) -> afield_sync::RwLockWriteGuard<'_, HashMap<Pid, u64>> {
        self.guests.write()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: u64 = 0x1ff_ffff_ffff;

    fn root() -> Rights {
        Rights {
            users: [0; 3],
            inheritable: 0,
            permitted: ALL,
            effective: ALL,
            bounding: ALL,
            ambient: 0,
        }
    }

    #[test]
    fn exec_credentials_follow_kernel_rules() {
        assert_eq!(root().after_exec(false), root());
        let bounded = Rights {
            bounding: ALL & !2,
            ..root()
        };
        assert_eq!(bounded.after_exec(false).sets(), [ALL & !2, ALL & !2, 0]);
        // The bounding set does not mask inheritable capabilities.
        let inheriting = Rights {
            inheritable: 2,
            ..bounded
        };
        assert_eq!(inheriting.after_exec(false).effective, ALL);
        assert_eq!(root().after_exec(true).sets(), [0, 0, 0]);
        // Capabilities retained across a uid change are lost, except ambient ones.
        let user = Rights {
            users: [1000; 3],
            ..root()
        };
        assert_eq!(user.after_exec(false).permitted, 0);
        let ambient = Rights {
            inheritable: 5,
            ambient: 5,
            ..user
        };
        assert_eq!(ambient.after_exec(false).sets(), [5, 5, 5]);
        // With real uid 0 and a non-root effective uid, capabilities are permitted but not effective.
        let real = Rights {
            users: [0, 1000, 1000],
            ..root()
        };
        assert_eq!(real.after_exec(false).sets(), [0, ALL, 0]);
    }

    #[test]
    fn rights_are_read_from_proc() {
        let rights = Rights::of(Pid::current()).unwrap();
        assert_eq!(rights.users[1], rustix::process::geteuid().as_raw());
        assert_eq!(rights.effective & !rights.permitted, 0);
        assert_eq!(Rights::parse(&"Uid:\t0\t0\n".into()), None);
    }

    #[test]
    fn only_unusual_guests_are_noted() {
        let unusual = CapabilityOverrides::default();
        unusual.note(Pid::new(1), &root(), ALL);
        assert_eq!(unusual.of(Pid::new(1)), None);
        unusual.note(
            Pid::new(1),
            &Rights {
                effective: 5,
                ..root()
            },
            ALL,
        );
        unusual.inherit(Pid::new(1), Pid::new(2));
        unusual.note(Pid::new(1), &root(), ALL);
        assert_eq!(
            (unusual.of(Pid::new(1)), unusual.of(Pid::new(2))),
            (None, Some(5))
        );
        unusual.forget(Pid::new(2));
        assert_eq!(unusual.of(Pid::new(2)), None);
    }
}
