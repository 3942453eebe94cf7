//! Lets several threads take turns reading one link.
//!
//! One thread at a time reads frames, in link order. A thread with lengthy work to do for a frame releases
//! the reader, and another thread takes the following frames. Idle threads sleep on one edge-triggered
//! `epoll`, so each arrival wakes one of them directly. If they waited for the previous thread instead, it
//! would have to wake them, costing an extra context switch per frame. A thread receives and decrypts before
//! its turn.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use afield_meter::LockTime;
use afield_sync::{Mutex, MutexGuard, rank};
use rustix::event::{EventfdFlags, epoll, eventfd};
use rustix::io::Errno;

use crate::carrier::Carrier;
use crate::frame::Frame;
use crate::stream::{LinkError, Reader};

static TURN_TIME: LockTime = LockTime::new("ordered frames");

/// The action that a reader thread takes after handling a frame.
#[derive(Debug)]
pub enum Next<T> {
    /// This thread continues by reading the next frame from the link.
    More,
    /// Return the enclosed value from `SharedReader::next`. Another thread can read frames while the caller
    /// handles the value.
    Leave(T),
    /// All threads stop reading frames from the link.
    Stop,
}

/// A link's reading half, shared by threads.
#[derive(Debug)]
pub struct SharedReader {
    reader: Mutex<Reader, rank::LinkReader>,
    carrier: Option<Carrier>,
    epoll: OwnedFd,
    /// Eventfd that wakes one of the threads waiting to read the link. It is needed because data that is
    /// already buffered raises no epoll event.
    wake: OwnedFd,
    /// Tells the thread that is reading the link to check for input once more. Another thread sets this when
    /// it receives the wakeup for new input but cannot take the read lock.
    missed: AtomicBool,
    /// The peer has hung up. Readers must keep reading, because a single wakeup may cover both the last bytes
    /// and the end of stream.
    closing: AtomicBool,
    /// Reading has stopped for all threads.
    stopped: AtomicBool,
}

impl SharedReader {
    /// Wraps a reader for use by several threads.
    pub fn new(reader: Reader) -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let wake = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let edge = epoll::EventFlags::IN | epoll::EventFlags::ET;
        let socket = edge | epoll::EventFlags::RDHUP;
        epoll::add(&epoll, reader.socket(), epoll::EventData::new_u64(0), socket)?;
        epoll::add(&epoll, &wake, epoll::EventData::new_u64(1), edge)?;
        Ok(Self {
            carrier: reader.carrier(),
            reader: Mutex::new(reader),
            epoll,
            wake,
            missed: AtomicBool::new(false),
            closing: AtomicBool::new(false),
            stopped: AtomicBool::new(false),
        })
    }

    /// Reads frames from the link and passes them to `each` in order. Returns `Some(value)` as soon as `each`
    /// returns `Leave(value)`, or `None` once reading has stopped for all threads.
    pub fn next<T>(&self, each: impl FnMut(Result<Frame, LinkError>) -> Next<T>) -> Option<T> {
        self.next_or_else(each, || {})
    }

    /// Like [`next`](Self::next), but calls `before_sleep` whenever the thread has given up its turn to wait for frames.
    pub fn next_or_else<T>(
        &self,
        mut each: impl FnMut(Result<Frame, LinkError>) -> Next<T>,
        before_sleep: impl Fn(),
    ) -> Option<T> {
        // A thread returning from other work has consumed no wakeup: new arrivals woke other threads.
        let mut signalled = false;
        loop {
            while let Some(reader) = self.try_lock_reader() {
                if self.stopped.load(Ordering::SeqCst) {
                    return self.stop(reader);
                }
                match self.read(reader, signalled, &mut each) {
                    Next::More => {}
                    Next::Leave(what) => return Some(what),
                    Next::Stop => return None,
                }
                if !self.missed.swap(false, Ordering::SeqCst) {
                    break;
                }
                signalled = true;
            }

            before_sleep();
            self.wait();
            if self.carrier.as_ref().is_some_and(Carrier::receive) {
                self.wake_next();
            }
            signalled = true;
        }
    }

    /// Reads the frames that have arrived on the connection, and passes them to `each`.
    ///
    /// Set `signalled` if the calling thread was woken for new data. If it is false, a socket that the
    /// previous read emptied is not read again.
    fn read<T>(
        &self,
        mut reader: MutexGuard<'_, Reader>,
        signalled: bool,
        each: &mut impl FnMut(Result<Frame, LinkError>) -> Next<T>,
    ) -> Next<T> {
        let (mut trusts, _time) = (!signalled, TURN_TIME.held());
        loop {
            trusts &= !self.closing.load(Ordering::SeqCst);
            let next = match reader.read_frame_now(trusts) {
                Ok(None) => break,
                Ok(Some(frame)) => each(Ok(frame)),
                Err(error) => {
                    each(Err(error));
                    Next::Stop
                }
            };
            trusts = true;
            match next {
                Next::More => {}
                Next::Leave(what) => {
                    let left = !reader.is_drained();
                    drop(reader);
                    fence(Ordering::SeqCst);
                    if left || self.missed.swap(false, Ordering::SeqCst) {
                        // Data that is already buffered raises no epoll event.
                        self.wake_next();
                    }
                    return Next::Leave(what);
                }
                Next::Stop => {
                    self.stopped.store(true, Ordering::SeqCst);
                    self.stop::<T>(reader);
                    return Next::Stop;
                }
            }
        }
        drop(reader);
        fence(Ordering::SeqCst);
        Next::More
    }

    fn stop<T>(&self, reader: MutexGuard<'_, Reader>) -> Option<T> {
        drop(reader);
        // The other threads must stop too.
        self.wake_next();
        None
    }

    /// Tries to take the lock for reading the link. On failure, sets a flag that makes the lock's holder
    /// check for input once more.
    fn try_lock_reader(&self) -> Option<MutexGuard<'_, Reader>> {
        self.reader.try_lock().or_else(|| {
            self.missed.store(true, Ordering::SeqCst);
            fence(Ordering::SeqCst);
            self.reader.try_lock()
        })
    }

    /// Wakes one of the threads that are waiting to read the link.
    fn wake_next(&self) {
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }

    /// Sleeps until input arrives or another thread wakes this one.
    fn wait(&self) {
        let mut events = [MaybeUninit::<epoll::Event>::uninit()];
        let ends = epoll::EventFlags::RDHUP | epoll::EventFlags::HUP | epoll::EventFlags::ERR;
        match epoll::wait(&self.epoll, &mut events[..], None) {
            Ok((events, _)) => {
                if events.iter().any(|event| {
                    let flags = event.flags;
                    flags.intersects(ends)
                }) {
                    self.closing.store(true, Ordering::SeqCst);
                }
            }
            Err(Errno::INTR) => {}
            // Waiting cannot fail on our own descriptors; if it does, the next read reports the problem.
            Err(_) => self.closing.store(true, Ordering::SeqCst),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;
    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::frame::Kind;
    use crate::stream::{Socket, split};

    #[test]
    fn another_thread_reads_while_one_is_busy() {
        let (left, right) = UnixStream::pair().unwrap();
        let (_, writer) = split(Socket::Unix(left)).unwrap();
        let (reader, _keep) = split(Socket::Unix(right)).unwrap();
        let turns = SharedReader::new(reader).unwrap();
        let (taken, takes) = afield_sync::mpsc::channel();
        let together = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                let (turns, together, taken) = (&turns, &together, taken.clone());
                scope.spawn(move || {
                    while let Some(id) = turns.next(|frame| match frame {
                        Ok(frame) => Next::Leave(frame.id),
                        Err(_) => Next::Stop,
                    }) {
                        taken.send(id).unwrap();
                        // Keep this thread busy until the other has taken the next frame.
                        together.wait();
                    }
                });
            }
            for id in 0..1000 {
                writer.write_frame(Kind::Control, id, &[b"x"]).unwrap();
                let took = takes.recv_timeout(std::time::Duration::from_secs(20));
                assert_eq!(took, Ok(id), "it has not been taken");
            }
            drop(writer);
        });
    }

    #[test]
    fn every_frame_is_taken_once_and_in_order() {
        const FRAMES: u64 = 20_000;
        let (left, right) = UnixStream::pair().unwrap();
        let (_, writer) = split(Socket::Unix(left)).unwrap();
        let (reader, _keep) = split(Socket::Unix(right)).unwrap();
        let turns = SharedReader::new(reader).unwrap();
        let expected = AtomicU64::new(0);
        let left_with = AtomicU64::new(0);
        std::thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| {
                    while let Some(id) = turns.next(|frame| match frame {
                        Ok(frame) => {
                            assert_eq!(frame.id, expected.fetch_add(1, Ordering::SeqCst));
                            assert!(frame.payload.iter().all(|&byte| byte == frame.id as u8));
                            if frame.id % 7 == 0 {
                                Next::Leave(frame.id)
                            } else {
                                Next::More
                            }
                        }
                        Err(error) => {
                            assert!(matches!(error, LinkError::Closed), "{error}");
                            Next::Stop
                        }
                    }) {
                        left_with.fetch_add(1, Ordering::SeqCst);
                        assert_eq!(id % 7, 0);
                    }
                });
            }
            let payload = vec![0u8; 70_000];
            for id in 0..FRAMES {
                let length = if id % 97 == 0 { 70_000 } else { (id % 300) as usize };
                let mut payload = payload[..length].to_vec();
                payload.fill(id as u8);
                writer.write_frame(Kind::Call, id, &[&payload]).unwrap();
            }
            writer.shutdown();
        });
        assert_eq!(expected.into_inner(), FRAMES);
        assert_eq!(left_with.into_inner(), FRAMES.div_ceil(7));
    }
}
