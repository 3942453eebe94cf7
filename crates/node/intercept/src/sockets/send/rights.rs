//! The descriptors that a guest passes with `SCM_RIGHTS`. Whether they must first move home depends on who receives them.

use std::ffi::CString;
use std::sync::Arc;

use afield_abi::sockets;
use afield_abi::syscalls::{Restart, nr};
use afield_fuse_device::RESERVED_BITS;
use afield_guests::descriptors::{directory_handle, is_directory, look_up};
use afield_guests::sys::inodes::{FuseInode, fuse_inode};
use afield_guests::sys::seccomp::Answer;
use afield_link::frame::Kind;
use afield_link::message::{self, CONTROL_BYTES_MAX};
use afield_link::wire::{HandleOp, Inherited};
use afield_linux::proc::FileClass;
use afield_linux::{Errno, Pid, ThreadFd};
use afield_proxies::{ObjectKind, Operation};
use rustix::fs::{SealFlags, fcntl_get_seals};
use tracing::debug;
use zerocopy::IntoBytes;

use super::{OutgoingMessages, REOPEN_FLAGS, copy_of, fail_unsent, query, query_socket, send_from};
use crate::forwarded::{Call, Reply, ReplyAction, Unsent};
use crate::installer::Installer;
use crate::intercepted::{InterceptedCall, Verdict, later};
use crate::sockets::layout::{Layout, read_bytes, read_vector};
use crate::sockets::promotion::{self, LocalObject, Promoted, Refusal};
use crate::sockets::{Sockets, datagrams, network};
use crate::{Calls, Descriptors};

/// A file or directory that a guest is passing with `SCM_RIGHTS`. Unlike a pipe or socket, it belongs to a
/// file system mounted in the sandbox.
#[derive(Debug, Clone, Copy)]
pub(super) struct File {
    /// Index of this file among the descriptors that the send call passes with `SCM_RIGHTS`.
    index: usize,
    /// This file's descriptor number in the guest that is sending it with `SCM_RIGHTS`.
    number: u32,
    /// The FUSE inode id, if the file is on one of home's file systems.
    inode: Option<u64>,
    /// Whether the file being passed still has a path, by which home can reopen it.
    named: bool,
    /// Whether the file was opened with `O_PATH`.
    only_path: bool,
    /// Whether the file being passed uses its offset for I/O. If so, a receiving process at home must share
    /// that offset with the sending guest.
    has_offset: bool,
}

/// A guard for the descriptors attached to an outgoing `SCM_RIGHTS` message. On drop, it closes the files
/// that the deputy opened for the message.
///
/// If the message was not sent, the guard also closes the duplicates held on the node for the receiver. They
/// would otherwise keep pipes open.
pub(super) struct HeldResources {
    pub calls: Arc<Calls>,
    pub sockets: Arc<Sockets>,
    pub pid: Pid,
    pub placeholders: Vec<u64>,
    pub opened: Vec<u64>,
}

impl HeldResources {
    /// Marks the message as sent, so that dropping this guard does not close the descriptors held for the
    /// receiver.
    pub fn sent(&mut self) {
        self.placeholders.clear();
    }

    /// Closes the descriptors that the node was holding for the receiver of this `SCM_RIGHTS` message.
    fn release_placeholders(&mut self) {
        for promise in self.placeholders.drain(..) {
            self.sockets
                .promotions
                .in_flight
                .forget(&self.calls.installer, promise);
        }
    }
}

impl Drop for HeldResources {
    fn drop(&mut self) {
        self.release_placeholders();
        for handle in &self.opened {
            self.calls.close_object(self.pid, *handle);
        }
    }
}

/// Collects the `SCM_RIGHTS` descriptors from the ancillary data `control` into `letter.objects`. Each
/// descriptor number in `control` is replaced with an index into that list.
pub(super) fn objects_of(
    descriptors: &Descriptors,
    tid: Pid,
    pid: Pid,
    control: &mut [u8],
    letter: &mut OutgoingMessages,
) -> Result<(), Errno> {
    for piece in sockets::controls(control)? {
        if !piece.has_descriptors() {
            continue;
        }
        let (places, _) = control[piece.data()].as_chunks_mut::<4>();
        if places.len() > sockets::DESCRIPTORS_MAX
            || letter.objects.len() + places.len() > message::OBJECTS_MAX
        {
            return Err(Errno::EINVAL);
        }
        for place in places {
            let number = i32::from_ne_bytes(*place) as u32;
            let index = letter.objects.len();
            let object = object_of(descriptors, tid, pid, number, letter)?;
            *place = (index as i32).to_ne_bytes();
            letter.objects.push(object);
        }
    }
    Ok(())
}

/// Converts descriptor `number`, which a guest is passing with `SCM_RIGHTS`, to the form that is sent to
/// home. Unless the deputy already holds the descriptor, records it in `letter`, the batch of outgoing
/// messages.
fn object_of(
    descriptors: &Descriptors,
    tid: Pid,
    pid: Pid,
    number: u32,
    letter: &mut OutgoingMessages,
) -> Result<Inherited, Errno> {
    let mut descriptor = look_up(tid, number).ok_or(Errno::EBADF)?;
    // `O_TMPFILE` includes `O_DIRECTORY`.
    if descriptor.flags as i32 & libc::O_TMPFILE == libc::O_TMPFILE {
        descriptor.flags &= !(libc::O_TMPFILE as u64);
    }
    if let Some(named) = descriptors.home_handle(tid, number) {
        let handle = promotion::outgoing_handle(
            &descriptors.tree,
            &descriptors.proxies,
            &descriptors.installer,
            ThreadFd::new(pid, number),
            named,
            &descriptor,
        )?;
        descriptors.proxies.untrack_stream(handle);
        letter.kept.sockets.network.keep_at_home(handle);
        return Ok(Inherited::Held(handle));
    }
    if let Some(handle) = directory_handle(tid, number) {
        return Ok(Inherited::Held(handle));
    }

    let link = std::fs::read_link(format!("/proc/{tid}/fd/{number}"))?;
    let link = link.into_os_string().into_encoded_bytes();
    if FileClass::of(&link) != FileClass::File {
        let copy = copy_of(pid, &descriptors.context, number as i32)?;
        letter.shares_memory |= fcntl_get_seals(&copy).is_ok_and(|seals| !seals.contains(SealFlags::WRITE));
        let promise = letter.kept.sockets.promotions.in_flight.keep(copy)?;
        letter.kept.placeholders.push(promise);
        letter.private.push(LocalObject {
            index: letter.objects.len(),
            number,
            placeholder: promise,
        });
        return Ok(Inherited::InFlight(promise));
    }
    let node = CString::new(format!("/proc/{tid}/fd/{number}"))
        .ok()
        .and_then(|path| fuse_inode(&path))
        .filter(|&FuseInode { mount, inode: node }| {
            descriptors.tree.mounts.is_mount(mount) && node & RESERVED_BITS == 0
        });
    letter.files.push(File {
        index: letter.objects.len(),
        number,
        inode: node.map(|FuseInode { inode: node, .. }| node),
        named: link.starts_with(b"/") && !link.ends_with(b" (deleted)"),
        only_path: descriptor.flags & libc::O_PATH as u64 != 0,
        has_offset: descriptor.flags as i32 & libc::O_PATH == 0 && !is_directory(tid, number),
    });
    Ok(Inherited::Path {
        path: link,
        flags: descriptor.flags as u32,
        offset: descriptor.offset,
    })
}

/// Handles a guest's send on a socket in the node's kernel.
///
/// If the message passes files that are open at home (`SCM_RIGHTS`), first asks home to duplicate their
/// descriptors. The receiving guest's deputy needs the duplicates to access those files.
pub(super) fn send_on_local_socket(
    calls: &Calls,
    descriptors: &Descriptors,
    sockets: &Sockets,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification, tid, ..
    } = *call;
    const EXECUTE: Verdict = Verdict::Answer(Answer::Continue);
    let arguments = notification.arguments;
    let layouts = match notification.number as u32 {
        nr::SENDMSG => Layout::read(tid, arguments[1]).map(|layout| vec![layout]),
        nr::SENDMMSG => read_vector(tid, arguments[1], arguments[2]),
        _ => return Ok(EXECUTE),
    };
    // Let the kernel produce the error for an invalid call.
    let Ok(layouts) = layouts else {
        return Ok(EXECUTE);
    };
    let (mut travelling, mut has_directory) = (Vec::new(), false);
    for layout in layouts {
        let (address, length) = layout.control;
        if length == 0 || length > CONTROL_BYTES_MAX {
            continue;
        }
        let Ok(control) = read_bytes(tid, address, length) else {
            return Ok(EXECUTE);
        };
        for piece in sockets::controls(&control).unwrap_or_default() {
            if !piece.has_descriptors() {
                continue;
            }
            let (places, _) = control[piece.data()].as_chunks::<4>();
            for place in places {
                let descriptor = i32::from_ne_bytes(*place) as u32;
                if let Some((handle, _)) = descriptors.open_file(tid, descriptor) {
                    network::note_reference(descriptors, &sockets.network, tid, descriptor);
                    travelling.push(handle);
                } else if let Some(handle) = directory_handle(tid, descriptor) {
                    has_directory = true;
                    travelling.push(handle);
                }
            }
        }
    }
    if travelling.is_empty() {
        return Ok(EXECUTE);
    }

    let handles = calls.proxies.handles();
    if (has_directory || travelling.iter().any(|handle| handles.is_seekable(*handle)))
        && let Err(error) = sockets.file_receivers.add(calls, tid, arguments[0] as u32)
    {
        debug!("finding the receivers of {}: {error}", call.pid);
        handles.expect_missed_seeks();
    }

    let pending = call.pending((ReplyAction::Execute, Vec::new()), Restart::Always, None);
    later(share(calls, pending, travelling))
}

/// Sends a guest's `SCM_RIGHTS` messages, after checking whether the receiver is also a guest on this node.
/// If so, the descriptors can be passed within the node. Any other receiver can get only files that are open
/// at home.
pub(super) fn send_files(
    calls: &Arc<Calls>,
    mut call: Call,
    letter: OutgoingMessages,
    handle: u64,
    flags: u32,
) -> Result<(), Unsent> {
    let has_node_files = letter.files.iter().any(|file| file.inode.is_none());
    let is_guest = (letter.names.iter()).all(|name| {
        datagrams::reaches_guest(
            &calls.proxies,
            &letter.kept.sockets.datagrams,
            call.tid,
            handle,
            name.as_deref(),
            has_node_files,
        )
    });
    if is_guest || calls.proxies.handles().kind(handle) == Some(ObjectKind::Pair) {
        send_files_to(calls, call, letter, (handle, flags), is_guest, Reply::from(0));
        return Ok(());
    }

    let header = query(
        &call,
        nr::GETSOCKOPT,
        [handle, libc::SOL_SOCKET as u64, libc::SO_PEERCRED as u64, 0, 0],
    );
    call.then = ReplyAction::Continue(Box::new(move |calls, mut call, reply| {
        call.then = ReplyAction::Answer;
        let peer = reply
            .data
            .first_chunk::<4>()
            .map(|pid| Pid::new(u32::from_ne_bytes(*pid)));
        let Some(peer) = peer.filter(|_| reply.result >= 0) else {
            return send_files_to(calls, call, letter, (handle, flags), false, reply);
        };
        let is_guest = calls.context.guests.process(peer).is_some();
        if is_guest || !calls.context.guests.was_ever_guest(peer) {
            return send_files_to(calls, call, letter, (handle, flags), is_guest, reply);
        }
        // The peer is either an exited guest whose socket was inherited, or a process at home that reuses its
        // pid.
        let call_header = query(&call, nr::KILL, [peer.into(), 0, 0, 0, 0]);
        call.then = ReplyAction::Continue(Box::new(move |calls, mut call, reply| {
            call.then = ReplyAction::Answer;
            let is_gone = reply.result == Errno::ESRCH.negated();
            send_files_to(calls, call, letter, (handle, flags), is_gone, reply);
        }));
        let asked = calls.begin(call, false, |id| {
            let sent = calls
                .context
                .writer
                .write_frame(Kind::Call, id, &[call_header.as_bytes()]);
            sent.map_err(|_| Errno::EIO)
        });
        fail_unsent(calls, asked, reply);
    }));
    // `SO_PEERCRED` returns a `struct ucred`, which begins with the pid.
    const CREDENTIALS_BYTES: usize = 12;
    query_socket(calls, call, header, 3, CREDENTIALS_BYTES)
}

/// Sends a guest's `SCM_RIGHTS` messages on a socket at home. `is_guest` is true if the receiver is also a
/// guest; otherwise the passed descriptors are first recreated at home.
fn send_files_to(
    calls: &Arc<Calls>,
    mut call: Call,
    mut letter: OutgoingMessages,
    to: (u64, u32),
    is_guest: bool,
    reply: Reply,
) {
    if is_guest {
        if let Err(errno) = hold_files(&calls.installer, call.pid, &mut letter) {
            return calls.complete(call, &errno.negated().into());
        }
        return fail_unsent(calls, open_files(calls, call, letter, to), reply);
    }
    if !letter.files.iter().all(|file| file.named || file.inode.is_some()) {
        let refusal = Refusal::Kind("an unnamed file that is local to the node");
        return promotion::refuse(calls, call, refusal);
    }

    // A directory cannot be replaced by one at home, because the node resolves paths from it.
    if letter
        .files
        .iter()
        .any(|file| !file.only_path && !file.has_offset)
    {
        let header = query(&call, call.number, [0; 5]);
        call.restart = Restart::Always;
        drop(letter);
        return fail_unsent(calls, calls.request_homecoming(call, &header), reply);
    }

    let files: Vec<_> = (letter.files.iter())
        .filter_map(|file| {
            let node = file.inode.filter(|_| file.has_offset)?;
            Some(promotion::SharedFile {
                index: file.index,
                number: file.number,
                inode: node,
            })
        })
        .collect();
    if files.is_empty() {
        return promote_and_send(calls, call, letter, to, reply);
    }
    let promotions = Arc::clone(&letter.kept.sockets.promotions);
    let then = move |calls: &Arc<Calls>, call: Call, moved: Result<Promoted, Refusal>| {
        match moved {
            Ok(moved) => {
                for (index, handle) in moved.handles {
                    letter.objects[index] = Inherited::Held(handle);
                    letter.files.retain(|file| file.index != index);
                }
            }
            Err(Refusal::Directory(node)) => {
                for file in letter.files.iter_mut().filter(|file| file.inode == Some(node)) {
                    file.has_offset = false;
                }
                return send_files_to(calls, call, letter, to, is_guest, reply);
            }
            Err(Refusal::Failed(errno)) => return calls.complete(call, &errno.negated().into()),
            Err(refusal) => return promotion::refuse(calls, call, refusal),
        }
        promote_and_send(calls, call, letter, to, reply);
    };
    promotion::begin_files(calls, &promotions, call, &files, Box::new(then));
}

/// Moves an `SCM_RIGHTS` message's pipes, sockets and similar objects to home, then sends the message. A
/// process at home cannot receive objects that exist only in the node's kernel. Regular files that need a
/// shared offset must already have been moved.
fn promote_and_send(
    calls: &Arc<Calls>,
    call: Call,
    mut letter: OutgoingMessages,
    to: (u64, u32),
    reply: Reply,
) {
    if letter.private.is_empty() {
        return fail_unsent(calls, open_files(calls, call, letter, to), reply);
    }
    let private = std::mem::take(&mut letter.private);
    let promotions = Arc::clone(&letter.kept.sockets.promotions);
    let then = move |calls: &Arc<Calls>, call: Call, moved: Result<Promoted, Refusal>| match moved {
        Ok(moved) => {
            letter.kept.release_placeholders();
            for (index, handle) in moved.handles {
                letter.objects[index] = Inherited::Held(handle);
            }
            fail_unsent(calls, open_files(calls, call, letter, to), reply);
        }
        Err(refusal) => promotion::refuse(calls, call, refusal),
    };
    promotion::begin(calls, &promotions, call, private, Box::new(then));
}

/// Asks the deputy to open at home each file that the messages pass with `SCM_RIGHTS`, then sends the
/// messages.
fn open_files(
    calls: &Calls,
    mut call: Call,
    mut letter: OutgoingMessages,
    (handle, flags): (u64, u32),
) -> Result<(), Unsent> {
    let next = loop {
        match letter.files.pop() {
            None => break None,
            Some(File {
                index,
                inode: Some(node),
                ..
            }) => break Some((index, node)),
            // A node-local device file, which home opens by the same path.
            Some(_) => {}
        }
    };
    let Some((index, node)) = next else {
        return send_from(calls, call, letter, handle, flags, 0);
    };
    let (how, offset) = match &letter.objects[index] {
        Inherited::Path { flags, offset, .. } => (*flags & REOPEN_FLAGS, *offset),
        _ => (0, -1),
    };
    let pid = call.pid;
    call.then = ReplyAction::Continue(Box::new(move |calls, mut call, reply| {
        call.then = ReplyAction::Answer;
        let Ok(opened) = u64::try_from(reply.result) else {
            return calls.complete(call, &reply);
        };
        letter.kept.opened.push(opened);
        letter.objects[index] = Inherited::Held(opened);
        let gone_on = open_files(calls, call, letter, (handle, flags));
        fail_unsent(calls, gone_on, reply);
    }));
    calls.begin(call, false, |id| {
        calls.send_operation(
            pid,
            id,
            Operation {
                offset,
                argument: u64::from(how),
                ..Operation::for_call(HandleOp::Open, node)
            },
        )
    })
}

/// Asks the sandbox's init process to hold the files that one guest passes to another with `SCM_RIGHTS`.
///
/// The message travels through a socket at home, so it carries only placeholders. The receiver gets the real
/// descriptors from init.
pub(super) fn hold_files(
    installer: &Installer,
    pid: Pid,
    letter: &mut OutgoingMessages,
) -> Result<(), Errno> {
    for file in std::mem::take(&mut letter.files) {
        let in_flight = &letter.kept.sockets.promotions.in_flight;
        let promise = in_flight.keep_with_init(installer, pid, file.number, file.only_path)?;
        letter.kept.placeholders.push(promise);
        letter.objects[file.index] = Inherited::InFlight(promise);
    }
    Ok(())
}

/// Prepares files open at home to be passed between guests over a node-local socket. Home is asked to keep a
/// duplicate of each file in `objects` for the receiver's deputy. The node's kernel then executes the send.
fn share(calls: &Calls, mut call: Call, mut objects: Vec<u64>) -> Result<(), Unsent> {
    let Some(handle) = objects.pop() else {
        calls.complete(call, &Reply::from(0));
        return Ok(());
    };
    let pid = call.pid;
    calls.proxies.handles().set_shared(handle);
    call.then = ReplyAction::Continue(Box::new(move |calls, mut call, reply| {
        call.then = ReplyAction::Execute;
        if reply.result < 0 {
            return calls.complete(call, &reply);
        }
        if let Err(Unsent {
            errno,
            call: Some(call),
        }) = share(calls, call, objects)
        {
            let result = errno.negated();
            calls.complete(*call, &Reply { result, ..reply });
        }
    }));
    calls.begin(call, false, |id| {
        Operation::for_call(HandleOp::Share, handle).send(&calls.proxies, pid, id)
    })
}
