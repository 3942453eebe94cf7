//! Handles FUSE open and release requests for sockets, pipes and other files that a deputy holds open at
//! home.

use std::sync::Arc;

use afield_abi::fuse::{AttributesReply, Opcode, OpenReply, ReleaseRequest, RequestHeader, open_reply_flag};
use afield_context::facts::{CacheEffect, FactQuery};
use afield_file_client::request::{data_reply, error_reply};
use afield_fuse_device::HANDLE;
use afield_guests::GuestThread;
use afield_guests::calls::try_current_call;
use afield_guests::sys::memory;
use afield_link::frame::FILE_ID;
use afield_link::wire::HandleOp;
use afield_linux::arch::nr;
use afield_linux::{Errno, Pid};
use tracing::debug;
use zerocopy::{FromBytes, IntoBytes};

use crate::mapped::write_back;
use crate::pending::{OperationKind, PendingOperation};
use crate::{Operation, Outcome, Proxies};

/// Serves a non-guest's FUSE request on a file or socket open at home. Such requests come from the kernel
/// itself, or from a process that the sandbox's init is still setting up.
pub(super) fn without_caller(
    proxies: &Arc<Proxies>,
    opcode: Opcode,
    header: &RequestHeader,
    body: &[u8],
) -> Result<Outcome, Errno> {
    match opcode {
        Opcode::GetAttributes => {
            let reply = AttributesReply {
                attributes: proxies.handles.placeholder_attributes(header.inode),
                ..AttributesReply::default()
            };
            Ok(Outcome::Reply(data_reply(header.unique, &[reply.as_bytes()])))
        }
        Opcode::Open if header.inode & HANDLE != 0 => open_known(proxies, header),
        Opcode::Release => {
            release(proxies, header, body);
            Ok(Outcome::Reply(error_reply(header.unique, Errno::SUCCESS)))
        }
        Opcode::Write if header.inode & HANDLE != 0 => write_back(proxies, header, body),
        Opcode::Flush | Opcode::Access => Ok(Outcome::Reply(error_reply(header.unique, Errno::SUCCESS))),
        _ => Err(Errno::EIO),
    }
}

/// Answers a FUSE `OPEN` without contacting home. The file or socket must already be open there.
pub(super) fn open_known(proxies: &Proxies, header: &RequestHeader) -> Result<Outcome, Errno> {
    let handle = header.inode & !HANDLE;
    let opened = proxies.handles.change(handle, |known| {
        known.opens += 1;
        known.kind.is_stream()
    });
    let stream = opened.ok_or(Errno::ENOENT)?;

    // Each fork and exit of a member would otherwise make a request for each inherited descriptor.
    let is_members = proxies.context.guests.are_contained()
        && proxies
            .handles
            .get(handle)
            .is_some_and(|known| known.opener != Pid::NONE);
    let flags = if is_members { open_reply_flag::NO_FLUSH } else { 0 };
    Ok(Outcome::Reply(open_reply_with(
        header.unique,
        handle,
        stream,
        flags,
    )))
}

/// Handles FUSE `RELEASE` of a socket, pipe or file that is open at home. The last release drops its state.
pub(super) fn release(proxies: &Proxies, header: &RequestHeader, body: &[u8]) {
    let Ok((release, _)) = ReleaseRequest::read_from_prefix(body) else {
        return;
    };
    let handles = &proxies.handles;
    if header.inode & HANDLE == 0 {
        let opener = handles
            .get(release.handle)
            .map(|known| known.opener)
            .filter(|pid| *pid != Pid::NONE);
        for pid in proxies
            .special
            .released(header.inode, release.handle)
            .into_iter()
            .chain(opener)
        {
            if let Err(errno) = Operation::new(HandleOp::Close, release.handle).send(proxies, pid, 0) {
                debug!("closing object {}: {errno}", release.handle);
            }
        }
        return handles.forget(release.handle);
    }

    release_handle(proxies, release.handle);
    let original = header.inode & !HANDLE;
    if original != release.handle {
        handles.change(original, |known| known.reopens = known.reopens.saturating_sub(1));
        release_handle(proxies, original);
    }
}

fn release_handle(proxies: &Proxies, handle: u64) {
    let handles = &proxies.handles;
    let last = handles.change(handle, |known| {
        known.opens = known.opens.saturating_sub(1);
        (known.opens == 0).then_some((known.shared, known.opener))
    });
    let Some(Some((kept, opener))) = last else {
        return;
    };

    // The deputy must keep the descriptors of a guest that has moved away.
    let is_here = |pid| {
        proxies
            .context
            .guests
            .lock()
            .process(pid)
            .is_some_and(|process| !process.has_left)
    };
    if opener != Pid::NONE
        && is_here(opener)
        && let Err(errno) = Operation::new(HandleOp::Close, handle).send(proxies, opener, 0)
    {
        debug!("closing object {handle}: {errno}");
    }
    let has_watches = proxies.tree.cached().has_watches(handle);
    if has_watches {
        proxies.tree.client().end_watches(handle);
    }
    handles.mapped.end(HANDLE | handle);
    proxies.tree.end_mappings(HANDLE | handle);
    for pid in handles.mapped.keepers(handle) {
        if let Err(errno) = Operation::new(HandleOp::Close, handle).send(proxies, pid, 0) {
            debug!("closing object {handle}: {errno}");
        }
    }
    if kept {
        handles.change(handle, |known| known.shared = false);
        if let Err(error) = proxies.context.home.released(handle) {
            debug!("notifying home: {error}");
        }
    }
    handles.forget_if_unused(handle);
}

pub(super) fn open_reply(unique: u64, handle: u64, stream: bool) -> Vec<u8> {
    open_reply_with(unique, handle, stream, 0)
}

fn open_reply_with(unique: u64, handle: u64, stream: bool, flags: u32) -> Vec<u8> {
    let kind = if stream { open_reply_flag::STREAM } else { 0 };
    let reply = OpenReply {
        handle,
        open_flags: open_reply_flag::DIRECT_IO | open_reply_flag::PARALLEL_DIRECT_WRITES | kind | flags,
        backing: 0,
    };
    data_reply(unique, &[reply.as_bytes()])
}

/// Asks the deputy to open a device or FIFO at home. The FUSE `OPEN` request lacks `O_NOCTTY`, so that flag
/// is read from the arguments of the guest's system call.
pub(super) fn open_special(
    proxies: &Arc<Proxies>,
    header: &RequestHeader,
    GuestThread { tid, pid }: GuestThread,
    flags: u32,
) -> Result<Outcome, Errno> {
    let (unique, inode) = (header.unique, header.inode);
    let file = proxies.special.inode(inode).ok_or(Errno::ESTALE)?;
    let call = try_current_call(tid)?;
    let concern = match proxies.special.is_terminal(inode) {
        true => proxies.context.facts.begin_query(FactQuery::Terminal),
        false => CacheEffect::None,
    };

    let send = move |proxies: &Proxies, asked: u64| {
        let may_control = asked & libc::O_NOCTTY as u64 == 0 && !proxies.special.is_terminal(inode);
        let pending = PendingOperation {
            pid,
            interrupted: false,
            tid,
            handle: 0,
            kind: OperationKind::Open {
                inode,
                concern,
                may_control,
            },
        };
        proxies.expect(unique, pending);
        let operation = Operation {
            argument: u64::from(flags) | asked & libc::O_NOCTTY as u64,
            ..Operation::new(HandleOp::Open, file)
        };
        if let Err(errno) = operation.send(proxies, pid, unique | FILE_ID) {
            proxies.take(unique);
            proxies.reply(&error_reply(unique, errno));
        }
    };

    let argument = |index: usize| call.map_or(0, |call| call.arguments[index]);
    match call.map(|call| call.number) {
        Some(nr::OPEN) => send(proxies, argument(1)),
        Some(nr::OPENAT) => send(proxies, argument(2)),
        Some(nr::OPENAT2) => {
            let place = argument(2);
            proxies.with_memory(Box::new(move |proxies| {
                let mut asked = [0; 8];
                match memory::read(tid, place, &mut asked) {
                    Ok(()) => send(proxies, u64::from_ne_bytes(asked)),
                    Err(error) => proxies.reply(&error_reply(unique, Errno::from(&error))),
                }
            }));
        }
        _ => send(proxies, 0),
    }
    Ok(Outcome::Later)
}
