//! Migrates a program home before it shares memory or IPC objects, if its job is spread over several
//! machines.
//!
//! The other processes of such a job may be on any machine, or start later, and afield is not notified when a
//! process at home opens such an object. So home is the only machine on which all of them are certain to see
//! the same object.

use std::os::unix::ffi::OsStrExt;

use afield_guests::descriptors::look_up;
use afield_link::rendezvous::{self, Mapped};

use super::handlers::InterceptedCall;
use super::notify::{SyscallSupervisor, Verdict};
use crate::forwarded::ReplyAction;

impl SyscallSupervisor {
    /// Asks home to take a guest back before the guest maps shared memory. If a job spans several machines,
    /// its processes can share a mapping only by all running at home. Returns `None` if the `mmap` can run on
    /// the node.
    pub(super) fn map_at_home(&self, call: &InterceptedCall) -> Option<Result<Verdict, i32>> {
        let mut arguments = call.arguments;
        arguments[0] = self.shared_object(call)? as u64;
        Some(self.migrate_home_for(call.notification, call.caller(), arguments, ReplyAction::Execute))
    }

    fn shared_object(&self, call: &InterceptedCall) -> Option<Mapped> {
        let [_, _, protection, flags, number, _] = call.arguments.map(|argument| argument as i32);
        if !self.is_spread || flags & libc::MAP_SHARED == 0 {
            return None;
        }
        let file = look_up(call.tid, number as u32)?;
        // Memory files and devices of the node reach only the guest's descendants, which stay with it.
        if !self.supervisor.mount.files.mount_points.is_mount(file.mount) {
            return None;
        }
        let path = std::fs::read_link(format!("/proc/{}/fd/{number}", call.tid)).ok()?;
        let program = std::fs::read_to_string(format!("/proc/{}/comm", call.tid)).unwrap_or_default();
        // A descriptor from another process may be of a memory file that the sender writes.
        let may_change = protection != libc::PROT_READ || self.home_handle(call.tid, number as u32).is_some();
        let is_writable = may_change && file.flags as i32 & libc::O_ACCMODE == libc::O_RDWR;
        rendezvous::classify(path.as_os_str().as_bytes(), is_writable, program.trim_end())
    }
}
