//! Measures this machine's load for homes' placement decisions.

use std::time::Duration;

use afield_context::Context;
use afield_guests::sys::process;
use afield_guests::{GuestThread, Guests};
use afield_link::control::{Availability, GuestUsage, Load};
use afield_link::sharing::ReadMapping;
use afield_linux::Pid;
use afield_linux::machine::{self, CpuTimes, Cpus};
use afield_linux::proc::{Stat, Status};
use afield_rpc::Answer;
use afield_sync::mpsc::Receiver;
use rustix::time::{ClockId, clock_gettime};
use tracing::debug;

use crate::admission::{Limits, Quota, resident_bytes, used_at_most};
use crate::outage::CAUGHT_UP_BYTES;

/// Maximum age of a CPU time sample that is reused to measure load. Load is computed from two samples. If the
/// previous sample is too old, two new ones are taken [`SPAN_MIN`] apart.
const SPAN_MAX: Duration = Duration::from_secs(5);

/// Minimum interval between CPU time samples. The kernel counts in 10 ms ticks.
const SPAN_MIN: Duration = Duration::from_millis(100);

/// Minimum CPU capacity, in CPUs, that non-guest processes must leave free for the node to report itself as
/// available. The minimum applies only if guests run at idle priority.
pub const CPU_PART_MIN: f64 = 0.5;

/// A request from home for CPU and memory usage, either of the whole node or of each guest.
#[derive(Debug)]
pub enum LoadQuery {
    /// Asks for the node's overall CPU usage, free memory and number of guests.
    Load(Answer<Load>),
    /// Asks for each guest's CPU time and memory use.
    Uses(Answer<Vec<GuestUsage>>),
    /// Requests the files that these guests map for reading.
    ReadMappings(Vec<Pid>, Answer<Vec<ReadMapping>>),
}

/// A sample of the CPU time used by the whole node and by one home's guests. The guests' time includes that
/// of the afield process that serves them.
#[derive(Clone, Copy)]
pub struct CpuSample {
    times: CpuTimes,
    guests: Duration,
}

/// The number of CPUs that were busy between two samples, by who used them.
#[derive(Debug, Clone, Copy, Default)]
pub struct CpuUse {
    pub guests: f64,
    pub others: f64,
    pub others_without_nice: f64,
}

impl CpuUse {
    pub fn between((first, second): (CpuSample, CpuSample)) -> Self {
        let span = (second.times.at - first.times.at).as_secs_f64();
        let part = |first: Duration, second: Duration| second.saturating_sub(first).as_secs_f64() / span;
        let (all, guests) = (Cpus::now(), part(first.guests, second.guests));
        let others = |first, second| all.taken_by((part(first, second) - guests).max(0.0));
        Self {
            guests,
            others: others(first.times.busy, second.times.busy),
            others_without_nice: others(first.times.busy_without_nice, second.times.busy_without_nice),
        }
    }
}

/// Answers home's queries about this node's CPU and memory usage until `questions` is closed. Usage is
/// sampled only when home asks.
pub fn serve(
    Context { guests, writer, .. }: &Context,
    (limits, quota): (&Limits, &Quota),
    init: Pid,
    questions: &Receiver<LoadQuery>,
) {
    let mut before: Option<CpuSample> = None;
    for question in questions {
        // A measurement would be too late behind a spool. Otherwise it follows the exits that it reflects.
        let is_behind = writer
            .status()
            .is_some_and(|status| status.traffic.waiting_bytes > CAUGHT_UP_BYTES);
        let answer = match question {
            LoadQuery::Load(answer) => answer,
            LoadQuery::ReadMappings(pids, answer) => {
                if let Err(error) = answer.send(&crate::migration::read_mappings(guests, &pids)) {
                    debug!("notifying home: {error}");
                }
                continue;
            }
            LoadQuery::Uses(answer) => {
                if let Err(error) = writer.overtaking(is_behind, || answer.send(&uses(guests))) {
                    debug!("notifying home: {error}");
                }
                continue;
            }
        };
        let is_recent = |previous: &CpuSample| (SPAN_MIN..SPAN_MAX).contains(&previous.times.at.elapsed());
        let first = before.filter(is_recent).or_else(|| {
            let first = sample(guests, init)?;
            std::thread::sleep(SPAN_MIN);
            Some(first)
        });
        let second = sample(guests, init);
        before = second;
        let load = load(guests, limits, quota, first.zip(second));
        if let Err(error) = writer.overtaking(is_behind, || answer.send(&load)) {
            debug!("notifying home: {error}");
        }
    }
}

/// The processes of a contained job reap their own children.
fn cpu_time_ns(guests: &Guests, pid: Pid) -> Option<i128> {
    let processes = guests.processes_of(pid);
    let (leader, members) = processes.split_first()?;
    let of_member =
        |member: &Pid| Some(process::processor_time_ns(*member)? + children_time(*member).as_nanos() as i128);
    Some(process::processor_time_ns(*leader)? + members.iter().filter_map(of_member).sum::<i128>())
}

fn uses(guests: &Guests) -> Vec<GuestUsage> {
    let is_runnable =
        |process: &Pid| Status::of(process).is_ok_and(|status| status.text("State") == Some("R (running)"));
    guests
        .leaders()
        .into_iter()
        .filter_map(|GuestThread { pid, .. }| {
            let processes = guests.processes_of(pid);
            Some(GuestUsage {
                pid,
                cpu_ns: cpu_time_ns(guests, pid)? as u64,
                is_runnable: processes.iter().any(is_runnable),
                resident: processes.into_iter().map(resident_bytes).sum(),
            })
        })
        .collect()
}

pub fn sample(guests: &Guests, init: Pid) -> Option<CpuSample> {
    let running = guests.leaders();
    let running = running
        .iter()
        .filter_map(|leader| cpu_time_ns(guests, leader.pid));
    let nanoseconds: i128 = running.sum();
    // Count this session process too, since it works for the guests.
    let own = clock_gettime(ClockId::ProcessCPUTime);
    let own = Duration::new(own.tv_sec as u64, own.tv_nsec as u32);
    Some(CpuSample {
        times: CpuTimes::now()?,
        // Init reaps all guests, so its child times cover those that have exited.
        guests: Duration::from_nanos(nanoseconds as u64) + children_time(init) + own,
    })
}

/// Returns the total CPU time of a process's reaped children.
fn children_time(process: Pid) -> Duration {
    let ticks = Stat::of(process).map_or(0, |stat| {
        (16..=17).filter_map(|number| stat.field::<u64>(number)).sum()
    });
    Duration::from_millis(ticks * 10)
}

fn load(guests: &Guests, limits: &Limits, quota: &Quota, looks: Option<(CpuSample, CpuSample)>) -> Load {
    let all = Cpus::now();
    let cpus = all.whole();
    let cpu = looks.map(CpuUse::between).unwrap_or_default();
    let (mut memory_total, mut memory_free) = machine::memory();
    if let Some(most) = limits.memory_bytes {
        memory_total = memory_total.min(most);
        memory_free = memory_free.min(most.saturating_sub(used_at_most(guests)));
    }
    let openness = if quota.is_draining() {
        Availability::Draining
    } else if !limits.competes && cpu.others_without_nice > f64::from(cpus) - CPU_PART_MIN {
        Availability::OwnerBusy
    } else {
        Availability::Open
    };
    Load {
        cpus,
        busy: cpu.others.min(f64::from(cpus)),
        used: cpu.guests,
        competes: limits.competes,
        memory_total,
        memory_free,
        guests: guests.leaders().len() as u32,
        speed: machine::speed(),
        wall_ms: afield_link::wall_clock::reported_ms(),
        part: all.fraction_max(),
        openness,
    }
}
