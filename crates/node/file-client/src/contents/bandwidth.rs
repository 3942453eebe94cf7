//! Estimates how much the link carries in a round trip, and from that how much to fetch around a page fault.
//!
//! A block of up to three times that amount keeps the link busy while a program starts, and delays its next fault by no
//! more than three round trips.

use std::time::{Duration, Instant};

use super::CHUNK;

/// The bounds of a block, in chunks. For a large compiler, the smallest halves the round trips for less than half as many
/// bytes again.
const BLOCK_CHUNKS_MIN: u64 = 8;
const BLOCK_CHUNKS_MAX: u64 = 128;

/// A block's fetch takes one round trip plus its transfer, so the block settles at `GAIN - 1` times the link's capacity.
const GAIN: f64 = 4.0;

/// The share of the highest rate that outlasts each slower fetch. Zeros compress so well that their rate must not last.
const DECAY: f64 = 0.9;

/// The state of the link when a fetch was sent.
#[derive(Debug, Clone, Copy)]
pub struct BandwidthSample {
    time: Instant,
    received_bytes: u64,
}

#[derive(Debug, Default)]
pub struct Bandwidth {
    received_bytes: u64,
    /// The shortest time that a fetch has taken.
    round_trip: Option<Duration>,
    bytes_per_second: f64,
}

impl Bandwidth {
    pub fn sent(&self, time: Instant) -> BandwidthSample {
        BandwidthSample {
            time,
            received_bytes: self.received_bytes,
        }
    }

    pub fn received(&mut self, sent: BandwidthSample, bytes: usize, now: Instant) {
        self.received_bytes += bytes as u64;
        let time = now
            .saturating_duration_since(sent.time)
            .max(Duration::from_micros(1));
        let rate = (self.received_bytes - sent.received_bytes) as f64 / time.as_secs_f64();

        self.round_trip = Some(self.round_trip.map_or(time, |shortest| shortest.min(time)));
        self.bytes_per_second = rate.max(DECAY * self.bytes_per_second);
    }

    /// Returns the size of the aligned block to fetch around a page fault, in chunks.
    pub fn block_chunks(&self) -> u64 {
        let bytes = GAIN * self.bytes_per_second * self.round_trip.unwrap_or_default().as_secs_f64();
        1 << (bytes as u64 / CHUNK)
            .clamp(BLOCK_CHUNKS_MIN, BLOCK_CHUNKS_MAX)
            .ilog2()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the block size after some faults on a link with that many megabytes per second.
    fn settled(rate: u64, round_trip_ms: u64) -> u64 {
        let (mut link, mut now) = (Bandwidth::default(), Instant::now());
        for _ in 0..20 {
            let sent = link.sent(now);
            now += Duration::from_millis(round_trip_ms);
            for _ in 0..link.block_chunks() {
                now += Duration::from_micros(CHUNK / rate);
                link.received(sent, CHUNK as usize, now);
            }
        }
        link.block_chunks()
    }

    #[test]
    fn the_block_follows_the_links_capacity() {
        assert_eq!(settled(12, 20), BLOCK_CHUNKS_MIN);
        assert_eq!(settled(125, 1), BLOCK_CHUNKS_MIN);
        assert_eq!(settled(125, 10), 32);
        assert_eq!(settled(1250, 40), BLOCK_CHUNKS_MAX);
    }
}
