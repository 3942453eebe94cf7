//! Answers a job's seccomp notifications after the afield process that normally handles them has exited.
//! Processes that outlive the job, such as a compiler daemon, keep the job's seccomp filter. Their `execve`
//! calls would fail if nothing answered.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;

use afield_confine::jail::{Broker, Leftovers};
use afield_home_sys::process::{self, Forked};
use afield_linux::{Pid, pidfd, seccomp};
use afield_proto::runtime::RuntimeDir;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::lending;

const START_TIME_MAX: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

/// A standby process for answering a job's seccomp notifications. It takes over when the afield process that
/// normally answers them exits or is killed.
#[derive(Debug)]
pub struct Standby {
    pid: Pid,
    /// The ids of the calls that the supervisor has delayed. The kernel does not deliver them again.
    delayed: File,
}

impl Standby {
    /// Forks a process that takes over the job's seccomp `listener` when the caller exits. Otherwise `execve`
    /// would fail in the job's surviving processes.
    ///
    /// If `runtime` is given, the new process also [lends](lending) the listener to later jobs. The caller
    /// must be single-threaded. The `leftovers` are saved when the job's last process has exited.
    pub fn start(
        listener: BorrowedFd<'_>,
        runtime: Option<&RuntimeDir>,
        broker: Option<&Broker>,
        leftovers: Option<&Leftovers>,
    ) -> io::Result<Self> {
        let supervisor = pidfd::open(Pid::current())?;
        let delayed = File::from(rustix::fs::memfd_create(
            "delayed",
            rustix::fs::MemfdFlags::CLOEXEC,
        )?);
        let (closed, closing) = io::pipe()?;
        match process::fork()? {
            Forked::Parent(pid) => {
                // Until it has run, the new process holds the job's descriptors, which must close with the job.
                drop(closing);
                if let Err(errno) = poll(&mut [PollFd::new(&closed, PollFlags::IN)], Some(&START_TIME_MAX)) {
                    tracing::debug!("waiting for the standby process: {errno}");
                }
                Ok(Self { pid, delayed })
            }
            Forked::Child => {
                process::new_session();
                process::default_signals();
                let _ = rustix::process::chdir("/");
                let _ = std::fs::write("/proc/self/comm", "afield-standby");
                let mut own = vec![
                    listener.as_raw_fd(),
                    supervisor.as_raw_fd(),
                    delayed.as_raw_fd(),
                    closing.as_raw_fd(),
                ];
                own.extend(leftovers.into_iter().flat_map(Leftovers::descriptors));
                own.sort_unstable();
                process::close_all_but(&own);
                drop(closing);
                // Without the socket, programs below this filter run at home.
                let offer = runtime.and_then(|runtime| lending::offer(runtime).ok());
                serve_after_supervisor(listener, supervisor, delayed, offer.as_ref(), broker);
                if let Some(leftovers) = leftovers {
                    // This process has no standard error, which would keep the job's pipe open.
                    leftovers.save(|_| {});
                }
                process::exit(0)
            }
        }
    }

    pub fn descriptor(&self) -> RawFd {
        self.delayed.as_raw_fd()
    }

    /// Lists the calls to continue if the supervisor dies. The ids of answered calls may remain, and have no effect.
    pub fn record_delayed(&self, ids: impl Iterator<Item = u64>) -> io::Result<()> {
        self.delayed
            .write_all_at(&ids.flat_map(u64::to_ne_bytes).collect::<Vec<_>>(), 0)
    }

    pub fn end(self) {
        process::kill_and_reap(self.pid);
    }
}

/// Returns whether the filter of `listener` has no users left.
pub fn is_unused(listener: BorrowedFd<'_>) -> bool {
    let mut polls = [PollFd::from_borrowed_fd(listener, PollFlags::IN)];
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    poll(&mut polls, Some(&now)).is_ok() && polls[0].revents().contains(PollFlags::HUP)
}

fn serve_after_supervisor(
    listener: BorrowedFd<'_>,
    supervisor: OwnedFd,
    mut delayed: File,
    offer: Option<&OwnedFd>,
    broker: Option<&Broker>,
) {
    // Becomes readable when the supervisor that serves the filter has exited.
    let mut supervisor = Some(supervisor);
    loop {
        if let Some(supervisor) = supervisor.take() {
            let _ = rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&supervisor, PollFlags::IN)], None));

            let mut id = [0; 8];
            while delayed.read_exact(&mut id).is_ok() {
                crate::filter::continue_call(listener, u64::from_ne_bytes(id));
            }
        }
        let mut polls = vec![PollFd::from_borrowed_fd(listener, PollFlags::IN)];
        polls.extend(offer.map(|offer| PollFd::new(offer, PollFlags::IN)));
        if poll(&mut polls, None).is_err() {
            continue;
        }
        let events = polls[0].revents();
        if events.intersects(PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL) {
            return;
        }
        supervisor = offer.and_then(|offer| lending::lend(offer, listener));
        if supervisor.is_none()
            && events.contains(PollFlags::IN)
            && let Ok(call) = seccomp::Listener(listener).read()
            && !broker.is_some_and(|broker| broker.serve(listener, &call, |_| {}))
        {
            crate::filter::continue_call(listener, call.id);
        }
    }
}
