//! Preserves a guest's resource usage totals when it migrates to this node.
//!
//! The node's kernel counts from zero, and its counters cannot be set. The node therefore intercepts a
//! migrated guest's `getrusage`, and adds the earlier usage to the result. The node also checks the guest's
//! total CPU time against `RLIMIT_CPU`.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::usage::{RUSAGE_BYTES, Usage};
use afield_context::Context;
use afield_context::tracer::Correction;
use afield_guests::sys::memory;
use afield_guests::sys::process::processor_time_ns;
use afield_guests::sys::signals::{self, INFO_BYTES, info};
use afield_image::{Image, ThreadId};
use afield_life::node::Stage;
use afield_linux::Pid;
use afield_linux::arch::{Registers, nr};
use afield_linux::proc::limits_of;
use rustix::process::{Resource, Rlimit, prlimit};
use tracing::debug;

use crate::log_failure;
use crate::signals::Signals;
use crate::tracees::Tracees;

/// Time between checks of a moved guest's `RLIMIT_CPU`. The limit itself is in whole seconds.
const CPU_LIMIT_INTERVAL: Duration = Duration::from_secs(1);

fn cpu_time(usage: &Usage) -> Duration {
    Duration::from_micros(usage.user_us.saturating_add(usage.system_us))
}

/// The resources that guests used before they moved to this node.
pub(crate) struct EarlierUsage {
    context: Arc<Context>,
    /// The usage of whole processes is in the guest registry.
    threads: HashMap<Pid, Usage>,
    /// The time of each guest's next `RLIMIT_CPU` check.
    cpu_limit_checks: HashMap<Pid, Instant>,
}

impl EarlierUsage {
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            threads: HashMap::new(),
            cpu_limit_checks: HashMap::new(),
        }
    }

    /// Records the resource usage of an arriving guest.
    pub fn add_process(&mut self, pid: Pid, image: &Image) {
        if let Some(process) = self.context.guests.lock().process_mut(pid) {
            process.earlier_usage = image.usage;
            process.earlier_statistics = Some(image.statistics);
        }

        // Below this, the kernel's own enforcement is as accurate as polling.
        if cpu_time(&image.usage) >= CPU_LIMIT_INTERVAL {
            self.cpu_limit_checks.insert(pid, Instant::now());
        }
    }

    pub fn add_thread(&mut self, tid: Pid, usage: Usage) {
        self.threads.insert(tid, usage);
    }

    pub fn forget_thread(&mut self, tid: Pid) {
        self.threads.remove(&tid);
    }

    pub fn forget_process(&mut self, pid: Pid) {
        self.cpu_limit_checks.remove(&pid);
    }

    /// Adds a guest's resource usage on earlier machines to its new checkpoint, `image`. The node's kernel
    /// has counted only the usage on this node.
    pub fn add_to_image(&self, ids: &[ThreadId], image: &mut Image) {
        if let Some(leader) = ids.first() {
            image.usage.add(&self.context.guests.earlier_usage(leader.outer));
            let earlier = self.context.guests.earlier_statistics(leader.outer);
            image.statistics.add(&earlier.unwrap_or_default());
        }
        for (saved, id) in image.threads.iter_mut().zip(ids) {
            if let Some(earlier) = self.threads.get(&id.outer) {
                saved.usage.add(earlier);
            }
        }
    }

    /// Returns the correction, if any, for a thread's `getrusage(who)`.
    pub fn correction(&self, tid: Pid, who: i32) -> Option<Correction> {
        let earlier = match who {
            libc::RUSAGE_THREAD => *self.threads.get(&tid)?,
            _ => self.context.guests.earlier_usage(tid),
        };
        (earlier != Usage::default()).then(|| Correction::Usage(Box::new(earlier)))
    }

    pub fn poll_interval(&self) -> Option<Duration> {
        (!self.cpu_limit_checks.is_empty()).then_some(CPU_LIMIT_INTERVAL)
    }

    /// Enforces `RLIMIT_CPU` for the moved guests whose periodic check is due.
    pub fn poll(&mut self, tracees: &Tracees, signals: &mut Signals) {
        let now = Instant::now();
        let due = self.cpu_limit_checks.iter().filter(|(_, time)| **time <= now);
        for pid in due.map(|(pid, _)| *pid).collect::<Vec<_>>() {
            self.cpu_limit_checks.insert(pid, now + CPU_LIMIT_INTERVAL);
            if tracees
                .process(pid)
                .is_some_and(|process| process.life.stage() == Stage::Running)
            {
                self.enforce_cpu_limit(signals, pid);
            }
        }
    }

    /// Kills a guest at its hard CPU limit. At the soft limit, sends `SIGXCPU` and raises that limit by one
    /// second, as the kernel does. Returns `None` if the guest has exited.
    fn enforce_cpu_limit(&mut self, signals: &mut Signals, pid: Pid) -> Option<()> {
        let leader = self.context.guests.leader_of(pid)?;
        let (soft, hard) = *limits_of(leader).ok()?.get(libc::RLIMIT_CPU as usize)?;
        let here = Duration::from_nanos(processor_time_ns(leader)? as u64);
        let seconds = (here + cpu_time(&self.context.guests.earlier_usage(leader))).as_secs();

        // After a late check, the guest must still get its warning before it is killed.
        if seconds >= soft && soft < hard {
            let raised = Rlimit {
                current: Some(hard.min(seconds + 1)),
                maximum: Some(hard),
            };
            if let Err(error) = prlimit(Some(leader.to_rustix()?), Resource::Cpu, raised) {
                // The kernel still enforces the limit on the time used here.
                debug!("CPU limit of {pid}: {error}");
                self.cpu_limit_checks.remove(&pid);
            }

            let mut siginfo = [0; INFO_BYTES];
            siginfo[info::SIGNAL..][..4].copy_from_slice(&libc::SIGXCPU.to_ne_bytes());
            siginfo[info::CODE..][..4].copy_from_slice(&libc::SI_KERNEL.to_ne_bytes());
            signals.deliver(pid, &siginfo);
        } else if seconds >= hard {
            log_failure(leader, "killing", signals::kill(leader, libc::SIGKILL));
        }
        Some(())
    }
}

/// Adds `earlier` to the result of the `getrusage` call that a stopped thread has just completed.
pub(crate) fn add_to_result(tid: Pid, registers: &Registers, earlier: &Usage) -> io::Result<()> {
    if registers.system_call() != Some(nr::GETRUSAGE) || registers.result() != 0 {
        return Ok(());
    }

    let mut bytes = [0; RUSAGE_BYTES];
    memory::read(tid, registers.arguments()[1], &mut bytes)?;
    earlier.add_to_rusage(&mut bytes);
    memory::write(tid, registers.arguments()[1], &bytes)
}

pub(crate) fn usage_of(usage: &libc::rusage) -> Usage {
    let microseconds =
        |time: libc::timeval| time.tv_sec.max(0) as u64 * 1_000_000 + time.tv_usec.max(0) as u64;
    Usage {
        user_us: microseconds(usage.ru_utime),
        system_us: microseconds(usage.ru_stime),
        resident_kib_max: usage.ru_maxrss.max(0) as u64,
        faults: (usage.ru_minflt.max(0) as u64, usage.ru_majflt.max(0) as u64),
        switches: (usage.ru_nvcsw.max(0) as u64, usage.ru_nivcsw.max(0) as u64),
    }
}
