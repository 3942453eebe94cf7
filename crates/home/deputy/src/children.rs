//! The records of a deputy's child deputies, and of their guests' resource usage.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use afield_home_sys::signals::INFO_BYTES;
use afield_link::wire::Usage;
use afield_linux::{Pid, Timer, pidfd};
use afield_proto::messages::FromDeputy;
use afield_sync::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::channel::Channel;
use crate::workers::Worker;

/// Interval at which the agent is asked whether a child's resource usage can still arrive. If the child's deputy was killed,
/// it arrives once the node has killed the guest.
const USAGE_QUERY_INTERVAL: Timer = Timer::new(
    "usage-queries",
    Duration::from_secs(2),
    Duration::from_millis(100),
);

/// Maximum time that a deputy waits for its child deputies to exit after their job has failed.
const CHILDREN_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks a deputy's child deputies, which serve the children of its guest.
#[derive(Debug, Default)]
pub struct Children {
    table: Mutex<ChildTable>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct ChildTable {
    /// Maps the pid of each unreaped child to its guest's resource usage. The usage is `None` until the child
    /// is about to exit.
    usages: HashMap<Pid, Option<Usage>>,
    /// Child deputies to hide from the guest's `wait`, such as those of cancelled forks. Reaped children stay
    /// in the set, because the deputy checks a pid only after its own `wait` has returned that pid.
    hidden: HashSet<Pid>,
    /// For each unreaped child, the `si_code` of its last `SIGCHLD` and whether the deputy synthesized that
    /// signal.
    signalled: HashMap<Pid, (i32, bool)>,
    /// The total resource usage of all reaped children.
    reaped: Usage,
}

impl Children {
    /// Registers a new child process, clearing any state left by an earlier child with the same pid.
    pub fn register(&self, pid: Pid) {
        let mut known = self.table.lock();
        known.hidden.remove(&pid);
        known.signalled.remove(&pid);
        known.usages.insert(pid, None);
    }

    /// Returns whether to forward a signal from home's kernel to the guest. A `SIGCHLD` is recorded, and is
    /// not forwarded if the deputy has already sent a [synthesized copy](Self::should_synthesize). Other
    /// signals are always forwarded.
    pub fn record_signal(&self, info: &[u8; INFO_BYTES]) -> bool {
        let Some((pid, code)) = parse_sigchld(info) else {
            return true;
        };
        self.table.lock().signalled.insert(pid, (code, false)) != Some((code, true))
    }

    /// Returns whether the deputy must generate the `SIGCHLD` in `info` for its guest. The kernel drops a
    /// `SIGCHLD` while another is pending, so a child's state change can go unreported. Returning true also
    /// marks this state change as reported.
    pub fn should_synthesize(&self, info: &[u8; INFO_BYTES]) -> bool {
        let Some((pid, code)) = parse_sigchld(info) else {
            return false;
        };
        let signalled = &mut self.table.lock().signalled;
        let is_reported = signalled.get(&pid).is_some_and(|(reported, _)| *reported == code);
        if !is_reported {
            signalled.insert(pid, (code, true));
        }
        !is_reported
    }

    /// Returns the pids of all children not yet reaped.
    pub fn pids(&self) -> Vec<Pid> {
        self.table.lock().usages.keys().copied().collect()
    }

    /// Records the resource usage of a child that is about to exit.
    pub fn ended(&self, pid: Pid, usage: Usage) {
        let mut known = self.table.lock();
        if let Some(slot) = known.usages.get_mut(&pid) {
            *slot = Some(usage);
        }
        drop(known);
        self.changed.notify_all();
    }

    /// Records that child `pid` has migrated home. A node normally reports a child's resource usage at exit,
    /// but the deputy must no longer wait for that report.
    pub fn mark_migrated_home(&self, pid: Pid) {
        self.table.lock().usages.remove(&pid);
        self.changed.notify_all();
    }

    /// Hides child `pid` from the guest's wait calls. Returns `false` if it is not a child.
    pub fn hide(&self, pid: Pid) -> bool {
        let mut known = self.table.lock();
        let is_child = known.usages.remove(&pid).is_some();
        if is_child {
            known.hidden.insert(pid);
        }
        is_child
    }

    pub(crate) fn is_hidden(&self, pid: Pid) -> bool {
        self.table.lock().hidden.contains(&pid)
    }

    /// Returns whether the deputy has yet to receive the resource usage of child `pid` from the child's node.
    pub(crate) fn is_usage_pending(&self, pid: Pid) -> bool {
        matches!(self.table.lock().usages.get(&pid), Some(None))
    }

    /// Waits until a node reports the resource usage of child `pid`, the agent rules that out, or the session ends.
    ///
    /// The main thread receives that report, so this goes through [`Worker::wait`], which lets it proceed.
    pub(crate) fn await_usage(&self, channel: &Channel, worker: &mut Worker<'_>, pid: Pid) {
        let is_pending = |known: &mut ChildTable| matches!(known.usages.get(&pid), Some(None));
        while self.is_usage_pending(pid) && !channel.is_closed() {
            worker.wait(|_| {
                drop(self.changed.wait_timeout_while(
                    self.table.lock(),
                    USAGE_QUERY_INTERVAL.get(),
                    is_pending,
                ))
            });
            if self.is_usage_pending(pid) {
                channel.send_message(0, &FromDeputy::AwaitsUsage(pid));
            }
        }
    }

    /// Ends the wait for the resource usage of child `pid`, and tells the user.
    pub(crate) fn give_up_usage(&self, channel: &Channel, pid: Pid) {
        if self.is_usage_pending(pid) {
            let text = format!(
                "the CPU time of process {pid} is missing from its parent's totals: its node has not reported it"
            );
            channel.send_message(0, &FromDeputy::Notice(text));
            self.ended(pid, Usage::default());
        }
    }

    /// Stops tracking the reaped child `pid`. Returns its guest's resource usage, if a node has reported it.
    pub(crate) fn reap(&self, pid: Pid) -> Option<Usage> {
        let mut known = self.table.lock();
        known.signalled.remove(&pid);
        let usage = known.usages.remove(&pid).flatten()?;
        known.reaped.add(&usage);
        Some(usage)
    }

    /// Stops tracking child `pid`, and adds its resource usage to the total for reaped children. Used when
    /// the guest has already waited for the child on the node. Returns `false` if `pid` is not a child.
    pub(crate) fn take(&self, pid: Pid) -> bool {
        let mut known = self.table.lock();
        known.signalled.remove(&pid);
        let Some(usage) = known.usages.remove(&pid) else {
            return false;
        };
        known.reaped.add(&usage.unwrap_or_default());
        true
    }

    /// Waits briefly for child deputies to exit, skipping stopped ones. They should exit first: once this
    /// deputy exits, its parent (such as a shell) assumes that the job no longer uses the terminal.
    pub(crate) fn await_exits(&self) {
        let deadline = Instant::now() + CHILDREN_TIMEOUT;
        for child in self.pids() {
            let stopped = afield_home_sys::proc::Stat::of(child).is_ok_and(|stat| stat.is_in("T"));
            let process = pidfd::open(child).ok();
            let (Some(process), false) = (process, stopped) else {
                continue;
            };
            let left = deadline.saturating_duration_since(Instant::now());
            let left = Timespec {
                tv_sec: left.as_secs() as i64,
                tv_nsec: i64::from(left.subsec_nanos()),
            };
            let _ = poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&left));
        }
    }

    /// Writes the total usage of reaped children into a `struct rusage`.
    pub fn add_reaped_usage(&self, bytes: &mut [u8]) {
        put_usage(bytes, &self.table.lock().reaped);
    }

    /// Writes the total CPU times of reaped children into a `struct tms`.
    pub fn put_reaped_times(&self, bytes: &mut [u8]) {
        let reaped = self.table.lock().reaped;
        // Ticks are 1/100 s.
        for (offset, micros) in [(16, reaped.user_us), (24, reaped.system_us)] {
            if let Some(place) = bytes.get_mut(offset..offset + 8) {
                place.copy_from_slice(&(micros / 10_000).to_le_bytes());
            }
        }
    }
}

/// Returns the child's pid and `si_code` if `info` is a kernel-generated `SIGCHLD`.
pub(crate) fn parse_sigchld(info: &[u8; INFO_BYTES]) -> Option<(Pid, i32)> {
    let word = |at: usize| {
        info[at..]
            .first_chunk()
            .map_or(0, |word| i32::from_ne_bytes(*word))
    };
    (word(0) == libc::SIGCHLD && word(8) > 0).then(|| (Pid::from_raw(word(16)), word(8)))
}

/// Writes a `struct rusage`.
pub(crate) fn put_usage(bytes: &mut [u8], usage: &Usage) {
    if let Some(place) = bytes.first_chunk_mut() {
        *place = usage.to_rusage();
    }
}
