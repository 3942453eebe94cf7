//! Per-stage timing of RPCs: each side records a timestamp as a call passes each stage.
//!
//! Recording is off until enabled. A process stores the timestamps of only one call at a time, so a benchmark
//! must avoid concurrent calls or take medians.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use serde::{Deserialize, Serialize};

/// A timing point in the processing of a call, on the client or the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(usize)]
pub enum Stage {
    /// The client has marshalled the RPC's arguments, or the server has marshalled its result.
    Marshalled,
    /// The outgoing RPC message has been assembled from its header and its serialized arguments or result.
    Enveloped,
    /// The outgoing RPC message has been encrypted. This stage applies only to encrypted links.
    Encrypted,
    /// The outgoing RPC message has been passed to the kernel for sending.
    Sent,
    /// The RPC message's bytes have been read from the socket, but not yet decrypted.
    Arrived,
    /// The incoming RPC message has been decrypted. This stage applies only to encrypted links.
    Decrypted,
    /// The incoming RPC message has been passed from the link to the RPC endpoint.
    Dispatched,
    /// The server starts executing the RPC's handler.
    Begun,
    /// The server has finished executing the RPC's handler.
    Executed,
}

const COUNT: usize = 9;

static ENABLED: AtomicBool = AtomicBool::new(false);
static TIMES: [AtomicU64; COUNT] = [const { AtomicU64::new(0) }; COUNT];

/// Turns on RPC timing. From now on, this process records a timestamp at each processing stage of an RPC.
pub fn enable() {
    ENABLED.store(true, Ordering::Relaxed);
}

/// Returns the nanoseconds elapsed since a process-local origin.
pub fn now_ns() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    START.get_or_init(Instant::now).elapsed().as_nanos() as u64
}

/// Records the time at which an RPC reaches `stage`, if latency recording is enabled.
#[inline]
pub fn mark(stage: Stage) {
    if ENABLED.load(Ordering::Relaxed) {
        TIMES[stage as usize].store(now_ns(), Ordering::Relaxed);
    }
}

/// Returns the latest timestamp of `stage`.
pub fn time_ns(stage: Stage) -> u64 {
    TIMES[stage as usize].load(Ordering::Relaxed)
}

/// Returns the nanoseconds that an RPC took from stage `from` to stage `to`, or 0 if the timestamp of `to` is
/// the older one.
pub fn between_ns(from: Stage, to: Stage) -> u64 {
    time_ns(to).saturating_sub(time_ns(from))
}

/// Server-side timings of a call, in nanoseconds. The timings for encoding and sending the reply come from
/// the previous call, since this call's reply is not sent yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerTimings {
    /// Nanoseconds that the server took to decrypt the incoming RPC; 0 on an unencrypted link.
    pub decrypt: u64,
    /// Nanoseconds that the server took to pass the incoming request from the link to its RPC endpoint.
    pub dispatch: u64,
    /// Nanoseconds from the request's arrival at the RPC endpoint until its handler starts.
    pub begin: u64,
    /// Nanoseconds that the server spent in the RPC's handler.
    pub execute: u64,
    /// Nanoseconds that the server took to serialize an RPC's result.
    pub marshal: u64,
    /// Nanoseconds that the server took to wrap the RPC's marshalled result in a reply message.
    pub envelope: u64,
    /// Time to encrypt the reply; 0 without encryption.
    pub encrypt: u64,
    /// Nanoseconds that the server took to write an RPC reply to the socket.
    pub send: u64,
}

impl ServerTimings {
    /// Returns the server's timings for the RPC that it has just executed. That RPC's reply is not sent yet,
    /// so the times for encoding and sending a reply are copied from `before`.
    pub fn now(before: &Self) -> Self {
        let last = stage_before_dispatch();
        Self {
            decrypt: between_ns(Stage::Arrived, Stage::Decrypted),
            dispatch: time_ns(Stage::Dispatched).saturating_sub(last),
            begin: between_ns(Stage::Dispatched, Stage::Begun),
            execute: between_ns(Stage::Begun, Stage::Executed),
            ..*before
        }
    }

    /// Returns how long the server took to encode, encrypt and send its most recent reply.
    pub fn sent() -> Self {
        let (encrypt, send) = encrypt_and_send_ns();
        Self {
            marshal: between_ns(Stage::Executed, Stage::Marshalled),
            envelope: between_ns(Stage::Marshalled, Stage::Enveloped),
            encrypt,
            send,
            ..Self::default()
        }
    }

    /// Returns the server's total time for the RPC, from decrypting the request to sending the reply. The
    /// unit is nanoseconds.
    pub fn total(&self) -> u64 {
        [
            self.decrypt,
            self.dispatch,
            self.begin,
            self.execute,
            self.marshal,
            self.envelope,
            self.encrypt,
            self.send,
        ]
        .iter()
        .sum()
    }
}

/// Returns the time at which the latest incoming RPC message became available as plaintext. On an unencrypted
/// link, that is when it was read from the socket.
pub fn stage_before_dispatch() -> u64 {
    time_ns(Stage::Decrypted).max(time_ns(Stage::Arrived))
}

/// Returns the time spent encrypting and the time spent sending the most recent message.
pub fn encrypt_and_send_ns() -> (u64, u64) {
    let encrypt = between_ns(Stage::Enveloped, Stage::Encrypted);
    let ready = time_ns(Stage::Encrypted).max(time_ns(Stage::Enveloped));
    (encrypt, time_ns(Stage::Sent).saturating_sub(ready))
}
