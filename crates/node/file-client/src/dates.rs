//! Chooses the [dates](afield_link::deferred::DATED) of changes to held files.
//!
//! Tools such as make compare times, so a date must fall between the times of all earlier and all later changes by any
//! process, at home and in the node's own directories. Three rules ensure that:
//!
//! * It is the later of the node's clock and the estimate of home's. That estimate is not before home's latest
//!   [reading](ClockReading), which precedes every frame, and not after home's clock.
//! * No change is dated while an undated one is on its way, since that gets the time of its arrival.
//! * An undated change is [announced](Dates::announce), so that it gets no earlier time than a date would be.
//!
//! If the node's clock is slightly ahead, dates lie in home's future, and the job's exit waits for them. If it is slightly behind,
//! files in the node's directories look older than they are. A clock that is [further off](ClockUse::Unrelated) is not used.
//!
//! The ctime cannot be chosen, and git compares its seconds. So it is predicted only if the change should arrive within the same second.
//!
//! Dating costs home several calls for each change, and makes a file look older to processes there. It is therefore used only for the jobs
//! that [have a volume](ClockUse::Compared), or keep asking for the attributes of what they have just changed. For the latter, it starts
//! after three such waits, and ends three seconds after the last `stat`.
//!
//! Dating needs ext4, XFS, btrfs, tmpfs, F2FS or ZFS with birth times, and a job that does not use `inotify`. The job keeps seeing the
//! same ctime and directory size until the file changes or the process moves, because git and tar compare them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use afield_fuse_device::tables::HashMap;
use afield_link::deferred::{ClockReading, Delegation};
use afield_link::wall_clock::ClockUse;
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

/// The usual tick. Programs expect different times for changes that are further apart.
const PAUSE_MIN: Duration = Duration::from_millis(4);

/// The age at which a reading gives way even to an earlier one, because home's clock may have been set back.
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

/// The times of a change, since 1970.
#[derive(Debug, Clone, Copy, Default)]
pub struct Times {
    pub date: Duration,
    /// An estimate of home's clock, which may be behind the date.
    pub ctime: Duration,
}

/// The choice for a dated change.
#[derive(Debug, Clone, Copy)]
pub struct Date {
    pub times: Times,
    /// Whether guests may see those times before home has confirmed the change.
    pub is_predictable: bool,
    /// The message that must precede the change, unless home has the date already.
    pub news: Option<Delegation>,
}

#[derive(Debug, Default)]
pub struct Dates {
    /// How often each job has waited for attributes.
    waits: HashMap<Pid, u32>,
    idle_ticks: u32,
    /// Set while home sends readings.
    clock: Option<Clock>,
    clock_use: ClockUse,
    /// Set unless the node's clock is unrelated to home's.
    read_own_clock: Option<fn() -> Duration>,
    /// The date that home was last sent, and whether a guest has seen it.
    times: Times,
    is_seen: bool,
    /// Until when further changes may share that date.
    shared_until: Option<Instant>,
    /// The file that the last change has written to.
    written: Option<u64>,
    /// The time of the last change, if the node has answered it.
    answered_at: Option<Instant>,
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

impl Clock {
    fn tick(&self) -> Duration {
        if self.is_coarse { TICK_MAX } else { Duration::ZERO }
    }
}

impl Dates {
    pub fn is_running(&self) -> bool {
        self.clock.is_some()
    }

    pub fn set_clock_use(&mut self, clock_use: ClockUse, read_own_clock: fn() -> Duration) {
        self.read_own_clock = (clock_use != ClockUse::Unrelated).then_some(read_own_clock);
        if std::mem::replace(&mut self.clock_use, clock_use) != clock_use {
            // The clock may have been set since the last date.
            (self.times, self.shared_until) = Default::default();
        }
    }

    /// Returns whether jobs may compare the time of any change with those in the node's directories.
    pub fn is_compared(&self) -> bool {
        self.clock_use == ClockUse::Compared
    }

    /// Returns true if home must begin to send readings. Changes are dated once it has answered a request from `logical_time` or later.
    pub fn start(&mut self, logical_time: u64) -> bool {
        let starts = self.clock.is_none() && !self.has_watches;
        if starts {
            self.clock = Some(Clock {
                undated: Some(logical_time),
                ..Clock::default()
            });
        }
        starts
    }

    /// Records that `job` waits for the attributes of a file that it holds. Returns true if its changes are to be dated.
    pub fn missed(&mut self, job: Pid) -> bool {
        if self.waits.len() >= JOBS_MAX.get() && !self.waits.contains_key(&job) {
            self.waits.clear();
        }
        let waits = self.waits.entry(job).or_default();
        (*waits, self.idle_ticks) = (waits.saturating_add(1), 0);
        *waits >= PATIENCE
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
        if self.idle_ticks > IDLE_TICKS_MAX && !self.is_compared() {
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
            self.times = Times::default();
        }
        self.shared_until = None;
        (clock.arrivals, clock.is_coarse) = (Some((new, fastest.unwrap_or(new))), reading.is_coarse);
    }

    /// Records which file the next change writes to, if it is a write. Between any other two changes, a job may well change a volume.
    pub fn set_written(&mut self, inode: Option<u64>) {
        let continues = std::mem::replace(&mut self.written, inode) == inode && inode.is_some();
        if self.is_compared() && !continues {
            self.shared_until = None;
        }
    }

    /// Records a change that the node answers itself, and returns its date if it gets one. `job` is set if that holds its files.
    pub fn choose(
        &mut self,
        job: Option<Pid>,
        (logical_time, bytes): (u64, usize),
        now: Instant,
    ) -> Option<Date> {
        let is_asked = |job| self.is_compared() || self.waits.get(&job) >= Some(&PATIENCE);
        let is_asked = job.is_some_and(is_asked) && !self.has_watches;
        let estimate = self.estimate(now);

        let clock = self.clock.as_mut()?;
        let delay = clock.backlog.push(logical_time, bytes, now) + clock.tick();
        let Some(estimate) = estimate.filter(|_| is_asked && clock.undated.is_none()) else {
            clock.undated = Some(logical_time);
            return None;
        };

        let news = self.advance(now);
        self.answered_at = Some(now);
        let (earliest, ctime) = match self.is_simulated {
            true => Default::default(),
            false => (estimate, self.times.ctime),
        };
        Some(Date {
            times: self.times,
            is_predictable: (ctime + 2 * delay + SLACK).as_secs() == earliest.min(ctime).as_secs(),
            news,
        })
    }

    /// Returns the messages that must precede a change without a date, which the node `answers` itself or not.
    pub fn announce(&mut self, answers: bool, now: Instant) -> [Option<Delegation>; 2] {
        // A stalled link delivers changes together.
        let previous = std::mem::replace(&mut self.answered_at, answers.then_some(now));
        let pause = previous.filter(|at| now >= *at + PAUSE_MIN);

        let is_asked = self.is_compared() || self.is_running() && !self.has_watches;
        let date = (is_asked && self.read_own_clock.is_some()).then(|| self.advance(now));
        [pause.map(|_| Delegation::Pause), date.flatten()]
    }

    /// Returns a time that home's clock has reached by `now`.
    fn estimate(&self, now: Instant) -> Option<Duration> {
        let clock = self.clock.as_ref()?;
        let (latest, fastest) = clock.arrivals?;
        Some(match self.is_simulated {
            true => latest.time,
            false => fastest
                .advanced(now)
                .saturating_sub(clock.tick())
                .max(latest.time),
        })
    }

    fn present(&self, now: Instant) -> Duration {
        let own = self.read_own_clock.map(|read| read());
        own.max(self.estimate(now)).unwrap_or_default()
    }

    /// Moves the date to the present, and returns the message for home if it has changed.
    fn advance(&mut self, now: Instant) -> Option<Delegation> {
        if !self.is_seen && self.shared_until.is_some_and(|end| now < end) {
            return None;
        }

        let fine = self.clock.as_ref().filter(|clock| !clock.is_coarse);
        // Home's kernel would not repeat a time that has been seen either.
        let step = Duration::from_nanos((self.is_seen && fine.is_some()).into());
        let date = self.present(now).max(self.times.date + step);
        // The estimate lacks the time that the reading has taken, and the change takes its own.
        let arrival =
            self.estimate(now).unwrap_or_default() + fine.map_or(Duration::ZERO, |it| it.backlog.delay);
        let ctime = date.min(arrival).max(self.times.ctime + step);

        let is_new = date != self.times.date;
        self.is_seen &= !is_new;
        (self.times, self.shared_until) = (Times { date, ctime }, Some(now + RESOLUTION));
        is_new.then(|| Delegation::Date(u64::try_from(date.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns whether a file's time is later than the next date.
    pub fn is_ahead(&self, seconds: u64, nanoseconds: u32, now: Instant) -> bool {
        let is_later =
            |date: Duration| (seconds as i64, nanoseconds) > (date.as_secs() as i64, date.subsec_nanos());
        is_later(self.times.date) && is_later(self.present(now))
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
        while !dates.missed(JOB) {}
        dates.start(0);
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

                if let Some(date) = dates.choose(Some(JOB), (step, 100), now) {
                    let time = date.times.date;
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
    fn a_change_that_could_arrive_out_of_order_has_no_date_and_a_late_one_no_prediction() {
        let now = Instant::now();
        let mut dates = started(now);
        let mut time = 0;
        let mut is_predictable = |dates: &mut Dates, job, bytes| {
            time += 1;
            Some(dates.choose(Some(job), (time, bytes), now)?.is_predictable)
        };

        dates.observe(reading(Duration::from_millis(5100), false), now);
        assert_eq!(is_predictable(&mut dates, JOB, 100), Some(true));
        assert_eq!(is_predictable(&mut dates, Pid::new(8), 100), None);
        assert_eq!(is_predictable(&mut dates, JOB, 100), None);
        dates.confirm(3, now);
        assert_eq!(is_predictable(&mut dates, JOB, 100), Some(true));
        assert_eq!(is_predictable(&mut dates, JOB, 1 << 20), Some(false));

        dates.confirm(5, now);
        dates.observe(reading(Duration::from_millis(5995), false), now);
        assert_eq!(is_predictable(&mut dates, JOB, 100), Some(false));
    }

    #[test]
    fn a_date_is_the_later_of_both_clocks() {
        const NODE: Duration = Duration::from_millis(7100);
        let (behind, ahead) = (Duration::from_millis(6100), Duration::from_millis(8100));
        for (clock_use, home, expected) in [
            (ClockUse::Compared, behind, NODE),
            (ClockUse::Related, behind, NODE),
            (ClockUse::Compared, ahead, ahead),
            (ClockUse::Unrelated, behind, behind),
        ] {
            let now = Instant::now();
            let mut dates = started(now);
            dates.set_clock_use(clock_use, || NODE);
            dates.observe(reading(home, false), now);
            let Times { date, ctime } = dates.choose(Some(JOB), (1, 100), now).unwrap().times;
            assert_eq!((date, ctime), (expected, home));
        }
    }

    #[test]
    fn an_undated_change_follows_the_clock_and_a_pause() {
        let (now, mut dates) = (Instant::now(), Dates::default());
        assert_eq!(dates.announce(true, now), [None, None]);
        assert_eq!(dates.announce(true, now + RESOLUTION), [None, None]);
        let later = now + 2 * PAUSE_MIN;
        assert_eq!(dates.announce(false, later), [Some(Delegation::Pause), None]);

        dates.set_clock_use(ClockUse::Compared, || Duration::from_nanos(5));
        let later = later + PAUSE_MIN;
        assert_eq!(dates.announce(false, later), [None, Some(Delegation::Date(5))]);
    }
}
