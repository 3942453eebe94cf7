//! Ends a benchmark and its processes after a termination signal.
//!
//! A benchmark cleans up as it returns, but it may be waiting for a workload, and it knows only its own children. So a thread
//! records all descendants when the signal arrives, and kills those that outlast the orderly cleanup or hold it up.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use afield_linux::Pid;
use afield_linux::proc::{self, ProcessTree};
use afield_proto::print_notice;
use afield_sync::Mutex;
use rustix::io::Errno;
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::sys;

/// The time that a process gets before it is killed. The cleanup runs commands too.
const GRACE: Duration = Duration::from_secs(3);

/// The number of such periods after which the cleanup is abandoned.
const ROUNDS_MAX: usize = 20;

/// The pidfds of the recorded descendants, which may since have lost their parents.
static RECORDED: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());

/// Kills the remaining processes when it is dropped after a signal.
pub struct Guard(());

impl Guard {
    pub fn install() -> io::Result<Self> {
        std::thread::Builder::new().spawn(|| {
            sys::await_termination_request();
            for _ in 0..ROUNDS_MAX {
                record_descendants();
                std::thread::sleep(GRACE);
                kill_recorded();
            }

            print_notice("the benchmark does not stop; its temporary files may remain");
            std::process::exit(125);
        })?;
        sys::catch_termination_signals();
        Ok(Self(()))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if sys::termination_requested() {
            record_descendants();
            kill_recorded();
        }
    }
}

/// After a signal, kills the processes whose runtime directory is below a cluster's private `directory`. An agent is no
/// descendant, and one that is just starting misses the request to stop.
pub fn end_cluster(directory: &Path) {
    let is_inside = |path: Vec<u8>| Path::new(OsStr::from_bytes(&path)).starts_with(directory);
    if sys::termination_requested() {
        let all = proc::processes().into_iter().flatten();
        record(&Vec::from_iter(all.filter(|pid| {
            proc::variable(*pid, "AFIELD_RUNTIME_DIR").is_some_and(is_inside)
        })));
        kill_recorded();
    }
}

fn record_descendants() {
    record(&proc::children(Pid::current()));
}

fn record(roots: &[Pid]) {
    let mut recorded = RECORDED.lock();
    let family = ProcessTree::LIVE.descendants(roots, |_| true);
    let open = |pid: Pid| pidfd_open(pid.to_rustix()?, PidfdFlags::empty()).ok();
    recorded.extend(family.into_iter().filter_map(open));
}

fn kill_recorded() {
    for process in RECORDED.lock().drain(..) {
        match pidfd_send_signal(process, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => {}
            Err(errno) => print_notice(format!("cannot end a process of the benchmark: {errno}")),
        }
    }
}
