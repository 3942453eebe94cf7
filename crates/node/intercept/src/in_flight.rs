//! Descriptors passed between guests over a socket at home. The receiver gets the same open file description.
//!
//! A placeholder travels through home's socket, while the real descriptor is held on the node for the guest
//! that receives the placeholder. The placeholder is useless to any other process, so it is sent only to
//! peers that are guests in the same sandbox.
//!
//! The node's FUSE server process holds node-local objects (pipes, eventfds, memfds). The sandbox's init
//! holds files of home's tree, because the server must never hold those (see [`crate::installer`]).
//!
//! For each message that carries such descriptors, `SO_PEERCRED` at home determines whether the peer is a
//! guest. For any other peer, the deputy reopens files of home's tree at the guest's offset, and node-local
//! objects are moved to home ([`promotion`](super::sockets::promotion)). Directories and `O_PATH` descriptors
//! received from a process at home are reopened by init in the sandbox, provided that the path leads to the
//! same file there.

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::{Mutex, MutexGuard, PoisonError};

use afield_guests::sys::errno;
use afield_guests::sys::seccomp::Listener;

use crate::installer::{HeldDescriptor, Installer};

/// Maximum number of descriptors that guests have sent to each other (`SCM_RIGHTS`) but not yet received.
const IN_FLIGHT_MAX: usize = 4096;

/// Descriptors that one guest has sent to another (`SCM_RIGHTS`) over a socket at home, and that have not
/// been received yet. Each stays on the node; the message carries only an id for it.
#[derive(Debug, Default)]
pub struct DescriptorsInFlight {
    waiting: Mutex<HeldDescriptors>,
}

#[derive(Debug, Default)]
struct HeldDescriptors {
    last: u64,
    places: HashMap<u64, Holder>,
}

/// The process that keeps an `SCM_RIGHTS` descriptor open until a guest receives it. This is either the
/// current process or the sandbox's init.
#[derive(Debug)]
enum Holder {
    Here(OwnedFd),
    Init {
        /// Whether the descriptor was opened with `O_PATH`.
        only_path: bool,
    },
}

/// A descriptor that has been installed in a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InstalledDescriptor {
    /// The descriptor number in the guest.
    pub number: i32,
    /// True if descriptor `number` is only a temporary socket. The guest must still receive the real
    /// descriptor from that socket with `SCM_RIGHTS`.
    pub in_socket: bool,
}

impl DescriptorsInFlight {
    fn waiting(&self) -> MutexGuard<'_, HeldDescriptors> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enter(&self, place: Holder) -> Result<u64, i32> {
        let mut waiting = self.waiting();
        if waiting.places.len() >= IN_FLIGHT_MAX {
            return Err(libc::ETOOMANYREFS);
        }
        waiting.last += 1;
        let number = waiting.last;
        waiting.places.insert(number, place);
        Ok(number)
    }

    /// Holds a descriptor until a guest receives it. Returns the id to send through home in its place.
    ///
    /// # Errors
    /// `ETOOMANYREFS` if too many descriptors are in flight.
    pub fn keep(&self, descriptor: OwnedFd) -> Result<u64, i32> {
        self.enter(Holder::Here(descriptor))
    }

    /// Asks the sandbox's init to hold a guest's descriptor until another guest receives it. Unlike this
    /// process, init may hold files from home's file tree.
    ///
    /// Blocks until init has responded. Returns the id to send through home in place of the descriptor.
    ///
    /// # Errors
    ///
    /// `ETOOMANYREFS` if too many descriptors are in flight, or the errno from init.
    pub fn keep_with_init(
        &self,
        installer: &Installer,
        (pid, descriptor): (u32, u32),
        only_path: bool,
    ) -> Result<u64, i32> {
        let number = self.enter(Holder::Init { only_path })?;
        match installer.keep(number, pid, descriptor) {
            Ok(()) => Ok(number),
            Err(error) => {
                self.waiting().places.remove(&number);
                Err(errno(&error))
            }
        }
    }

    /// Gives a guest the `SCM_RIGHTS` descriptor that another guest sent under the id `promise`. The receiver
    /// must be blocked on a seccomp notification. Unless `peek` is set, the node's copy is closed even on
    /// failure.
    pub fn install(
        &self,
        installer: &Installer,
        (listener, notification): (&Listener, u64),
        promise: u64,
        (cloexec, peek): (bool, bool),
    ) -> Option<InstalledDescriptor> {
        let place = {
            let mut waiting = self.waiting();
            match waiting.places.get(&promise)? {
                Holder::Here(descriptor) if peek => Holder::Here(descriptor.try_clone().ok()?),
                &Holder::Init { only_path } if peek => Holder::Init { only_path },
                _ => waiting.places.remove(&promise)?,
            }
        };
        let (number, in_socket) = match place {
            Holder::Here(descriptor) => {
                let number = listener.add_descriptor(notification, descriptor.as_fd(), cloexec, false);
                (number, false)
            }
            Holder::Init { only_path } => {
                let kept = HeldDescriptor {
                    placeholder: promise,
                    cloexec,
                    peek,
                };
                (installer.install_held(listener, notification, kept), only_path)
            }
        };
        let number = number.ok()?;
        Some(InstalledDescriptor { number, in_socket })
    }

    /// Calls `inspect` on each in-flight descriptor held by this process. Such a descriptor has been sent
    /// between guests with `SCM_RIGHTS`, but not received yet.
    ///
    /// `inspect` gets the descriptor's number and `/proc` link target. Descriptors whose ids are in `but` are
    /// skipped. The first error ends the iteration.
    pub fn check<E>(
        &self,
        but: &[u64],
        mut inspect: impl FnMut(u32, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        for (promise, place) in &self.waiting().places {
            if let Holder::Here(file) = place
                && !but.contains(promise)
            {
                let number = file.as_raw_fd() as u32;
                let link = std::fs::read_link(format!("/proc/thread-self/fd/{number}")).unwrap_or_default();
                inspect(number, link.as_os_str().as_encoded_bytes())?;
            }
        }
        Ok(())
    }

    /// Closes an in-flight descriptor that will never be received.
    pub fn forget(&self, installer: &Installer, promise: u64) {
        let place = self.waiting().places.remove(&promise);
        if let Some(Holder::Init { .. }) = place {
            installer.drop_held(promise);
        }
    }
}
