//! Offers the agent threads with which it can delay the effects of this process's death. The agent's modules `exit_gate` and
//! `lock_keeper` explain why.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use afield_home_sys::{process, signals};
use afield_linux::Pid;
use afield_proto::messages::FromDeputy;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::channel::Channel;

/// Maximum time to wait for the agent to attach.
const ATTACH_TIMEOUT: Timespec = Timespec {
    tv_sec: 5,
    tv_nsec: 0,
};

/// The thread counts against `RLIMIT_NPROC`. Below this limit, the program's own processes come first.
const PROCESSES_MIN: u64 = 1024;

const STACK_BYTES: usize = 64 << 10;

/// Runs a thread until process `agent` has attached to it. `send` tells the agent the thread's id, and returns a
/// descriptor that hangs up afterwards.
pub fn offer<F: AsFd>(agent: Pid, send: impl FnOnce(Pid) -> io::Result<F> + Send) -> io::Result<()> {
    if process::limit(libc::RLIMIT_NPROC).0 < PROCESSES_MIN {
        return Ok(());
    }

    signals::allow_tracer(agent);
    let wait = || {
        let file = send(process::thread_id())?;
        rustix::io::retry_on_intr(|| {
            poll(
                &mut [PollFd::new(&file, PollFlags::empty())],
                Some(&ATTACH_TIMEOUT),
            )
        })?;
        Ok(())
    };

    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn_scoped(scope, wait)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

pub(crate) fn offer_exit_gate(channel: &Channel, agent: Pid) -> io::Result<()> {
    offer(agent, |tid| {
        let (reader, writer) = io::pipe()?;
        channel.send_message_with_fd(0, &FromDeputy::ExitGate { tid }, Some(&OwnedFd::from(writer)));
        Ok(reader)
    })
}

pub(crate) fn offer_lock_keeper(channel: &Channel, agent: Pid) -> io::Result<()> {
    if process::limit(libc::RLIMIT_NPROC).0 < PROCESSES_MIN {
        return Ok(());
    }

    let (report, started) = afield_sync::mpsc::channel();
    std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || {
            if report.send(process::thread_id()).is_ok() {
                loop {
                    std::thread::park();
                }
            }
        })?;

    let tid = started.recv().map_err(io::Error::other)?;
    signals::allow_tracer(agent);
    channel.send_message(0, &FromDeputy::LockKeeper { tid });
    Ok(())
}
