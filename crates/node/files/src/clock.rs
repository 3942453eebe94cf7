//! The clock from which the node [dates](afield_link::deferred::DATED) changes to held files.
//!
//! Tools such as make compare times, so a date must fall between the times of all earlier and all later changes by any
//! process. Three rules ensure that:
//!
//! * It is not before home's latest [reading](ClockReading), which precedes every frame.
//! * It is not after home's clock, because the node advances a reading only by the time since its arrival.
//! * No change is dated while an undated one is on its way, since that gets the time of its arrival.
//!
//! Dating costs home a call for each change, so the clock runs only while guests keep asking for the new attributes.

use std::time::{Duration, Instant};

use afield_link::deferred::ClockReading;

/// Number of waits for attributes after which the clock starts.
const PATIENCE: u32 = 8;

/// Number of seconds without such a request after which it stops.
const IDLE_TICKS_MAX: u32 = 2;

/// Changes within this time share a date, unless a guest has seen it.
const RESOLUTION: Duration = Duration::from_millis(1);

/// The node's clock is assumed to gain at most one part in this many on home's.
const DRIFT: u32 = 1000;

/// The age beyond which a reading is not used. The link may be down.
const READING_AGE_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
struct Arrival {
    reading: ClockReading,
    at: Instant,
}

impl Arrival {
    /// Returns a time that home's clock has reached by `now`, apart from its tick.
    fn advanced(&self, now: Instant) -> Duration {
        let age = now - self.at;
        self.reading.time + age - age / DRIFT
    }
}

#[derive(Debug, Default)]
pub struct Clock {
    waits: u32,
    idle_ticks: u32,
    /// The latest reading, and the one that has had the fastest way here.
    arrivals: Option<(Arrival, Arrival)>,
    /// The date that home was last sent, and whether a guest has seen it.
    date: Duration,
    is_seen: bool,
    /// The logical time of the last undated change, until home has executed it.
    undated: Option<u64>,
}

impl Clock {
    pub fn is_running(&self) -> bool {
        self.waits >= PATIENCE
    }

    /// Records that a guest waits for the attributes of a held file. Returns true if home must begin to send readings.
    pub fn missed(&mut self) -> bool {
        (self.waits, self.idle_ticks) = (self.waits.saturating_add(1), 0);
        self.waits == PATIENCE
    }

    /// Records that a date has saved such a wait.
    pub fn hit(&mut self) {
        (self.is_seen, self.idle_ticks) = (true, 0);
    }

    /// Call once per second. Returns true if the clock has stopped, and home must be notified.
    pub fn tick(&mut self) -> bool {
        self.idle_ticks += 1;
        self.idle_ticks > IDLE_TICKS_MAX && self.stop()
    }

    fn stop(&mut self) -> bool {
        let stopped = Self {
            undated: self.undated,
            ..Self::default()
        };
        std::mem::replace(self, stopped).is_running()
    }

    pub fn read(&mut self, reading: ClockReading, now: Instant) {
        let new = Arrival { reading, at: now };
        let fastest = match self.arrivals {
            _ if !self.is_running() => return,
            // Home's clock has been set back.
            Some((latest, _)) if reading.time < latest.reading.time => {
                self.date = Duration::ZERO;
                new
            }
            Some((_, old)) if now < old.at + READING_AGE_MAX && old.advanced(now) > reading.time => old,
            _ => new,
        };
        self.arrivals = Some((new, fastest));
    }

    /// Returns the date of a change, and whether home has yet to be sent that date.
    pub fn date(&mut self, now: Instant) -> Option<(Duration, bool)> {
        let (latest, fastest) = self.arrivals.filter(|_| self.undated.is_none())?;
        if now >= latest.at + READING_AGE_MAX {
            return None;
        }

        let ClockReading { time: known, tick } = latest.reading;
        let time = fastest.advanced(now).saturating_sub(tick).max(known);
        let is_new =
            time > self.date && (self.is_seen || known > self.date || time >= self.date + RESOLUTION);
        if is_new {
            (self.date, self.is_seen) = (time, false);
        }
        Some((self.date, is_new))
    }

    /// Returns how far a date may lag because home's clock advances in steps.
    pub fn coarseness(&self) -> Duration {
        RESOLUTION
            + self
                .arrivals
                .map_or(Duration::ZERO, |(latest, _)| 2 * latest.reading.tick)
    }

    /// Records that a change at this logical time has no date.
    pub fn skip(&mut self, sent_at: u64) {
        self.undated = Some(sent_at);
    }

    /// Records that home has executed the changes up to this logical time.
    pub fn confirm(&mut self, sent_at: u64) {
        self.undated.take_if(|undated| *undated <= sent_at);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn dates_fall_between_earlier_and_later_times() {
        for seed in 0..100 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (tick, delay) = (*random.choice(&[0, 4000]).unwrap(), 1 << random.u32(4..17));
            let at_home = |micros: u64| Duration::from_micros(micros - micros.checked_rem(tick).unwrap_or(0));
            let (mut clock, mut link, start) = (Clock::default(), VecDeque::new(), Instant::now());
            while !clock.missed() {}

            let (mut micros, mut earlier, mut dates) = (0, Duration::ZERO, 0);
            for _ in 0..1000 {
                micros += random.u64(..2000);
                let now = start + Duration::from_micros(micros + micros / 2000);
                link.extend((random.u8(..9) == 0).then(|| (micros + random.u64(..delay), at_home(micros))));
                while let Some(&(_, time)) = link.front().filter(|(arrival, _)| *arrival <= micros) {
                    let tick = Duration::from_micros(tick);
                    clock.read(ClockReading { time, tick }, now);
                    earlier = earlier.max(time);
                    link.pop_front();
                }

                if let Some((date, _)) = clock.date(now) {
                    assert!(earlier <= date && date <= at_home(micros + 1), "seed {seed}");
                    (earlier, dates) = (date, dates + 1);
                    random.bool().then(|| clock.hit());
                }
            }
            assert!(dates > 500, "seed {seed}");
        }
    }
}
