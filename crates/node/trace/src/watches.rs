//! Intercepts `lseek` and `readlink` only in the guests that need it. Intercepting them everywhere would be
//! slow: a compiler driver calls `readlink` a thousand times.
//!
//! The node's kernel cannot answer these calls for a file that is open at home. A guest therefore gets an
//! additional seccomp filter in two cases:
//!
//! * For `lseek`, when the guest receives a regular file over a socket, or duplicates a readable one that is
//!   open at home. Home keeps that file's offset.
//! * For `readlink`, when the guest's working directory is `/proc/PID/fd`.
//!
//! A `readlink` of the full path `/proc/self/fd/N` needs no filter, because afield's FUSE server sees the
//! path being resolved.

use afield_abi::syscalls::{READLINK_AT_HOME, READLINKAT_AT_HOME, SEEK_AT_HOME, nr};
use afield_guests::descriptors::look_up;
use afield_guests::sys::memory;
use afield_guests::sys::ptrace::{self, Registers};
use afield_mount::fs::proc::descriptor_of_link;
use tracing::debug;

use super::limits::has_no_guest_filters;
use super::{Resume, Tracer};

/// A system call that the node intercepts only on demand. Interception starts once a guest could use the call
/// on a file that is open at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Watch {
    /// Intercept `lseek`, because the process has received or duplicated a seekable file. Home keeps that
    /// file's offset, but the default seccomp filter intercepts `lseek` only on the job's inherited
    /// descriptors.
    Seeks,
    /// Intercept `readlink`, because the guest's working directory is `/proc/PID/fd`.
    ///
    /// afield must correct the targets of the links there. It normally detects such a `readlink` through
    /// FUSE, but a path relative to that directory causes no FUSE request.
    Links,
}

impl Watch {
    fn calls(self) -> &'static [u32] {
        match self {
            Self::Seeks => &[nr::LSEEK],
            Self::Links => &[nr::READLINK, nr::READLINKAT],
        }
    }
}

/// Records whether a process has the additional seccomp filters that trace `lseek` and `readlink`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Watches {
    seeks: bool,
    links: bool,
}

impl Watches {
    fn of(&mut self, watch: Watch) -> &mut bool {
        match watch {
            Watch::Seeks => &mut self.seeks,
            Watch::Links => &mut self.links,
        }
    }

    /// Returns how many additional seccomp filters the process has for tracing `lseek` and `readlink`.
    pub(super) fn count(self) -> usize {
        usize::from(self.seeks) + usize::from(self.links)
    }
}

/// Returns the fake system call number that stands for `readlink` or `readlinkat`. afield substitutes this
/// number when a guest reads a `/proc/PID/fd/N` link, to keep the node's kernel from answering the call.
pub(super) fn link_at_home(number: u64) -> Option<u32> {
    match u32::try_from(number).ok()? {
        nr::READLINK => Some(READLINK_AT_HOME),
        nr::READLINKAT => Some(READLINKAT_AT_HOME),
        _ => None,
    }
}

impl Tracer {
    /// Arranges to intercept `lseek` or `readlink`, as selected by `watch`, in a thread's process. The
    /// seccomp filter is installed at the thread's next ptrace stop. Returns false if the process already has
    /// the filter or cannot install it.
    pub(super) fn watch(&mut self, tid: i32, watch: Watch) -> bool {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return false;
        };
        let Some(process) = self.processes.get_mut(&thread.pid) else {
            return false;
        };
        if *process.watches.of(watch) || !has_no_guest_filters(tid, process.afield_filter_count()) {
            return false;
        }
        *process.watches.of(watch) = true;
        thread.pending_filter = Some(watch.calls());
        true
    }

    /// Handles a guest's `lseek` or `readlink` at its seccomp ptrace stop.
    ///
    /// The node's kernel cannot answer these calls for a descriptor held at home. If the call may concern
    /// such a descriptor, this function substitutes a fake system call number, so that afield answers
    /// instead.
    pub(super) fn watched_call(&mut self, tid: i32, watch: Watch, registers: &Registers) {
        let process = self.threads.get(&tid).map(|thread| thread.pid);
        let Some(pid) = process else { return };
        if let Some(process) = self.processes.get_mut(&pid) {
            // A child inherits the filter from its parent.
            *process.watches.of(watch) = true;
        }
        let at_home = match watch {
            Watch::Seeks => self.is_seekable(tid, registers).then_some(SEEK_AT_HOME),
            Watch::Links => {
                link_at_home(registers.orig_rax).filter(|_| names_descriptor(tid, pid, registers))
            }
        };
        if let Some(number) = at_home {
            let at_home = Registers {
                orig_rax: u64::from(number),
                ..*registers
            };
            if let Err(error) = ptrace::set_registers(tid, &at_home) {
                debug!("registers of {tid}: {error}");
            }
        }
        self.resume_or_park(tid, Resume::Run(0));
    }

    fn is_seekable(&self, tid: i32, registers: &Registers) -> bool {
        let files = &self.mount.files;
        look_up(tid, registers.rdi as u32)
            .and_then(|descriptor| files.object_of(descriptor.inode))
            .is_some_and(|handle| files.handles.is_seekable(handle))
    }
}

/// Returns whether a `readlink` relative to the working directory names a `/proc/PID/fd/N` link.
fn names_descriptor(tid: i32, pid: u32, registers: &Registers) -> bool {
    let (directory, path) = match registers.orig_rax as u32 {
        nr::READLINK => (libc::AT_FDCWD as u32, registers.rdi),
        _ => (registers.rdi as u32, registers.rsi),
    };
    directory == libc::AT_FDCWD as u32
        && memory::read_string(tid, path, libc::PATH_MAX as usize)
            .is_ok_and(|path| descriptor_of_link(tid, pid, &path, directory).is_some())
}
