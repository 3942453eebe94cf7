//! Passes descriptors between guests (`SCM_RIGHTS`) over a socket at home.
//!
//! The real descriptor stays on the node, and only a placeholder travels through the socket. The guest that
//! receives the placeholder gets the sender's open file description.
//!
//! Until then, the node's FUSE server process holds the descriptor. If the file is on the FUSE mount, the
//! sandbox's init holds it instead, because the server could deadlock closing it (see [`crate::installer`]).
//!
//! A placeholder works only for guests in the same sandbox, so home checks the socket's peer with
//! `SO_PEERCRED`, unless the node knows the receiver of a datagram (`sockets::datagrams`).
//! Any other peer gets a file that is reopened or recreated at home (see
//! [`promotion`](super::sockets::promotion)).

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use afield_guests::sys::seccomp::Listener;
use afield_linux::{Errno, Pid};
use afield_sync::{Mutex, MutexGuard};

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
/// node's FUSE server or the sandbox's init.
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
        self.waiting.lock()
    }

    fn enter(&self, place: Holder) -> Result<u64, Errno> {
        let mut waiting = self.waiting();
        if waiting.places.len() >= IN_FLIGHT_MAX {
            return Err(Errno::ETOOMANYREFS);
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
    pub fn keep(&self, descriptor: OwnedFd) -> Result<u64, Errno> {
        self.enter(Holder::Here(descriptor))
    }

    /// Asks the sandbox's init to hold a guest's descriptor until another guest receives it. Blocks until
    /// init has responded. Returns the id to send through home in place of the descriptor.
    ///
    /// Use this for FUSE files, which the FUSE server's process must not hold. Closing one sends a FUSE
    /// request, which that process could not answer while exiting.
    ///
    /// # Errors
    ///
    /// `ETOOMANYREFS` if too many descriptors are in flight, or the errno from init.
    pub fn keep_with_init(
        &self,
        installer: &Installer,
        pid: Pid,
        descriptor: u32,
        only_path: bool,
    ) -> Result<u64, Errno> {
        let number = self.enter(Holder::Init { only_path })?;
        match installer.keep(number, pid, descriptor) {
            Ok(()) => Ok(number),
            Err(error) => {
                self.waiting().places.remove(&number);
                Err(Errno::from(&error))
            }
        }
    }

    /// Installs in a guest a descriptor that another guest sent with `SCM_RIGHTS`. The receiver must be
    /// blocked on a seccomp notification.
    ///
    /// The node holds the in-flight descriptor under the id `promise`. Unless `peek` is set, this call
    /// consumes that descriptor, even on failure.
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
                let number = listener.add_descriptor(notification, descriptor.as_fd(), cloexec);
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

    /// Calls `inspect` on each `SCM_RIGHTS` descriptor that is in transit between guests and held by the
    /// calling process.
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
