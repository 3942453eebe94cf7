//! Enforces `RLIMIT_FSIZE` for guests.
//!
//! The node's kernel applies the limit to regular files that a guest opens, and to memfds and shared memory.
//! Two kinds of descriptors must be exempt:
//!
//! * Sockets, pipes and terminals at home, which the node's kernel mistakes for regular files.
//! * Files that the job inherited. Their offset is kept at home, so the deputy enforces the limit.
//!
//! The node therefore intercepts the writes of a guest that has this limit. It lifts the soft limit during
//! each write to an exempt descriptor. A hard limit on the node would prevent that, so the guest's hard limit
//! is set only at home.
//!
//! The members of a contained job have no tracer. The proxies complete their writes instead (`proxies::whole_writes`).

use std::collections::HashMap;
use std::time::{Duration, Instant};

use afield_context::Context;
use afield_guests::descriptors::look_up;
use afield_guests::sys::credentials::{self, UNLIMITED};
use afield_guests::sys::process;
use afield_linux::Pid;
use afield_linux::arch::Call;
use afield_proxies::Proxies;
use tracing::debug;

use crate::filters::Watch;
use crate::tracees::{Operation, Tracees};

const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// The write of a thread that gets no CPU for this long may fail with `EFBIG`.
const CHECK_TIME_MAX: Duration = Duration::from_secs(30);

/// Tracks the writes during which a guest's `RLIMIT_FSIZE` is lifted. These are the writes to descriptors
/// held at home. The node's kernel sees such descriptors as regular files, so it would apply the limit even
/// to sockets, pipes and terminals.
#[derive(Debug, Default)]
struct Exempt {
    /// The threads that are in a write for which `RLIMIT_FSIZE` was temporarily lifted.
    ///
    /// Each entry holds the thread id and its count of voluntary context switches before the write. A higher
    /// count shows that the write has blocked. A blocked write has passed the kernel's check, so it no longer
    /// needs the limit lifted.
    threads: Vec<(Pid, Option<u64>)>,
    /// The process's soft `RLIMIT_FSIZE`, saved while the limit is lifted.
    soft: u64,
    lifted: bool,
}

/// The guests' exemptions from `RLIMIT_FSIZE`, by pid.
#[derive(Default)]
pub(crate) struct FileLimits(HashMap<Pid, Exempt>);

impl FileLimits {
    /// Sets the soft limit of guest `pid`, at the request of thread `caller`.
    pub fn set(&mut self, context: &Context, tracees: &mut Tracees, caller: Pid, pid: Pid, soft: u64) {
        let Some(leader) = context.guests.leader_of(pid) else {
            return;
        };
        match self.0.get_mut(&pid).filter(|exempt| exempt.lifted) {
            Some(exempt) => exempt.soft = soft,
            None => set(leader, soft),
        }

        // A thread must install a filter itself. If another process sets the limit, it therefore applies to all
        // writes.
        if soft != UNLIMITED && tracees.thread(caller).is_some_and(|thread| thread.pid == pid) {
            tracees.watch(caller, Watch::Writes);
        }
    }

    /// Restores the limit in a child that was forked while its parent's limit was lifted.
    pub fn inherit(&self, parent: Pid, child: Pid) {
        if let Some(exempt) = self.0.get(&parent).filter(|exempt| exempt.lifted) {
            set(child, exempt.soft);
        }
    }

    /// Handles the seccomp stop of a write, and lifts the limit if the descriptor is held at home.
    pub fn write_call(&mut self, proxies: &Proxies, tid: Pid, pid: Pid, call: Call) -> Option<Operation> {
        let exempt = self.0.entry(pid).or_default();
        let is_at_home = look_up(tid, call.arguments[0] as u32)
            .is_some_and(|descriptor| proxies.object_of(descriptor.inode).is_some());
        if is_at_home && lift(exempt, tid) {
            return Some(Operation::UnlimitedWrite);
        }

        // The kernel checks the limit when a write starts, so writes that have since blocked no longer need it
        // lifted.
        if exempt.lifted {
            exempt.threads.iter().copied().for_each(await_check);
            exempt.lifted = false;
            set(tid, exempt.soft);
        }
        None
    }

    /// Ends a thread's exemption, and restores the limit if no other thread of `pid` is exempt.
    pub fn write_ended(&mut self, context: &Context, tid: Pid, pid: Pid) {
        let Some(exempt) = self.0.get_mut(&pid) else {
            return;
        };

        exempt.threads.retain(|(other, _)| *other != tid);
        if exempt.threads.is_empty()
            && std::mem::take(&mut exempt.lifted)
            && let Some(leader) = context.guests.leader_of(pid)
        {
            set(leader, exempt.soft);
        }
    }

    pub fn forget_process(&mut self, pid: Pid) {
        self.0.remove(&pid);
    }
}

fn set(tid: Pid, soft: u64) {
    if let Err(error) = credentials::set_file_limit(tid, soft) {
        debug!("the file size limit of {tid}: {error}");
    }
}

/// Lifts `RLIMIT_FSIZE` for a thread's process. Returns false if no limit is set.
fn lift(exempt: &mut Exempt, tid: Pid) -> bool {
    if !exempt.lifted {
        match credentials::file_limit(tid) {
            Ok(UNLIMITED) => return false,
            Ok(soft) => exempt.soft = soft,
            Err(error) => {
                debug!("the file size limit of {tid}: {error}");
                return false;
            }
        }
        set(tid, UNLIMITED);
        exempt.lifted = true;
    }
    exempt.threads.push((tid, process::voluntary_switches(tid)));
    true
}

/// Waits until a thread's write has passed the kernel's `RLIMIT_FSIZE` check. The thread only needs a CPU: the check
/// comes first, and the write then either blocks or reaches its syscall-exit stop.
fn await_check((tid, before): (Pid, Option<u64>)) {
    let deadline = Instant::now() + CHECK_TIME_MAX;
    while process::state(tid) == Some(b'R') && process::voluntary_switches(tid) <= before {
        if Instant::now() >= deadline {
            return tracing::warn!("thread {tid} gets no CPU; its write is subject to the file size limit");
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
