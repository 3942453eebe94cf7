//! `recvfrom`, `recvmsg` and `recvmmsg`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::sockets::{self, CountedMessage, Message};
use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_guests::GuestThread;
use afield_guests::descriptors::look_up;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_link::message::{
    self, BufferSizes, CONTROL_BYTES_MAX, DATA_BYTES_MAX, Incoming, NAME_BYTES_MAX, ReceiveRequest,
};
use afield_link::wire::{HandleOp, INHERITED_DIRECTORY, Inherited};
use afield_linux::{Errno, Pid};
use afield_proxies::streams::{self, BlockedRead, Completion, Read};
use afield_proxies::{Operation, Proxies};
use afield_trace::inherited::is_inherited_directory;
use afield_trace::{CallAnswer, Handle, Order};
use afield_tree::Tree;
use tracing::debug;

use super::layout::{Layout, read_struct, read_vector, write_bytes};
use super::{CHUNK_BYTES, Sockets, restart, send};
use crate::forwarded::{Call, Reply, ReplyAction, Unsent};
use crate::in_flight::{DescriptorsInFlight, InstalledDescriptor};
use crate::installer::{ExpectedFile, Installer, NewDescriptor};
use crate::intercepted::{InterceptedCall, Verdict, later};
use crate::{Calls, Descriptors};

/// Handles `recvfrom`, `recvmsg` and `recvmmsg`.
pub(crate) fn receive(
    calls: &Arc<Calls>,
    descriptors: &Descriptors,
    sockets: &Sockets,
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
        if number != nr::RECVFROM
            && let Some(process) = calls.context.guests.lock().process_mut(pid)
        {
            // The message may carry duplicates of descriptors that the process already has.
            process.duplicates.add_any();
        }
        if number != nr::RECVFROM && sockets.file_receivers.includes(tid, arguments[0] as u32) {
            return Ok(crate::forward::continue_with_watch(
                &calls.tracer,
                call,
                afield_trace::Watch::Seeks,
            ));
        }
        return Ok(Verdict::Answer(Answer::Continue));
    };
    calls.proxies.streams().check_socket(handle)?;

    let flags = match number {
        nr::RECVMSG => arguments[2],
        _ => arguments[3],
    } as u32;
    let (mut timeout, mut bound) = (None, None);
    let layouts = match number {
        nr::RECVFROM => {
            let name = match arguments[4] {
                0 => None,
                address => {
                    let mut length = [0; 4];
                    memory::read(tid, arguments[5], &mut length)?;
                    let length = i32::from_ne_bytes(length);
                    Some((address, usize::try_from(length).map_err(|_| Errno::EINVAL)?))
                }
            };
            vec![Layout::flat(arguments[1], arguments[2], name)]
        }
        nr::RECVMSG => vec![Layout::read(tid, arguments[1])?],
        _ => {
            if arguments[4] != 0 {
                let time: [i64; 2] = read_struct(tid, arguments[4])?;
                if time[0] < 0 || !(0..1_000_000_000).contains(&time[1]) {
                    return Err(Errno::EINVAL);
                }
                timeout = Some((time[0], time[1]));
                bound = Some((arguments[4], Instant::now() + timeout_of(time)));
            }
            read_vector(tid, arguments[1], arguments[2])?
        }
    };
    if layouts.is_empty() {
        return Ok(Verdict::Answer(Answer::Result(0)));
    }
    if flags & libc::MSG_TRUNC as u32 == 0 && !layouts[0].is_mapped(tid) {
        return receive_unmapped(calls, call, handle, flags);
    }
    let mut blocked = None;
    if let ([layout], true) = (&layouts[..], number != nr::RECVMMSG) {
        let waits = || {
            flags & libc::MSG_DONTWAIT as u32 == 0
                && look_up(tid, arguments[0] as u32)
                    .is_none_or(|found| found.flags & libc::O_NONBLOCK as u64 == 0)
        };
        match receive_buffered(&calls.proxies, GuestThread { tid, pid }, handle, layout, flags) {
            Read::Some(count) => return Ok(Verdict::Answer(Answer::Result(count as i64))),
            Read::WouldBlock if waits() => blocked = Some(layout.clone()),
            Read::WouldBlock => return Err(Errno::EAGAIN),
            Read::Failed(errno) => return Err(errno),
            Read::InFlight => {
                return Ok(Verdict::AwaitData {
                    handle,
                    size: layout.total,
                });
            }
            Read::Forward => {}
        }
    }
    let many = number == nr::RECVMMSG;
    let limit = if flags & libc::MSG_WAITALL as u32 != 0 {
        DATA_BYTES_MAX
    } else {
        CHUNK_BYTES
    };
    let mut left = DATA_BYTES_MAX;
    let mut buffer_sizes = Vec::with_capacity(layouts.len());
    let mut room = 0;
    for layout in &layouts {
        let control = layout.control.1.min(CONTROL_BYTES_MAX).min(left);
        let data = layout.total.min(limit).min(left - control);
        if !buffer_sizes.is_empty() && data < layout.total.min(limit) {
            // Request only the messages that fit in one reply; `recvmmsg` may return fewer than asked
            // for.
            break;
        }
        left -= control + data;
        room += (control.saturating_sub(sockets::CONTROL_HEAD_BYTES) / 4).min(sockets::DESCRIPTORS_MAX);
        buffer_sizes.push(BufferSizes {
            name: layout.name.map(|(_, length)| length.min(NAME_BYTES_MAX)),
            control,
            data,
        });
    }
    let room = room.min(message::OBJECTS_MAX) as u64;
    let first = calls.proxies.handles().allocate(room);
    let wanted = ReceiveRequest {
        buffers: buffer_sizes,
        handles: (first..first + room).collect(),
        timeout,
        is_recvmmsg: many,
    };
    let request = message::encode_receive_request(&wanted);
    let from = (number == nr::RECVFROM).then_some(arguments[5]);
    let vector = many.then_some(arguments[1]);
    let how = InstallOptions {
        cloexec: flags & libc::MSG_CMSG_CLOEXEC as u32 != 0,
        peek: flags & libc::MSG_PEEK as u32 != 0,
    };
    let (all, peek) = (libc::MSG_WAITALL as u32, libc::MSG_PEEK as u32);
    let rest = match (&layouts[..], &wanted.buffers[..]) {
        ([layout], [buffer]) if !many && flags & (all | peek) == all && buffer.data < layout.total => {
            Some((buffer.data, layout.clone()))
        }
        _ => None,
    };
    let promotions = Arc::clone(&sockets.promotions);
    let go_on = move |calls: &Arc<Calls>, call: Call, reply: Reply| {
        let incoming = ReceiveTarget {
            layouts,
            wanted,
            from,
            vector,
            timeout: bound,
            how,
        };
        match incoming.put(calls, &promotions.in_flight, &call, &reply) {
            Ok(received) if received.is_complete() => match rest {
                Some((done, layout)) if reply.result == done as i64 && !call.cancelled => {
                    send::continue_transfer(calls, call, done, reply, |call| {
                        receive_rest(calls, call, layout, handle, flags, done)
                    });
                }
                _ => calls.complete(call, &reply),
            },
            Ok(received) => settle_received(&calls.context, &calls.tracer, call, &reply, received),
            Err(errno) => {
                let result = errno.negated();
                calls.complete(call, &Reply { result, ..reply });
            }
        }
    };
    let pending = call.pending(
        (ReplyAction::Continue(Box::new(go_on)), Vec::new()),
        restart(notification),
        Some(handle),
    );
    let send = |id| {
        if let Some(layout) = blocked {
            let read = BlockedRead {
                id,
                pid,
                size: layout.total,
                how: read_options(flags),
                complete: completion(calls, id, layout),
            };
            return calls.proxies.block_receive(handle, read, &request, flags);
        }
        Operation {
            argument: u64::from(flags),
            data: &request,
            ..Operation::for_call(HandleOp::Receive, handle)
        }
        .send(&calls.proxies, pid, id)
    };
    later(calls.begin(pending, true, send))
}

/// Tries to answer a guest's socket receive call from data that home has already sent to the node.
fn receive_buffered(
    proxies: &Proxies,
    GuestThread { tid, pid }: GuestThread,
    handle: u64,
    layout: &Layout,
    flags: u32,
) -> Read {
    const PLAIN: i32 =
        libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL | libc::MSG_WAITALL | libc::MSG_PEEK | libc::MSG_CMSG_CLOEXEC;
    let is_plain = flags & !(PLAIN as u32) == 0 && layout.name.is_none() && layout.control.1 == 0;
    if !is_plain {
        return Read::Forward;
    }
    let give = |bytes: &[u8]| put_plain(tid, layout, bytes);
    proxies.read_stream(handle, pid, layout.total, read_options(flags), give)
}

fn read_options(flags: u32) -> streams::ReadOptions {
    streams::ReadOptions {
        all: flags & libc::MSG_WAITALL as u32 != 0,
        peek: flags & libc::MSG_PEEK as u32 != 0,
    }
}

/// Copies a message without an address, ancillary data or flags into a guest's buffers.
fn put_plain(tid: Pid, layout: &Layout, bytes: &[u8]) -> Result<(), Errno> {
    layout.scatter(tid, bytes)?;
    match layout.header {
        Some(header) => write_bytes(tid, header + 40, &0u64.to_ne_bytes())
            .and_then(|()| write_bytes(tid, header + 48, &0u32.to_ne_bytes())),
        None => Ok(()),
    }
}

/// Returns what completes the receive call `id` with data that has arrived on the node.
fn completion(calls: &Arc<Calls>, id: u64, layout: Layout) -> Completion {
    let calls = Arc::clone(calls);
    Box::new(move |_, bytes| {
        if let Some(call) = calls.take_call(id) {
            let result =
                put_plain(call.tid, &layout, bytes).map_or_else(Errno::negated, |()| bytes.len() as i64);
            let reply = Reply::from(result);
            calls.complete(call, &reply);
        }
    })
}

/// Handles a receive call whose buffer is not mapped in the guest. The call blocks until data arrives and
/// then fails with `EFAULT`, without consuming the data.
fn receive_unmapped(
    calls: &Calls,
    call: &InterceptedCall,
    handle: u64,
    flags: u32,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification, pid, ..
    } = *call;
    let wanted = ReceiveRequest {
        buffers: vec![BufferSizes {
            data: 1,
            ..BufferSizes::default()
        }],
        ..ReceiveRequest::default()
    };
    let request = message::encode_receive_request(&wanted);
    let go_on = |calls: &Arc<Calls>, call: Call, reply: Reply| {
        let result = match reply.result {
            1.. => Errno::EFAULT.negated(),
            result => result,
        };
        calls.complete(call, &Reply { result, ..reply });
    };
    let pending = call.pending(
        (ReplyAction::Continue(Box::new(go_on)), Vec::new()),
        restart(notification),
        Some(handle),
    );
    let flags = flags & !(libc::MSG_WAITALL as u32) | libc::MSG_PEEK as u32;
    let send = |id| {
        Operation {
            argument: u64::from(flags),
            data: &request,
            ..Operation::for_call(HandleOp::Receive, handle)
        }
        .send(&calls.proxies, pid, id)
    };
    later(calls.begin(pending, true, send))
}

/// Receives the next chunk of a `MSG_WAITALL` read that is too large for one reply.
fn receive_rest(
    calls: &Calls,
    mut call: Call,
    layout: Layout,
    handle: u64,
    flags: u32,
    done: usize,
) -> Result<(), Unsent> {
    let size = (layout.total - done).min(DATA_BYTES_MAX);
    let wanted = ReceiveRequest {
        buffers: vec![BufferSizes {
            data: size,
            ..BufferSizes::default()
        }],
        ..ReceiveRequest::default()
    };
    let (request, pid) = (message::encode_receive_request(&wanted), call.pid);
    call.then = ReplyAction::Continue(Box::new(move |calls, call, reply| {
        let put = || {
            let (messages, _) = message::decode_incoming(&reply.data, &wanted)
                .inspect_err(|error| tracing::warn!("received data is lost: {error}"))
                .ok()?;
            let message = messages.first()?;
            layout.scatter_at(call.tid, done, message.data).ok()?;
            Some(message.data.len())
        };
        send::keep_failure(&calls.proxies, handle, &reply);
        let count = if reply.result > 0 { put().unwrap_or(0) } else { 0 };
        let all = done + count;
        if count == size && all < layout.total && !call.cancelled {
            return send::continue_transfer(calls, call, all, reply, |call| {
                receive_rest(calls, call, layout, handle, flags, all)
            });
        }
        let result = all as i64;
        calls.complete(
            call,
            &Reply {
                result,
                notes: 0,
                ..reply
            },
        );
    }));
    call.object = Some(handle);
    calls.begin(call, true, |id| {
        Operation {
            argument: u64::from(flags),
            data: &request,
            ..Operation::for_call(HandleOp::Receive, handle)
        }
        .send(&calls.proxies, pid, id)
    })
}

/// Converts a validated `timespec` to a duration, clamped so that the deadline cannot overflow.
fn timeout_of(time: [i64; 2]) -> Duration {
    const SECONDS_MAX: u64 = 1 << 32;
    Duration::new(time[0].unsigned_abs().min(SECONDS_MAX), time[1] as u32)
}

/// Describes where the results of a receive call go in guest memory.
struct ReceiveTarget {
    layouts: Vec<Layout>,
    wanted: ReceiveRequest,
    /// Address of the `addrlen` argument of `recvfrom`.
    from: Option<u64>,
    /// Address of the `struct mmsghdr` array of `recvmmsg`.
    vector: Option<u64>,
    /// The guest address of the `timeout` argument of `recvmmsg`, and the time at which the timeout expires.
    /// The remaining time is written back to that address.
    timeout: Option<(u64, Instant)>,
    how: InstallOptions,
}

/// Options for installing received descriptors.
#[derive(Debug, Clone, Copy)]
struct InstallOptions {
    cloexec: bool,
    /// Whether the call has `MSG_PEEK`, so that the same descriptors will be received again.
    peek: bool,
}

impl ReceiveTarget {
    /// Copies socket messages from home's reply to guest memory, and installs any `SCM_RIGHTS` descriptors in
    /// the guest.
    ///
    /// Returns the remaining setup, which needs ptrace. For example, seccomp cannot install `O_PATH`
    /// descriptors.
    fn put(
        &self,
        calls: &Calls,
        in_flight: &DescriptorsInFlight,
        call: &Call,
        reply: &Reply,
    ) -> Result<afield_trace::Received, Errno> {
        let received = afield_trace::Received {
            sockets: Vec::new(),
            cloexec: self.how.cloexec,
            seekable: false,
            has_directory: false,
        };
        if reply.result < 0 {
            return Ok(received);
        }
        let (messages, objects) =
            message::decode_incoming(&reply.data, &self.wanted).map_err(|_| Errno::EIO)?;
        let mut installed = Installed {
            objects: &objects,
            next: 0,
            received,
        };
        let put = self.put_messages(calls, in_flight, call, reply, &messages, &mut installed);
        for object in &objects[installed.next..] {
            release(calls, in_flight, call, object, self.how);
        }
        put.map(|()| installed.received)
    }

    /// Copies socket messages received at home into the guest's buffers. Also installs their `SCM_RIGHTS`
    /// descriptors in the guest.
    fn put_messages(
        &self,
        calls: &Calls,
        in_flight: &DescriptorsInFlight,
        call: &Call,
        reply: &Reply,
        messages: &[Incoming<'_>],
        installed: &mut Installed<'_>,
    ) -> Result<(), Errno> {
        let tid = call.tid;
        for (index, (message, layout)) in messages.iter().zip(&self.layouts).enumerate() {
            layout.scatter(tid, message.data)?;
            let mut control = message.control.to_vec();
            let mut flags = message.flags;
            if !installed.put(calls, in_flight, call, &mut control, self.how) {
                flags |= libc::MSG_CTRUNC as u32;
            }
            if let Some((address, _)) = layout.name {
                write_bytes(tid, address, message.name)?;
                let length = message.name_length.to_ne_bytes();
                match (layout.header, self.from) {
                    (Some(header), _) => write_bytes(tid, header + 8, &length)?,
                    (None, Some(place)) => write_bytes(tid, place, &length)?,
                    (None, None) => {}
                }
            }
            if let Some(header) = layout.header {
                write_bytes(tid, layout.control.0, &control)?;
                write_bytes(tid, header + 40, &(control.len() as u64).to_ne_bytes())?;
                write_bytes(tid, header + 48, &flags.to_ne_bytes())?;
            }
            if let Some(vector) = self.vector {
                let size = size_of::<CountedMessage>() as u64;
                let place = vector + index as u64 * size + size_of::<Message>() as u64;
                write_bytes(tid, place, &message.count.to_ne_bytes())?;
            }
        }
        if let Some((place, end)) = self.timeout.filter(|_| reply.result > 0) {
            let left = end.saturating_duration_since(Instant::now());
            write_bytes(tid, place, &(left.as_secs() as i64).to_ne_bytes())?;
            write_bytes(tid, place + 8, &i64::from(left.subsec_nanos()).to_ne_bytes())?;
        }
        Ok(())
    }
}

/// Tracks the installation of received descriptors in a guest.
struct Installed<'a> {
    objects: &'a [message::Received],
    next: usize,
    /// The setup that must be done through ptrace before the guest can use its received descriptors. One
    /// example is installing `O_PATH` descriptors, which seccomp cannot do.
    received: afield_trace::Received,
}

impl Installed<'_> {
    /// Installs the `SCM_RIGHTS` descriptors of a received socket message in the guest. Their new numbers are
    /// written into `control`, the message's ancillary data. If not all can be installed, truncates `control`
    /// and returns false.
    fn put(
        &mut self,
        calls: &Calls,
        in_flight: &DescriptorsInFlight,
        call: &Call,
        control: &mut Vec<u8>,
        how: InstallOptions,
    ) -> bool {
        let Ok(pieces) = sockets::controls(control) else {
            control.clear();
            return false;
        };
        let mut complete = true;
        for piece in pieces {
            if !piece.has_descriptors() {
                continue;
            }
            let data = piece.data();
            let (places, _) = control[data.clone()].as_chunks_mut::<4>();
            let mut placed = 0;
            for place in places.iter_mut() {
                if i32::from_ne_bytes(*place) < 0 {
                    placed += 1;
                    continue;
                }
                let Some(object) = self.objects.get(self.next) else {
                    break;
                };
                self.next += 1;
                match complete
                    .then(|| install(calls, in_flight, call, object, how))
                    .flatten()
                {
                    Some(given) => {
                        if given.in_socket {
                            self.received.sockets.push(given.number as u32);
                        }
                        self.received.seekable |=
                            matches!(object.file, Inherited::Handle { stream: false, .. });
                        self.received.has_directory |= is_inherited_directory(call.tid, given.number as u32);
                        *place = given.number.to_ne_bytes();
                        placed += 1;
                    }
                    None => {
                        complete = false;
                        release(calls, in_flight, call, object, how);
                    }
                }
            }
            if placed < places.len() {
                // Like the kernel with a full descriptor table, report only the descriptors that were
                // installed.
                let length = sockets::CONTROL_HEAD_BYTES + placed * 4;
                let end = if placed == 0 {
                    piece.start
                } else {
                    piece.start + length
                };
                if placed > 0 {
                    control[piece.start..piece.start + 8].copy_from_slice(&(length as u64).to_ne_bytes());
                }
                control.truncate(end);
                complete = false;
                break;
            }
        }
        complete
    }
}

/// Closes a received `SCM_RIGHTS` descriptor instead of installing it in the guest. With `MSG_PEEK`, a
/// descriptor held on the node stays open, because the message will be received again.
fn release(
    calls: &Calls,
    in_flight: &DescriptorsInFlight,
    call: &Call,
    object: &message::Received,
    how: InstallOptions,
) {
    match object.file {
        Inherited::Handle { handle, .. } => calls.close_object(call.pid, handle),
        Inherited::InFlight(id) if !how.peek => in_flight.forget(&calls.installer, id),
        // The descriptor is needed again when the message is actually read.
        _ => {}
    }
}

/// Installs in the guest one descriptor that it has received with `SCM_RIGHTS` on a socket at home.
fn install(
    calls: &Calls,
    in_flight: &DescriptorsInFlight,
    call: &Call,
    object: &message::Received,
    how: InstallOptions,
) -> Option<InstalledDescriptor> {
    let cloexec = how.cloexec;
    if let Inherited::InFlight(id) = object.file {
        let to = (&*call.listener, call.notification);
        let how = (cloexec, how.peek);
        return in_flight.install(&calls.installer, to, id, how);
    }
    let Inherited::Handle {
        handle,
        flags,
        stream,
        offset,
        ..
    } = object.file
    else {
        return None;
    };

    let place = object.location.as_ref();
    if let Some(given) =
        place.and_then(|place| open(&calls.tree, &calls.installer, call, handle, flags, place, how))
    {
        // Only an `O_PATH` descriptor has no state to share.
        if given.in_socket {
            calls.close_object(call.pid, handle);
        }
        return Some(given);
    }
    calls.proxies.handles().import(&object.file);
    let gift = NewDescriptor {
        handle,
        flags: flags & !(libc::O_CLOEXEC as u32) | if cloexec { libc::O_CLOEXEC as u32 } else { 0 },
        offset: (!stream).then_some(offset.max(0)),
        answers: false,
    };
    let installed = calls.installer.install(&call.listener, call.notification, gift);
    if installed.is_err() {
        calls.proxies.handles().forget(handle);
    }
    installed.ok().map(|number| InstalledDescriptor {
        number,
        in_socket: false,
    })
}

/// Reopens a received file inside the sandbox, and installs the descriptor in the guest. A process at home
/// has passed the file with `SCM_RIGHTS`. Reopening by path lets the guest use the descriptor for path
/// lookups, as in `openat`.
fn open(
    tree: &Tree,
    installer: &Installer,
    call: &Call,
    original: u64,
    flags: u32,
    place: &message::FileLocation,
    how: InstallOptions,
) -> Option<InstalledDescriptor> {
    let sought = ExpectedFile {
        inode: place.inode,
        device: tree.mounts.device(place.device),
        path: &place.path,
        original,
    };
    let cloexec = if how.cloexec { libc::O_CLOEXEC as u32 } else { 0 };
    let mark = if flags & libc::O_PATH as u32 == 0 {
        INHERITED_DIRECTORY
    } else {
        0
    };
    let flags = flags & !(libc::O_CLOEXEC as u32) | cloexec | mark;
    match installer.open(&call.listener, call.notification, sought, flags) {
        Ok(number) => Some(InstalledDescriptor {
            number,
            in_socket: flags & libc::O_PATH as u32 != 0,
        }),
        Err(error) => {
            debug!("{}: {error}", String::from_utf8_lossy(&place.path));
            None
        }
    }
}

/// Hands a guest's `recvmsg` or `recvmmsg` over to the node's ptrace thread. That thread answers the call,
/// and finishes setting up the descriptors received with `SCM_RIGHTS`.
pub(super) fn settle_received(
    context: &Context,
    tracer: &Handle,
    call: Call,
    reply: &Reply,
    received: afield_trace::Received,
) {
    if let Some(thread) = context.guests.lock().thread_mut(call.tid) {
        thread.call = None;
    }
    tracer.send(Order::AnswerReceived {
        received,
        answer: CallAnswer {
            tid: call.tid,
            listener: call.listener,
            notification: call.notification,
            result: reply.result,
        },
    });
}
