//! `sendto`, `sendmsg` and `sendmmsg`.

use std::ffi::CString;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_abi::sockets::{self, CountedMessage, Message};
use afield_abi::syscalls::{Restart, nr};
use afield_context::{Context, pacing};
use afield_fuse_device::RESERVED_BITS;
use afield_guests::GuestThread;
use afield_guests::descriptors::{directory_handle, is_directory, look_up};
use afield_guests::sys::inodes::fuse_inode;
use afield_guests::sys::seccomp::Answer;
use afield_link::frame::Kind;
use afield_link::message::{self, CONTROL_BYTES_MAX, DATA_BYTES_MAX, NAME_BYTES_MAX, Outgoing};
use afield_link::wire::{self, Buffer, CallContext, CallHeader, HandleOp, Inherited, Variant};
use afield_linux::pidfd::descriptor_of;
use afield_linux::proc::FileClass;
use afield_linux::{Errno, Pid};
use afield_proxies::ObjectKind;
use afield_proxies::{Operation, Proxies};
use rustix::fs::{SealFlags, fcntl_get_seals};
use tracing::debug;
use zerocopy::IntoBytes;

use super::layout::{Layout, read_bytes, read_vector, write_bytes};
use super::promotion::{self, LocalObject, Promoted, Refusal};
use super::{CHUNK_BYTES, Sockets, datagrams, network, restart};
use crate::calls::ERESTARTNOINTR;
use crate::forwarded::{Call, Reply, ReplyAction, Unsent};
use crate::installer::Installer;
use crate::intercepted::{InterceptedCall, Verdict, later, respond};
use crate::{Calls, Descriptors, locate, rendezvous};

/// The messages of a guest's `sendto`, `sendmsg` or `sendmmsg`, with their destination addresses, ancillary
/// data and passed descriptors.
struct OutgoingMessages {
    layouts: Vec<Layout>,
    names: Vec<Option<Vec<u8>>>,
    controls: Vec<Vec<u8>>,
    objects: Vec<Inherited>,
    /// The files and directories that these socket messages pass with `SCM_RIGHTS`. If the receiver is a
    /// guest, it shares the sender's open file descriptions.
    files: Vec<File>,
    /// The `SCM_RIGHTS` descriptors that refer to objects in the node's kernel, such as pipes. A receiving
    /// guest gets the same open file; for other receivers the objects are moved to home.
    private: Vec<LocalObject>,
    /// Whether `private` includes a memfd whose contents can still change.
    shares_memory: bool,
    /// Keeps the passed descriptors open for the receiver, and releases them if the messages are not sent.
    kept: HeldResources,
    /// Address of the `struct mmsghdr` array of `sendmmsg`.
    vector: Option<u64>,
}

/// A file or directory that a guest is passing with `SCM_RIGHTS`. Unlike a pipe or socket, it belongs to a
/// file system mounted in the sandbox.
#[derive(Debug, Clone, Copy)]
struct File {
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
struct HeldResources {
    calls: Arc<Calls>,
    sockets: Arc<Sockets>,
    pid: Pid,
    placeholders: Vec<u64>,
    opened: Vec<u64>,
}

impl HeldResources {
    /// Marks the message as sent, so that dropping this guard does not close the descriptors held for the
    /// receiver.
    fn sent(&mut self) {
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

/// Handles `sendto`, `sendmsg` and `sendmmsg`.
pub(crate) fn send(
    calls: &Arc<Calls>,
    descriptors: &Descriptors,
    sockets: &Arc<Sockets>,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification,
        tid,
        pid,
        ..
    } = *call;
    let arguments = notification.arguments;
    let number = notification.number as u32;
    let Some(handle) = descriptors.home_handle(tid, arguments[0] as u32) else {
        return network::refusal(&sockets.network, number, &arguments)
            .map_or_else(|| send_on_local_socket(calls, descriptors, sockets, call), Err);
    };
    calls.proxies.streams().check_socket(handle)?;

    let flags = match number {
        nr::SENDMSG => arguments[2],
        _ => arguments[3],
    } as u32;
    // Such a send connects.
    if flags & libc::MSG_FASTOPEN as u32 != 0 {
        sockets.network.keep_at_home(handle);
    }

    let (layouts, vector) = match number {
        nr::SENDTO => {
            let name = match (arguments[4], arguments[5] as i32) {
                (0, _) => None,
                (_, length) if !(0..=NAME_BYTES_MAX as i32).contains(&length) => {
                    return Err(Errno::EINVAL);
                }
                (address, length) => Some((address, length as usize)),
            };
            (vec![Layout::flat(arguments[1], arguments[2], name)], None)
        }
        nr::SENDMSG => (vec![Layout::read(tid, arguments[1])?], None),
        _ => (read_vector(tid, arguments[1], arguments[2])?, Some(arguments[1])),
    };
    if let ([layout], None) = (&layouts[..], vector)
        && let Some(sent) = send_on_credit(&calls.proxies, GuestThread { tid, pid }, handle, layout, flags)?
    {
        return Ok(pace(&calls.context, call, sent));
    }
    let mut letter = OutgoingMessages {
        layouts,
        names: Vec::new(),
        controls: Vec::new(),
        objects: Vec::new(),
        files: Vec::new(),
        private: Vec::new(),
        shares_memory: false,
        kept: HeldResources {
            calls: Arc::clone(calls),
            sockets: Arc::clone(sockets),
            pid,
            placeholders: Vec::new(),
            opened: Vec::new(),
        },
        vector,
    };
    for index in 0..letter.layouts.len() {
        let layout = &letter.layouts[index];
        // The kernel truncates an overlong `msg_name` to the maximum length.
        let name = layout
            .name
            .map(|(address, length)| read_bytes(tid, address, length.min(NAME_BYTES_MAX)))
            .transpose()?;
        let (address, length) = layout.control;
        if length > CONTROL_BYTES_MAX {
            return Err(Errno::ENOBUFS);
        }
        let mut control = read_bytes(tid, address, length)?;
        objects_of(descriptors, tid, pid, &mut control, &mut letter)?;
        let name = match name {
            Some(name) => Some(locate::socket_address(descriptors, tid, name, nr::SENDMSG)?),
            None => None,
        };
        letter.names.push(name);
        letter.controls.push(control);
    }
    let pending = call.pending(
        (ReplyAction::Answer, Vec::new()),
        restart(notification),
        Some(handle),
    );
    if call.is_spread && letter.shares_memory {
        let send = move |calls: &Arc<Calls>, call, reply| {
            fail_unsent(calls, send_files(calls, call, letter, handle, flags), reply);
        };
        return rendezvous::pass_memory_at_home(calls, call, pending, Box::new(send));
    }
    if !letter.kept.placeholders.is_empty() || !letter.files.is_empty() {
        let sent = send_files(calls, pending, letter, handle, flags);
        return later(sent);
    }
    later(send_from(calls, pending, letter, handle, flags, 0))
}

/// Completes a call that has sent `bytes` on credit, once the link has capacity for more.
fn pace(context: &Context, call: &InterceptedCall, bytes: usize) -> Verdict {
    let answer = Answer::Result(bytes as i64);
    let Some(link) = pacing::congestion(context, bytes) else {
        return Verdict::Answer(answer);
    };

    let (listener, notification) = (Arc::clone(call.listener), *call.notification);
    pacing::pace(
        context,
        link,
        call.pid,
        bytes,
        Box::new(move || respond(&listener, &notification, answer)),
    );
    Verdict::Later
}

/// Sends a guest's data to a socket at home without waiting for home's reply, if flow control allows.
/// Returns the number of bytes sent, or `None` if the system call must be forwarded as usual.
fn send_on_credit(
    proxies: &Proxies,
    GuestThread { tid, pid }: GuestThread,
    handle: u64,
    layout: &Layout,
    flags: u32,
) -> Result<Option<usize>, Errno> {
    const PLAIN: u32 = (libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) as u32;
    let streams = proxies.streams();
    let plain = flags & !PLAIN == 0 && layout.name.is_none() && layout.control.1 == 0;
    if !plain || !streams.may_write(handle, layout.total) {
        return streams.take_failure(handle).map_or(Ok(None), Err);
    }
    let Ok(data) = layout.gather(tid, 0, layout.total) else {
        return Ok(None);
    };
    let written = proxies.write_stream((handle, pid), &data)?;
    Ok(written.then_some(data.len()))
}

/// Collects the `SCM_RIGHTS` descriptors from the ancillary data `control` into `letter.objects`. Each
/// descriptor number in `control` is replaced with an index into that list.
fn objects_of(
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
            (pid, number),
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
        .filter(|&(mount, node)| descriptors.tree.mounts.is_mount(mount) && node & RESERVED_BITS == 0);
    letter.files.push(File {
        index: letter.objects.len(),
        number,
        inode: node.map(|(_, node)| node),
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
fn send_on_local_socket(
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

/// Open flags that are preserved when a file is reopened for a process at home.
pub(super) const REOPEN_FLAGS: u32 = (libc::O_ACCMODE
    | libc::O_APPEND
    | libc::O_NONBLOCK
    | libc::O_SYNC
    | libc::O_DIRECT
    | libc::O_DIRECTORY
    | libc::O_PATH) as u32;

/// Duplicates a guest's node-local pipe, socket or similar descriptor into the calling process, which is the
/// FUSE server.
///
/// FUSE files are rejected. If the server held one, it would hang on exit, waiting for itself to answer the
/// close.
pub(super) fn copy_of(pid: Pid, context: &Context, number: i32) -> Result<OwnedFd, Errno> {
    let leader = context.guests.leader_of(pid);
    let leader = leader.ok_or(Errno::ESRCH)?;
    if FileClass::of_descriptor(leader, number as u32)? == FileClass::File {
        return Err(Errno::EOPNOTSUPP);
    }
    descriptor_of(leader, number).map_err(Errno::from)
}

/// Sends home the messages of a guest's `sendto`, `sendmsg` or `sendmmsg`. A single large message is sent in
/// chunks, and `done` is the number of its bytes already sent.
fn send_from(
    calls: &Calls,
    mut call: Call,
    letter: OutgoingMessages,
    handle: u64,
    flags: u32,
    done: usize,
) -> Result<(), Unsent> {
    let (tid, pid) = (call.tid, call.pid);
    let many = letter.vector.is_some();
    let mut contents = Vec::with_capacity(letter.layouts.len());
    let mut left = DATA_BYTES_MAX;
    for layout in &letter.layouts {
        let limit = if many { left } else { CHUNK_BYTES };
        if many && layout.total > left && !contents.is_empty() {
            break;
        }
        let bytes = match layout.gather(tid, done, limit) {
            Ok(bytes) => bytes,
            Err(_) if !contents.is_empty() => break,
            Err(errno) => {
                return Err(Unsent {
                    errno,
                    call: Some(Box::new(call)),
                });
            }
        };
        left = left.saturating_sub(bytes.len());
        contents.push(bytes);
    }
    let messages: Vec<_> = contents
        .iter()
        .zip(&letter.names)
        .zip(&letter.controls)
        .map(|((data, name), control)| Outgoing {
            name: name.as_deref(),
            // Ancillary data is sent only with the first chunk.
            control: if done == 0 { control } else { &[] },
            data,
        })
        .collect();
    let objects = if done == 0 { &letter.objects[..] } else { &[] };
    let request = message::encode_outgoing(&messages, objects);
    let sent = contents.first().map_or(0, Vec::len);
    let whole = letter
        .layouts
        .first()
        .is_none_or(|layout| done + sent >= layout.total);
    let keeps = !letter.kept.placeholders.is_empty() || !letter.kept.opened.is_empty();
    let may_get_heir = calls.context.guests.member(tid).is_some();
    if many || !whole || done > 0 || keeps || may_get_heir {
        call.then = ReplyAction::Continue(Box::new(move |calls, call, reply| {
            handle_send_reply(calls, call, reply, letter, handle, flags, (done, sent));
        }));
    }
    call.object = Some(handle);
    let variant = if many {
        Variant::ManyMessages
    } else {
        Variant::Plain
    };
    calls.begin(call, true, |id| {
        Operation {
            argument: u64::from(flags),
            data: &request,
            ..Operation::for_call((HandleOp::Send, variant), handle)
        }
        .send(&calls.proxies, pid, id)
    })
}

/// Sends a guest's `SCM_RIGHTS` messages, after checking whether the receiver is also a guest on this node.
/// If so, the descriptors can be passed within the node. Any other receiver can get only files that are open
/// at home.
fn send_files(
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

/// Sends a [`query`] about a socket. The argument `output` is a buffer of `bytes`, and the next one points to its length.
pub(super) fn query_socket(
    calls: &Calls,
    call: Call,
    header: CallHeader,
    output: u8,
    bytes: usize,
) -> Result<(), Unsent> {
    let handle = header.arguments[0].get();
    let header = CallHeader {
        buffers: 2.into(),
        ..header
    };
    let mut payload = header.as_bytes().to_vec();
    let length = (bytes as u32).to_ne_bytes();
    for (argument, data, bytes) in [(output, &[][..], bytes), (output + 1, &length[..], length.len())] {
        let buffer = Buffer {
            argument,
            input: !data.is_empty(),
            output: true,
            length: bytes,
            data,
        };
        wire::encode_buffer(&mut payload, &buffer);
    }
    calls.begin(call, false, |id| {
        let send = || calls.context.writer.write_frame(Kind::Call, id, &[&payload]);
        calls
            .proxies
            .ask_about_stream(handle, id, || send().map_err(|_| Errno::EIO))
    })
}

/// Builds the header of an auxiliary system call for the deputy. The node uses such calls while handling the
/// guest's `call`, for example to identify a socket's peer.
pub(super) fn query(call: &Call, number: u32, [one, two, three, four, five]: [u64; 5]) -> CallHeader {
    CallHeader {
        pid: call.pid.into(),
        tid: call.tid.into(),
        number: number.into(),
        buffers: 0.into(),
        arguments: [one, two, three, four, five, 0].map(Into::into),
        result: 0.into(),
        context: CallContext::None.into(),
    }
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

/// Fails a guest's system call if it could not be forwarded to home. The error in `outcome` holds the call
/// and the errno.
pub(super) fn fail_unsent(calls: &Calls, outcome: Result<(), Unsent>, reply: Reply) {
    if let Err(Unsent {
        errno,
        call: Some(call),
    }) = outcome
    {
        let result = errno.negated();
        calls.complete(*call, &Reply { result, ..reply });
    }
}

/// Asks the sandbox's init process to hold the files that one guest passes to another with `SCM_RIGHTS`.
///
/// The message travels through a socket at home, so it carries only placeholders. The receiver gets the real
/// descriptors from init.
fn hold_files(installer: &Installer, pid: Pid, letter: &mut OutgoingMessages) -> Result<(), Errno> {
    for file in std::mem::take(&mut letter.files) {
        let in_flight = &letter.kept.sockets.promotions.in_flight;
        let promise = in_flight.keep_with_init(installer, pid, file.number, file.only_path)?;
        letter.kept.placeholders.push(promise);
        letter.objects[file.index] = Inherited::InFlight(promise);
    }
    Ok(())
}

/// Saves the errno in `reply` for the next call on socket `handle`. The current call has already transferred
/// some data, so it returns the byte count instead of the error.
pub(super) fn keep_failure(proxies: &Proxies, handle: u64, reply: &Reply) {
    let errno = i32::try_from(-reply.result).unwrap_or(0);
    proxies.streams().keep_failure(handle, Errno::from_raw(errno));
}

/// Calls `next` to transfer the next chunk of a large socket send or receive. If that fails, the guest's
/// system call returns `done`, the number of bytes transferred so far.
pub(super) fn continue_transfer(
    calls: &Calls,
    call: Call,
    done: usize,
    reply: Reply,
    next: impl FnOnce(Call) -> Result<(), Unsent>,
) {
    let (tid, listener, notification) = (call.tid, Arc::clone(&call.listener), call.notification);
    let Err(Unsent { call, .. }) = next(call) else {
        return;
    };
    let result = done as i64;
    match call {
        Some(call) => calls.complete(*call, &Reply { result, ..reply }),
        None => {
            if let Err(error) = listener.answer(notification, Answer::Result(result)) {
                tracing::warn!("answering a call of thread {tid}: {error}");
            }
        }
    }
}

/// Handles home's reply to a guest's `sendto`, `sendmsg` or `sendmmsg`. A large message travels in chunks, so
/// this either sends the next chunk or completes the system call.
fn handle_send_reply(
    calls: &Calls,
    mut call: Call,
    mut reply: Reply,
    mut letter: OutgoingMessages,
    handle: u64,
    flags: u32,
    (done, sent): (usize, usize),
) {
    if reply.result >= 0 {
        letter.kept.sent();
    }
    if let Some(vector) = letter.vector {
        let (counts, _) = reply.data.as_chunks::<4>();
        let size = size_of::<CountedMessage>() as u64;
        for (index, count) in (0..).zip(counts) {
            let place = vector.wrapping_add(index * size + size_of::<Message>() as u64);
            if let Err(errno) = write_bytes(call.tid, place, count) {
                reply.result = errno.negated();
            }
        }
        return calls.complete(call, &reply);
    }
    let total = letter.layouts.first().map_or(0, |layout| layout.total);
    let count = count_for_heir(calls, &mut call, &reply, done)
        .or_else(|| (reply.result == sent as i64 && !call.cancelled).then_some(sent));
    if let Some(done) = count
        .map(|count| done + count.min(sent))
        .filter(|done| *done < total)
    {
        if let Some(member) = calls.context.guests.member(call.tid) {
            call.pid = member.guest;
        }
        return continue_transfer(calls, call, done, reply, |call| {
            send_from(calls, call, letter, handle, flags, done)
        });
    }
    if done > 0 {
        keep_failure(&calls.proxies, handle, &reply);
        reply.result = reply.result.max(0).saturating_add(done as i64);
        reply.notes = 0;
    }
    calls.complete(call, &reply);
}

/// Withdraws the cancellation of a partly done transfer if its contained job has passed to an heir, whose deputy can do the rest.
/// Returns how much `reply` adds to the `done` bytes.
fn count_for_heir(calls: &Calls, call: &mut Call, reply: &Reply, done: usize) -> Option<usize> {
    let member = calls.context.guests.member(call.tid)?;
    let is_interrupted = [Errno::EINTR.negated(), -ERESTARTNOINTR].contains(&reply.result);
    let count = if is_interrupted {
        0
    } else {
        usize::try_from(reply.result).ok()?
    };

    // A call without any data starts again by itself.
    let is_due = call.cancelled && member.guest != call.pid && (done > 0 || count > 0);
    call.cancelled &= !is_due;
    is_due.then_some(count)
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
