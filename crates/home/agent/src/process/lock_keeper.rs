//! Keeps a killed deputy's file locks until its [exit gate](super::exit_gate) opens.
//!
//! The guest's last writes and mapped stores must reach home before another process gets its locks. The kernel releases those
//! when the last thread drops the descriptor table. So a deputy that takes a lock starts an idle thread, the *keeper*, which
//! the agent stops at `PTRACE_EVENT_EXIT`. Unlike the gate, it takes part in stops and signals, so it needs its own tracer.

use std::io;
use std::sync::{Arc, Weak};

use afield_linux::Pid;
use afield_linux::ptrace::{self, Resume};
use afield_sync::mpsc::channel;
use rustix::net::{Shutdown, shutdown};

use super::deputies::DeputyEntry;
use crate::threads::small_thread;

/// Makes a keeper of the deputy's thread `tid`.
pub(crate) fn attach(deputy: &Arc<DeputyEntry>, tid: Pid) -> io::Result<()> {
    if !deputy.has_other_thread(tid) || std::mem::replace(&mut deputy.status.lock().has_lock_keeper, true) {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let ((report, attached), deputy) = (channel(), Arc::downgrade(deputy));
    // The exit of this thread detaches.
    small_thread("lock keeper").spawn(move || {
        let seized = ptrace::seize(tid, libc::PTRACE_O_TRACEEXIT);
        let is_seized = seized.is_ok();
        if report.send(seized).is_ok() && is_seized {
            ptrace::log_failure(tid, "keeping its locks", trace(&deputy, tid));
        }
    })?;
    attached.recv().map_err(io::Error::other)?
}

fn trace(deputy: &Weak<DeputyEntry>, tid: Pid) -> io::Result<()> {
    loop {
        let status = ptrace::wait(tid)?;
        let signal = match status >> 16 {
            _ if !libc::WIFSTOPPED(status) => return Ok(()),
            libc::PTRACE_EVENT_EXIT => break,
            0 => libc::WSTOPSIG(status),
            _ => 0,
        };
        // This fails if the thread has just been killed, which is reported next.
        ptrace::log_failure(tid, "resuming", ptrace::resume(tid, Resume::Run, signal));
    }

    let is_killed = ptrace::event_message(tid)? == libc::SIGKILL as u64;
    let Some(deputy) = deputy.upgrade().filter(|_| is_killed) else {
        return Ok(());
    };
    let (closed, opened) = channel();
    match &mut deputy.status.lock().exit_gate {
        Some(gate) => gate.kept_locks = Some(closed),
        None => return Ok(()),
    }

    // The keeper holds the deputy's channel too, whose end tells the session of the death.
    shutdown(deputy.channel(), Shutdown::Both)?;
    drop(deputy);
    opened.into_iter().for_each(drop);
    Ok(())
}
