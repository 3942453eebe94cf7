//! Tells a job's long transfers from its occasional ones, and measures their rate.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use afield_proto::reports::Transfer;

/// The interval between samples.
pub(crate) const PERIOD: Duration = Duration::from_millis(500);

/// The number of periods after which a transfer is reported, and over which its rate is averaged.
const PERIODS: usize = 4;

/// A transfer ends if two periods together have less than this.
const BYTES_MIN: u64 = 32 << 10;

/// Reading less than this from several files is no transfer, but a program that opens small files on a distant node.
const TOTAL_BYTES_MIN: u64 = 512 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From home to the node.
    Up,
    Down,
}

/// The arrays are indexed by [`Direction`].
#[derive(Debug, Default)]
pub(super) struct Meter {
    bytes: [u64; 2],
    /// The values of `bytes` at the end of the last periods, newest first.
    samples: VecDeque<(Instant, [u64; 2])>,
    /// The latest files, with the number of periods since they were named.
    paths: [Option<(String, usize)>; 2],
    /// In how many further periods the same file has been named.
    repeats: [usize; 2],
}

impl Meter {
    /// Returns whether the data's [path](Self::set_path) is wanted.
    pub fn add(&mut self, direction: Direction, bytes: usize) -> bool {
        let total = &mut self.bytes[direction as usize];
        *total = total.saturating_add(bytes as u64);
        !self.samples.is_empty() && !matches!(self.paths[direction as usize], Some((_, 0)))
    }

    pub fn set_path(&mut self, direction: Direction, path: String) {
        let index = direction as usize;
        let is_same = self.paths[index].as_ref().is_some_and(|(last, _)| *last == path);
        self.repeats[index] = if is_same { self.repeats[index] + 1 } else { 0 };
        self.paths[index] = Some((path, 0));
    }

    pub fn tick(&mut self, now: Instant) {
        let before = self.samples.get(1).map_or([0; 2], |(_, bytes)| *bytes);
        if (0..2).all(|index| self.bytes[index] - before[index] < BYTES_MIN) {
            *self = Self::default();
            return;
        }

        self.samples.truncate(PERIODS);
        self.samples.push_front((now, self.bytes));
        for path in &mut self.paths {
            *path = path
                .take()
                .filter(|(_, age)| *age < PERIODS)
                .map(|(path, age)| (path, age + 1));
        }
    }

    /// Returns whether the job has moved data in the last periods.
    pub fn is_active(&self) -> bool {
        !self.samples.is_empty()
    }

    pub fn transfer(&self) -> Option<Transfer> {
        let ((end, after), (start, before)) = (self.samples.front()?, self.samples.get(PERIODS)?);
        let [up, down] = [0, 1].map(|index| after[index] - before[index]);
        let direction = if up >= down {
            Direction::Up
        } else {
            Direction::Down
        };

        let is_one_file = self.repeats[direction as usize] >= PERIODS / 2;
        (direction == Direction::Down || is_one_file || after[direction as usize] >= TOTAL_BYTES_MIN).then(
            || Transfer {
                is_upload: direction == Direction::Up,
                path: self.paths[direction as usize]
                    .as_ref()
                    .map(|(path, _)| path.clone()),
                bytes: after[direction as usize],
                bytes_per_second: (up.max(down) as f64 / (*end - *start).as_secs_f64()) as u64,
            },
        )
    }
}

/// Follows a job's data that was read in one burst. The meter has then fallen silent, but a slow link needs seconds for it.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// The bytes that the job has given to the link in this period.
    added: u64,
    /// The number of periods for which the link has been behind since the job has added to that.
    periods: usize,
}

impl Backlog {
    pub fn add(&mut self, bytes: usize) {
        self.added = self.added.saturating_add(bytes as u64);
    }

    /// Ends a period, after which the link has yet to deliver `bytes`. Returns whether to report those.
    pub fn tick(&mut self, bytes: u64) -> bool {
        let is_involved = std::mem::take(&mut self.added) >= BYTES_MIN || self.periods > 0;
        self.periods = if is_involved && bytes >= BYTES_MIN {
            self.periods + 1
        } else {
            0
        };
        self.periods >= PERIODS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the report after periods in which so many KiB were read from a file.
    fn after(periods: &[usize]) -> Option<String> {
        after_files(periods, |_| "/data/model".to_owned())
    }

    fn after_files(periods: &[usize], path: fn(usize) -> String) -> Option<String> {
        let (mut meter, mut now) = (Meter::default(), Instant::now());
        for (period, kibibytes) in periods.iter().enumerate() {
            if meter.add(Direction::Up, kibibytes << 10) {
                meter.set_path(Direction::Up, path(period));
            }
            meter.add(Direction::Down, 100);
            now += PERIOD;
            meter.tick(now);
        }
        meter.transfer().map(|transfer| transfer.to_string())
    }

    #[test]
    fn a_burst_is_reported_until_it_has_arrived() {
        let mut backlog = Backlog::default();
        assert_eq!([1 << 20; 9].map(|bytes| backlog.tick(bytes)), [false; 9]);

        backlog.add(1 << 20);
        let reported = [900, 800, 700, 600, 500, 1, 500].map(|kibibytes| backlog.tick(kibibytes << 10));
        assert_eq!(reported, [false, false, false, true, true, false, false]);
    }

    #[test]
    fn only_a_lasting_transfer_is_reported() {
        assert_eq!(after(&[1024; 4]), None);
        assert_eq!(after(&[1; 100]), None);
        assert_eq!(after_files(&[40; 8], |period| format!("/data/{period}")), None);
        assert_eq!(after(&[40; 5]).unwrap(), "sending model: 200.0 KiB, 80.0 KiB/s");
        assert_eq!(after(&[1024, 1024, 0, 0, 1024, 1024]), None);
        assert_eq!(
            after(&[1024, 1024, 1024, 0, 1024]).unwrap(),
            "sending model: 4.0 MiB, 1.5 MiB/s"
        );
    }
}
