//! The timed workloads. Most print the median nanoseconds per operation; servers print their port.

use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use crate::figure::median;
use crate::{Name, sockets, sys};

/// Number of operations per timed batch.
pub const BATCH: usize = 200;
/// Number of batches, of which the median is reported.
pub const BATCHES: usize = 15;

/// The path of the device that the `ioctl` benchmark opens as a guest. The benchmark maps the node's
/// `/dev/urandom` there with `--device`. The path does not exist in a native run.
pub const LENT_DEVICE: &str = "/dev/afield-bench";

/// Runs the benchmark workload `work` in this process. Returns the median nanoseconds per iteration, or
/// `None` for a workload that does not time itself. Fails for benchmarks that run external programs.
///
/// A ping workload connects to the echo server at `port`, or acts as that server if `port` is `None`.
pub fn do_work(work: Name, port: Option<u16>) -> io::Result<Option<f64>> {
    let ns = match work {
        Name::Null => batches(BATCH, || {
            sys::call_home();
            Ok(())
        }),
        Name::Cpu => batches(1, || {
            std::hint::black_box(compute());
            Ok(())
        }),
        Name::Pipe => pipe(),
        Name::Futex => futex(),
        Name::Stat => batches(BATCH, || std::fs::metadata("/etc/passwd").map(drop)),
        Name::Open => {
            let mut buffer = [0; 4096];
            batches(BATCH, || {
                let count = File::open("/etc/passwd")?.read(&mut buffer)?;
                std::hint::black_box(count);
                Ok(())
            })
        }
        Name::Write => write(),
        Name::Ioctl => {
            let device = File::open(LENT_DEVICE).or_else(|_| File::open("/dev/urandom"))?;
            batches(50 * BATCH, || sys::query_entropy(&device))
        }
        Name::Fork => batches(20, || sys::fork_child(|| {})?.reap()),
        Name::Stop => Ok(super::stop::compute()),
        Name::Spread => super::spread::count_calls(),
        Name::Fill => return super::files::fill().map(|()| None),
        Name::Random => return super::files::read_at_random().map(|()| None),
        Name::Storm => return super::files::storm().map(|()| None),
        _ if work.has_sockets() => return sockets::do_work(work, port),
        _ => Err(io::ErrorKind::Unsupported.into()),
    };
    ns.map(Some)
}

/// Times `operation` in batches of `count` and returns the median nanoseconds per operation.
pub fn batches(count: usize, mut operation: impl FnMut() -> io::Result<()>) -> io::Result<f64> {
    operation()?;
    let mut times = Vec::with_capacity(BATCHES);
    for _ in 0..BATCHES {
        let start = Instant::now();
        for _ in 0..count {
            operation()?;
        }
        times.push(start.elapsed().as_nanos() as f64 / count as f64);
    }
    Ok(median(times))
}

/// Performs a few tens of milliseconds of integer and memory work.
fn compute() -> u64 {
    let mut table = vec![0u64; 1 << 15];
    let mut state = 0x2545_f491_4f6c_dd1du64;
    for _ in 0..8_000_000 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        let slot = state as usize & (table.len() - 1);
        table[slot] = table[slot].wrapping_add(state).rotate_left(11);
    }
    table.iter().fold(0, |sum, value| sum ^ value)
}

/// Pins the calling thread, and its future threads and children, to the current CPU. A ping-pong across CPUs
/// is ten times slower, natively and on a node, so an unpinned run would only measure scheduler placement.
fn stay_on_processor() -> io::Result<()> {
    let mut here = rustix::thread::CpuSet::new();
    here.set(rustix::thread::sched_getcpu());
    Ok(rustix::thread::sched_setaffinity(None, &here)?)
}

fn pipe() -> io::Result<f64> {
    stay_on_processor()?;
    let (mut from_parent, mut to_child) = io::pipe()?;
    let (mut from_child, mut to_parent) = io::pipe()?;
    let echo = sys::fork_child(move || {
        let mut byte = [0];
        while from_parent.read_exact(&mut byte).is_ok() && byte[0] != 0 && to_parent.write_all(&byte).is_ok()
        {
        }
    })?;
    let mut byte = [1];
    let result = batches(BATCH, || {
        to_child.write_all(&byte)?;
        from_child.read_exact(&mut byte)
    })?;
    to_child.write_all(&[0])?;
    echo.reap()?;
    Ok(result)
}

fn futex() -> io::Result<f64> {
    stay_on_processor()?;
    // Even values mean this thread's turn, odd values the other thread's.
    let turn = Arc::new(AtomicU32::new(0));
    let theirs = Arc::clone(&turn);
    const END: u32 = u32::MAX;
    let other = std::thread::spawn(move || {
        loop {
            let now = theirs.load(Ordering::Acquire);
            if now == END {
                return;
            }
            if now % 2 == 1 {
                theirs.store(now + 1, Ordering::Release);
                sys::futex_wake(&theirs);
            } else {
                sys::futex_wait(&theirs, now);
            }
        }
    });
    let mut round = 0u32;
    let result = batches(BATCH, || {
        turn.store(round + 1, Ordering::Release);
        sys::futex_wake(&turn);
        round += 2;
        while turn.load(Ordering::Acquire) != round {
            sys::futex_wait(&turn, round - 1);
        }
        Ok(())
    })?;
    turn.store(END, Ordering::Release);
    sys::futex_wake(&turn);
    // The thread cannot panic.
    let _ = other.join();
    Ok(result)
}

fn write() -> io::Result<f64> {
    let mut file = tempfile::Builder::new()
        .prefix("afield-bench-")
        .append(true)
        .tempfile()?;
    let block = [42; 4096];
    batches(BATCH, || file.write_all(&block))
}
