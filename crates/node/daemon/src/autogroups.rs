//! Gives the autogroups of a contained job [idle priority](crate::priority).
//!
//! Each `setsid` creates an autogroup of normal weight, and an ordinary user may change only ten autogroups in a second. So a
//! `setsid` waits until the job's earlier groups have been lowered, and the kernel allows the next change.
//!
//! A program that writes to its own `/proc/self/autogroup` has that weight until the next scan.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_context::threads;
use afield_guests::contained::Job;
use afield_guests::sys::seccomp::{Answer, Listener, Notification};
use afield_linux::cgroup::Groups;
use afield_linux::{Pid, proc};
use afield_sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use afield_sync::{Mutex, rank};
use tracing::debug;

use crate::priority::AUTOGROUP_INTERVAL;

const SCAN_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long a thread gets to execute its `setsid`. A scan finds the group of a slower one.
const CALL_TIME_MAX: Duration = Duration::from_secs(1);
const CALLS_QUEUED_MAX: usize = 256;

/// Held until the kernel allows another change, so that a session's jobs take turns.
static TURN: Mutex<(), rank::AutogroupTurn> = Mutex::new(());

/// Returns false if autogroups are known to have no effect on this process's descendants.
pub(crate) fn are_in_effect() -> bool {
    let has_weight = |group: &std::path::PathBuf| group.join("cpu.weight").exists();
    proc::read("sys/kernel/sched_autogroup_enabled").is_ok_and(|text| text.trim() != "0")
        && !Groups::of("self").directories().iter().any(has_weight)
}

/// Starts the thread that answers a job's `setsid` calls. It ends when the returned queue is dropped.
pub(crate) fn start(job: Arc<Job>, listener: Arc<Listener>) -> io::Result<SyncSender<Notification>> {
    let (sender, calls) = sync_channel(CALLS_QUEUED_MAX);
    threads::start("autogroups", move || {
        let mut next: Result<Notification, _> = Err(RecvTimeoutError::Timeout);
        loop {
            for pid in job.processes().into_iter().filter(|pid| competes(*pid)) {
                let _turn = TURN.lock();
                lower(pid);
            }

            match next {
                Ok(call) => execute(&listener, &call)
                    .unwrap_or_else(|error| debug!("setsid of {}: {error}", call.tid)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            next = calls.recv_timeout(SCAN_INTERVAL);
        }
    })?;
    Ok(sender)
}

fn execute(listener: &Listener, call: &Notification) -> io::Result<()> {
    // The call fails for the leader of a process group.
    let is_leader =
        proc::Status::of(call.tid).is_ok_and(|it| it.number::<Pid>("NSpgid") == it.number("Tgid"));
    let _turn = TURN.lock();
    let before = group_of(call.tid);
    if !listener.answer(call.id, Answer::Continue)? || is_leader || before.is_none() {
        return Ok(());
    }

    let deadline = Instant::now() + CALL_TIME_MAX;
    while group_of(call.tid) == before && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
    lower(call.tid);
    Ok(())
}

/// Returns the name and the nice value of a thread's group, unless the thread has ended.
fn group_of(tid: Pid) -> Option<String> {
    proc::read(&format!("{tid}/autogroup")).ok()
}

fn competes(tid: Pid) -> bool {
    group_of(tid).is_some_and(|group| !group.trim_end().ends_with(" 19"))
}

/// Returns when the group has been lowered or the thread has ended, and another change is allowed.
fn lower(tid: Pid) {
    while competes(tid) {
        match proc::write(&format!("{tid}/autogroup"), b"19") {
            Ok(()) if rustix::process::geteuid().is_root() => return,
            Ok(()) => return std::thread::sleep(AUTOGROUP_INTERVAL),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                std::thread::sleep(AUTOGROUP_INTERVAL / 10)
            }
            Err(error) => return debug!("lowering the autogroup of {tid}: {error}"),
        }
    }
}
