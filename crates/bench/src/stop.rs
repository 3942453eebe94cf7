//! Measures how long a process keeps running after it is sent `SIGSTOP`.
//!
//! The process reads the clock in a loop. After `SIGCONT` it prints its last reading before the pause. The
//! times are comparable because a guest's monotonic clock matches home's.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use rustix::time::{ClockId, clock_gettime};

use crate::Failure;

/// Time between the benchmark's `SIGSTOP` and `SIGCONT`. The measured process detects the stop as a gap of
/// more than `GAP_NS` between two clock readings.
const PAUSE: Duration = Duration::from_millis(600);
const GAP_NS: i64 = 250_000_000;

/// Lower bound to which the measured stop latency is clamped.
const SHORTEST_NS: f64 = 1000.0;

/// The monotonic clock, in nanoseconds.
fn now() -> i64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}

/// Spins on the clock until this process has been stopped and continued. The stop shows up as a gap between
/// two readings. Returns the last reading before the gap, in nanoseconds.
pub fn compute() -> f64 {
    println!("ready");
    let mut last = now();
    loop {
        let time = now();
        if time - last > GAP_NS {
            return last as f64;
        }
        last = time;
    }
}

/// Measures how long a process keeps running after it is sent `SIGSTOP`, in nanoseconds.
///
/// `words` is the command to spawn. The command must call `compute` and print the result.
pub fn measure(words: &[OsString]) -> Result<f64, Failure> {
    let mut child = super::command(words)
        .stdout(Stdio::piped())
        .spawn()
        .map_err(Failure::workload_command)?;
    let result = (|| {
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        let (Some(pid), Some(output)) = (pid, child.stdout.take()) else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let mut output = BufReader::new(output);
        output.read_line(&mut String::new())?;
        // Randomize the timing to avoid synchronizing with periodic activity.
        std::thread::sleep(Duration::from_millis(
            50 + (now() % 100_000_000) as u64 / 1_000_000,
        ));
        let sent = now();
        kill_process(pid, Signal::STOP)?;
        std::thread::sleep(PAUSE);
        kill_process(pid, Signal::CONT)?;
        let mut text = String::new();
        output.read_to_string(&mut text)?;
        let last: f64 = text.trim().parse().map_err(|_| io::ErrorKind::InvalidData)?;
        // The difference is negative if the process was already preempted when the signal was sent.
        Ok((last - sent as f64).max(SHORTEST_NS))
    })();
    if result.is_err() {
        // The child may still be stopped, or may spin forever.
        let _ = child.kill();
    }
    let _ = child.wait();
    result.map_err(|error: io::Error| Failure::workload_command(format!("{words:?}: {error}")))
}
