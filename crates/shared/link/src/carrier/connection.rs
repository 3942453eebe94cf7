//! Moves bytes between the core and the current connection, and replaces that connection.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_sync::MutexGuard;
use rustix::event::{PollFd, PollFlags, epoll, poll};

use super::handshake::{run_handshake, timespec};
use super::{CloseReason, HANDSHAKE_TIMEOUT, Inner, Shared, UNACKNOWLEDGED_BYTES_HIGH, nonce};
use crate::byte_stream::ByteStream;
use crate::resume::handshake::{Handshake, Outcome};
use crate::resume::proof::ConnectionParameters;
use crate::resume::{Phase, Time};

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    pub(super) fn lock_read_buffer(&self) -> MutexGuard<'_, Box<[u8]>> {
        self.read_buffer.lock()
    }

    pub(super) fn now(&self) -> Time {
        self.began.elapsed()
    }

    pub(super) fn wake(&self) {
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }

    /// Wakes the threads that are waiting for space in the link's send queue.
    pub(super) fn wake_writers(&self, inner: &Inner) {
        if inner.writer_is_polling {
            let _ = rustix::io::write(&self.wake_writer, &1u64.to_ne_bytes());
        }
        self.space_available.notify_all();
    }

    /// Writes the protocol state machine's pending output to the connection, without blocking.
    pub(super) fn pump(&self, inner: &mut Inner) {
        if inner.blocked {
            return;
        }
        let Some(stream) = inner.stream.clone() else {
            return;
        };
        let waiting = inner.core.waiting_bytes();
        inner.core.set_time(self.now());
        loop {
            let slices = inner.core.transmit();
            let count = slices.iter().take_while(|slice| !slice.is_empty()).count();
            let wrote = match count {
                // The stream may still be buffering data it accepted earlier.
                0 => match stream.flush() {
                    Ok(true) => break,
                    Ok(false) => Err(io::ErrorKind::WouldBlock.into()),
                    Err(error) => Err(error),
                },
                _ => stream.write(&slices[..count]),
            };
            match wrote {
                Ok(count) => inner.core.transmitted(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    inner.blocked = true;
                    if !inner.writer_is_polling {
                        self.wake();
                    }
                    break;
                }
                Err(error) => {
                    self.drop_connection(inner, error.to_string());
                    break;
                }
            }
        }

        if inner.core.is_throttled() && !std::mem::replace(&mut inner.awaits_acknowledgements, true) {
            self.wake();
        }
        if inner.writer_is_polling && inner.core.waiting_bytes() < waiting {
            self.wake_writers(inner);
        }
    }

    /// Blocks a sending thread until the link's send queue may have free space. One of the blocked threads
    /// polls the connection itself, which saves waking the maintenance thread.
    pub(super) fn wait_for_capacity<'a>(
        &'a self,
        mut inner: MutexGuard<'a, Inner>,
        timeout: Option<Duration>,
    ) -> MutexGuard<'a, Inner> {
        let stream = match &inner.stream {
            Some(stream) if !inner.writer_is_polling => Arc::clone(stream),
            _ => {
                return self
                    .space_available
                    .wait_timeout(inner, timeout.unwrap_or(Duration::MAX))
                    .0;
            }
        };
        inner.writer_is_polling = true;
        let mut wanted = PollFlags::IN;
        if inner.blocked {
            wanted |= PollFlags::OUT;
        }
        drop(inner);
        let mut polls = [
            PollFd::from_borrowed_fd(stream.socket(), wanted),
            PollFd::new(&self.wake_writer, PollFlags::IN),
        ];
        // An interrupted poll is harmless: every condition is checked below.
        let _ = poll(&mut polls, timeout.map(timespec).as_ref());
        let found = polls[0].revents();
        if !polls[1].revents().is_empty() {
            let _ = rustix::io::read(&self.wake_writer, &mut [0; 8]);
        }
        if !(found - PollFlags::OUT).is_empty() {
            self.drain_input();
        }
        let mut inner = self.lock();
        inner.writer_is_polling = false;
        if found.contains(PollFlags::OUT) {
            inner.blocked = false;
        }
        self.pump(&mut inner);
        self.space_available.notify_all();
        inner
    }

    /// Reads the peer's pending acknowledgements, to free data in the retransmission buffer early. Threads
    /// call this before writing a large frame, which saves memory and CPU cache. Does nothing if little data
    /// is unacknowledged or another thread is reading.
    pub(super) fn poll_acknowledgements(&self) {
        if self.lock().core.unacknowledged_bytes() >= UNACKNOWLEDGED_BYTES_HIGH
            && let Some(turn) = self.read_buffer.try_lock()
        {
            self.drain_input_locked(turn);
        }
    }

    /// Reads all available bytes from the connection. If a complete frame is then queued, wakes the threads
    /// that are waiting for frames.
    pub(super) fn drain_input(&self) {
        self.drain_input_locked(self.lock_read_buffer());
    }

    pub(super) fn drain_input_locked(&self, mut turn: MutexGuard<'_, Box<[u8]>>) {
        // The receive window bounds how much the peer can make this loop buffer.
        while self.pull(&mut turn) {}
        let mut inner = self.lock();
        if inner.core.has_frame() {
            self.signal(&mut inner);
        }
    }

    /// Reads from the connection once and feeds the data to the protocol state machine. Returns false if none
    /// was available. The caller must hold the `read_buffer` lock.
    pub(super) fn pull(&self, buffer: &mut [u8]) -> bool {
        let (stream, generation) = {
            let inner = self.lock();
            match &inner.stream {
                Some(stream) => (Arc::clone(stream), inner.generation),
                None => return false,
            }
        };
        let got = stream.read(buffer, false);
        if matches!(&got, Err(error) if error.kind() == io::ErrorKind::WouldBlock) {
            return false;
        }
        let mut inner = self.lock();
        if inner.generation != generation {
            // Discard data from a replaced connection; the peer retransmits it.
            return true;
        }
        match got {
            Ok(0) => self.drop_connection(&mut inner, "the connection was closed".to_owned()),
            Ok(count) => {
                let now = self.now();
                let until = inner.core.next_timeout();
                match inner.core.receive(now, &buffer[..count]) {
                    Err(error) => self.end(&mut inner, error.into()),
                    Ok(()) if inner.core.phase() == Phase::Closed => {
                        self.end(&mut inner, CloseReason::Closed)
                    }
                    Ok(()) => self.pump(&mut inner),
                }
                if inner.awaits_contact {
                    self.space_available.notify_all();
                }
                // The maintenance thread is still sleeping until the previous, later deadline.
                if inner.core.next_timeout() < until {
                    self.wake();
                }
            }
            Err(error) => self.drop_connection(&mut inner, error.to_string()),
        }
        true
    }

    /// Resets the `arrived` eventfd if the link's readers have nothing left to handle. It stays signalled
    /// while a received frame is queued, and after the home-node session has ended.
    pub(super) fn clear_arrived(&self, inner: &mut Inner) {
        if inner.signalled && !inner.core.has_frame() && inner.close_reason.is_none() {
            let _ = rustix::io::read(&self.arrived, &mut [0; 8]);
            inner.signalled = false;
        }
    }

    fn signal(&self, inner: &mut Inner) {
        if !std::mem::replace(&mut inner.signalled, true) {
            let _ = rustix::io::write(&self.arrived, &1u64.to_ne_bytes());
        }
    }

    /// Drops the current connection and records the reason.
    pub(super) fn drop_connection(&self, inner: &mut Inner, why: String) {
        let Some(stream) = inner.stream.take() else {
            return;
        };
        stream.shutdown();
        let _ = epoll::delete(&self.ready, stream.socket());
        inner.generation += 1;
        inner.blocked = false;
        inner.disconnect_reason = why;
        inner.core.down(self.now());
        self.wake_writers(inner);
        self.wake();
    }

    /// Marks the session between home and the node as ended. If called more than once, keeps the first
    /// reason.
    pub(super) fn end(&self, inner: &mut Inner, why: CloseReason) {
        if inner.close_reason.is_some() {
            return;
        }
        inner.close_reason = Some(why);
        self.signal(inner);
        self.wake_writers(inner);
        self.wake();
    }

    /// Switches the home-node session to a new connection. Returns false if the connection is rejected.
    pub(super) fn adopt(
        &self,
        stream: Arc<dyn ByteStream>,
        agreed: &ConnectionParameters,
    ) -> io::Result<bool> {
        let mut inner = self.lock();
        if inner.close_reason.is_some() {
            return Ok(false);
        }
        match inner.core.up(self.now(), agreed) {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            Err(error) => {
                self.end(&mut inner, error.into());
                return Ok(false);
            }
        }
        if let Some(old) = inner.stream.take() {
            // Home reconnected before this end noticed that the old connection was lost.
            old.shutdown();
            let _ = epoll::delete(&self.ready, old.socket());
        }
        let number = epoll::EventData::new_u64(1);
        epoll::add(&self.ready, stream.socket(), number, epoll::EventFlags::IN)?;
        let buffered = stream.has_buffered();
        inner.stream = Some(stream);
        inner.generation += 1;
        inner.blocked = false;
        if buffered {
            self.signal(&mut inner);
        }
        self.pump(&mut inner);
        self.wake_writers(&inner);
        self.wake();
        Ok(true)
    }

    pub(super) fn try_candidate(&self, secure: impl FnOnce(Instant) -> io::Result<Arc<dyn ByteStream>>) {
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
        let Ok((stream, nonce)) = secure(deadline).and_then(|stream| Ok((stream, nonce()?))) else {
            return;
        };
        let limits = self.lock().core.limits().clone();
        let greeting = Handshake::node_resumes(limits, self.secret, nonce);
        let greeted = run_handshake(&*stream, greeting, deadline, || self.lock().core.received());
        let adopted = greeted
            .is_ok_and(|Outcome { agreed, .. }| self.adopt(Arc::clone(&stream), &agreed).unwrap_or(false));
        if !adopted {
            stream.shutdown();
        }
    }
}
