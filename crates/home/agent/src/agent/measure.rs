//! Measures the latency of an RPC to a node, stage by stage.

use std::time::Instant;

use afield_rpc::stages::{self, Served, Stage};
use serde::{Deserialize, Serialize};

use super::session::{Session, SessionError};

/// Number of warm-up calls excluded from the results.
const WARM_UP: u32 = 50;

/// Latency breakdown of one RPC, in nanoseconds. The node's stages are timed by its own clock; the remainder
/// is split evenly between the two directions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measured {
    /// Time in the caller's stub, until the arguments are marshalled.
    pub stub: u64,
    /// Time to assign the call number and build the envelope.
    pub envelope: u64,
    /// Time to encrypt the request.
    pub encrypt: u64,
    /// Time to pass the request to the kernel.
    pub send: u64,
    /// Time spent on the node.
    pub served: Served,
    /// Time to decrypt the reply.
    pub decrypt: u64,
    /// Time to match the reply to its caller.
    pub dispatch: u64,
    /// Time to wake the caller and unmarshal the result.
    pub wake: u64,
    /// Total time, including network transit in both directions.
    pub whole: u64,
}

impl Session {
    /// Times `calls` sequential null RPCs.
    pub(super) fn measure(&self, calls: u32) -> Result<Vec<Measured>, SessionError> {
        stages::want();
        let mut measured = Vec::with_capacity(calls as usize);
        for round in 0..calls + WARM_UP {
            let start = stages::now_ns();
            let began = Instant::now();
            let statistics = self.node.statistics(true)?;
            let whole = began.elapsed().as_nanos() as u64;
            let end = stages::now_ns();
            if round < WARM_UP {
                continue;
            }
            let (encrypt, send) = stages::encrypt_and_send_ns();
            measured.push(Measured {
                stub: stages::time_ns(Stage::Marshalled).saturating_sub(start),
                envelope: stages::between_ns(Stage::Marshalled, Stage::Enveloped),
                encrypt,
                send,
                served: statistics.served,
                decrypt: stages::between_ns(Stage::Arrived, Stage::Decrypted),
                dispatch: stages::time_ns(Stage::Dispatched).saturating_sub(stages::stage_before_dispatch()),
                wake: end.saturating_sub(stages::time_ns(Stage::Dispatched)),
                whole,
            });
        }
        Ok(measured)
    }
}
