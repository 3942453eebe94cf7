//! Lets home keep a link that it does not use, without traffic and without reconnecting.
//!
//! Neither end notices if the connection of a resting link dies silently, so home tests it before it relies on it again.

use std::time::Duration;

use afield_linux::Timer;

use super::{Carrier, CloseReason, Dial, HANDSHAKE_TIMEOUT, Inner, Shared};

/// The wait for the answer to a waking ping: this time, and [`PROBE_ROUND_TRIPS`]. Too short a wait only costs a reconnection.
const PROBE_TIME: Timer = Timer::new("waking-ping", Duration::from_millis(400), Duration::ZERO);
const PROBE_ROUND_TRIPS: u32 = 3;

impl Carrier {
    /// Sets whether a lost connection is replaced in the background.
    pub fn set_redials(&self, redials: bool) {
        if std::mem::replace(&mut self.shared.lock().redials, redials) != redials {
            self.shared.wake();
        }
    }

    /// See [`Core::rest`](crate::resume::Core::rest). A resting link does not reconnect by itself.
    pub fn rest(&self, time_max: Duration) {
        let mut inner = self.shared.lock();
        inner.core.rest(self.shared.now(), time_max);
        self.shared.pump(&mut inner);
        self.shared.wake();
    }

    /// Ends a rest if the peer answers a ping, and returns whether it has. Otherwise the link rests for up to `time_max`, or
    /// until it is [resumed](Self::resume).
    pub fn wake(&self, time_max: Duration) -> bool {
        let shared = &self.shared;
        let (redials, count, (round_trip, _)) = {
            let mut inner = shared.lock();
            inner.core.wake(shared.now());
            inner.awaits_contact = true;
            let redials = std::mem::replace(&mut inner.redials, false);
            let core = &inner.core;
            (
                redials,
                core.round_trip_count(),
                core.round_trip().unwrap_or_default(),
            )
        };
        shared.tick();
        shared.wake();

        let is_pending = |inner: &mut Inner| inner.is_connected() && inner.core.round_trip_count() == count;
        let timeout = PROBE_TIME.get() + PROBE_ROUND_TRIPS * round_trip;
        let (mut inner, _) = shared
            .space_available
            .wait_timeout_while(shared.lock(), timeout, is_pending);

        let is_awake = inner.is_connected() && inner.core.round_trip_count() != count;
        if !is_awake {
            inner.core.rest(shared.now(), time_max);
            shared.pump(&mut inner);
        }
        (inner.awaits_contact, inner.redials) = (false, redials);
        is_awake
    }

    /// Replaces the connection at once by one from `dial`, which also serves later reconnections. Its first call must not
    /// block. Returns whether the session continues on that connection.
    pub fn resume(&self, dial: Dial) -> bool {
        let shared = &self.shared;
        let mut inner = shared.lock();
        shared.drop_connection(&mut inner, "the connection was replaced".to_owned());
        (inner.dial, inner.awaits_contact) = (Some(dial), true);
        shared.wake();

        // An earlier attempt may still occupy the maintenance thread.
        let is_pending = |inner: &mut Inner| inner.awaits_contact && inner.close_reason.is_none();
        let (inner, _) = shared
            .space_available
            .wait_timeout_while(inner, HANDSHAKE_TIMEOUT, is_pending);
        inner.is_connected()
    }
}

impl Shared {
    /// Ends a resting link without a connection, and returns whether it has. Call if the send queue is full: nothing would empty it.
    pub(super) fn end_if_stranded(&self, inner: &mut Inner) -> bool {
        let is_stranded = inner.core.is_resting() && inner.stream.is_none();
        if is_stranded {
            let why = "too much has changed while it was idle and disconnected";
            self.end(inner, CloseReason::Dead(why.to_owned()));
        }
        is_stranded
    }
}

impl Inner {
    fn is_connected(&self) -> bool {
        self.stream.is_some() && self.close_reason.is_none()
    }

    pub(super) fn wants_connection(&self) -> bool {
        self.stream.is_none() && self.redials && !self.core.is_resting()
    }
}
