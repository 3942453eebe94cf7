//! Compresses file data and memory pages when that makes their transfer faster.
//!
//! The decision depends on the link's bandwidth. Socket statistics cover only the path to the first relay,
//! such as ssh. The sender therefore occasionally follows a large frame with a [`Kind::Probe`], and times the
//! peer's echo. The fastest recent sample is used, since scheduling delays can only make the link look
//! slower.
//!
//! On a fast link, the timed frame is sent uncompressed so that it stays large. Otherwise scheduling delays would dominate
//! its timing, the link would look slow, and compression would never switch off.
//!
//! A frame that has to queue for the link anyway may spend some of that time on a higher [`Level`]. That takes at most one
//! CPU, and only a small share of one unless a CPU is idle.
//!
//! Data of sockets, pipes and terminals is never compressed. It can mix secrets with text that an
//! eavesdropper has chosen, and the compressed length would then reveal the secrets.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::LazyLock;
use std::time::Duration;

use afield_linux::machine::{Cpus, runnable_threads};
use rustix::time::{ClockId, clock_gettime};
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{CParameter, Strategy};

use crate::frame::{self, Frame, FrameError, HEADER_BYTES, Kind};
use crate::resume::{Time, Traffic};

/// How hard to compress.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Level {
    number: i32,
    /// zstd's own choice varies with a frame's size, and the build has only these; see `.cargo/config.toml`.
    strategy: Strategy,
    /// The CPU time that programs and libraries take, relative to [`FASTEST`].
    cost: f64,
}

impl Level {
    const fn new(number: i32, strategy: Strategy, cost: f64) -> Self {
        Self {
            number,
            strategy,
            cost,
        }
    }
}

const FASTEST: Level = Level::new(1, Strategy::ZSTD_fast, 1.0);

/// The higher levels, best first.
const LEVELS: [Level; 2] = [
    Level::new(14, Strategy::ZSTD_btopt, 25.0),
    Level::new(6, Strategy::ZSTD_lazy, 4.0),
];

/// The longest time that a higher level may take for a frame. It bounds zstd's memory too.
const EFFORT_MAX: Duration = Duration::from_millis(25);

/// The share of a CPU that a higher level may take although none is idle.
const BUSY_SHARE: f64 = 0.2;

/// The amount of input from which the cost of the next frame is estimated.
const RECENT_BYTES: f64 = 1e6;

/// The rate in bytes per second below which even a compressed frame takes long enough to be timed.
const SLOW_RATE: f64 = 30e6;

const COMPRESSED_BYTES_MIN: usize = 1 << 10;

/// Estimated ratio of compression plus decompression time to compression time alone. The sender can measure
/// only the compression.
const COST_FACTOR: f64 = 1.4;

/// Upper limit on the backoff factor for frame compression. If compressing a frame costs more time than it
/// saves, the next `factor * frame size` bytes are sent uncompressed. The factor roughly doubles each time
/// this happens in a row.
const BACKOFF_MAX: usize = 256;

/// Minimum size of a frame that is timed to measure the link's rate. Smaller frames cross the link too
/// quickly.
const PROBED_BYTES_MIN: usize = 16 << 10;
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
const SAMPLES_MAX: usize = 64;

/// Number of bandwidth measurements taken in quick succession on a new link. Later measurements are at least
/// [`PROBE_INTERVAL`] apart.
const SAMPLES_EARLY: usize = 16;

/// Number of measurements from which a low rate justifies a higher level. A busy CPU may have delayed the first few.
const SAMPLES_TRUSTED: usize = 4;

/// Limits bandwidth measurements to `1 / PROBED_PART` of the link's time and of its compressible traffic.
/// On a fast link, each one sends a frame uncompressed.
const PROBED_PART: usize = 16;

/// The start time and byte counts of one measurement of the link's bandwidth.
#[derive(Debug, Clone, Copy)]
struct Probe {
    sent: Time,
    /// Size of the frame whose transfer is timed.
    frame_bytes: usize,
    /// Total number of bytes written to the connection when this bandwidth measurement began.
    bytes_out: u64,
}

/// Decides which outgoing frames to compress.
#[derive(Debug, Default)]
pub(super) struct Policy {
    pending: Option<Probe>,
    previous: Option<Probe>,
    /// The id of the latest `Probe` frame sent to measure the link's bandwidth. Probes have even ids, and the
    /// peer's reply has the next odd id.
    probe_id: u64,
    /// Recent bandwidth measurements in bytes per second, newest first. Each is a lower bound.
    samples: VecDeque<f64>,
    /// Total uncompressed size of the compressible frames sent since the last bandwidth measurement began.
    /// Used to space out the measurements.
    unprobed_bytes: usize,
    /// Number of bytes to send uncompressed before compression is tried again.
    skip_bytes: usize,
    backoff: usize,
    recent: Totals,
    /// The size of the frames that other threads are compressing. They are about to join the queue.
    unfinished_bytes: usize,
}

/// Sums over the frames that have been compressed, in which about the last [`RECENT_BYTES`] count.
#[derive(Debug, Default)]
struct Totals {
    bytes: f64,
    compressed_bytes: f64,
    /// The CPU time at the [`FASTEST`] level.
    seconds: f64,
}

/// Returns whether this process could keep another CPU busy without delaying others.
pub(super) fn has_idle_cpu() -> bool {
    static CPUS: LazyLock<u32> = LazyLock::new(|| Cpus::now().whole());
    runnable_threads().is_some_and(|count| count <= *CPUS)
}

pub(super) fn is_eligible(kind: Kind, length: usize) -> bool {
    length >= COMPRESSED_BYTES_MIN
        && matches!(
            kind,
            Kind::File | Kind::FileReply | Kind::Prefetch | Kind::Memory | Kind::CachedMemory
        )
}

impl Policy {
    /// Returns whether to compress a frame of `length` bytes. A link counts as slow until it has been measured.
    pub(super) fn should_compress(&mut self, now: Time, length: usize) -> bool {
        self.skip_bytes = self.skip_bytes.saturating_sub(length);
        self.unprobed_bytes = self.unprobed_bytes.saturating_add(length);
        self.skip_bytes == 0 && (self.rate() < SLOW_RATE || !self.is_probe_due(now, length))
    }

    /// Chooses the level for a frame of `length` bytes, whose result must be [recorded](Self::record). `round_trip` is that of
    /// the idle link.
    pub(super) fn begin(
        &mut self,
        length: usize,
        (traffic, round_trip): (&Traffic, Duration),
        has_idle_cpu: impl Fn() -> bool,
    ) -> Level {
        let unfinished_bytes = self.unfinished_bytes;
        self.unfinished_bytes += length;
        let (rate, recent) = (self.rate(), &self.recent);
        if self.samples.len() < SAMPLES_TRUSTED || recent.bytes == 0.0 || self.backoff > 0 {
            return FASTEST;
        }

        let transfer_of = |bytes: usize| bytes as f64 * recent.compressed_bytes / recent.bytes / rate;
        let backlog_bytes = traffic.unacknowledged_bytes + traffic.waiting_bytes;
        let queued =
            (backlog_bytes as f64 / rate - round_trip.as_secs_f64()).max(0.0) + transfer_of(unfinished_bytes);
        let transfer = transfer_of(length);
        // A higher level saves about an eighth of the transfer, both for this frame and for one behind it.
        let spare = (queued + transfer / 4.0).min(EFFORT_MAX.as_secs_f64());

        let is_affordable = |level: &Level| {
            let cost = length as f64 * recent.seconds / recent.bytes * level.cost;
            cost <= spare.min(transfer) && (cost <= BUSY_SHARE * transfer || has_idle_cpu())
        };
        LEVELS.into_iter().find(is_affordable).unwrap_or(FASTEST)
    }

    /// Returns the estimated rate of the link in bytes per second.
    fn rate(&self) -> f64 {
        self.samples.iter().copied().fold(0.0, f64::max)
    }

    fn is_probe_due(&self, now: Time, frame_bytes: usize) -> bool {
        let is_old = |probe: Probe| {
            let (age, bytes) = (now.saturating_sub(probe.sent), PROBED_PART * probe.frame_bytes);
            self.unprobed_bytes >= bytes
                && age.as_secs_f64() * self.rate() >= bytes as f64
                && (age >= PROBE_INTERVAL || self.samples.len() < SAMPLES_EARLY)
        };
        frame_bytes >= PROBED_BYTES_MIN
            && self.pending.is_none_or(|probe| now >= probe.sent + PROBE_TIMEOUT)
            && self.previous.is_none_or(is_old)
    }

    /// Records that compressing `length` bytes to `compressed` bytes at `level` took `cost` of CPU time.
    pub(super) fn record(&mut self, level: Level, length: usize, compressed: usize, cost: Duration) {
        let seconds = cost.as_secs_f64() / level.cost;
        let kept = RECENT_BYTES / (RECENT_BYTES + length as f64);
        self.recent = Totals {
            bytes: kept * self.recent.bytes + length as f64,
            compressed_bytes: kept * self.recent.compressed_bytes + compressed as f64,
            seconds: kept * self.recent.seconds + seconds,
        };
        self.unfinished_bytes -= length;

        let pays = length.saturating_sub(compressed) as f64 > self.rate() * seconds * COST_FACTOR;
        self.backoff = if pays {
            0
        } else {
            (2 * self.backoff + 1).min(BACKOFF_MAX)
        };
        self.skip_bytes = length * self.backoff;
    }

    /// Starts a bandwidth measurement, if one is due, using the frame that was just queued. That had `length` bytes, and
    /// takes `frame_bytes` on the link. The caller must then send a `Probe` frame with the returned id; the peer's reply
    /// ends the measurement.
    pub(super) fn start_probe(
        &mut self,
        now: Time,
        (length, frame_bytes): (usize, usize),
        traffic: &Traffic,
    ) -> Option<u64> {
        if !self.is_probe_due(now, length) || frame_bytes < length && self.rate() >= SLOW_RATE {
            return None;
        }
        self.unprobed_bytes = 0;
        self.pending = Some(Probe {
            sent: now,
            frame_bytes,
            bytes_out: traffic.bytes_out,
        });
        self.probe_id += 2;
        Some(self.probe_id)
    }

    /// Records a bandwidth sample when the peer answers a `Probe` frame. `round_trip`, the latency of the
    /// idle link, is subtracted from the measured time.
    pub(super) fn finish_probe(&mut self, now: Time, reply_id: u64, round_trip: Duration) {
        let Some(probe) = self.pending.take_if(|_| reply_id == self.probe_id + 1) else {
            return;
        };
        let elapsed = now.saturating_sub(probe.sent);
        // A small difference between two latencies is mostly noise.
        let transfer = elapsed.saturating_sub(round_trip).max(elapsed / 16);
        let single = probe.frame_bytes as f64 / transfer.as_secs_f64();
        // On a saturated link the frame waits behind others, and the total is the better bound.
        let sustained = self.previous.replace(probe).map_or(0.0, |previous| {
            (probe.bytes_out - previous.bytes_out) as f64 / now.saturating_sub(previous.sent).as_secs_f64()
        });
        self.samples.truncate(SAMPLES_MAX - 1);
        self.samples.push_front(single.max(sustained));
    }
}

thread_local! {
    // A new context costs more than a small frame, partly for a `cpuid` that a hypervisor intercepts.
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = RefCell::new(Compressor::new(FASTEST.number).ok());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Compresses a frame into a [`Kind::Compressed`] payload, and returns it with the CPU time spent. The
/// payload is `None` if compression saves no space.
pub(super) fn compress(level: Level, kind: Kind, id: u64, parts: &[&[u8]]) -> (Option<Vec<u8>>, Duration) {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let (began, plain) = (cpu_time(), parts.concat());
    let head = frame::encode_head(kind, id, plain.len()).ok();
    let body = COMPRESSOR.with_borrow_mut(|context| {
        let context = context.as_mut()?;
        context
            .set_parameter(CParameter::CompressionLevel(level.number))
            .ok()?;
        context.set_parameter(CParameter::Strategy(level.strategy)).ok()?;
        context.compress(&plain).ok()
    });
    let payload = head
        .zip(body)
        .filter(|(_, body)| HEADER_BYTES + body.len() < plain.len())
        .map(|(head, body)| [&head[..], &body].concat());
    (payload, cpu_time().saturating_sub(began))
}

/// Decompresses the payload of a [`Kind::Compressed`] frame into the original frame.
pub(super) fn decompress(payload: &[u8]) -> Result<Frame, FrameError> {
    let (head, body) = payload.split_first_chunk().ok_or(FrameError::Compression)?;
    let frame::Head { kind, id, length } = frame::decode_head(head)?;
    match DECOMPRESSOR.with_borrow_mut(|context| context.decompress(body, length)) {
        Ok(payload) if payload.len() == length && is_eligible(kind, length) => {
            Ok(Frame { kind, id, payload })
        }
        _ => Err(FrameError::Compression),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: Duration = Duration::from_micros(200);
    const FAR: Duration = Duration::from_millis(20);

    /// Sends 2,000 frames over a simulated link, and returns how many of them the sender chose to compress, and its policy.
    /// In the simulation, compression runs at 400 MB/s and the first ten frames have 5 ms of extra latency.
    fn simulate(rate: f64, round_trip: Duration, ratio: usize) -> (usize, Policy) {
        const LENGTH: usize = 256 << 10;
        let (mut policy, mut now, mut traffic) = (Policy::default(), Time::ZERO, Traffic::default());
        let send = |number: &u32| {
            let compresses = policy.should_compress(now, LENGTH);
            let bytes = if compresses { LENGTH / ratio } else { LENGTH };
            if compresses {
                policy.begin(LENGTH, (&traffic, round_trip), || false);
                policy.record(
                    FASTEST,
                    LENGTH,
                    bytes,
                    Duration::from_secs_f64(LENGTH as f64 / 400e6),
                );
            }
            policy.start_probe(now, (LENGTH, bytes), &traffic);
            if *number < 10 {
                now += Duration::from_millis(5);
            }
            traffic.bytes_out += bytes as u64;
            now += round_trip + Duration::from_secs_f64(bytes as f64 / rate);
            policy.finish_probe(now, policy.probe_id + 1, round_trip);
            compresses
        };
        ((0..2000).filter(send).count(), policy)
    }

    #[test]
    fn only_compressible_data_on_slow_links_is_compressed() {
        let attempts = |rate, round_trip, ratio| simulate(rate, round_trip, ratio).0;
        assert_eq!(attempts(12e6, FAR, 3), 2000);
        assert!(attempts(117e6, NEAR, 3) > 1850);
        assert!(attempts(1200e6, NEAR, 7) < 200);
        assert!(attempts(1200e6, NEAR, 50) < 200);
        assert!(attempts(12e6, FAR, 1) < 20);
    }

    #[test]
    fn higher_levels_need_a_queue_and_spare_cpu_time() {
        let level = |rate: f64, ratio, queued_seconds: f64, is_idle| {
            let traffic = Traffic {
                unacknowledged_bytes: (rate * (FAR.as_secs_f64() + queued_seconds)) as usize,
                ..Traffic::default()
            };
            simulate(rate, FAR, ratio)
                .1
                .begin(64 << 10, (&traffic, FAR), || is_idle)
        };
        let [best, middle] = LEVELS;

        assert_eq!(level(2.5e6, 3, 0.03, true), best);
        assert_eq!(level(2.5e6, 3, 0.03, false), middle);
        assert_eq!(level(2.5e6, 3, 0.0, true), middle);
        assert_eq!(level(2.5e6, 1, 0.03, true), FASTEST);
        assert_eq!(level(12e6, 3, 0.03, true), middle);
        assert_eq!(level(12e6, 3, 0.03, false), FASTEST);
        assert_eq!(level(12e6, 3, 0.0, true), FASTEST);
        assert_eq!(level(117e6, 3, 0.03, true), FASTEST);

        // The replies to a burst of requests are compressed at the same time.
        let (_, mut policy) = simulate(2.5e6, FAR, 3);
        let burst = [(); 2].map(|()| policy.begin(64 << 10, (&Traffic::default(), FAR), || true));
        assert_eq!(burst, [middle, best]);
    }

    /// zstd silently falls back to a weaker algorithm if the build lacks one.
    #[test]
    fn each_level_saves_more_than_the_one_below() {
        let text = include_bytes!("../stream.rs");
        let sizes = [LEVELS[0], LEVELS[1], FASTEST].map(|level| {
            let payload = compress(level, Kind::File, 7, &[text]).0.unwrap();
            assert_eq!(decompress(&payload).unwrap().payload, text);
            payload.len()
        });
        assert!(
            sizes.is_sorted_by(|better, worse| better * 100 < worse * 99),
            "{sizes:?}"
        );
    }

    #[test]
    fn damaged_payloads_never_exceed_their_stated_length() {
        let text: String = (0..2000)
            .map(|number| format!("movl ${number}, %eax\n"))
            .collect();
        let payload = compress(FASTEST, Kind::File, 7, &[b"head", text.as_bytes()])
            .0
            .unwrap();
        let frame = decompress(&payload).unwrap();
        assert_eq!((frame.kind, frame.id), (Kind::File, 7));
        assert_eq!(frame.payload, format!("head{text}").as_bytes());
        let mut random = fastrand::Rng::with_seed(1);
        for at in 0..payload.len() {
            assert!(decompress(&payload[..at]).is_err());
            let mut damaged = payload.clone();
            damaged[at] = random.u8(..);
            assert!(
                decompress(&damaged)
                    .ok()
                    .is_none_or(|other| other.payload.len() == frame.payload.len())
            );
        }
    }
}
