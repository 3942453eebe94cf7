//! Core dumps. `core_pattern` and any helper that it names are home's, so a guest about to die of a
//! core-dumping signal migrates home with the signal pending and dies there.
//!
//! Until then, the signalled thread does not return to user mode. If the guest cannot migrate, it dies on the
//! node.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use afield_guests::sys::signals::{self, State, bit};
use afield_life::node::Stage;
use afield_linux::proc::limits_of;
use afield_linux::{Errno, Pid, ptrace};
use tracing::debug;

use crate::tracees::{Keep, Process, Tracees};
use crate::{Handle, log_send_error};

/// Signals whose default action dumps core.
const DUMPING: u64 = bit(libc::SIGQUIT)
    | bit(libc::SIGILL)
    | bit(libc::SIGTRAP)
    | bit(libc::SIGABRT)
    | bit(libc::SIGBUS)
    | bit(libc::SIGFPE)
    | bit(libc::SIGSEGV)
    | bit(libc::SIGXCPU)
    | bit(libc::SIGXFSZ)
    | bit(libc::SIGSYS);

/// Sends crashing guests home.
pub(crate) struct Crashes {
    handle: Arc<Handle>,
    /// The guests that home has declined to take.
    declined: HashSet<Pid>,
}

impl Crashes {
    pub fn new(handle: Arc<Handle>) -> Self {
        Self {
            handle,
            declined: HashSet::new(),
        }
    }

    /// Tries to send a crashing guest home, so that its core is dumped there. If `signal` would dump core,
    /// leaves the signal pending and asks home to migrate the guest. Returns false if the caller must deliver
    /// the signal on the node.
    pub fn send_home(&self, tracees: &mut Tracees, tid: Pid, pid: Pid, signal: i32) -> bool {
        let can_move = |process: &Process| process.life.stage() == Stage::Running;
        let goes_home = bit(signal) & DUMPING != 0
            && !self.declined.contains(&pid)
            && !tracees.is_vfork_child(pid)
            && tracees.process(pid).is_some_and(can_move)
            && State::of(tid).is_ok_and(|state| state.is_default(signal));
        if !goes_home {
            return false;
        }

        if let Err(error) = self.requeue_signal(tid, pid, signal) {
            debug!("signal {signal} of {tid}: {error}");
            return false;
        }
        if !tracees.is_kept_for(pid, Keep::Crash) {
            let limits = limits_of(tid).unwrap_or_default();
            let limit = limits.get(libc::RLIMIT_CORE as usize).map_or(0, |limit| limit.0);
            log_send_error(self.handle.context.home.crashes(pid, limit));
        }

        tracees.keep(tid, Keep::Crash);
        tracees.run_to_safe_point(tid);
        true
    }

    /// Requeues the signal for which a thread is stopped.
    fn requeue_signal(&self, tid: Pid, pid: Pid, signal: i32) -> io::Result<()> {
        let leader = self.handle.context.guests.leader_of(pid);
        let leader = leader.ok_or_else(|| io::Error::from(Errno::ESRCH))?;
        let original = ptrace::signal_info(tid)?;
        let value = self.handle.siginfos.store(pid, signal, &original);
        let mark = signals::queued_info(signal, value);
        let queued = signals::queue_to_thread(leader, tid, signal, &mark);
        queued.inspect_err(|_| self.handle.siginfos.drop_unsent(pid, value))
    }

    /// Lets a crashing guest die on the node because it will not migrate home.
    pub fn decline(&mut self, tracees: &mut Tracees, pid: Pid) {
        if tracees.process(pid).is_some() {
            self.declined.insert(pid);
            tracees.release(pid, None, Keep::Crash);
        }
    }

    pub fn forget_process(&mut self, pid: Pid) {
        self.declined.remove(&pid);
    }
}
