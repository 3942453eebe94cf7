//! `fcntl`, `ioctl`, `dup` and `lseek` where they concern what home has.

use std::sync::Arc;

use afield_abi::syscalls::Restart;
use afield_link::wire::HandleOp;
use tracing::debug;

use super::calls;
use super::descriptors::{Descriptor, Shown, look_up, shown};
use super::notify::{Door, Verdict, later};
use crate::Doors;
use crate::forwarded::{Call, Reply, Then};
use crate::fs::handles;
use crate::fs::{HANDLE, SPECIAL};
use crate::sys::seccomp::{Answer, Notification};
use crate::sys::{errno, memory};

/// Lists the network's interfaces.
pub(super) const SIOCGIFCONF: u32 = 0x8912;

/// Longest such list.
const INTERFACES_BYTES_MAX: usize = 64 << 10;

impl Door {
    /// An `ioctl` on a home object that the file door cannot have.
    pub(crate) fn control(
        &mut self,
        notification: &Notification,
        (tid, pid): (i32, u32),
        handle: u64,
        descriptor: &Descriptor,
        arguments: &[u64; 6],
    ) -> Result<Verdict, i32> {
        let command = arguments[1] & 0xffff_ffff;
        let argument = arguments[2];
        let (op, what, answer) = match command {
            // The file's flags, at home and here.
            libc::FIONBIO | libc::FIOASYNC => {
                let mut on = [0; 4];
                memory::read(tid, argument, &mut on).map_err(|error| errno(&error))?;
                let (flag, then) = match command {
                    libc::FIONBIO => (libc::O_NONBLOCK, Then::Execute),
                    // A file system in user space has no such thing.
                    _ => (libc::O_ASYNC, Then::Answer),
                };
                let handles = &self.doors.mount.files.handles;
                let flags = (descriptor.flags | u64::from(handles.home_flags(handle))) & !(flag as u64);
                let flags = if on == [0; 4] { flags } else { flags | flag as u64 };
                handles.set_flags(handle, flags as u32, flag as u32);
                (
                    HandleOp::SetFlags,
                    (arguments[0] as i64, flags, 0),
                    (then, vec![]),
                )
            }
            // The signal is its argument, whatever its number says.
            libc::TIOCSIG => (
                HandleOp::Ioctl,
                (argument as i64, command, 0),
                (Then::Answer, vec![]),
            ),
            _ => (
                HandleOp::Ioctl,
                (argument as i64, command, 4),
                (Then::Answer, vec![(argument, 4)]),
            ),
        };
        self.operate(notification, (tid, pid), op, handle, what, answer)
    }

    /// The kernel splices files by way of its cache, where what has no size is always at its end, unless they are opened with `O_DIRECT`.
    pub(super) fn pass_cache_by(&self, tid: i32, pid: u32, number: u32) {
        let is_unsized = match shown(tid, number) {
            Some(Shown::Handle(handle)) => !self.doors.mount.files.handles.is_seekable(handle),
            Some(Shown::File) => is_made_up(tid, number),
            _ => false,
        };
        let is_direct = |descriptor: Descriptor| descriptor.flags & libc::O_DIRECT as u64 != 0;
        if !is_unsized || look_up(tid, number).is_none_or(is_direct) {
            return;
        }
        if let Err(error) = self.doors.installer.set_direct(pid, number) {
            debug!("a descriptor of {pid}: {error}");
        }
    }

    /// The process is about to have one more descriptor of the object.
    pub(super) fn note_duplicate(&self, tid: i32, pid: u32, number: u32) {
        if let Some(handle) = self.home_handle(tid, number)
            && let Some(process) = self.doors.mount.guests.lock().process_mut(pid)
        {
            process.duplicates.add(handle);
        }
    }

    /// `fcntl` about who gets an object's signals: the kernel that sends them is home's.
    pub(super) fn control_owner(
        &mut self,
        notification: &Notification,
        (tid, pid): (i32, u32),
        handle: u64,
    ) -> Result<Verdict, i32> {
        const F_SETOWN_EX: i32 = 15;
        const F_GETOWN_EX: i32 = 16;
        let arguments = notification.arguments;
        let command = arguments[1] as i32;
        let mut data = Vec::new();
        let mut outputs = Vec::new();
        match command {
            F_SETOWN_EX => {
                data = vec![0; 8];
                memory::read(tid, arguments[2], &mut data).map_err(|error| errno(&error))?;
            }
            F_GETOWN_EX => outputs.push((arguments[2], 8)),
            _ => {}
        }
        let size = outputs.first().map_or(0, |(_, bytes)| *bytes);
        let call = self.call(
            notification,
            (tid, pid),
            (Then::Answer, outputs),
            Restart::Always,
            Some(handle),
        );
        let what = (arguments[2] as i64, u64::from(command as u32), size);
        let send = |id| {
            handles::send_operation_with(
                &self.doors.mount,
                id,
                pid,
                (HandleOp::Control, handle),
                what,
                (&data, 0),
            )
        };
        later(self.doors.begin(call, false, send))
    }

    /// `ioctl(SIOCGIFCONF)`: the only one for sockets whose structure has a pointer.
    pub(super) fn interfaces(
        &mut self,
        notification: &Notification,
        (tid, pid): (i32, u32),
    ) -> Result<Verdict, i32> {
        let arguments = notification.arguments;
        let Some(handle) = self.home_handle(tid, arguments[0] as u32) else {
            return Ok(Verdict::Answer(Answer::Continue));
        };
        // `struct ifconf`: an `int` of bytes, and the address.
        let place = arguments[2];
        let mut structure = [0; 16];
        memory::read(tid, place, &mut structure).map_err(|error| errno(&error))?;
        let length = i32::from_ne_bytes([structure[0], structure[1], structure[2], structure[3]]);
        let address = u64::from_ne_bytes(structure[8..16].try_into().map_err(|_| libc::EINVAL)?);
        let room = if address == 0 {
            0
        } else {
            usize::try_from(length)
                .map_err(|_| libc::EINVAL)?
                .min(INTERFACES_BYTES_MAX)
        };
        let go_on = move |doors: &Arc<Doors>, call: Call, reply: Reply| {
            let mut result = reply.result;
            if result >= 0 {
                let put = memory::write(tid, address, &reply.data).and_then(|()| {
                    let count = if address == 0 {
                        result as i32
                    } else {
                        reply.data.len() as i32
                    };
                    memory::write(tid, place, &count.to_ne_bytes())
                });
                result = put.map_or_else(|error| -i64::from(errno(&error)), |()| 0);
            }
            calls::settle(doors, call, &Reply { result, ..reply });
        };
        let call = self.call(
            notification,
            (tid, pid),
            (Then::Continue(Box::new(go_on)), Vec::new()),
            Restart::Always,
            Some(handle),
        );
        let what = (0, u64::from(SIOCGIFCONF), room);
        let send = |id| handles::send_operation(&self.doors.mount, id, pid, HandleOp::Ioctl, handle, what);
        later(self.doors.begin(call, false, send))
    }

    /// True for files that `epoll` refuses at home, but that every FUSE file system lets it have.
    pub(super) fn is_plain_file(&self, tid: i32, number: u32) -> bool {
        let Some(descriptor) = look_up(tid, number) else {
            return false;
        };
        if descriptor.inode & (HANDLE | SPECIAL) != 0 {
            let handle = self.doors.mount.files.object_of(descriptor.inode);
            return handle.is_some_and(|handle| self.doors.mount.files.handles.is_seekable(handle));
        }
        self.doors.mount.files.places.is_mount(descriptor.mount)
    }

    /// `lseek` on a file whose offset is shared with home.
    pub(super) fn seek(&mut self, notification: &Notification, tid: i32, pid: u32) -> Result<Verdict, i32> {
        let arguments = notification.arguments;
        match self.home_object(tid, arguments[0] as u32) {
            Some((handle, descriptor)) if self.doors.mount.files.handles.is_seekable(handle) => {
                // The node's own offset stays as it is: the next read must not be taken for a move of it.
                self.doors
                    .mount
                    .files
                    .handles
                    .set_offset(handle, descriptor.offset);
                let target = (arguments[1] as i64, arguments[2], 0);
                self.operate(
                    notification,
                    (tid, pid),
                    HandleOp::Seek,
                    handle,
                    target,
                    (Then::Answer, vec![]),
                )
            }
            _ => Ok(Verdict::Answer(Answer::Continue)),
        }
    }
}

/// Whether a file is one that home's kernel makes up as it is read.
fn is_made_up(tid: i32, number: u32) -> bool {
    let name = std::fs::read_link(format!("/proc/{tid}/fd/{number}")).unwrap_or_default();
    name.starts_with("/proc") || name.starts_with("/sys")
}

/// Whether it is one of those by which the kernel tells of changes (`poll`): of mounts and the like.
pub(super) fn tells_changes(tid: i32, number: u32) -> bool {
    let name = std::fs::read_link(format!("/proc/{tid}/fd/{number}")).unwrap_or_default();
    let tells = ["mounts", "mountinfo", "mountstats", "swaps", "mdstat"];
    name.starts_with("/sys")
        || name.starts_with("/proc/sys")
        || name.starts_with("/proc")
            && name
                .file_name()
                .is_some_and(|name| tells.iter().any(|told| name == *told))
}
