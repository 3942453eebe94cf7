//! The reading and writing halves of a link, over a socketpair that carries frames directly or over a
//! [`Carrier`] between machines.
//!
//! Any thread may write whole frames, under a lock; one thread at a time reads. To keep the peers from
//! deadlocking on full buffers, *a node's reader never writes to the link*, so home's writes can always make
//! progress.

use std::cell::Cell;
use std::io::{self, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use afield_rpc::stages::{Stage, mark};
use afield_sync::{Mutex, MutexGuard, rank};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use thiserror::Error;

use crate::carrier::{Carrier, CarrierError, CloseReason, Push, Status};
use crate::coalesce::Coalescer;
use crate::frame::{self, Frame, FrameError, HEADER_BYTES, Head, Kind};
use crate::piggyback::{FrameHooks, Piggyback, ReplyContext};
use crate::resume::{Class, Congestion, ProtocolError};

/// An error that makes a link unusable.
#[derive(Debug, Error)]
pub enum LinkError {
    /// The peer closed the link.
    #[error("the other side closed the link")]
    Closed,
    /// The link between home and the node is permanently lost. Either the reconnection timeout expired, or
    /// reconnecting is impossible.
    #[error("{0}")]
    Dead(String),
    /// The link can no longer send. Its reading half still delivers any unread frames before reporting that
    /// the link has closed. Those frames may include the peer's reason for closing.
    #[error("the link is closed")]
    Unsendable,
    /// The transport failed.
    #[error("link: {0}")]
    Io(#[from] io::Error),
    /// The peer violated the transport protocol.
    #[error("link: {0}")]
    Protocol(#[from] ProtocolError),
    /// A frame header is invalid.
    #[error("link: {0}")]
    Frame(#[from] FrameError),
    /// A payload could not be decoded.
    #[error("link: {0}")]
    Wire(#[from] crate::wire::WireError),
    /// The peer's first frame on the link is not of the type that the protocol requires.
    #[error("link: expected {expected:?}, got {got:?}")]
    Unexpected {
        /// The frame kind that the protocol requires as the first frame.
        expected: Kind,
        /// The type of the frame that the peer actually sent first.
        got: Kind,
    },
}

impl From<CarrierError> for LinkError {
    fn from(error: CarrierError) -> Self {
        match error {
            CarrierError::Ended(CloseReason::Closed) => Self::Closed,
            CarrierError::Ended(CloseReason::Dead(why)) => Self::Dead(why),
            CarrierError::Ended(CloseReason::Protocol(error)) => Self::Protocol(error),
            CarrierError::Frame(error) => Self::Frame(error),
            CarrierError::Timeout => Self::Io(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// Payload size above which a data frame is sent as bulk data, so that later frames may overtake it.
const BULK_BYTES: usize = 16 << 10;

/// The connection that carries frames between home and a node.
#[derive(Debug)]
pub enum Socket {
    /// A transport that survives reconnections, used between machines or network namespaces.
    Carried(Carrier),
    /// A socketpair between home and a node that runs on the same machine.
    Unix(UnixStream),
}

/// Reads once from a socketpair.
fn read_some(socket: &UnixStream, bytes: &mut [u8]) -> io::Result<usize> {
    let mut socket = socket;
    socket.read(bytes)
}

/// Splits a link into its reading and writing halves.
pub fn split(socket: Socket) -> io::Result<(Reader, Writer)> {
    let socket = Arc::new(socket);
    let reader = Reader {
        half: match &*socket {
            Socket::Carried(carrier) => Half::Carried {
                carrier: carrier.clone(),
                timeout: None,
            },
            Socket::Unix(pair) => Half::Direct(Direct {
                socket: pair.try_clone()?,
                buffer: vec![0; READ_BYTES].into_boxed_slice(),
                range: 0..0,
                drained: false,
            }),
        },
    };
    let writer = Writer {
        shared: Arc::new(WriterShared {
            socket,
            write_lock: Mutex::new(()),
            piggyback: OnceLock::new(),
            held: Arc::default(),
        }),
    };
    Ok((reader, writer))
}

/// Size of the read buffer for small frames. Larger payloads are read directly into their destination.
const READ_BYTES: usize = 16 << 10;

/// The reading half of a link.
#[derive(Debug)]
pub struct Reader {
    half: Half,
}

#[derive(Debug)]
enum Half {
    Direct(Direct),
    Carried {
        carrier: Carrier,
        /// Timeout for each blocking read of a frame.
        timeout: Option<Duration>,
    },
}

impl Reader {
    /// Blocks for the next frame. End of stream is `Closed` between frames and an I/O error within a frame.
    pub fn read_frame(&mut self) -> Result<Frame, LinkError> {
        match &mut self.half {
            Half::Direct(direct) => direct.read_frame(),
            Half::Carried { carrier, timeout } => Ok(carrier.read_frame(*timeout)?),
        }
    }

    /// Returns the next frame, or `None` if none has begun to arrive. May block for the rest of a partly
    /// received frame.
    ///
    /// Setting `trusts` saves a system call on a socketpair: if the previous read emptied the socket, it is
    /// assumed to be still empty. This is safe only if the caller is woken whenever new data arrives.
    /// A carrier's socket is left to [`Carrier::receive`].
    pub(crate) fn read_frame_now(&mut self, trusts: bool) -> Result<Option<Frame>, LinkError> {
        match &mut self.half {
            Half::Direct(direct) => direct.read_frame_now(trusts),
            Half::Carried { carrier, .. } => Ok(carrier.received_frame()?),
        }
    }

    pub(crate) fn carrier(&self) -> Option<Carrier> {
        match &self.half {
            Half::Direct(_) => None,
            Half::Carried { carrier, .. } => Some(carrier.clone()),
        }
    }

    /// Returns true if all data received so far has been consumed.
    pub fn is_drained(&self) -> bool {
        match &self.half {
            Half::Direct(direct) => direct.range.is_empty() && direct.drained,
            Half::Carried { carrier, .. } => carrier.is_drained(),
        }
    }

    /// Sets the timeout for each blocking read.
    pub fn set_timeout(&mut self, limit: Option<Duration>) -> io::Result<()> {
        match &mut self.half {
            Half::Direct(direct) => direct.socket.set_read_timeout(limit)?,
            Half::Carried { timeout, .. } => *timeout = limit,
        }
        Ok(())
    }

    /// Returns a descriptor that becomes readable when a frame may be available.
    pub fn socket(&self) -> BorrowedFd<'_> {
        match &self.half {
            Half::Direct(direct) => direct.socket.as_fd(),
            Half::Carried { carrier, .. } => carrier.socket(),
        }
    }
}

/// The reading half of a socketpair.
#[derive(Debug)]
struct Direct {
    socket: UnixStream,
    /// Buffer for bytes read from the socket, before they are parsed into frames.
    buffer: Box<[u8]>,
    /// The part of `buffer` that has been read from the socket but not yet parsed into frames.
    range: std::ops::Range<usize>,
    /// The last read was short, so the socket was empty at that time.
    drained: bool,
}

impl Direct {
    /// Blocks for the next frame. End of stream is `Closed` between frames and an I/O error within a frame.
    fn read_frame(&mut self) -> Result<Frame, LinkError> {
        let mut head = [0; HEADER_BYTES];
        match self.fill(&mut head) {
            Ok(()) => {}
            Err((0, error)) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(LinkError::Closed),
            Err((_, error)) => return Err(error.into()),
        }
        let Head { kind, id, length } = frame::decode_head(&head)?;
        let payload = self.payload(length)?;
        Ok(Frame { kind, id, payload })
    }

    /// Returns the next frame, or `None` if none has begun to arrive. Blocks for the rest of a partly
    /// received frame.
    ///
    /// Setting `trusts` saves a system call: if the previous read emptied the socket, it is assumed to be
    /// still empty. This is safe only if the caller is woken whenever new data arrives.
    fn read_frame_now(&mut self, trusts: bool) -> Result<Option<Frame>, LinkError> {
        if self.range.is_empty() {
            if std::mem::take(&mut self.drained) && trusts {
                return Ok(None);
            }
            match rustix::net::recv(&self.socket, &mut self.buffer[..], RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Err(LinkError::Closed),
                Ok((count, _)) => self.hold(count),
                Err(Errno::AGAIN | Errno::INTR) => return Ok(None),
                Err(errno) => return Err(io::Error::from(errno).into()),
            }
        }
        self.read_frame().map(Some)
    }

    /// Records that a read from the socket has stored `count` bytes at the start of `self.buffer`.
    fn hold(&mut self, count: usize) {
        mark(Stage::Arrived);
        self.range = 0..count;
        self.drained = count < self.buffer.len();
    }

    /// Reads the payload of a frame whose header has been consumed.
    fn payload(&mut self, length: usize) -> Result<Vec<u8>, LinkError> {
        let mut payload = Vec::with_capacity(length);
        let there = self.range.len().min(length);
        payload.extend_from_slice(&self.buffer[self.range.start..][..there]);
        self.range.start += there;
        // Read a large payload directly into its allocation, without zeroing it first.
        while length - payload.len() >= self.buffer.len() && payload.capacity() == length {
            let asked = length - payload.len();
            match rustix::io::read(&self.socket, rustix::buffer::spare_capacity(&mut payload)) {
                Ok(0) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                Ok(count) => self.drained = count < asked,
                Err(Errno::INTR) => {}
                Err(errno) => return Err(io::Error::from(errno).into()),
            }
        }
        let done = payload.len();
        payload.resize(length, 0);
        self.fill(&mut payload[done..]).map_err(|(_, error)| error)?;
        Ok(payload)
    }

    /// Reads from the socket until `target` is full. On failure, returns the number of bytes already stored
    /// along with the error.
    fn fill(&mut self, target: &mut [u8]) -> Result<(), (usize, io::Error)> {
        let mut done = 0;
        while done < target.len() {
            if self.range.is_empty() {
                let rest = &mut target[done..];
                let direct = rest.len() >= self.buffer.len();
                let got = if direct {
                    read_some(&self.socket, rest)
                } else {
                    read_some(&self.socket, &mut self.buffer)
                };
                match got {
                    Ok(0) => return Err((done, io::ErrorKind::UnexpectedEof.into())),
                    Ok(count) if direct => {
                        self.drained = count < target.len() - done;
                        done += count;
                    }
                    Ok(count) => self.hold(count),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err((done, error)),
                }
            } else {
                let count = self.range.len().min(target.len() - done);
                let from = self.range.start;
                target[done..done + count].copy_from_slice(&self.buffer[from..from + count]);
                self.range.start += count;
                done += count;
            }
        }
        Ok(())
    }
}

#[derive(Debug)]
struct WriterShared {
    socket: Arc<Socket>,
    /// Held while a frame is written, so that frames never interleave.
    write_lock: Mutex<(), rank::LinkState>,
    /// Hook that supplies pending updates, such as cache invalidations, to send before each frame.
    piggyback: OnceLock<Arc<dyn Piggyback>>,
    /// The frames that are written before any other.
    held: Arc<Coalescer>,
}

impl Drop for WriterShared {
    fn drop(&mut self) {
        self.held.end();
    }
}

thread_local! {
    /// Whether the thread is in [`Writer::holding`].
    static IS_HOLDING: Cell<bool> = const { Cell::new(false) };
    /// Whether it is in [`Writer::overtaking`].
    static IS_OVERTAKING: Cell<bool> = const { Cell::new(false) };
}

/// The writing half of a link. Clones write to the same link.
#[derive(Debug, Clone)]
pub struct Writer {
    shared: Arc<WriterShared>,
}

impl Writer {
    /// Writes a frame whose payload is the concatenation of `parts`. Blocks while the buffers are full,
    /// because the peer is slow or the connection is down.
    pub fn write_frame(&self, kind: Kind, id: u64, parts: &[&[u8]]) -> Result<(), LinkError> {
        if IS_OVERTAKING.get() {
            return self.write_now((Class::Urgent, Push::Now), kind, id, parts, None);
        }
        if IS_HOLDING.get() {
            let payload = parts.concat();
            return self.hold_frame(Frame { kind, id, payload });
        }
        self.write(Class::Ordered, kind, id, parts, None)
    }

    /// Holds and schedules the frames that `send` writes to this link. For reports that others are about to follow.
    pub fn holding<T>(&self, send: impl FnOnce() -> T) -> T {
        let was_holding = IS_HOLDING.replace(true);
        let result = send();
        IS_HOLDING.set(was_holding);

        self.schedule_held();
        result
    }

    /// Calls `send`, whose frames are [urgent](Class::Urgent) if `may_overtake` is set.
    pub fn overtaking<T>(&self, may_overtake: bool, send: impl FnOnce() -> T) -> T {
        let was_overtaking = IS_OVERTAKING.replace(may_overtake);
        let result = send();
        IS_OVERTAKING.set(was_overtaking);
        result
    }

    /// See [`Core::expect_urgent`](crate::resume::Core::expect_urgent).
    pub fn expect_urgent(&self) {
        if let Socket::Carried(carrier) = &*self.shared.socket {
            carrier.expect_urgent();
        }
    }

    /// Writes a data frame, immediately followed by any cache invalidations from the callback
    /// `answer.trailer`.
    ///
    /// Large frames may be overtaken by later frames. `stream` identifies the receiving job, so that each
    /// job gets an equal share of the bandwidth for large frames.
    pub fn write_data_then<'a>(
        &'a self,
        stream: u32,
        kind: Kind,
        id: u64,
        parts: &[&[u8]],
        answer: ReplyContext<'a>,
    ) -> Result<(), LinkError> {
        self.write(data_class(stream, parts), kind, id, parts, Some(answer))
    }

    /// Writes a frame, immediately followed by any cache invalidations from `answer.trailer`. Later frames
    /// cannot overtake this frame, whatever its size.
    pub fn write_frame_then<'a>(
        &'a self,
        kind: Kind,
        id: u64,
        parts: &[&[u8]],
        answer: ReplyContext<'a>,
    ) -> Result<(), LinkError> {
        self.write(Class::Ordered, kind, id, parts, Some(answer))
    }

    /// Gives a frame its place in the order without writing it yet, so that it can [be extended](Self::extend_held) or share
    /// a write with others. The caller must then [send](Self::send_held) or [schedule](Self::schedule_held) it.
    pub fn hold_frame(&self, frame: Frame) -> Result<(), LinkError> {
        match self.shared.held.hold(frame) {
            Ok(()) => Ok(()),
            Err(Frame { kind, id, payload }) => self.write(Class::Ordered, kind, id, &[&payload], None),
        }
    }

    /// Writes the held frames. Fails if any could not be written, even in another thread.
    pub fn send_held(&self) -> Result<(), LinkError> {
        self.shared
            .held
            .release(|frames| self.write_held(frames, Push::Now));
        match self.shared.held.is_ended() {
            true => Err(LinkError::Unsendable),
            false => Ok(()),
        }
    }

    /// Returns whether so much is held that it should be sent rather than scheduled.
    pub fn has_full_batch(&self) -> bool {
        self.shared.held.has_full_batch()
    }

    /// Writes the held frames after a millisecond, or with the next other frame.
    pub fn schedule_held(&self) {
        self.shared.held.schedule();
    }

    /// Lets `extend` append data to the last held frame. Returns true if there is one and it was extended.
    pub fn extend_held(&self, extend: impl FnOnce(&mut Frame) -> bool) -> bool {
        self.shared.held.extend(extend)
    }

    /// Starts the thread that writes scheduled frames. Before this call, no frame is held.
    pub fn start_holding(&self) -> io::Result<()> {
        let shared = Arc::downgrade(&self.shared);
        self.shared.held.start_flusher(move |frames| {
            if let Some(shared) = shared.upgrade() {
                Self { shared }.write_held(frames, Push::Now);
            }
        })
    }

    fn write_held(&self, frames: &[Frame], last: Push) {
        for (count, frame) in (1..).zip(frames) {
            let push = if count == frames.len() {
                last
            } else {
                Push::WithNext
            };
            // The link is dead, which its reader will report.
            if self
                .write_now(
                    (Class::Ordered, push),
                    frame.kind,
                    frame.id,
                    &[&frame.payload],
                    None,
                )
                .is_err()
            {
                return self.shared.held.end();
            }
        }
    }

    /// Installs the hook that supplies pending updates, such as cache invalidations, to send before each
    /// frame. Can be set only once per link.
    pub fn set_piggyback(&self, piggyback: Arc<dyn Piggyback>) {
        let _ = self.shared.piggyback.set(piggyback);
    }

    /// Sends pending updates, such as cache invalidations, without waiting for the next frame. Returns false
    /// if the link is full, in which case updates may be left pending.
    pub fn try_flush_piggyback(&self) -> Result<bool, LinkError> {
        let Some(piggyback) = self.shared.piggyback.get() else {
            return Ok(true);
        };
        let around = FrameHooks {
            piggyback: Some(&**piggyback),
            answer: None,
        };
        match &*self.shared.socket {
            Socket::Carried(carrier) => carrier.try_flush_piggyback(&around).map_err(send_error),
            Socket::Unix(pair) => {
                // The lock holder may be blocked on the peer.
                let Some(_turn) = self.shared.write_lock.try_lock() else {
                    return Ok(false);
                };
                let has_room = is_writable(pair);
                if has_room {
                    Self::write_before(pair, &around)?;
                }
                Ok(has_room)
            }
        }
    }

    /// Writes pending updates, such as cache invalidations, ahead of the next frame. The caller must hold the
    /// write lock.
    fn write_before(pair: &UnixStream, around: &FrameHooks<'_>) -> Result<(), LinkError> {
        for (kind, id, payload) in around.before(None).frames() {
            write_pair(pair, kind, id, &[payload])?;
        }
        Ok(())
    }

    fn write<'a>(
        &'a self,
        class: Class,
        kind: Kind,
        id: u64,
        parts: &[&[u8]],
        answer: Option<ReplyContext<'a>>,
    ) -> Result<(), LinkError> {
        self.shared
            .held
            .release(|frames| self.write_held(frames, Push::WithNext));
        self.write_now((class, Push::Now), kind, id, parts, answer)
    }

    fn write_now<'a>(
        &'a self,
        how: (Class, Push),
        kind: Kind,
        id: u64,
        parts: &[&[u8]],
        answer: Option<ReplyContext<'a>>,
    ) -> Result<(), LinkError> {
        let mut around = FrameHooks {
            piggyback: self.shared.piggyback.get().map(|piggyback| &**piggyback),
            answer,
        };
        let pair = match &*self.shared.socket {
            Socket::Carried(carrier) => {
                return carrier
                    .write_with_hooks(how, kind, id, parts, around)
                    .map_err(send_error);
            }
            Socket::Unix(pair) => pair,
        };
        let _turn = self.lock_writes();
        Self::write_before(pair, &around)?;
        write_pair(pair, kind, id, parts)?;
        if let Some(payload) = around.after() {
            write_pair(pair, Kind::Invalidate, 0, &[&payload])?;
        }
        Ok(())
    }

    fn lock_writes(&self) -> MutexGuard<'_, ()> {
        self.shared.write_lock.lock()
    }

    /// Closes the link in both directions. Readers on both sides see end of stream.
    pub fn shutdown(&self) {
        match &*self.shared.socket {
            Socket::Carried(carrier) => carrier.shutdown(),
            // The socket may already be closed; no error is actionable.
            Socket::Unix(pair) => drop(pair.shutdown(Shutdown::Both)),
        }
    }

    /// Waits up to two seconds until the peer has been notified that the link is closing. Call this after
    /// [`shutdown`](Self::shutdown).
    pub fn finish(&self) {
        if let Socket::Carried(carrier) = &*self.shared.socket {
            carrier.finish();
        }
    }

    /// Starts the thread that keeps the link between home and a node alive. Without that thread, the link
    /// does not reconnect after losing its connection.
    pub fn start_maintenance(&self) -> io::Result<()> {
        match &*self.shared.socket {
            Socket::Carried(carrier) => carrier.start_maintenance(),
            Socket::Unix(_) => Ok(()),
        }
    }

    /// Lets the send queues grow to `bytes`, so that senders do not block during an outage. Zero ends that.
    pub fn set_spool_bytes(&self, bytes: usize) {
        if let Socket::Carried(carrier) = &*self.shared.socket {
            carrier.set_spool_bytes(bytes);
        }
    }

    /// Waits up to `timeout` until a frame of `length` bytes can be written without blocking, and returns whether
    /// it can. The space is not reserved. A socketpair always counts as ready.
    pub fn await_capacity(&self, length: usize, timeout: Duration) -> bool {
        match &*self.shared.socket {
            Socket::Carried(carrier) => carrier.await_capacity(length, timeout),
            Socket::Unix(_) => true,
        }
    }

    /// Returns the load of the link. `None` means that a sender has no reason to wait: the link is idle, interrupted, or a
    /// socketpair.
    pub fn congestion(&self) -> Option<Congestion> {
        match &*self.shared.socket {
            Socket::Carried(carrier) => carrier.congestion(),
            Socket::Unix(_) => None,
        }
    }

    /// Returns `None` for a socketpair.
    pub fn carrier(&self) -> Option<&Carrier> {
        match &*self.shared.socket {
            Socket::Carried(carrier) => Some(carrier),
            Socket::Unix(_) => None,
        }
    }

    /// Returns the link's connection state and statistics; `None` for a socketpair.
    pub fn status(&self) -> Option<Status> {
        match &*self.shared.socket {
            Socket::Carried(carrier) => Some(carrier.status()),
            Socket::Unix(_) => None,
        }
    }
}

/// Decides whether later frames may overtake a data frame. They may only if its payload, `parts`, is larger
/// than `BULK_BYTES`.
fn data_class(stream: u32, parts: &[&[u8]]) -> Class {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    match length > BULK_BYTES {
        true => Class::Data { stream },
        false => Class::Ordered,
    }
}

/// Returns true if a cache invalidation message can be written to the socketpair without blocking. Checking
/// `POLLOUT` suffices, because it implies space for several such messages.
fn is_writable(pair: &UnixStream) -> bool {
    let mut polls = [PollFd::new(pair, PollFlags::OUT)];
    let at_once = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    matches!(poll(&mut polls, Some(&at_once)), Ok(1..)) && polls[0].revents() == PollFlags::OUT
}

/// Writes a complete frame to a socketpair. The caller must hold the write lock.
fn write_pair(pair: &UnixStream, kind: Kind, id: u64, parts: &[&[u8]]) -> Result<(), LinkError> {
    let length = parts.iter().map(|part| part.len()).sum();
    let head = frame::encode_head(kind, id, length)?;
    let mut slices = [IoSlice::new(&[]); 6];
    let count = parts.len() + 1;
    assert!(
        count <= slices.len(),
        "a frame is written from at most five parts"
    );
    slices[0] = IoSlice::new(&head);
    for (slot, part) in slices[1..].iter_mut().zip(parts) {
        *slot = IoSlice::new(part);
    }
    let mut slices = &mut slices[..count];
    IoSlice::advance_slices(&mut slices, 0);
    while !slices.is_empty() {
        match (&mut &*pair).write_vectored(slices) {
            Ok(written @ 1..) => IoSlice::advance_slices(&mut slices, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) | Err(_) => {
                // Part of the frame may have been written, so shut down on any error. Data already received
                // can still be read before end of stream.
                let _ = pair.shutdown(Shutdown::Both);
                return Err(LinkError::Unsendable);
            }
        }
    }
    Ok(())
}

fn send_error(error: CarrierError) -> LinkError {
    match error {
        CarrierError::Ended(_) => LinkError::Unsendable,
        error => error.into(),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::piggyback::PiggybackFrames;

    #[test]
    fn frames_cross_a_socketpair() {
        let (left, right) = UnixStream::pair().unwrap();
        let (_, writer) = split(Socket::Unix(left)).unwrap();
        let (mut reader, _keep) = split(Socket::Unix(right)).unwrap();
        let big = vec![7u8; 3 << 20];
        let sender = std::thread::spawn(move || {
            for id in 0..100 {
                writer
                    .write_frame(Kind::Call, id, &[b"small", b"", b"er"])
                    .unwrap();
            }
            writer
                .write_frame(Kind::File, 100, &[&big[..1000], &big[1000..]])
                .unwrap();
            writer.shutdown();
        });
        for id in 0..100 {
            let frame = reader.read_frame().unwrap();
            assert_eq!((frame.id, frame.payload.as_slice()), (id, &b"smaller"[..]));
        }
        let frame = reader.read_frame().unwrap();
        assert_eq!(frame.payload, vec![7u8; 3 << 20]);
        assert!(matches!(reader.read_frame(), Err(LinkError::Closed)));
        sender.join().unwrap();
    }

    #[test]
    fn input_is_readable_after_sending_fails() {
        let (left, right) = UnixStream::pair().unwrap();
        let (_, peer) = split(Socket::Unix(left)).unwrap();
        let (mut reader, writer) = split(Socket::Unix(right)).unwrap();
        peer.write_frame(Kind::Call, 1, &[b"last words"]).unwrap();
        peer.shutdown();
        for _ in 0..2 {
            let sent = writer.write_frame(Kind::Call, 2, &[b"unheard"]);
            assert!(matches!(sent, Err(LinkError::Unsendable)), "{sent:?}");
        }
        assert_eq!(taken(&mut reader), (Kind::Call, 1, 10));
        assert!(matches!(reader.read_frame(), Err(LinkError::Closed)));
    }

    /// A mock source of cache invalidations. The link sends the stored bytes once, as an invalidation message
    /// ahead of the next frame.
    #[derive(Debug, Default)]
    struct TestPiggyback(Mutex<Vec<u8>>);

    impl Piggyback for TestPiggyback {
        fn piggyback(&self, _about: Option<u64>, news: &mut PiggybackFrames) {
            news.changes.append(&mut self.0.lock());
        }
    }

    fn taken(reader: &mut Reader) -> (Kind, u64, usize) {
        let frame = reader.read_frame().unwrap();
        (frame.kind, frame.id, frame.payload.len())
    }

    /// Checks that frames and the cache invalidations piggybacked on them reach `reader` in the right order.
    pub(crate) fn check_piggyback_order(writer: &Writer, reader: &mut Reader) {
        let news = Arc::new(TestPiggyback::default());
        writer.set_piggyback(Arc::clone(&news) as Arc<dyn Piggyback>);
        let say = |text: &[u8]| news.0.lock().extend_from_slice(text);
        writer.try_flush_piggyback().unwrap();
        writer.write_frame(Kind::Call, 1, &[b"frame"]).unwrap();
        say(b"12");
        writer.write_frame(Kind::Call, 2, &[b"frame"]).unwrap();
        say(b"123");
        let bulk = vec![1; 3 * BULK_BYTES];
        let mut trailer = |payload: &mut Vec<u8>| payload.extend_from_slice(b"1234");
        let answer = ReplyContext {
            file: None,
            trailer: &mut trailer,
        };
        writer
            .write_data_then(7, Kind::FileReply, 3, &[&bulk], answer)
            .unwrap();
        say(b"12345");
        writer.try_flush_piggyback().unwrap();
        writer
            .write(data_class(8, &[&bulk]), Kind::FileReply, 4, &[&bulk], None)
            .unwrap();
        writer.write_frame(Kind::Call, 5, &[]).unwrap();
        assert_eq!(taken(reader), (Kind::Call, 1, 5));
        assert_eq!(taken(reader), (Kind::Invalidate, 0, 2));
        assert_eq!(taken(reader), (Kind::Call, 2, 5));
        assert_eq!(taken(reader), (Kind::Invalidate, 0, 3));
        assert_eq!(taken(reader), (Kind::FileReply, 3, bulk.len()));
        assert_eq!(taken(reader), (Kind::Invalidate, 0, 4));
        assert_eq!(taken(reader), (Kind::Invalidate, 0, 5));
        let mut last = [taken(reader), taken(reader)];
        last.sort_by_key(|(_, id, _)| *id);
        assert_eq!(last, [(Kind::FileReply, 4, bulk.len()), (Kind::Call, 5, 0)]);
    }

    #[test]
    fn piggybacked_updates_surround_socketpair_frames() {
        let (left, right) = UnixStream::pair().unwrap();
        let (_, writer) = split(Socket::Unix(left)).unwrap();
        let (mut reader, _keep) = split(Socket::Unix(right)).unwrap();
        check_piggyback_order(&writer, &mut reader);
    }

    #[test]
    fn an_early_end_is_not_a_clean_one() {
        let (mut left, right) = UnixStream::pair().unwrap();
        let (mut reader, _writer) = split(Socket::Unix(right)).unwrap();
        let head = frame::encode_head(Kind::Call, 1, 10).unwrap();
        left.write_all(&head).unwrap();
        left.write_all(b"short").unwrap();
        drop(left);
        assert!(matches!(reader.read_frame(), Err(LinkError::Io(_))));
    }
}
