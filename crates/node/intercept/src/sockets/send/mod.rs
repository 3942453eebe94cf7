//! `sendto`, `sendmsg` and `sendmmsg`.

mod rights;

use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_abi::sockets::{CountedMessage, Message};
use afield_abi::syscalls::nr;
use afield_context::{Context, pacing};
use afield_guests::GuestThread;
use afield_guests::sys::seccomp::Answer;
use afield_link::frame::Kind;
use afield_link::message::{self, CONTROL_BYTES_MAX, DATA_BYTES_MAX, NAME_BYTES_MAX, Outgoing};
use afield_link::wire::{self, Buffer, CallContext, CallHeader, HandleOp, Inherited, Variant};
use afield_linux::pidfd::descriptor_of;
use afield_linux::proc::FileClass;
use afield_linux::{Errno, Pid};
use afield_proxies::{Operation, Proxies};
use zerocopy::IntoBytes;

use self::rights::{File, HeldResources, objects_of, send_files, send_on_local_socket};
use super::layout::{Layout, read_bytes, read_vector, write_bytes};
use super::promotion::LocalObject;
use super::{CHUNK_BYTES, Sockets, network, restart};
use crate::forwarded::{Call, Reply, ReplyAction, Unsent};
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
    let written = proxies.write_stream(handle, pid, &data)?;
    Ok(written.then_some(data.len()))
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
    let count = afield_proxies::count_before_cancel(reply.result, reply.notes)?;

    // A call without any data starts again by itself.
    let is_due = call.cancelled && member.guest != call.pid && (done > 0 || count > 0);
    call.cancelled &= !is_due;
    is_due.then_some(count)
}
