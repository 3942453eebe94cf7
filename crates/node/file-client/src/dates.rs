//! Chooses the [dates](afield_link::deferred::DATED) of changes to held files.
//!
//! Tools such as make compare times, so a date must fall between the times of all earlier and all later changes by any
//! process. Three rules ensure that:
//!
//! * It is not before home's latest [reading](ClockReading), which precedes every frame.
//! * It is not after home's clock, because the node advances a reading only by the time since its arrival.
//! * No change is dated while an undated one is on its way, since that gets the time of its arrival.
//!
//! The ctime cannot be chosen, and git compares its seconds. So a change is dated only if it should arrive within the second of its date.
//!
//! Dating costs home several calls for each change, and makes a file look older to processes there. It is therefore used only for the jobs
//! that keep asking for the attributes of what they have just changed.
//!
//! Dating starts after three such waits, and ends three seconds after the last `stat`. It needs ext4, XFS, btrfs,
//! tmpfs, F2FS or ZFS with birth times, and a job that does not use `inotify`. The job keeps seeing the same ctime and
//! directory size until the file changes or the process moves, because git and tar compare them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use afield_fuse_device::tables::HashMap;
use afield_link::deferred::ClockReading;
use afield_linux::{Limit, Pid};

/// Number of waits for attributes after which a job's changes are dated.
const PATIENCE: u32 = 3;

/// Number of seconds without such a request after which that ends.
const IDLE_TICKS_MAX: u32 = 3;

const JOBS_MAX: Limit = Limit::new(64, 1);

/// Changes within this time share a date, unless a guest has seen it. Small writes can then still be merged.
const RESOLUTION: Duration = Duration::from_millis(1);

/// The longest tick of a [coarse](ClockReading::is_coarse) clock.
const TICK_MAX: Duration = Duration::from_millis(10);

/// The node's clock is assumed to gain at most one part in this many on home's.
const DRIFT: u32 = 1000;

/// The age beyond which a reading is not used. The link may be down.
const READING_AGE_MAX: Duration = Duration::from_secs(4);

/// The time allowed for home's threads to be scheduled, besides the predicted delay.
const SLACK: Duration = Duration::from_millis(10);

/// The speed that is assumed of a link until it has shown more.
const BYTES_PER_SECOND_MIN: f64 = 128e3;

/// Maximum number of unconfirmed changes that are timed.
const TIMED_MAX: Limit = Limit::new(1 << 14, 4);

#[derive(Debug, Clone, Copy)]
struct Arrival {
    time: Duration,
    at: Instant,
}

impl Arrival {
    /// Returns a time that home's clock has reached by `now`.
    fn advanced(&self, now: Instant) -> Duration {
        let age = now - self.at;
        self.time + age - age / DRIFT
    }
}

/// A change that home has not confirmed.
#[derive(Debug)]
struct Sent {
    logical_time: u64,
    at: Instant,
    /// The size of all changes up to this one, and of those among them that were unconfirmed when it was sent.
    total_bytes: u64,
    queued_bytes: u64,
}

/// Predicts how long home will take to confirm a change.
#[derive(Debug, Default)]
struct Backlog {
    unconfirmed: VecDeque<Sent>,
    total_bytes: u64,
    confirmed_bytes: u64,
    /// The most that home has recently confirmed.
    bytes_per_second: f64,
    /// How long the last confirmation has taken.
    delay: Duration,
}

impl Backlog {
    /// Records a change, and returns the prediction for it.
    fn push(&mut self, logical_time: u64, bytes: usize, at: Instant) -> Duration {
        self.total_bytes += bytes as u64;
        let (total_bytes, queued_bytes) = (self.total_bytes, self.total_bytes - self.confirmed_bytes);
        if self.unconfirmed.len() < TIMED_MAX.get() {
            self.unconfirmed.push_back(Sent {
                logical_time,
                at,
                total_bytes,
                queued_bytes,
            });
        }

        let seconds = queued_bytes as f64 / self.bytes_per_second.max(BYTES_PER_SECOND_MIN);
        let overdue = self
            .unconfirmed
            .front()
            .map_or(Duration::ZERO, |first| at - first.at);
        Duration::from_secs_f64(seconds).max(self.delay).max(overdue)
    }

    fn confirm(&mut self, logical_time: u64, now: Instant) {
        let count = self
            .unconfirmed
            .partition_point(|sent| sent.logical_time <= logical_time);
        if let Some(last) = self.unconfirmed.drain(..count).next_back() {
            (self.confirmed_bytes, self.delay) = (last.total_bytes, now - last.at);
            let rate = last.queued_bytes as f64 / self.delay.max(RESOLUTION).as_secs_f64();
            self.bytes_per_second = self.bytes_per_second.max(rate);
        }
    }
}

/// The date of a change.
#[derive(Debug, Clone, Copy)]
pub struct Date {
    /// Since 1970.
    pub time: Duration,
    /// Whether home has yet to be sent it.
    pub is_new: bool,
}

#[derive(Debug, Default)]
pub struct Dates {
    /// How often each job has waited for attributes.
    waits: HashMap<Pid, u32>,
    idle_ticks: u32,
    /// Set while home sends readings.
    clock: Option<Clock>,
    /// The date that home was last sent, and whether a guest has seen it.
    date: Duration,
    is_seen: bool,
    /// Whether a guest may have an `inotify` watch, which would report that home sets the times.
    pub has_watches: bool,
    /// Whether the node's time is unrelated to home's.
    pub is_simulated: bool,
}

#[derive(Debug, Default)]
struct Clock {
    /// The latest reading, and the one that has had the fastest way here.
    arrivals: Option<(Arrival, Arrival)>,
    is_coarse: bool,
    /// The logical time of the last undated change, until home has executed it.
    undated: Option<u64>,
    backlog: Backlog,
}

impl Dates {
    pub fn is_running(&self) -> bool {
        self.clock.is_some()
    }

    /// Records that `job` waits for the attributes of a file that it holds. Returns true if home must begin to send readings.
    /// Changes are dated once it has answered a request from `logical_time` or later.
    pub fn missed(&mut self, job: Pid, logical_time: u64, now: Instant) -> bool {
        if self.waits.len() >= JOBS_MAX.get() && !self.waits.contains_key(&job) {
            self.waits.clear();
        }
        let waits = self.waits.entry(job).or_default();
        (*waits, self.idle_ticks) = (waits.saturating_add(1), 0);

        let starts = *waits >= PATIENCE && self.clock.is_none() && !self.has_watches;
        if starts {
            self.clock = Some(Clock::default());
            self.choose(None, (logical_time, 0), now);
        }
        starts
    }

    /// Records that a guest has seen a date. If it `is_wanted`, that has saved such a wait.
    pub fn hit(&mut self, is_wanted: bool) {
        self.is_seen = true;
        if is_wanted {
            self.idle_ticks = 0;
        }
    }

    /// Call once per second. Returns true if home must stop sending readings.
    pub fn tick(&mut self) -> bool {
        self.idle_ticks = self.idle_ticks.saturating_add(1);
        if self.idle_ticks > IDLE_TICKS_MAX {
            self.waits.clear();
            return self.clock.take().is_some();
        }

        self.clock
            .iter_mut()
            .for_each(|clock| clock.backlog.bytes_per_second /= 2.0);
        false
    }

    /// Records a reading that has arrived `now`.
    pub fn observe(&mut self, reading: ClockReading, now: Instant) {
        let Some(clock) = &mut self.clock else {
            return;
        };

        let time = Duration::from_nanos(reading.time_ns);
        let new = Arrival { time, at: now };
        let fastest = match clock.arrivals {
            // Home's clock may have been set back.
            Some((latest, _)) if time < latest.time => None,
            Some((_, old)) if now < old.at + READING_AGE_MAX && old.advanced(now) > time => Some(old),
            arrivals => arrivals.map(|_| new),
        };
        if fastest.is_none() {
            self.date = Duration::ZERO;
        }
        (clock.arrivals, clock.is_coarse) = (Some((new, fastest.unwrap_or(new))), reading.is_coarse);
    }

    /// Records a change that the node answers itself, and returns its date if it gets one. `job` is set if that holds its files.
    pub fn choose(
        &mut self,
        job: Option<Pid>,
        (logical_time, bytes): (u64, usize),
        now: Instant,
    ) -> Option<Date> {
        let delay = self.clock.as_mut()?.backlog.push(logical_time, bytes, now);
        let is_asked = job.and_then(|job| self.waits.get(&job)) >= Some(&PATIENCE) && !self.has_watches;
        let Some(time) = self.next(delay, now).filter(|_| is_asked) else {
            self.clock.as_mut()?.undated = Some(logical_time);
            return None;
        };

        let is_new = time != self.date;
        self.is_seen &= !is_new;
        self.date = time;
        Some(Date { time, is_new })
    }

    /// Returns the date for a change that home will confirm after `delay`, if it may have one.
    fn next(&self, delay: Duration, now: Instant) -> Option<Duration> {
        let clock = self.clock.as_ref().filter(|clock| clock.undated.is_none())?;
        let (latest, fastest) = clock
            .arrivals
            .filter(|(latest, _)| now < latest.at + READING_AGE_MAX)?;

        let tick = if clock.is_coarse { TICK_MAX } else { Duration::ZERO };
        let estimate = match self.is_simulated {
            true => latest.time,
            false => fastest.advanced(now).saturating_sub(tick).max(latest.time),
        };
        let time = match (self.is_seen, clock.is_coarse) {
            // Home's kernel would not repeat a time that has been seen either.
            (true, false) => estimate.max(self.date + Duration::from_nanos(1)),
            (true, true) => estimate.max(self.date),
            _ if latest.time > self.date || estimate >= self.date + RESOLUTION => estimate,
            _ => self.date,
        };

        let start = if self.is_simulated { Duration::ZERO } else { time };
        ((start + 2 * (delay + tick) + SLACK).as_secs() == start.as_secs()).then_some(time)
    }

    /// Returns whether a file's time is later than the next date.
    pub fn is_ahead(&self, seconds: u64, nanoseconds: u32, now: Instant) -> bool {
        let is_later =
            |date: Duration| (seconds as i64, nanoseconds) > (date.as_secs() as i64, date.subsec_nanos());
        self.next(Duration::ZERO, now).is_some_and(is_later)
    }

    /// Records that home has answered a request from `logical_time`, and so has executed all changes up to then.
    pub fn confirm(&mut self, logical_time: u64, now: Instant) {
        if let Some(clock) = &mut self.clock {
            clock.undated.take_if(|undated| *undated <= logical_time);
            clock.backlog.confirm(logical_time, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: Pid = Pid::new(7);

    fn started(now: Instant) -> Dates {
        let mut dates = Dates::default();
        while !dates.missed(JOB, 0, now) {}
        dates.confirm(0, now);
        dates
    }

    fn reading(time: Duration, is_coarse: bool) -> ClockReading {
        let time_ns = time.as_nanos() as u64;
        ClockReading { time_ns, is_coarse }
    }

    #[test]
    fn dates_fall_between_earlier_and_later_times() {
        for seed in 0..100 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (tick, delay) = (*random.choice(&[0, 4000]).unwrap(), 1 << random.u32(4..17));
            let at_home = |micros: u64| Duration::from_micros(micros - micros.checked_rem(tick).unwrap_or(0));
            let (mut link, start) = (VecDeque::new(), Instant::now());
            let mut dates = started(start);

            let (mut micros, mut earlier, mut count) = (0, Duration::ZERO, 0);
            for step in 1..1000 {
                micros += random.u64(1..2000);
                let now = start + Duration::from_micros(micros + micros / 2000);
                link.extend((random.u8(..9) == 0).then(|| (micros + random.u64(..delay), at_home(micros))));
                while let Some(&(_, time)) = link.front().filter(|(arrival, _)| *arrival <= micros) {
                    dates.observe(reading(time, tick > 0), now);
                    earlier = earlier.max(time);
                    link.pop_front();
                }

                if let Some(Date { time, .. }) = dates.choose(Some(JOB), (step, 100), now) {
                    assert!(earlier <= time && time <= at_home(micros + 1), "seed {seed}");
                    (earlier, count) = (time, count + 1);
                    random.bool().then(|| dates.hit(true));
                }
                dates.confirm(step, now);
            }
            assert!(count > 500, "seed {seed}");
        }
    }

    #[test]
    fn a_change_that_could_arrive_out_of_order_or_late_has_no_date() {
        let now = Instant::now();
        let mut dates = started(now);
        let mut time = 0;
        let mut is_dated = |dates: &mut Dates, job, bytes| {
            time += 1;
            dates.choose(Some(job), (time, bytes), now).is_some()
        };

        dates.observe(reading(Duration::from_millis(5100), false), now);
        assert!(is_dated(&mut dates, JOB, 100));
        assert!(!is_dated(&mut dates, Pid::new(8), 100));
        assert!(!is_dated(&mut dates, JOB, 100));
        dates.confirm(3, now);
        assert!(is_dated(&mut dates, JOB, 100));
        assert!(!is_dated(&mut dates, JOB, 1 << 20));

        dates.confirm(5, now);
        dates.observe(reading(Duration::from_millis(5995), false), now);
        assert!(!is_dated(&mut dates, JOB, 100));
    }
}
