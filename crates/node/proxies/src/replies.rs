//! Converts deputies' replies into FUSE replies.

use std::sync::Arc;

use afield_abi::fuse::{
    Attributes, AttributesReply, FileLock, FileSystemReply, GetExtendedReply, IoctlReply, PollReply,
    SeekReply, Statx, StatxReply, StatxTime, WriteReply,
};
use afield_context::tracer::{Correction, TracerCommand};
use afield_file_client::request::{data_reply, error_reply};
use afield_guests::GuestThread;
use afield_guests::sys::{memory, signals};
use afield_link::identity::STAT_BYTES;
use afield_link::stream::LinkError;
use afield_link::wire::{self, HandleReply, RESTART, WireError, reply_flags};
use afield_linux::{Errno, Pid};
use tracing::debug;
use zerocopy::{FromBytes, IntoBytes};

use crate::ObjectKind;
use crate::open::open_reply;
use crate::pending::{OperationKind, PendingOperation};
use crate::table::poll_events;
use crate::whole_writes::Event;
use crate::{Proxies, mapped, readiness_of};

/// Completes the FUSE request `unique` on a socket, pipe or file that is open at home, using the deputy's
/// reply in `payload`.
pub fn replied(
    proxies: &Arc<Proxies>,
    unique: u64,
    mut request: PendingOperation,
    payload: &[u8],
) -> Result<(), LinkError> {
    let (reply, data) = wire::split::<HandleReply>(payload, "handle reply")?;
    let (result, notes) = (reply.result.get(), reply.notes.get());
    proxies
        .handles
        .update_readiness(request.handle, request.pid, readiness_of(reply));

    proxies.handles.terminals.note_reply(unique, request.handle);

    if let OperationKind::Store { length, waited } = request.kind {
        mapped::writeback_completed(proxies, request.pid, request.handle, length, waited, result);
        return Ok(());
    }
    if let OperationKind::FollowSeek = request.kind {
        return Ok(());
    }
    if let OperationKind::Piece(events) = &request.kind {
        Event::Replied(result, notes).send(events);
        return Ok(());
    }
    if let OperationKind::Write { rest, .. } = &mut request.kind
        && let Some(rest) = rest.take()
        && !request.interrupted
        && rest.resume(proxies, result, notes)
    {
        return Ok(());
    }
    if let OperationKind::Write { .. } = request.kind {
        proxies.handles.transfers.note_write(proxies, request.tid, result);
    }
    if let OperationKind::NextKey = request.kind {
        let key = data
            .first()
            .map(|key| (*key, notes & reply_flags::MORE_INPUT != 0));
        end_wait_for_key(proxies, unique, &request, key);
        return Ok(());
    }
    if result < 0 {
        failed(proxies, unique, &request, result, notes);
        return Ok(());
    }
    proxies.raise_signals(
        GuestThread {
            tid: request.tid,
            pid: request.pid,
        },
        notes,
    );
    succeeded(proxies, unique, &request, result, data)
}

/// Answers the poll for which home has tried to read a key. Without one, the kernel handles a signal or polls again.
fn end_wait_for_key(proxies: &Proxies, unique: u64, request: &PendingOperation, key: Option<(u8, bool)>) {
    proxies
        .handles
        .editors
        .arrived(request.handle, request.pid, key.map(|(key, _)| key));
    if key.is_some() || !request.interrupted {
        proxies.handles.keys.arrived(request.handle, request.tid, key);
    }
    if key.is_none() {
        proxies.wake(request.handle);
    }

    let events = key.map_or(0, |_| poll_events(libc::POLLIN as u32));
    proxies.reply(&data_reply(
        unique,
        &[PollReply { events, padding: 0 }.as_bytes()],
    ));
}

fn malformed() -> LinkError {
    WireError::Malformed("handle reply").into()
}

/// Converts a deputy's negative result.
pub(super) fn errno_of(result: i64) -> Errno {
    if result > -512 {
        Errno::from_raw(-result as i32)
    } else {
        Errno::EIO
    }
}

pub(super) fn failed(proxies: &Proxies, unique: u64, request: &PendingOperation, result: i64, notes: u32) {
    let tid = request.tid;
    if result == -i64::from(RESTART) {
        let reply = error_reply(unique, Errno::EINTR);
        return proxies
            .queues
            .tracer
            .order(TracerCommand::ReplyInterrupted { tid, reply });
    }

    let errno = errno_of(result);
    if errno == Errno::ENOTTY && request.kind.asks_for_terminal() {
        proxies.handles.mark_no_terminal(request.handle);
    }
    if let (OperationKind::Open { concern, .. }, Errno::ENXIO) = (&request.kind, errno) {
        proxies.context.facts.replied(request.pid, *concern, 0, &[]);
    }

    let is_rest = matches!(
        request.kind,
        OperationKind::Write {
            is_continuation: true,
            ..
        }
    );
    if is_rest {
        proxies.handles.streams.keep_failure(request.handle, errno);
    }
    if !is_rest || notes & reply_flags::SOCKET == 0 {
        proxies.raise_signals(
            GuestThread {
                tid: request.tid,
                pid: request.pid,
            },
            notes,
        );
    }

    // `tcdrain` is not restarted after a signal.
    let drains = matches!(
        request.kind,
        OperationKind::Ioctl { command, .. } if [libc::TCSBRK, libc::TCSBRKP].contains(&u64::from(command))
    );
    let reply = error_reply(unique, errno);
    if errno == Errno::EINTR && request.interrupted && !drains {
        proxies
            .queues
            .tracer
            .order(TracerCommand::ReplyInterrupted { tid, reply });
    } else {
        proxies.reply(&reply);
    }
}

pub(super) fn succeeded(
    proxies: &Arc<Proxies>,
    unique: u64,
    request: &PendingOperation,
    result: i64,
    data: &[u8],
) -> Result<(), LinkError> {
    let reply = match request.kind {
        OperationKind::Attributes { inode, correct } | OperationKind::Statx { inode, correct } => {
            proxies.handles.record_status(request.handle, data);
            let is_extended = matches!(request.kind, OperationKind::Statx { .. });
            return give_status(proxies, unique, inode, request.tid, is_extended, correct, data);
        }
        OperationKind::Open { inode, .. } => {
            record_open(proxies, request, inode, result as u64, data.first() == Some(&1));
            open_reply(unique, result as u64, true)
        }
        OperationKind::Reopen { new, truncates } => {
            record_reopen(proxies, request, new, truncates);
            let (tid, own) = (request.tid, Arc::clone(proxies));
            let then = Box::new(move || own.reply(&open_reply(unique, new, false)));
            proxies
                .queues
                .tracer
                .order(TracerCommand::WatchSeeks { tid, then });
            return Ok(());
        }
        OperationKind::Read {
            shared_offset,
            size,
            filling,
        } => {
            if data.len() as i64 != result || data.len() > size {
                return Err(malformed());
            }
            if let Some(filling) = filling {
                proxies.tree.client().snapshots.filled(filling, data);
                proxies.handles.mapped.filled(filling.inode);
            }
            if shared_offset {
                proxies.handles.advance(request.handle, result);
                proxies
                    .handles
                    .transfers
                    .note_read(request.tid, request.handle, result);
            }
            data_reply(unique, &[data])
        }
        OperationKind::Write { shared_offset, .. } => {
            if shared_offset {
                proxies.handles.advance(request.handle, result);
            }
            let reply = WriteReply {
                size: result as u32,
                padding: 0,
            };
            data_reply(unique, &[reply.as_bytes()])
        }
        OperationKind::FileSystem => {
            let (mut figures, _) = FileSystemReply::read_from_prefix(data).map_err(|_| malformed())?;
            let correction = Correction::FileSystem {
                kind: std::mem::take(&mut figures.kind),
                flags: std::mem::take(&mut figures.mount_flags),
            };
            proxies.queues.tracer.order(TracerCommand::Correct {
                tid: request.tid,
                correction,
                reply: data_reply(unique, &[figures.as_bytes()]),
            });
            return Ok(());
        }
        OperationKind::ListAttributes { size: 0 } => {
            let length = GetExtendedReply {
                size: result as u32,
                padding: 0,
            };
            data_reply(unique, &[length.as_bytes()])
        }
        OperationKind::ListAttributes { size } if data.len() > size => return Err(malformed()),
        OperationKind::ListAttributes { .. } => data_reply(unique, &[data]),
        OperationKind::Details(_) if data.len() > super::fdinfo::DETAILS_BYTES_MAX => return Err(malformed()),
        OperationKind::Details(ref link) => {
            let target = link.finish(proxies, request, (result > 0).then_some(data));
            data_reply(unique, &[target.as_bytes()])
        }
        OperationKind::Poll { .. } => {
            let events = poll_events(result as u32);
            data_reply(unique, &[PollReply { events, padding: 0 }.as_bytes()])
        }
        OperationKind::Seek => {
            let offset = result as u64;
            data_reply(unique, &[SeekReply { offset }.as_bytes()])
        }
        OperationKind::Lock { test: true } => {
            let found = data.get(..size_of::<FileLock>()).ok_or_else(malformed)?;
            data_reply(unique, &[found])
        }
        OperationKind::Lock { test: false } | OperationKind::Access | OperationKind::Plain => {
            error_reply(unique, Errno::SUCCESS)
        }
        // Home was never sent this ID.
        OperationKind::WholeWrite(_) => return Err(malformed()),
        OperationKind::Store { .. }
        | OperationKind::FollowSeek
        | OperationKind::NextKey
        | OperationKind::Piece(_) => return Ok(()),
        OperationKind::Ioctl {
            encoded,
            place,
            output,
            concern,
            ..
        } => {
            proxies.context.facts.replied(request.pid, concern, 0, &[]);
            let answer = IoctlReply {
                result: result as i32,
                ..IoctlReply::default()
            };
            if encoded {
                let data = data.get(..output.min(data.len())).unwrap_or_default();
                data_reply(unique, &[answer.as_bytes(), data])
            } else if output == 0 {
                data_reply(unique, &[answer.as_bytes()])
            } else {
                let data = data.get(..output).ok_or_else(malformed)?.to_vec();
                let tid = request.tid;
                proxies.with_memory(Box::new(move |proxies| {
                    let reply = match memory::write(tid, place, &data) {
                        Ok(()) => data_reply(unique, &[answer.as_bytes()]),
                        Err(error) => error_reply(unique, Errno::from(&error)),
                    };
                    proxies.reply(&reply);
                }));
                return Ok(());
            }
        }
    };

    proxies.reply(&reply);
    Ok(())
}

/// Records the handle of a special file that the deputy has opened.
fn record_open(proxies: &Proxies, request: &PendingOperation, inode: u64, handle: u64, is_terminal: bool) {
    let kind = if is_terminal {
        ObjectKind::Terminal
    } else {
        ObjectKind::Stream
    };
    proxies.handles.add(handle, kind, 0);
    if is_terminal
        && matches!(
            request.kind,
            OperationKind::Open {
                may_control: true,
                ..
            }
        )
    {
        proxies.context.facts.invalidate_all();
    }

    let sharing = proxies.special.opened(inode, handle, request.pid);
    if sharing.len() > 1
        && let Some(process) = proxies.context.guests.lock().process_mut(request.pid)
    {
        // A `dup` cannot be attributed to one of the handles that share an inode.
        sharing
            .into_iter()
            .for_each(|handle| process.duplicates.add(handle));
    }
}

/// Records `new` as a second open file on the inode of the request's handle.
fn record_reopen(proxies: &Proxies, request: &PendingOperation, new: u64, truncates: bool) {
    let size = proxies.handles.get(request.handle).map_or(0, |known| known.size);
    proxies.handles.add(new, ObjectKind::File, 0);
    proxies.handles.set_size(new, if truncates { 0 } else { size });
    proxies.handles.change(new, |known| {
        known.opens = 1;
        known.opener = request.pid;
    });
    proxies.handles.change(request.handle, |known| {
        known.opens += 1;
        known.reopens += 1;
    });

    if let Some(process) = proxies.context.guests.lock().process_mut(request.pid) {
        // Both handles share the inode by which `close` searches for remaining descriptors.
        process.duplicates.add(new);
        process.duplicates.add(request.handle);
    }
    if truncates {
        proxies.handles.set_size(request.handle, 0);
    }
}

fn stand_in_statx(attributes: &Attributes) -> StatxReply {
    StatxReply {
        statx: Statx {
            // STATX_BASIC_STATS
            mask: 0x7ff,
            mode: attributes.mode as u16,
            links: 1,
            inode: attributes.inode,
            size: attributes.size,
            uid: attributes.uid,
            gid: attributes.gid,
            block_size: 4096,
            mtime: StatxTime::default(),
            ..Statx::default()
        },
        ..StatxReply::default()
    }
}

/// Answers a FUSE attribute request for a file or socket that is open at home. The reply always describes a
/// dummy regular file.
///
/// If `correct` is true, afield then uses ptrace to replace the guest's result with `status`, the real
/// `struct stat`.
pub(super) fn give_status(
    proxies: &Proxies,
    unique: u64,
    inode: u64,
    tid: Pid,
    is_extended: bool,
    correct: bool,
    status: &[u8],
) -> Result<(), LinkError> {
    let attributes = proxies.handles.placeholder_attributes(inode);
    let reply = match is_extended {
        true => data_reply(unique, &[stand_in_statx(&attributes).as_bytes()]),
        false => {
            let reply = AttributesReply {
                attributes,
                ..AttributesReply::default()
            };
            data_reply(unique, &[reply.as_bytes()])
        }
    };
    if !correct {
        proxies.reply(&reply);
        return Ok(());
    }

    let status: [u8; STAT_BYTES] = status
        .try_into()
        .map_err(|_| WireError::Malformed("file status"))?;
    proxies.queues.tracer.order(TracerCommand::Correct {
        tid,
        correction: Correction::Status(Box::new(status)),
        reply,
    });
    Ok(())
}

impl Proxies {
    /// Answers the FUSE request `unique` with the result of the deputy's I/O. The deputy does the I/O for
    /// sockets, pipes and files that are held open at home. Does nothing if the requesting guest has been
    /// killed.
    pub fn handle_replied(self: &Arc<Self>, unique: u64, payload: &[u8]) -> Result<(), LinkError> {
        debug_assert_eq!(
            unique & afield_link::frame::FILE_ID,
            0,
            "an ID of the link instead of the kernel"
        );
        wire::split::<HandleReply>(payload, "reply to an operation")?;
        match self.take(unique) {
            Some(asked) => replied(self, unique, asked, payload),
            // The calling process has been killed in the meantime.
            _ => Ok(()),
        }
    }
}

impl Proxies {
    /// Sends `SIGPIPE` or `SIGXFSZ` to a guest thread if its write raised that signal at home. A FUSE
    /// reply alone would raise no signal.
    pub fn raise_signals(&self, GuestThread { tid, pid }: GuestThread, notes: u32) {
        for (signal, note) in [
            (libc::SIGPIPE, reply_flags::PIPE_SIGNAL),
            (libc::SIGXFSZ, reply_flags::SIZE_SIGNAL),
        ] {
            if notes & note == 0 {
                continue;
            }
            let member = self.context.guests.member(tid).map(|member| member.pids[0]);
            let leader = member.or_else(|| self.context.guests.leader_of(pid));
            if let Some(leader) = leader
                && let Err(error) = signals::kill_thread(leader, tid, signal)
            {
                debug!("signal {signal}: {error}");
            }
        }
    }
}
