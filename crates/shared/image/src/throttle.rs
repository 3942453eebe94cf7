//! Slows a process down while it writes memory too fast for its pre-copy to converge.
//!
//! A thread measures the growth of the dirty set, and stops the process's busy threads for a part of the time. Threads
//! that mostly sleep are left alone, because each stop restarts the timeout of some calls.
//!
//! The workers of a pool are also stopped while they compete for CPUs. Their copies would otherwise get no more CPU time
//! than one of them, and what a stopped worker leaves is not wasted.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use afield_linux::{Pid, proc};
use afield_sync::Mutex;
use afield_sync::mpsc::{RecvTimeoutError, Sender, channel};

/// Time for which the process runs between two stops.
const RUN_TIME: Duration = Duration::from_millis(50);

/// The longest stop, as a multiple of [`RUN_TIME`].
const STOP_FACTOR_MAX: f64 = 8.0;

/// The ratio of newly dirtied to copied bytes at which the throttle aims. All rounds together then take a third longer
/// than the first.
const DIRTY_RATIO_TARGET: f64 = 0.25;

/// The ratio above which a process needs the throttle. One that would stay above it is not slowed down either, since it
/// would have a long pause anyway.
const DIRTY_RATIO_MAX: f64 = 0.5;

/// Seconds of copying for which the dirty set may grow freely.
const FREE_SECONDS: f64 = 0.5;

/// Ratio of the interval between two measurements to the duration of one, which visits every page table entry.
const MEASUREMENT_INTERVAL_FACTOR: u32 = 10;

/// Number of page faults from which the dirty set is measured again. It grows only by faults, which are cheap to count.
const FAULTS_MIN: u64 = 16;

/// CPU time since the previous stop from which a thread counts as busy. Restarting a call takes much less.
const BUSY_CPU_MIN: Duration = Duration::from_micros(250);

/// Chooses the length of the stops of one pre-copy.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    /// Whether the process is stopped while its threads wait for CPUs.
    pub(crate) yields: bool,
    /// Once set, this lasts for the following rounds.
    is_engaged: bool,
    /// The bytes copied in this round.
    copied: u64,
    /// The size of the dirty set at the previous measurement of this round.
    dirty: u64,
    /// Moving average of the ratio of dirtied to copied bytes that the process would have without stops.
    ratio: f64,
}

impl Pacer {
    /// Returns the length of the next stops. The round has lasted for `elapsed`, and the process has run for `ran` since
    /// the previous measurement.
    fn stop_time(&mut self, dirty: u64, elapsed: Duration, ran: Duration) -> Duration {
        let rate = self.copied as f64 / elapsed.as_secs_f64();
        let growth = dirty.saturating_sub(std::mem::replace(&mut self.dirty, dirty));
        self.ratio += (growth as f64 / ran.as_secs_f64() / rate - self.ratio) / 2.0;
        self.is_engaged |= dirty as f64 > (rate * FREE_SECONDS).max(self.copied as f64 * DIRTY_RATIO_MAX);

        match self.is_engaged && self.ratio <= DIRTY_RATIO_MAX * (1.0 + STOP_FACTOR_MAX) {
            true => RUN_TIME.mul_f64((self.ratio / DIRTY_RATIO_TARGET - 1.0).clamp(0.0, STOP_FACTOR_MAX)),
            false => Duration::ZERO,
        }
    }
}

/// Throttles a process during one round. Dropping it ends any stop at once.
#[derive(Debug)]
pub struct Throttle {
    pacer: Arc<Mutex<Pacer>>,
    /// The thread ends when its channel is closed.
    thread: Option<(Sender<()>, JoinHandle<()>)>,
}

impl Throttle {
    pub(crate) fn start(
        tid: Pid,
        pacer: Arc<Mutex<Pacer>>,
        dirty_bytes: impl Fn() -> io::Result<u64> + Send + 'static,
        mut stop: impl FnMut(Vec<Pid>, &dyn Fn()) + Send + 'static,
    ) -> Self {
        let mut state = pacer.lock();
        (state.copied, state.dirty) = (0, 0);
        let yields = state.yields;
        drop(state);

        let (sender, closed) = channel();
        let shared = Arc::clone(&pacer);
        let work = move || {
            let lasts = |time| closed.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
            let (begun, mut cpu_times) = (Instant::now(), HashMap::new());
            let (mut resumed, mut ran) = (begun, Duration::ZERO);
            let (mut measure_at, mut stop_time) = (begun, Duration::ZERO);
            let (mut faults, mut dirty) = (page_faults(tid), 0);
            let mut waited = time_in_run_queues(tid);

            while lasts(RUN_TIME) {
                let now = Instant::now();
                ran += now - std::mem::replace(&mut resumed, now);
                if now >= measure_at && shared.lock().copied > 0 {
                    let faults_now = page_faults(tid);
                    if faults_now.abs_diff(faults) >= FAULTS_MIN {
                        // The reader of the pages reports the end of the process.
                        let Ok(bytes) = dirty_bytes() else { return };
                        (faults, dirty) = (faults_now, bytes);
                    }
                    measure_at = now + now.elapsed() * MEASUREMENT_INTERVAL_FACTOR;
                    stop_time = shared
                        .lock()
                        .stop_time(dirty, begun.elapsed(), std::mem::take(&mut ran));
                }

                let is_crowded = yields && {
                    let before = std::mem::replace(&mut waited, time_in_run_queues(tid));
                    waited.saturating_sub(before) >= RUN_TIME / 2
                };
                let length = if is_crowded {
                    RUN_TIME.mul_f64(STOP_FACTOR_MAX)
                } else {
                    stop_time
                };
                if !length.is_zero() {
                    stop(busy_threads(tid, &mut cpu_times), &|| _ = lasts(length));
                    resumed = Instant::now();
                }
            }
        };

        let thread = std::thread::Builder::new()
            .name("throttle".to_owned())
            .spawn(work);
        let thread = thread.inspect_err(|error| tracing::warn!("process {tid} is not throttled: {error}"));
        Self {
            pacer,
            thread: thread.ok().map(|thread| (sender, thread)),
        }
    }

    /// Records that more of the round's pages have been copied.
    pub fn record(&self, bytes: usize) {
        self.pacer.lock().copied += bytes as u64;
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.thread.take() {
            drop(sender);
            if thread.join().is_err() {
                tracing::warn!("a throttle has panicked");
            }
        }
    }
}

/// Returns the minor and major faults of all threads of a process, or 0 if it has ended.
fn page_faults(process: Pid) -> u64 {
    let sum = |stat: proc::Stat| {
        [10, 12]
            .into_iter()
            .filter_map(|number| stat.field::<u64>(number))
            .sum()
    };
    proc::Stat::of(process).map_or(0, sum)
}

/// Returns how long a thread has run, and how long it has waited for a CPU, if the kernel keeps these times.
fn scheduled_times(process: Pid, tid: Pid) -> Option<(Duration, Duration)> {
    let statistics = proc::read(&format!("{process}/task/{tid}/schedstat")).ok()?;
    let mut times = statistics
        .split(' ')
        .flat_map(str::parse)
        .map(Duration::from_nanos);
    times.next().filter(|cpu| !cpu.is_zero()).zip(times.next())
}

fn time_in_run_queues(process: Pid) -> Duration {
    let threads = proc::threads(process).unwrap_or_default().into_iter();
    threads
        .filter_map(|tid| Some(scheduled_times(process, tid)?.1))
        .sum()
}

/// Returns the threads of a process that have computed since `cpu_times` was last updated, and updates it. If the kernel
/// keeps no such times, all threads count.
fn busy_threads(process: Pid, cpu_times: &mut HashMap<Pid, Duration>) -> Vec<Pid> {
    let earlier = std::mem::take(cpu_times);
    // A process that has ended has no threads to stop.
    let mut threads = proc::threads(process).unwrap_or_default();

    threads.retain(|&tid| {
        let Some((cpu, _)) = scheduled_times(process, tid) else {
            return true;
        };
        cpu_times.insert(tid, cpu);
        // On a crowded machine, a busy thread may not have had its turn.
        let is_runnable =
            || proc::Stat::of(format_args!("{process}/task/{tid}")).is_ok_and(|stat| stat.is_in("R"));
        earlier
            .get(&tid)
            .is_none_or(|&before| cpu >= before + BUSY_CPU_MIN || is_runnable())
    });
    threads
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEBIBYTE: f64 = (1 << 20) as f64;

    /// Simulates the pre-copy of 1,024 MiB at 114 MiB/s. The process writes `rate` MiB/s to `hot` MiB in turn. Returns the
    /// seconds of all rounds, of the final pause, and of the throttle's stops.
    fn simulate(rate: f64, hot: f64) -> (f64, f64, f64) {
        const LINK: f64 = 114.0;
        let (mut pacer, mut round, mut total, mut stopped) = (Pacer::default(), 1024.0, 0.0, 0.0);

        loop {
            let (mut elapsed, mut dirty) = (Duration::ZERO, 0.0);
            pacer.dirty = 0;
            while elapsed.as_secs_f64() < round / LINK {
                elapsed += RUN_TIME;
                dirty = hot.min(dirty + rate * RUN_TIME.as_secs_f64());
                pacer.copied = (elapsed.as_secs_f64() * LINK * MEBIBYTE) as u64;
                let stop = pacer.stop_time((dirty * MEBIBYTE) as u64, elapsed, RUN_TIME);
                elapsed += stop;
                stopped += stop.as_secs_f64();
            }

            total += round / LINK;
            if dirty > round * 0.9 || dirty < 2.0 {
                return (total, dirty / LINK, stopped);
            }
            round = dirty;
        }
    }

    #[test]
    fn a_fast_writer_converges() {
        for rate in [60.0, 100.0, 200.0] {
            let (total, pause, _) = simulate(rate, 1024.0);
            assert!(
                total + pause < 14.0 && pause < 0.2,
                "{rate} MiB/s: {total} s and {pause} s"
            );
        }
    }

    #[test]
    fn a_process_is_stopped_only_if_that_helps() {
        for (rate, hot) in [(0.0, 0.0), (50.0, 1024.0), (400.0, 50.0), (2000.0, 1024.0)] {
            let (.., stopped) = simulate(rate, hot);
            assert!(stopped < 1.0, "{rate} MiB/s to {hot} MiB: {stopped} s");
        }
    }
}
