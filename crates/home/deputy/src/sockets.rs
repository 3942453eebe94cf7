//! Sends and receives socket messages on behalf of the guest.
//!
//! The deputy first tries each send or receive without blocking. If the call would block, a worker thread
//! continues from where that attempt stopped.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::sockets;
use afield_file_service::files::DescriptorUsage;
use afield_home_sys::interrupt::Flag;
use afield_home_sys::message::{
    OutgoingMessage, ReceiveBuffers, attach_filter, has_timeout, receive, send, take_descriptors,
};
use afield_home_sys::signals;
use afield_home_sys::stream::ready_for;
use afield_link::message::{self, BufferSizes, FileLocation, Incoming, Outgoing, ReceiveRequest, Received};
use afield_link::wire::{Inherited, NODE_HANDLE, Variant, WireError, reply_flags};
use afield_linux::Errno;
use afield_linux::proc::FileClass;
use afield_proto::messages::FromDeputy;
use rustix::event::PollFlags;
use rustix::fs::{FileType, MemfdFlags, Mode, OFlags};

use crate::channel::Channel;
use crate::connections;
use crate::open_files::OpenFiles;
use crate::operations::{Operation, Outcome, is_nonblocking};
use crate::workers::{Worker, Workers};

const DONTWAIT: u32 = libc::MSG_DONTWAIT as u32;
const WAITALL: u32 = libc::MSG_WAITALL as u32;
const WAITFORONE: u32 = libc::MSG_WAITFORONE as u32;

/// The result of one attempt to advance a send or receive.
enum Step<T> {
    Done(T),
    /// Sending or receiving the remaining data would block.
    WouldBlock,
}

/// The progress of a send operation.
struct SendState {
    /// Descriptors to pass with `SCM_RIGHTS`.
    files: Vec<Arc<OwnedFd>>,
    /// The byte count that the kernel returned for each completed message.
    counts: Vec<u32>,
    /// Number of bytes of the current message already sent.
    done: usize,
}

/// The messages and descriptors that a receive operation has collected so far.
#[derive(Default)]
struct ReceiveState {
    messages: Vec<(ReceiveBuffers, usize)>,
    objects: Vec<Received>,
    files: Vec<OwnedFd>,
}

pub(crate) fn begin_send(workers: &Arc<Workers>, operation: Operation) -> Result<(), WireError> {
    let (_, objects) = message::decode_outgoing(operation.data())?;
    let files: Result<Vec<_>, Errno> = objects
        .iter()
        .map(|object| resolve_passed(&operation.open_files, object))
        .collect();
    let files = match files {
        Ok(files) => files,
        Err(errno) => {
            operation.finish(Outcome::error(errno));
            return Ok(());
        }
    };
    let mut sending = SendState {
        files,
        counts: Vec::new(),
        done: 0,
    };

    let waits = operation.argument as u32 & DONTWAIT == 0 && !is_nonblocking(operation.file());
    match sending.advance(&operation, &Flag::default(), DONTWAIT) {
        Step::WouldBlock if waits => {}
        Step::WouldBlock => {
            let outcome = sending.outcome(&operation, Errno::EAGAIN);
            operation.finish(outcome);
            return Ok(());
        }
        Step::Done(outcome) => {
            operation.finish(outcome);
            return Ok(());
        }
    }

    operation.in_worker(workers, move |worker, operation| {
        let waited = wait(worker, |flag| match sending.advance(operation, flag, 0) {
            Step::Done(outcome) => outcome,
            // Possible only if the socket has a timeout.
            Step::WouldBlock => sending.outcome(operation, Errno::EAGAIN),
        });
        interrupted(waited, operation, libc::SO_SNDTIMEO)
    });
    Ok(())
}

/// Returns home's descriptor for a file that the guest passes with `SCM_RIGHTS`, opening it by path if
/// necessary.
fn resolve_passed(open_files: &OpenFiles, object: &Inherited) -> Result<Arc<OwnedFd>, Errno> {
    match object {
        Inherited::Held(handle) => {
            let handle = open_files.get(*handle).ok_or(Errno::EBADF)?;
            Ok(handle.file)
        }
        Inherited::Path { path, flags, offset } => {
            let kept = libc::O_ACCMODE
                | libc::O_APPEND
                | libc::O_NONBLOCK
                | libc::O_DIRECTORY
                | libc::O_PATH
                | libc::O_NOFOLLOW;
            let flags = OFlags::from_bits_retain(*flags & kept as u32) | OFlags::CLOEXEC | OFlags::NOCTTY;
            // `O_NONBLOCK` avoids waiting for a FIFO's peer: the guest has already opened the file.
            let opened = rustix::fs::open(path.as_slice(), flags | OFlags::NONBLOCK, Mode::empty())?;
            if !flags.contains(OFlags::PATH) {
                rustix::fs::fcntl_setfl(&opened, flags & (OFlags::APPEND | OFlags::NONBLOCK))?;
                crate::handles::set_offset(&opened, *offset)?;
            }
            Ok(Arc::new(opened))
        }
        Inherited::InFlight(promise) => placeholder(*promise).map(Arc::new),
        _ => Err(Errno::EINVAL),
    }
}

/// Creates the file that travels in place of a descriptor of the node. It is open for neither reading nor writing, so that an
/// unforeseen receiver gets errors.
fn placeholder(promise: u64) -> Result<OwnedFd, Errno> {
    let memory = rustix::fs::memfd_create(message::placeholder_name(promise), MemfdFlags::CLOEXEC)?;
    // Even a confined deputy may open a file in this way.
    Ok(afield_linux::proc::open(&format!("self/fd/{}", memory.as_raw_fd()), OFlags::PATH)?.into())
}

pub(crate) fn begin_receive(workers: &Arc<Workers>, operation: Operation) -> Result<(), WireError> {
    let wanted = message::decode_receive_request(operation.data())?;
    if wanted.buffers.is_empty()
        || !wanted.handles.iter().all(|handle| handle & NODE_HANDLE != 0)
        || wanted
            .handles
            .iter()
            .any(|&handle| operation.open_files.get(handle).is_some())
    {
        operation.finish(Outcome::error(Errno::EINVAL));
        return Ok(());
    }

    // Unlike `recvmsg`, `recvmmsg` reports a pending error before any data or the end of the stream.
    let flags = operation.argument as u32;
    if wanted.is_recvmmsg
        && flags & libc::MSG_ERRQUEUE as u32 == 0
        && ready_for(operation.file(), PollFlags::empty()).contains(PollFlags::ERR)
        && let Ok(Err(errno)) = rustix::net::sockopt::socket_error(operation.file())
    {
        operation.finish(Outcome::error(errno.into()));
        return Ok(());
    }

    let mut receiving = ReceiveState::default();
    let waits = flags & DONTWAIT == 0 && !is_nonblocking(operation.file());
    // Skip the non-blocking attempt for `MSG_WAITALL`: a partial read could not be undone.
    let trial = if waits && flags & WAITALL != 0 {
        Step::WouldBlock
    } else {
        receiving.advance(&operation, &wanted, &Flag::default(), DONTWAIT)
    };
    match trial {
        Step::WouldBlock if waits => {}
        Step::WouldBlock => {
            let outcome = deliver(
                &operation.channel,
                &operation.open_files,
                &wanted,
                receiving,
                Errno::EAGAIN,
            );
            operation.finish(outcome);
            return Ok(());
        }
        Step::Done(errno) => {
            let outcome = deliver(
                &operation.channel,
                &operation.open_files,
                &wanted,
                receiving,
                Errno::from_raw(errno),
            );
            operation.finish(outcome);
            return Ok(());
        }
    }

    operation.in_worker(workers, move |worker, operation| {
        let errno = wait(worker, |flag| {
            match receiving.advance(operation, &wanted, flag, 0) {
                Step::Done(errno) => errno,
                Step::WouldBlock => libc::EAGAIN,
            }
        });
        let outcome = deliver(
            &operation.channel,
            &operation.open_files,
            &wanted,
            std::mem::take(&mut receiving),
            Errno::from_raw(errno),
        );
        interrupted(outcome, operation, libc::SO_RCVTIMEO)
    });
    Ok(())
}

/// Builds the result of a guest's receive call from the messages read from the socket, and keeps any
/// descriptors passed with them. If no message was read, the result is `errno`.
fn deliver(
    channel: &Channel,
    open_files: &OpenFiles,
    wanted: &ReceiveRequest,
    receiving: ReceiveState,
    errno: Errno,
) -> Outcome {
    let ReceiveState {
        messages: boxes,
        objects,
        files,
    } = receiving;
    let Some((_, first)) = boxes.first() else {
        return Outcome::error(errno);
    };

    for (object, file) in objects.iter().zip(files) {
        let Inherited::Handle { handle, .. } = object.file else {
            continue;
        };
        report_unusable(channel, file.as_fd());
        connections::report_connection(channel, handle, file.as_fd(), false);
        open_files.lock().insert(handle, file);
    }

    let result = if wanted.is_recvmmsg { boxes.len() } else { *first };
    let incoming: Vec<_> = boxes
        .iter()
        .map(|(letter, count)| Incoming {
            name_length: letter.name_length,
            name: letter.name.as_deref().unwrap_or_default(),
            control: &letter.control,
            data: &letter.data[..letter.data.len().min(*count)],
            flags: letter.flags,
            count: *count as u32,
        })
        .collect();

    Outcome {
        result: Ok(result as i64),
        data: message::encode_incoming(&incoming, &objects),
        notes: 0,
    }
}

/// Tells the user if a received descriptor works only in home's kernel. The guest can still pass it on.
fn report_unusable(channel: &Channel, file: BorrowedFd<'_>) {
    let kind = match FileClass::of(&link_of(file)) {
        FileClass::Epoll => "an epoll instance",
        FileClass::IoUring => "an io_uring instance",
        FileClass::Signalfd => "a signalfd",
        _ => return,
    };
    let text = format!(
        "a process has received {kind} from home, which cannot be used on a node; run the program at home"
    );
    // A daemon's standard error is often `/dev/null`.
    channel.log(text.clone());
    channel.send_message(0, &FromDeputy::Notice(text));
}

pub(crate) fn filter(operation: &Operation) {
    let (level, name) = ((operation.argument >> 32) as i32, operation.argument as i32);
    let result = match sockets::option_value(level, name, true) {
        sockets::OptionValue::Filter => attach_filter(operation.file(), level, name, operation.data()),
        _ => Err(Errno::ENOPROTOOPT),
    };
    operation.finish(Outcome::plain(result));
}

/// Runs a guest's blocking socket call, retrying on `EINTR` unless the call has been cancelled.
fn wait<T: Interruptible>(worker: &mut Worker<'_>, mut call: impl FnMut(&Flag) -> T) -> T {
    loop {
        let outcome = worker.wait(&mut call);
        if !outcome.is_interrupted() || worker.cancelled() {
            return outcome;
        }
    }
}

trait Interruptible {
    fn is_interrupted(&self) -> bool;
}

impl Interruptible for Outcome {
    fn is_interrupted(&self) -> bool {
        self.result == Err(Errno::EINTR)
    }
}

impl Interruptible for i32 {
    fn is_interrupted(&self) -> bool {
        *self == libc::EINTR
    }
}

/// Marks an interrupted call as non-restartable if the socket has a timeout, as the kernel does.
fn interrupted(mut outcome: Outcome, operation: &Operation, direction: i32) -> Outcome {
    if outcome.is_interrupted() && has_timeout(operation.file(), direction) {
        outcome.notes |= reply_flags::NO_RESTART;
    }
    outcome
}

impl SendState {
    /// Sends as much of the guest's remaining data on the socket as possible. `additional` holds `MSG_*`
    /// flags to add to the guest's.
    fn advance(&mut self, operation: &Operation, flag: &Flag, additional: u32) -> Step<Outcome> {
        // Cannot fail: `begin_send` already decoded this frame.
        let (messages, _) = message::decode_outgoing(operation.data()).unwrap_or_default();
        let many = operation.variant == Variant::ManyMessages;
        while let Some(message) = messages.get(self.counts.len()) {
            match self.send_one(operation, flag, message, additional) {
                Ok(count) => {
                    self.done += count;
                    let whole = self.done >= message.data.len();
                    // A blocking send must transfer the whole message.
                    if !whole && additional & DONTWAIT != 0 {
                        return Step::WouldBlock;
                    }
                    self.counts.push(self.done as u32);
                    self.done = 0;
                }
                Err(Errno::EAGAIN) if additional & DONTWAIT != 0 => return Step::WouldBlock,
                Err(errno) => return Step::Done(self.outcome(operation, errno)),
            }
        }

        let result = match (many, self.counts.first()) {
            (false, Some(&count)) => i64::from(count),
            _ => self.counts.len() as i64,
        };
        Step::Done(Outcome {
            result: Ok(result),
            data: self.lengths(),
            notes: 0,
        })
    }

    fn lengths(&self) -> Vec<u8> {
        self.counts.iter().flat_map(|count| count.to_le_bytes()).collect()
    }

    /// Returns the result of a guest's socket send that stopped with `errno`: the number of bytes or messages
    /// already sent, or the error if nothing was sent.
    fn outcome(&mut self, operation: &Operation, errno: Errno) -> Outcome {
        // The kernel keeps an error that cuts a message short, but `sendmmsg` discards that of a later message.
        if self.done > 0 {
            self.counts.push(std::mem::take(&mut self.done) as u32);
            operation.save_error(errno);
        }

        let result = match (operation.variant == Variant::ManyMessages, self.counts.first()) {
            (_, None) => {
                let raised =
                    errno == Errno::EPIPE && signals::take_pending(signals::only(libc::SIGPIPE)).is_some();
                return Outcome {
                    notes: if raised { reply_flags::PIPE_SIGNAL } else { 0 },
                    ..Outcome::error(errno)
                };
            }
            (false, Some(&count)) => i64::from(count),
            (true, _) => self.counts.len() as i64,
        };

        if errno == Errno::EPIPE {
            // Discard the signal. The next send raises it again.
            let _ = signals::take_pending(signals::only(libc::SIGPIPE));
        }
        Outcome {
            result: Ok(result),
            data: self.lengths(),
            notes: 0,
        }
    }

    fn send_one(
        &self,
        operation: &Operation,
        flag: &Flag,
        message: &Outgoing<'_>,
        additional: u32,
    ) -> Result<usize, Errno> {
        // Ancillary data is sent only with the first byte.
        let control = if self.done == 0 {
            self.control(message)?
        } else {
            Vec::new()
        };
        let parcel = OutgoingMessage {
            name: message.name,
            control: &control,
            data: &message.data[self.done..],
        };
        send(
            flag,
            operation.file(),
            &parcel,
            operation.argument as u32 & !WAITFORONE | additional,
        )
    }

    /// Builds the ancillary data for a guest's `sendmsg`. In `SCM_RIGHTS` entries, the node sends indices
    /// into `files`; they are replaced by the deputy's descriptor numbers.
    fn control(&self, message: &Outgoing<'_>) -> Result<Vec<u8>, Errno> {
        let mut control = message.control.to_vec();
        for piece in sockets::controls(message.control)? {
            if !piece.has_descriptors() {
                continue;
            }
            let (places, _) = control[piece.data()].as_chunks_mut::<4>();
            for place in places {
                let file = usize::try_from(i32::from_ne_bytes(*place))
                    .ok()
                    .and_then(|index| self.files.get(index))
                    .ok_or(Errno::EBADF)?;
                *place = file.as_raw_fd().to_ne_bytes();
            }
        }
        Ok(control)
    }
}

impl ReceiveState {
    /// Continues a guest's socket receive, reading as many of the requested messages as possible.
    /// `additional` holds extra `MSG_*` flags. The errno in `Step::Done` is reported only if no message was
    /// received.
    fn advance(
        &mut self,
        operation: &Operation,
        wanted: &ReceiveRequest,
        flag: &Flag,
        additional: u32,
    ) -> Step<i32> {
        let began = Instant::now();
        let mut flags = operation.argument as u32 & !WAITFORONE | additional;
        while let Some(sizes) = wanted.buffers.get(self.messages.len()) {
            if !self.messages.is_empty() && operation.argument as u32 & WAITFORONE != 0 {
                flags |= DONTWAIT;
            }
            match self.receive_one(operation, wanted, sizes, flag, flags) {
                Ok(()) => {}
                Err(Errno::EAGAIN) if additional & DONTWAIT != 0 && self.waits_for_more(operation) => {
                    return Step::WouldBlock;
                }
                Err(errno) => {
                    if !self.messages.is_empty() {
                        operation.save_error(errno);
                    }
                    return Step::Done(errno.as_raw());
                }
            }
            let over = wanted.timeout.is_some_and(|(seconds, nanoseconds)| {
                let limit = Duration::from_secs(seconds.max(0) as u64)
                    + Duration::from_nanos(nanoseconds.clamp(0, 999_999_999) as u64);
                began.elapsed() >= limit
            });
            let urgent = |(letter, _): &(ReceiveBuffers, usize)| letter.flags & libc::MSG_OOB as u32 != 0;
            if over || self.messages.last().is_some_and(urgent) {
                break;
            }
        }
        Step::Done(libc::EAGAIN)
    }

    /// Returns whether the guest's socket receive should block for another message. With `MSG_WAITFORONE`, it
    /// blocks only for the first.
    fn waits_for_more(&self, operation: &Operation) -> bool {
        self.messages.is_empty() || operation.argument as u32 & WAITFORONE == 0
    }

    fn receive_one(
        &mut self,
        operation: &Operation,
        wanted: &ReceiveRequest,
        sizes: &BufferSizes,
        flag: &Flag,
        flags: u32,
    ) -> Result<(), Errno> {
        let mut letter = ReceiveBuffers {
            name: sizes.name.map(|bytes| vec![0; bytes]),
            control: vec![0; sizes.control],
            data: vec![0; sizes.data],
            ..ReceiveBuffers::default()
        };
        let count = receive(flag, operation.file(), &mut letter, flags)?;
        if flags & libc::MSG_TRUNC as u32 != 0 && discards(operation.file()) {
            letter.data.clear();
        }

        let mut files = take_descriptors(&mut letter.control, self.objects.len());
        if !files.is_empty() && DescriptorUsage::measure(operation.file()) == DescriptorUsage::NoProcesses {
            // The deputy needs its last descriptors, so act as the kernel does when the table is full.
            files.clear();
            letter.control.clear();
            letter.flags |= libc::MSG_CTRUNC as u32;
        }

        for file in files {
            let handle = wanted
                .handles
                .get(self.objects.len())
                .copied()
                .unwrap_or_default();
            self.objects.push(describe(handle, &file));
            self.files.push(file);
        }

        if self.objects.len() > wanted.handles.len() {
            // The node supplied fewer handles than descriptors arrived, so drop all descriptors.
            letter.control.clear();
            letter.flags |= libc::MSG_CTRUNC as u32;
            self.objects.clear();
            self.files.clear();
        }
        self.messages.push((letter, count));
        Ok(())
    }
}

/// Returns whether `MSG_TRUNC` discards the received data on this socket, as it does for TCP.
fn discards(socket: BorrowedFd<'_>) -> bool {
    rustix::net::sockopt::socket_protocol(socket)
        .is_ok_and(|protocol| protocol == Some(rustix::net::ipproto::TCP))
}

fn link_of(file: BorrowedFd<'_>) -> Vec<u8> {
    afield_home_sys::proc::link(&format!("self/fd/{}", file.as_raw_fd())).unwrap_or_default()
}

/// Builds the description (file type, flags and so on) that the node needs of a descriptor received through
/// `SCM_RIGHTS`.
fn describe(handle: u64, file: &OwnedFd) -> Received {
    let path = link_of(file.as_fd());
    if let Some(id) = message::placeholder_id(&path) {
        return Received {
            file: Inherited::InFlight(id),
            location: None,
        };
    }

    // A stale file has no status, but the message has been consumed.
    let status = rustix::fs::fstat(file).ok();
    let flags = rustix::fs::fcntl_getfl(file).map_or(0, |flags| flags.bits());
    let only_path = flags & libc::O_PATH as u32 != 0;
    let is_reopened = |status: &rustix::fs::Stat| {
        let kind = FileType::from_raw_mode(status.st_mode);
        (kind.is_dir() || only_path && (kind.is_file() || kind.is_symlink()))
            && path.len() <= message::PATH_BYTES_MAX
    };
    Received {
        file: crate::run::describe_handle(handle, file.as_fd(), status.filter(|_| !only_path), flags),
        location: status.filter(is_reopened).map(|status| FileLocation {
            device: status.st_dev,
            inode: status.st_ino,
            path,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placeholder_is_recognized_and_unusable() {
        let file = placeholder(7).unwrap();
        let object = describe(1, &file);
        assert_eq!(object.file, Inherited::InFlight(7));
        assert_eq!(rustix::io::read(&file, &mut [0]), Err(rustix::io::Errno::BADF));
        assert_eq!(rustix::io::write(&file, b"x"), Err(rustix::io::Errno::BADF));
    }
}
