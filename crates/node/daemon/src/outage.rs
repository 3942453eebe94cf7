//! Keeps guests running while home is away.
//!
//! All effects of a guest pass through home, which fences those that come too late. An outage is therefore only a long
//! delay: writes go to the [spool](afield_context::spool), and other calls wait. The exception is a job whose lock may pass to another process,
//! and whose effects home cannot fence. Such a job is paused.

pub mod idle_jobs;
pub mod orphans;

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use afield_context::Context;
use afield_context::spool::SILENCE_MAX;
use afield_context::threads::start;
use afield_fuse_server::FuseServer;
use afield_fuse_server::outage;
use afield_guests::Guests;
use afield_guests::status::name_of;
use afield_intercept::SupervisorState;
use afield_link::carrier::Status;
use afield_link::outage::{LEASE_THREAD, SPOOL_BYTES_MAX, WaitingCall, uptime};
use afield_linux::arch::nr;
use afield_linux::proc::{self, Call, Stat, call_now};
use afield_linux::{Pid, Timer, machine};
use afield_pause_points::PausePoint;
use afield_proxies::Proxies;
use afield_rpc::CallError;
use afield_sync::{Mutex, rank};
use afield_trace::{Handle, Order, Pause};
use tracing::{debug, info};

/// The interval at which the link is examined during an outage.
const STEP: Duration = Duration::from_millis(100);

/// The silence from which home counts as away.
const AWAY_TIME: Timer = Timer::new("away", SILENCE_MAX, SILENCE_MAX);

/// Number of steps after which the guests are examined again.
const SURVEY_STEPS: u64 = 10;

/// Number of steps after which the spool may grow again. Each time, a write that has waited may be sent twice.
const GROWTH_STEPS: u64 = 40;

/// The least rate at which the spool grows. A link often fades before it breaks.
const GROWTH_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// The spool takes at most this fraction of the memory that is available to the guests.
const MEMORY_SHARE: u64 = 8;

/// The room in the send queue for frames that the spool does not count, such as reports and mapped pages.
const HEADROOM_BYTES: usize = 32 << 20;

/// The length of the send queue below which home has caught up.
pub const CAUGHT_UP_BYTES: usize = 1 << 20;

/// Maximum number of waiting calls that are reported for one job and outage.
const REPORTS_MAX: usize = 3;

/// The guests that home has granted a lock, and whose effects it cannot fence.
#[derive(Debug, Default)]
pub struct LeaseHolders(Mutex<HashSet<Pid>, rank::LeaseHolders>);

impl LeaseHolders {
    pub fn add(&self, guests: &Guests, pid: Pid) {
        let mut holders = self.0.lock();
        holders.insert(pid);
        holders.retain(|pid| guests.process(*pid).is_some());
    }
}

/// A guest's thread.
struct Thread {
    tid: Pid,
    pid: Pid,
    job: Pid,
    /// The id of its forwarded call.
    call: Option<u64>,
}

/// The state of the guests' threads when they were last examined.
#[derive(Default)]
struct Survey {
    /// Its [`uptime`].
    time: Duration,
    sleep_counts: HashMap<Pid, Option<u64>>,
    /// The threads whose calls have been reported during this outage, by job.
    reported: HashMap<Pid, Vec<Pid>>,
}

struct Watcher {
    context: Arc<Context>,
    proxies: Arc<Proxies>,
    files: Arc<FuseServer>,
    tracer: Arc<Handle>,
    holders: Arc<LeaseHolders>,
    memory_bytes: Option<u64>,
    /// The [`uptime`] at the start of the session.
    began: Duration,
}

/// Starts the thread that handles outages, if the link can have any. `memory_bytes` is the guests' limit.
pub fn watch(
    supervisor: &SupervisorState,
    files: &Arc<FuseServer>,
    memory_bytes: Option<u64>,
) -> io::Result<Arc<LeaseHolders>> {
    let holders = Arc::default();
    let watcher = Watcher {
        context: Arc::clone(&supervisor.context),
        proxies: Arc::clone(&supervisor.proxies),
        files: Arc::clone(files),
        tracer: Arc::clone(&supervisor.tracer),
        holders: Arc::clone(&holders),
        memory_bytes,
        began: uptime(),
    };
    if supervisor.context.writer.status().is_some() {
        start("outages", move || {
            if let Err(error) = watcher.run() {
                debug!("notifying home: {error}");
            }
        })?;
    }
    Ok(holders)
}

impl Watcher {
    fn run(&self) -> Result<(), CallError> {
        let writer = &self.context.writer;
        let mut is_catching_up = false;
        while let Some(status) = writer.status() {
            if status.silent >= AWAY_TIME.get() {
                self.bridge(&status)?;
                is_catching_up = true;
            } else if !is_catching_up {
                sleep(AWAY_TIME.get() - status.silent);
            } else if status.traffic.waiting_bytes > CAUGHT_UP_BYTES {
                sleep(STEP);
            } else {
                // Any earlier, the threads that serve guests would block behind the spooled frames.
                writer.set_spool_bytes(0);
                is_catching_up = false;
            }
        }
        Ok(())
    }

    /// Returns when home is back.
    fn bridge(&self, status: &Status) -> Result<(), CallError> {
        let (context, files) = (&self.context, &self.files);
        let available = machine::memory().1.min(self.memory_bytes.unwrap_or(u64::MAX));
        let bytes = SPOOL_BYTES_MAX.min((available / MEMORY_SHARE) as usize);
        let rate = status.traffic.bytes_per_second.max(GROWTH_BYTES_PER_SECOND_MIN);
        info!(bytes, rate, "home is away");

        self.pause_lease_holders();
        context.writer.set_spool_bytes(bytes + HEADROOM_BYTES);
        context.writer.expect_urgent();
        context.home.spooling(true)?;
        outage::open(files, bytes);

        let mut survey = Survey::default();
        let while_away = std::iter::from_fn(|| {
            context
                .writer
                .status()
                .filter(|status| status.silent >= AWAY_TIME.get())
        });
        for (step, status) in (0..).zip(while_away) {
            if step % GROWTH_STEPS == 0 {
                let carried = rate.saturating_mul(status.silent.as_secs()) as usize;
                context
                    .spool
                    .allow(bytes.min(carried), status.traffic.waiting_bytes);
            }
            outage::take_waiting_calls(files);
            if step % SURVEY_STEPS == 0 {
                self.pause_lease_holders();
                self.report_waits(&mut survey)?;
                PausePoint::SessionSurvey.reach();
            }
            sleep(STEP);
        }

        info!("home is back");
        outage::close(files);
        self.tracer.send(Order::Unpause(Pause::Lease));
        context.home.spooling(false)
    }

    fn pause_lease_holders(&self) {
        let (threads, holders) = (threads(&self.context), self.holders.0.lock().clone());
        let holds = |thread: &&Thread| {
            holders.contains(&thread.pid)
                || name_of(thread.tid).is_some_and(|name| name == LEASE_THREAD.as_bytes())
        };
        let jobs: HashSet<Pid> = threads.iter().filter(holds).map(|thread| thread.job).collect();

        if !jobs.is_empty() {
            let paused = threads.iter().filter(|thread| jobs.contains(&thread.job));
            let pids = paused.map(|thread| thread.pid).collect();
            self.tracer.send(Order::Pause(Pause::Lease, pids));
        }
    }

    /// Tells home of the calls that have waited since the previous survey. The node completes others from its caches.
    fn report_waits(&self, survey: &mut Survey) -> Result<(), CallError> {
        let context = &self.context;
        let mut requests: HashMap<_, _> = outage::waiting_threads(&self.files).into_iter().collect();
        let since = std::mem::replace(&mut survey.time, uptime()).saturating_sub(self.began);
        let counts = std::mem::take(&mut survey.sleep_counts);

        // A contained job's programs say more than its relay.
        let mut all = members(context, requests.keys().copied());
        all.extend(threads(context));

        for thread in all {
            let (earlier, request) = (
                survey.reported.entry(thread.job).or_default(),
                requests.remove(&thread.tid),
            );
            if earlier.len() >= REPORTS_MAX || earlier.contains(&thread.tid) {
                continue;
            }
            let count = sleep_count(thread.tid);
            survey.sleep_counts.insert(thread.tid, count);
            if counts.get(&thread.tid) != Some(&count) {
                continue;
            }
            let number = if is_executing(thread.tid) {
                Some(nr::EXECVE)
            } else if let Call::Blocked(call) = call_now(thread.tid) {
                call.map(|call| call.number)
            } else {
                continue;
            };

            let waits = match number {
                // The child's own call says more.
                Some(nr::WAIT4 | nr::WAITID) => false,
                Some(nr::WRITE | nr::WRITEV | nr::PWRITE64 | nr::PWRITEV | nr::PWRITEV2)
                    if context.spool.is_pacing() =>
                {
                    false
                }
                // The tracer holds the thread until home has allocated a pid.
                Some(nr::FORK | nr::VFORK | nr::CLONE | nr::CLONE3) => {
                    Stat::of(thread.tid).is_ok_and(|stat| stat.is_in("t"))
                }
                _ => {
                    request.is_some()
                        || thread
                            .call
                            .is_some_and(|id| !self.proxies.streams().is_withheld(id))
                }
            };
            if waits {
                earlier.push(thread.tid);
                context.home.waits(WaitingCall {
                    pid: thread.pid,
                    number,
                    file: request.flatten(),
                    is_spool_full: context.spool.is_full(),
                    since,
                })?;
            }
        }
        Ok(())
    }
}

/// Returns a value that stays the same for as long as a thread does not wake up.
fn sleep_count(tid: Pid) -> Option<u64> {
    proc::Status::of(tid).ok()?.number("voluntary_ctxt_switches")
}

/// Returns whether a thread has given up its old program, and has yet to map the new one. It may wait for home to close a file,
/// and reading its current call would then block too.
fn is_executing(tid: Pid) -> bool {
    let is_empty = |status: &proc::Status, key| status.number::<u64>(key) == Some(0);
    proc::Status::of(tid).is_ok_and(|status| is_empty(&status, "VmExe") && is_empty(&status, "VmLib"))
}

/// Returns those of the threads `tids` that run a contained job's programs. Each has the pid of its relay, since home knows no other.
fn members(context: &Context, tids: impl Iterator<Item = Pid>) -> Vec<Thread> {
    let guests = &context.guests;
    let describe = |tid: Pid| {
        let pid = guests.member(tid)?.guest;
        let job = guests.lock().process(pid)?.deferral.0;
        Some(Thread {
            tid,
            pid,
            job,
            call: None,
        })
    };
    tids.filter_map(describe).collect()
}

fn threads(context: &Context) -> Vec<Thread> {
    let (register, mut all) = (context.guests.lock(), Vec::new());
    for pid in register.pids() {
        let Some(process) = register.process(pid).filter(|process| process.executed) else {
            continue;
        };
        all.extend(process.threads.iter().map(|&tid| Thread {
            tid,
            pid,
            job: process.deferral.0,
            call: register.thread(tid).and_then(|thread| thread.call),
        }));
    }
    all
}
