//! Reads a server's response for as long as that is worthwhile.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use crate::Download;
use crate::error::Error;

/// The waiting time over which the rate is judged. TCP needs a part of it to get up to speed.
const RATE_PERIOD: Duration = Duration::from_secs(3);

pub(crate) struct Body<'a, R> {
    source: R,
    download: Download<'a>,
    bytes_max: u64,
    bytes_per_second_min: u64,
    /// The bytes received, and the time spent waiting for them. Time for unpacking does not count against the server.
    total: (u64, Duration),
    /// The value of `total` when the current period began.
    judged: (u64, Duration),
}

impl<'a, R> Body<'a, R> {
    pub(crate) fn new(source: R, download: Download<'a>, bytes_max: u64, bytes_per_second_min: u64) -> Self {
        Self {
            source,
            download,
            bytes_max,
            bytes_per_second_min,
            total: Default::default(),
            judged: Default::default(),
        }
    }

    fn count(&mut self, bytes: usize, time: Duration) -> Result<(), Error> {
        self.total = (self.total.0 + bytes as u64, self.total.1 + time);
        self.download.note_received(self.total.0, self.total.1);
        if self.total.0 > self.bytes_max {
            return Err(Error::TooLarge);
        }

        let (bytes, time) = (self.total.0 - self.judged.0, self.total.1 - self.judged.1);
        if time >= RATE_PERIOD {
            self.judged = self.total;
            if (bytes as f64) < self.bytes_per_second_min as f64 * time.as_secs_f64() {
                return Err(Error::Slow);
            }
        }
        self.download.check()
    }
}

impl<R: Read> Read for Body<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let began = Instant::now();
        let count = self.source.read(buffer)?;
        self.count(count, began.elapsed())?;
        Ok(count)
    }
}
