//! Writes and reads the frames of a [`Carrier`].

use std::time::{Duration, Instant};

use afield_meter::LockTime;
use rustix::event::epoll;

use super::handshake::timespec;
use super::{BULK_BYTES_MIN, CONGESTION_POLL_INTERVAL, Carrier, CarrierError, compression, piggyback_class};
use crate::frame::{Frame, Kind};
use crate::invalidation;
use crate::piggyback::FrameHooks;
use crate::resume::{Class, Congestion};

/// Maximum number of reads from the connection before their frames are handled. The second usually finds nothing.
const PULLS_MAX: usize = 2;

static READING_TIME: LockTime = LockTime::new("reading the link");
static WRITING_TIME: LockTime = LockTime::new("writing the link");

/// When a frame is passed to the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Push {
    Now,
    /// The caller is about to write another frame.
    WithNext,
}

impl Carrier {
    /// Sends a frame whose payload is the concatenation of `parts`. Blocks until the send queue has space or
    /// the home-node session ends.
    pub fn write_frame(
        &self,
        class: Class,
        kind: Kind,
        id: u64,
        parts: &[&[u8]],
    ) -> Result<(), CarrierError> {
        let around = FrameHooks {
            piggyback: None,
            answer: None,
        };
        self.write_with_hooks((class, Push::Now), kind, id, parts, around)
    }

    /// Sends a frame like `write_frame`, with extra frames immediately before and after it. The callbacks in
    /// `around` supply the extra frames, such as cache invalidations. Those frames may exceed the send
    /// queue's size limit.
    pub(crate) fn write_with_hooks(
        &self,
        (class, push): (Class, Push),
        kind: Kind,
        id: u64,
        parts: &[&[u8]],
        mut around: FrameHooks<'_>,
    ) -> Result<(), CarrierError> {
        if matches!(kind, Kind::Memory | Kind::CachedMemory | Kind::Prefetch)
            && parts.iter().any(|part| part.len() >= BULK_BYTES_MIN)
        {
            self.await_room();
        }

        let plain_length = parts.iter().map(|part| part.len()).sum();
        let is_eligible = compression::is_eligible(kind, plain_length);
        let compressed = is_eligible.then(|| self.compress(kind, id, parts)).flatten();
        let compressed = compressed.as_deref().map(|payload| [payload]);
        let (kind, parts) = compressed
            .as_ref()
            .map_or((kind, parts), |parts| (Kind::Compressed, &parts[..]));
        let length = parts.iter().map(|part| part.len()).sum();
        if length >= BULK_BYTES_MIN {
            self.shared.poll_acknowledgements();
        }
        let (mut inner, _time) = (self.shared.lock(), WRITING_TIME.held());
        if !inner.core.has_capacity(class, length) {
            // Earlier frames may be waiting for this one.
            self.shared.pump(&mut inner);
        }
        let mut waited = false;
        loop {
            if let Some(over) = &inner.close_reason {
                return Err(over.clone().into());
            }
            if inner.core.has_capacity(class, length) {
                break;
            }
            if self.shared.end_if_stranded(&mut inner) {
                continue;
            }
            inner = self.shared.wait_for_capacity(inner, None);
            waited = true;
        }

        inner.core.set_time(self.shared.now());
        for (kind, id, payload) in around.before(inner.core.congestion()).frames() {
            inner.core.send(piggyback_class(kind), kind, id, &[payload])?;
        }
        inner.core.send(class, kind, id, parts)?;
        if let Some(payload) = around.after() {
            inner.core.send(Class::Fence, Kind::Invalidate, 0, &[&payload])?;
        }
        let traffic = inner.core.traffic();
        let lengths = (plain_length, length);
        if is_eligible
            && let Some(id) = inner
                .compression
                .start_probe(self.shared.now(), lengths, &traffic)
        {
            inner.core.send(class, Kind::Probe, id, &[])?;
        }
        if push == Push::Now {
            self.shared.pump(&mut inner);
        }
        if waited && inner.blocked && !inner.writer_is_polling {
            self.shared.wake();
        }
        Ok(())
    }

    /// See [`Writer::congestion`](crate::stream::Writer::congestion).
    pub(crate) fn congestion(&self) -> Option<Congestion> {
        let mut inner = self.shared.lock();
        inner.core.set_time(self.shared.now());
        inner.core.congestion().filter(|_| inner.close_reason.is_none())
    }

    /// Waits while the link is full, but only until it has carried the present backlog, since others may keep it full.
    fn await_room(&self) {
        let backlog = self.shared.lock().core.unacknowledged_bytes() as u64;
        let mut first = None;
        while let Some(Congestion {
            room_bytes: 0,
            delivered_bytes,
        }) = self.congestion()
            && delivered_bytes.abs_diff(*first.get_or_insert(delivered_bytes)) < backlog
        {
            std::thread::sleep(CONGESTION_POLL_INTERVAL);
            if let Some(turn) = self.shared.read_buffer.try_lock() {
                self.shared.drain_input_locked(turn);
            }
        }
    }

    /// See [`Writer::await_capacity`](crate::stream::Writer::await_capacity).
    pub(crate) fn await_capacity(&self, length: usize, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut inner = self.shared.lock();
        self.shared.pump(&mut inner);

        let mut waited = false;
        loop {
            let is_ready = inner.close_reason.is_some() || inner.core.has_capacity(Class::Ordered, length);
            let left = deadline.saturating_duration_since(Instant::now());
            if is_ready || left.is_zero() {
                if waited && inner.blocked && !inner.writer_is_polling {
                    self.shared.wake();
                }
                return is_ready;
            }
            inner = self.shared.wait_for_capacity(inner, Some(left));
            waited = true;
        }
    }

    /// Compresses a frame if that is likely to save time. No lock is held meanwhile.
    fn compress(&self, kind: Kind, id: u64, parts: &[&[u8]]) -> Option<Vec<u8>> {
        let length = parts.iter().map(|part| part.len()).sum();
        let mut inner = self.shared.lock();
        if !inner.compression.should_compress(self.shared.now(), length) {
            return None;
        }
        let (_, round_trip) = inner.core.round_trip().unwrap_or_default();
        let link = (&inner.core.traffic(), round_trip);
        let level = inner.compression.begin(length, link, compression::has_idle_cpu);
        drop(inner);

        let (payload, cost) = compression::compress(level, kind, id, parts);
        let compressed = payload.as_ref().map_or(length, Vec::len);
        self.shared
            .lock()
            .compression
            .record(level, length, compressed, cost);
        payload
    }

    /// Sends pending updates, such as cache invalidations, immediately. Normally they wait to accompany the
    /// next outgoing frame. Returns false if the link has no capacity for more.
    pub(crate) fn try_flush_piggyback(&self, around: &FrameHooks<'_>) -> Result<bool, CarrierError> {
        let (mut inner, _time) = (self.shared.lock(), WRITING_TIME.held());
        if let Some(over) = &inner.close_reason {
            return Err(over.clone().into());
        }
        inner.core.set_time(self.shared.now());
        // Most updates are far smaller than the maximum, and must not wait for that much capacity.
        let has_room = inner.core.has_capacity(Class::Fence, invalidation::BYTES_MAX / 8);
        if has_room {
            for (kind, id, payload) in around.before(inner.core.congestion()).frames() {
                inner.core.send(piggyback_class(kind), kind, id, &[payload])?;
            }
            self.shared.pump(&mut inner);
        } else {
            self.shared.end_if_stranded(&mut inner);
        }
        Ok(has_room && inner.core.congestion().is_none_or(|link| link.room_bytes > 0))
    }

    /// Reads and decrypts what has arrived, for [`received_frame`](Self::received_frame). Returns true if there may be more.
    pub(crate) fn receive(&self) -> bool {
        let (mut buffer, _time) = (self.shared.lock_read_buffer(), READING_TIME.held());
        (0..PULLS_MAX).all(|_| self.shared.pull(&mut buffer))
    }

    /// Returns the next frame that has been taken from the socket.
    pub(crate) fn received_frame(&self) -> Result<Option<Frame>, CarrierError> {
        if let Some(frame) = self.take_frame()? {
            return Ok(Some(frame));
        }

        // A handshake may have read more than it needed.
        self.shared.clear_arrived(&mut self.shared.lock());
        match self.is_drained() {
            true => Ok(None),
            false => self.read_frame_now(),
        }
    }

    /// Returns the next frame if one has arrived, without blocking.
    pub fn read_frame_now(&self) -> Result<Option<Frame>, CarrierError> {
        let mut turn = self.shared.lock_read_buffer();
        loop {
            if let Some(frame) = self.take_frame()? {
                return Ok(Some(frame));
            }
            if !self.shared.pull(&mut turn) {
                let mut inner = self.shared.lock();
                self.shared.clear_arrived(&mut inner);
                return Ok(None);
            }
        }
    }

    /// Returns the next frame, blocking for at most `timeout`.
    pub fn read_frame(&self, timeout: Option<Duration>) -> Result<Frame, CarrierError> {
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        let mut events = [epoll::Event {
            flags: epoll::EventFlags::empty(),
            data: epoll::EventData::new_u64(0),
        }; 2];
        // Usually no frame has arrived yet, so do not read the socket until it is readable.
        if let Some(frame) = self.take_frame()? {
            return Ok(frame);
        }
        loop {
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            // The read below reports any error.
            let _ = epoll::wait(&self.shared.ready, &mut events, left.map(timespec).as_ref());
            if let Some(frame) = self.read_frame_now()? {
                return Ok(frame);
            }
            if left.is_some_and(|left| left.is_zero()) {
                return Err(CarrierError::Timeout);
            }
        }
    }

    /// Returns the next frame that is already buffered, if any.
    fn take_frame(&self) -> Result<Option<Frame>, CarrierError> {
        let mut inner = self.shared.lock();
        while let Some(frame) = inner.core.next_frame() {
            if frame.kind == Kind::Probe {
                inner.handle_probe(frame.id, self.shared.now())?;
            }
            // Consuming a frame may produce a credit update for the peer.
            self.shared.pump(&mut inner);
            self.shared.clear_arrived(&mut inner);
            match frame.kind {
                Kind::Probe => {}
                Kind::Compressed => {
                    drop(inner);
                    return Ok(Some(compression::decompress(&frame.payload)?));
                }
                _ => return Ok(Some(frame)),
            }
        }
        match &inner.close_reason {
            Some(over) => Err(over.clone().into()),
            None => Ok(None),
        }
    }

    /// Returns true if [`received_frame`](Self::received_frame) has nothing to report.
    pub(crate) fn is_drained(&self) -> bool {
        let inner = self.shared.lock();
        !inner.core.has_frame() && inner.close_reason.is_none() && !inner.has_buffered()
    }
}
