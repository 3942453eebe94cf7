//! Finds out what the jobs of a home that has restarted wait for, and which of them can do nothing more.
//!
//! A job is stuck if its threads stay asleep, each waiting for home or, without a timeout, for the others. Any other wait may
//! end, so such a job stays, and is only described.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use afield_abi::syscalls;
use afield_context::Context;
use afield_fuse_server::FuseServer;
use afield_fuse_server::outage;
use afield_fuse_server::outage::Subject;
use afield_guests::contained::ToInit;
use afield_link::contain::{ProjectRoot, SI_MEMBERS};
use afield_link::undelivered::Job;
use afield_linux::Pid;
use afield_linux::arch::nr;
use afield_linux::proc::{self, Call, CurrentCall, Stat, Status, call_now};
use afield_tree::Tree;
use std::sync::Arc;
use tracing::debug;

use super::{Thread, sleep_count, threads};

/// The cause of a thread's wait. A later variant says more about its job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    Child,
    /// A pipe or lock that only its own job can use.
    Peer,
    Other,
    /// A call at home, which a signal may interrupt.
    Call,
    /// A file or a pid.
    Home,
}

struct Wait {
    cause: Cause,
    number: Option<u32>,
    file: Option<Subject>,
}

/// The state of the jobs when they were last examined.
#[derive(Default)]
pub struct Survey {
    sleep_counts: HashMap<Pid, u64>,
    seemed_stuck: HashSet<Pid>,
    /// For `afield ps`.
    pub waits: Vec<(Pid, String)>,
}

impl Survey {
    /// Examines the jobs again, and returns those that have been stuck twice in a row.
    pub fn stuck_jobs(&mut self, context: &Context, tree: &Tree, files: &Arc<FuseServer>) -> Vec<Pid> {
        let mut requests: HashMap<_, _> = outage::waiting_threads(files).into_iter().collect();
        let counts = std::mem::take(&mut self.sleep_counts);
        let mut stuck = HashSet::new();
        self.waits.clear();

        for (job, threads) in program_threads(context) {
            let waits = Vec::from_iter(threads.iter().filter_map(|thread| {
                let count = sleep_count(thread.tid)?;
                self.sleep_counts.insert(thread.tid, count);
                (counts.get(&thread.tid) == Some(&count))
                    .then(|| Wait::of(thread, requests.remove(&thread.tid)))?
            }));

            let has = |cause| waits.iter().any(|wait| wait.cause == cause);
            let is_asleep = waits.len() == threads.len();
            if is_asleep && !has(Cause::Other) && !has(Cause::Call) && (has(Cause::Home) || !has(Cause::Peer))
            {
                stuck.insert(job);
            }
            let shown = waits
                .iter()
                .filter(|wait| is_asleep || wait.cause >= Cause::Call)
                .max_by_key(|wait| (wait.cause, wait.number, &wait.file));
            self.waits
                .extend(shown.map(|wait| (job, wait.describe(context, tree))));
        }

        // Until the spool is open, writes wait too.
        let spool = &context.spool;
        if !spool.is_open() || spool.is_pacing() || spool.lacks_disk() {
            stuck.clear();
        }
        let earlier = std::mem::replace(&mut self.seemed_stuck, stuck);
        earlier.intersection(&self.seemed_stuck).copied().collect()
    }
}

impl Wait {
    /// Returns `None` for a thread that runs, or only pauses. `request` is its FUSE request that waits for home.
    fn of(thread: &Thread, request: Option<Option<Subject>>) -> Option<Self> {
        let Call::Blocked(call) = call_now(thread.tid) else {
            return None;
        };
        let is_in = |states| Stat::of(thread.tid).is_ok_and(|stat| stat.is_in(states));

        let number = call.map(|call| call.number);
        let cause = match number {
            _ if request.is_some() => Cause::Home,
            Some(nr::NANOSLEEP | nr::CLOCK_NANOSLEEP) => return None,
            Some(nr::WAIT4 | nr::WAITID) => Cause::Child,
            Some(nr::FORK | nr::VFORK | nr::CLONE | nr::CLONE3) if is_in("t") => Cause::Home,
            // The child of a `vfork` has yet to execute its program.
            Some(nr::VFORK | nr::CLONE | nr::CLONE3) if is_in("D") => Cause::Peer,
            _ if thread.call.is_some() => Cause::Call,
            _ if is_in("S") && call.is_some_and(|call| awaits_peer(thread.tid, call)) => Cause::Peer,
            _ => Cause::Other,
        };
        Some(Self {
            cause,
            number,
            file: request.flatten(),
        })
    }

    fn describe(&self, context: &Context, tree: &Tree) -> String {
        let call = self.number.map_or("a page fault", |number| {
            syscalls::row(number).map_or("a system call", |row| row.name)
        });
        // The text goes to the node's disk, which must not get the names of encrypted files.
        let Some((inode, name)) = self.file.as_ref().filter(|_| context.receipts.is_enabled()) else {
            return format!(
                "{}in {call}",
                if self.cause >= Cause::Call {
                    "for home "
                } else {
                    ""
                }
            );
        };

        let mut path = tree.cached().path_of(*inode);
        if !name.is_empty() {
            path.extend([b"/", &name[..]].concat());
        }
        format!("for home in {call} on {}", String::from_utf8_lossy(&path))
    }
}

/// Returns whether only another thread of the job can end `call`.
fn awaits_peer(tid: Pid, CurrentCall { number, arguments }: CurrentCall) -> bool {
    let is_private = match number {
        nr::READ | nr::READV | nr::WRITE | nr::WRITEV => {
            proc::link(&format!("{tid}/fd/{}", arguments[0])).is_ok_and(|file| file.starts_with(b"pipe:"))
        }
        nr::FUTEX => arguments[1] & libc::FUTEX_PRIVATE_FLAG as u64 != 0 && arguments[3] == 0,
        _ => false,
    };
    let handled = || Status::of(tid).ok()?.mask("SigCgt");
    is_private && handled().is_some_and(|signals| signals & 1 << (libc::SIGALRM - 1) == 0)
}

/// Returns the threads that run each job's programs. A contained job's relay and init only serve those.
fn program_threads(context: &Context) -> BTreeMap<Pid, Vec<Thread>> {
    let (mut jobs, mut relays) = (BTreeMap::<Pid, Vec<Thread>>::new(), HashSet::new());
    for thread in threads(context) {
        let all = jobs.entry(thread.job).or_default();
        match context.guests.job(thread.pid) {
            Some(job) if relays.insert(thread.pid) => {
                let members = job.processes().into_iter().filter(|pid| *pid != job.init);
                let tids = members.flat_map(|pid| proc::threads(pid).unwrap_or_else(|_| vec![pid]));
                let living = tids.filter(|tid| !Stat::of(tid).is_ok_and(|stat| stat.is_in("Z")));
                all.extend(living.map(|tid| Thread {
                    tid,
                    call: None,
                    ..thread
                }));
            }
            Some(_) => {}
            None => all.push(thread),
        }
    }
    jobs
}

/// Returns the jobs whose programs have not all exited. A relay may stay after those, because it waits for home.
pub fn unfinished_jobs(context: &Context) -> BTreeSet<Arc<Job>> {
    let mut pids = context.guests.lock().pids();
    pids.retain(|pid| {
        context
            .guests
            .job(*pid)
            .is_none_or(|job| job.processes().len() > 1)
    });
    let job_of = |pid| afield_context::receipts::job_of(context, pid);
    pids.into_iter().filter_map(job_of).collect()
}

/// Returns the project of each contained job.
pub fn projects(context: &Context) -> BTreeMap<Pid, ProjectRoot> {
    let of_relay = |pid| {
        let job = context.guests.lock().process(pid)?.deferral.0;
        Some((job, context.guests.job(pid)?.started_in.clone()?))
    };
    let pids = context.guests.lock().pids();
    pids.into_iter().filter_map(of_relay).collect()
}

/// Sends `SIGTERM` to all processes of `job`.
pub fn terminate_job(context: &Context, job: Pid) {
    let (signal, code) = (libc::SIGTERM, SI_MEMBERS);
    let pids = context.guests.lock().pids();
    for pid in pids {
        let contained = context.guests.job(pid);
        let register = context.guests.lock();
        let Some(guest) = register.process(pid).filter(|guest| guest.deferral.0 == job) else {
            continue;
        };

        if let Some(contained) = contained {
            drop(register);
            contained.tell(&ToInit::Signal { signal, code });
        } else if let Err(error) = afield_guests::sys::signals::kill(guest.leader, signal) {
            debug!("terminating {}: {error}", guest.leader);
        }
    }
}

pub fn kill_jobs(context: &Context, jobs: &HashSet<Pid>) {
    let pids = context.guests.lock().pids();
    for pid in pids {
        let register = context.guests.lock();
        let Some(guest) = register
            .process(pid)
            .filter(|guest| jobs.contains(&guest.deferral.0))
        else {
            continue;
        };
        if let Err(error) = afield_guests::sys::signals::kill(guest.leader, libc::SIGKILL) {
            debug!("killing {}: {error}", guest.leader);
        }
        drop(register);

        // A relay that waits for home cannot die.
        context.guests.job(pid).inspect(|job| job.kill());
    }
}
