//! Forwards signals that home's kernel sends to a whole process group, such as those from a terminal.
//!
//! The kernel makes the signal pending for all members before any of them runs, but deputies report it one by
//! one as they are scheduled. A guest could then see another's exit (through a pipe between them) before its
//! own signal. On the first report, the signal is therefore forwarded to all members for which it is pending.

use std::sync::Arc;

use afield_home_sys::process;
use afield_link::contain::{SI_GROUP, SI_MEMBERS};
use afield_linux::Pid;

use super::Calls;
use crate::process::deputies::{DeputyEntry, pending_signals};
use crate::session::error::SessionError;
use crate::session::guests::deputy_table::DeputyTable;

/// The position of `si_code` in a signal's information.
const CODE_OFFSET: usize = 8;

/// `SI_KERNEL`, the `si_code` of signals sent by the kernel.
const BY_THE_KERNEL: i32 = 0x80;

/// The signals from a terminal that kill most programs. Unlike a pending stop signal, they cannot be
/// cancelled by a later signal.
const FATAL: [i32; 3] = [libc::SIGINT, libc::SIGQUIT, libc::SIGHUP];

impl Calls {
    /// Forwards a signal received by a deputy to its guest.
    pub(super) fn forward_signal(
        &self,
        deputy: &Arc<DeputyEntry>,
        mut info: Vec<u8>,
    ) -> Result<(), SessionError> {
        let word = |at: usize| {
            let bytes = info.get(at..).and_then(|rest| rest.first_chunk::<4>());
            bytes.map_or(0, |bytes| i32::from_ne_bytes(*bytes))
        };
        let (signal, mut code) = (word(0), word(CODE_OFFSET));

        // The kernel drops the agent's `SIGTERM` if another is pending, as in a shutdown. That one then takes its place.
        if signal == libc::SIGTERM
            && let Some(field) = info.get_mut(CODE_OFFSET..).and_then(<[u8]>::first_chunk_mut)
            && std::mem::take(&mut deputy.status.lock().sent.terminates_members)
        {
            code = SI_MEMBERS;
            *field = code.to_ne_bytes();
        }

        // `afield stop` waits for the node, so that the processes can save their data.
        let may_wait = code == SI_MEMBERS;
        if !may_wait && self.outages.withholds(deputy, signal) {
            return Ok(());
        }
        // An heir is not in the group itself, and only the node knows which of its processes are.
        if code == SI_GROUP && deputy.pid != deputy.job {
            return Ok(self.link.node().signal(deputy.pid, info)?);
        }
        if !may_wait && self.outages.handle_signal_if_unreachable(deputy, signal)? {
            return Ok(());
        }
        if (signal, code) == (libc::SIGCHLD, libc::CLD_STOPPED) {
            self.guests.life_cycle().examine_children(deputy.pid)?;
        }
        if !FATAL.contains(&signal) {
            self.guests.streams().note_signal(signal);
            return Ok(self.link.node().signal(deputy.pid, info)?);
        }

        // Already forwarded. The kernel also merges multiple pending instances of a signal.
        if deputy.status.lock().sent.early_signals.remove(&signal) {
            return Ok(());
        }

        if code == BY_THE_KERNEL {
            for other in deputies_with_pending(self.guests.deputies(), deputy, signal) {
                let is_reported = {
                    let mut status = other.status.lock();
                    // For a migrating guest, the signal is buffered when its deputy reports it.
                    !other.is_paused() && status.sent.early_signals.insert(signal)
                };
                if is_reported {
                    self.link.node().signal(other.pid, info.clone())?;
                }
            }
        }
        Ok(self.link.node().signal(deputy.pid, info)?)
    }
}

fn deputies_with_pending(
    deputies: &DeputyTable,
    deputy: &Arc<DeputyEntry>,
    signal: i32,
) -> Vec<Arc<DeputyEntry>> {
    let Some(group) = process::group(deputy.pid) else {
        return Vec::new();
    };
    let mut others = deputies.all();
    others.retain(|other| {
        other.pid != deputy.pid && process::group(other.pid) == Some(group) && is_pending(other.pid, signal)
    });
    others
}

/// Returns whether `signal` is pending for process `pid`. Always `false` if the process is stopped or gone.
fn is_pending(pid: Pid, signal: i32) -> bool {
    pending_signals(pid).is_some_and(|signals| signals >> (signal - 1) & 1 != 0)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn pending_signals_are_seen_unless_stopped() {
        let mut child = Command::new("env")
            .args(["--block-signal=INT", "cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let pid = Pid::of(&child);
        let send = |signal| {
            let pid = pid.to_rustix().unwrap();
            rustix::process::kill_process(pid, signal).unwrap();
        };
        let pending = || (is_pending(pid, libc::SIGINT), is_pending(pid, libc::SIGQUIT));
        assert_eq!(pending(), (false, false));
        send(rustix::process::Signal::INT);
        assert_eq!(pending(), (true, false));
        send(rustix::process::Signal::STOP);
        while pending().0 {}
        send(rustix::process::Signal::CONT);
        while !pending().0 {}
        assert_eq!(process::group(pid), process::group(Pid::current()));
        drop(child.stdin.take());
        child.wait().unwrap();
        assert_eq!((process::group(pid), pending()), (None, (false, false)));
    }
}
