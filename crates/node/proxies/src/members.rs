//! Proxy files in contained jobs.
//!
//! One deputy holds a file for all members, whose forks and duplicates the node does not see. It therefore closes the file only when
//! the kernel releases the proxy.

use std::collections::HashSet;

use afield_abi::fuse::{
    FlushRequest, IoctlRequest, LOCK_FLOCK, LockRequest, Opcode, OpenRequest, PollRequest,
    SetAttributesRequest, set_flag,
};
use afield_file_client::request::{Request, error_reply};
use afield_fuse_device::HANDLE;
use afield_guests::contained::other_user_message;
use afield_link::frame::FILE_ID;
use afield_link::wire::HandleOp;
use afield_linux::{Errno, Pid};

use crate::{Operation, Outcome, Proxies};

/// The commands that use home's process groups. Shells do without job control if these fail.
const JOB_CONTROL: [libc::Ioctl; 5] = [
    libc::TIOCGPGRP,
    libc::TIOCSPGRP,
    libc::TIOCGSID,
    libc::TIOCSCTTY,
    libc::TIOCNOTTY,
];

/// Returns the relay whose deputy has the file open. That job may have passed it to another's daemon, as ssh does to a master.
pub(super) fn owner(proxies: &Proxies, inode: u64) -> Option<Pid> {
    let known = proxies
        .handles
        .get(inode & !HANDLE)
        .filter(|_| inode & HANDLE != 0)?;
    proxies.context.guests.job(known.opener).map(|_| known.opener)
}

/// Answers a request of member `tid` of guest `pid`, unless it is served like any other guest's.
pub(super) fn answer(
    proxies: &Proxies,
    request: &Request<'_>,
    tid: Pid,
    pid: Pid,
) -> Result<Option<Outcome>, Errno> {
    let (handles, header) = (&proxies.handles, &request.header);
    if proxies.context.is_privileged() && header.uid != 0 {
        check_other_user(proxies, request, pid)?;
    }

    match request.opcode {
        Opcode::Open if header.inode & HANDLE != 0 => {
            _ = handles.change(header.inode & !HANDLE, |known| known.opener = pid)
        }
        Opcode::Flush => {
            handles.change(request.record::<FlushRequest>()?.handle, |known| {
                known.opener = pid
            });
            return Ok(Some(Outcome::Reply(error_reply(header.unique, Errno::SUCCESS))));
        }
        Opcode::Poll
            if handles.is_seekable(request.record::<PollRequest>()?.handle)
                && proxies.refuse_epoll(request, tid)? =>
        {
            return Ok(Some(Outcome::Later));
        }
        // `epoll_ctl` is not intercepted.
        Opcode::Poll => handles.want_edges(request.record::<PollRequest>()?.handle),
        Opcode::Ioctl if JOB_CONTROL.contains(&request.record::<IoctlRequest>()?.command.into()) => {
            return Err(Errno::ENOTTY);
        }
        Opcode::SetLock | Opcode::SetLockWait if request.record::<LockRequest>()?.flags & LOCK_FLOCK == 0 => {
            let text = "a contained job cannot take record locks on an inherited descriptor: let it open the file by name";
            proxies
                .context
                .home
                .notice(pid, text.to_owned())
                .map_err(|_| Errno::EIO)?;
            return Err(Errno::ENOLCK);
        }
        _ => {}
    }
    Ok(None)
}

/// Checks a request of a member that has given up root. The deputy would execute it as root.
fn check_other_user(proxies: &Proxies, request: &Request<'_>, pid: Pid) -> Result<(), Errno> {
    let header = &request.header;
    let (action, errno) = match request.opcode {
        Opcode::Open if header.inode & HANDLE == 0 => {
            let is_allowed = proxies
                .special
                .may_open(header, request.record::<OpenRequest>()?.flags);
            return is_allowed.then_some(()).ok_or(Errno::EACCES);
        }
        Opcode::Open if proxies.handles.is_seekable(header.inode & !HANDLE) => {
            ("reopen an inherited file", Errno::EACCES)
        }
        // Only `ftruncate` passes a handle.
        Opcode::SetAttributes if request.record::<SetAttributesRequest>()?.valid & set_flag::HANDLE == 0 => (
            "change the attributes of a file that is open at home",
            Errno::EPERM,
        ),
        _ => return Ok(()),
    };

    proxies
        .context
        .home
        .notice(pid, other_user_message(action))
        .map_err(|_| Errno::EIO)?;
    Err(errno)
}

impl Proxies {
    /// Makes the deputy of `heir` responsible for the members' files. It was forked with all of `inherited` that were open then.
    pub fn pass_to_heir(&self, relay: Pid, heir: Pid, inherited: &HashSet<u64>) -> Result<(), Errno> {
        let handles = &self.handles;
        let mut open = HashSet::new();
        for (handle, known) in handles
            .known()
            .iter_mut()
            .filter(|(_, known)| known.opens > 0 || known.opener == relay)
        {
            if known.opener == relay {
                known.opener = heir;
            }
            open.insert(*handle);
        }

        inherited
            .difference(&open)
            .try_for_each(|handle| Operation::new(HandleOp::Close, *handle).send(self, heir, 0))
    }

    /// Interrupts the members' calls that the deputy of `relay` is executing, so that they start again. Returns whether any is left.
    pub fn restart_operations(&self, relay: Pid) -> bool {
        let (mut cancelled, mut has_any) = (Vec::new(), false);
        for (unique, operation) in self.operations.lock().iter_mut() {
            if operation.pid == relay && self.context.guests.member(operation.tid).is_some() {
                has_any = true;
                cancelled.extend(operation.restart().then_some(*unique));
            }
        }
        cancelled
            .into_iter()
            .for_each(|unique| self.cancel(unique | FILE_ID));

        // Pollers must register with the new deputy.
        if !has_any {
            let handles: Vec<u64> = self.handles.known().keys().copied().collect();
            handles.into_iter().for_each(|handle| self.wake(handle));
        }
        has_any
    }
}
