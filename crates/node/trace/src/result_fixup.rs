//! Corrects the outcome of a system call at the stop that precedes its return to the guest.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use afield_context::Context;
use afield_context::tracer::Correction;
use afield_guests::GuestThread;
use afield_linux::arch::{Call, nr};
use afield_linux::inject::Injector;
use afield_linux::{Errno, Pid, ptrace};
use afield_proxies::Proxies;
use afield_tree::Tree;

use crate::filters::Filters;
use crate::injection::{Injection, Purpose};
use crate::open_retry::OpenRetry;
use crate::partial_writes::PartialWrite;
use crate::tracees::{Thread, Tracees, interrupt};
use crate::{exec, ipc_owner, log_failure, restarts, stat_result, usage, watches};

/// The work that is due when a thread's current system call ends.
#[derive(Default)]
pub(crate) struct Fixup {
    /// Change `EINTR` into `ERESTARTSYS`.
    pub restart: bool,
    pub correction: Option<Correction>,
    /// Drop `CAP_IPC_OWNER` if the call succeeds.
    pub drops_ipc_owner: bool,
}

impl Fixup {
    /// Corrects the result of a stopped thread's call. Returns the calls that must still be injected for that.
    pub fn apply(
        &mut self,
        context: &Context,
        tree: &Tree,
        ids @ GuestThread { tid, .. }: GuestThread,
    ) -> io::Result<Option<Box<Injection>>> {
        if std::mem::take(&mut self.restart) {
            restarts::allow_restart(tid)?;
        }
        let Some(correction) = self.correction.take() else {
            return Ok(None);
        };

        let registers = ptrace::registers(tid)?;
        match correction {
            Correction::Status(status) => {
                stat_result::correct(context, tree, ids, &registers, Some(*status))?
            }
            Correction::Owners => stat_result::correct(context, tree, ids, &registers, None)?,
            Correction::FileSystem { kind, flags } => {
                stat_result::correct_file_system(tid, &registers, kind, flags)?
            }
            Correction::Link { former } => watches::repeat_link_call(tid, &registers, &former)?,
            Correction::Usage(earlier) => usage::add_to_result(tid, &registers, &earlier)?,
            Correction::ExecuteAtHome => exec::repeat_at_home(context, tid, registers)?,
            Correction::Rename => {
                if context.guests.replace_stale_rename(tid, false) && registers.result() == 0 {
                    ptrace::set_registers(tid, &registers.before_call())?;
                }
            }
            Correction::Written(count) => {
                if registers.result() == Errno::EFBIG.negated() {
                    ptrace::set_registers(tid, &registers.with_result(count.into()))?;
                }
            }
            Correction::Unpollable { epoll, file } => {
                if registers.system_call() == Some(nr::EPOLL_CTL) && registers.result() == 0 {
                    let call = Call::new(nr::EPOLL_CTL, [epoll, libc::EPOLL_CTL_DEL as u64, file]);
                    Injector::scope(tid, |caller, injector| {
                        injector.call_checked(caller, "epoll_ctl", call)
                    })?;
                    ptrace::set_registers(tid, &registers.with_result(Errno::EPERM.negated()))?;
                }
            }
            Correction::Opening => return Ok(OpenRetry::plan(tid, registers)),
        }
        Ok(None)
    }
}

/// The pending fix-ups of all threads.
pub(crate) struct Fixups {
    context: Arc<Context>,
    tree: Arc<Tree>,
    proxies: Arc<Proxies>,
    threads: HashMap<Pid, Fixup>,
}

impl Fixups {
    pub fn new(context: Arc<Context>, tree: Arc<Tree>, proxies: Arc<Proxies>) -> Self {
        Self {
            context,
            tree,
            proxies,
            threads: HashMap::new(),
        }
    }

    /// Makes a thread stop when its call ends, and lets `plan` say what to do then.
    pub fn schedule(&mut self, tracees: &Tracees, tid: Pid, plan: impl FnOnce(&mut Fixup)) {
        interrupt(tid);
        if tracees.thread(tid).is_some() {
            plan(self.threads.entry(tid).or_default());
        }
    }

    /// Schedules a correction of the result of a thread's current call.
    pub fn correct(&mut self, tracees: &Tracees, tid: Pid, correction: Correction) {
        self.schedule(tracees, tid, |fixup| fixup.correction = Some(correction));
    }

    /// Cancels the restart of an injected write, whose script repeats it.
    pub fn cancel_restart(&mut self, tid: Pid) {
        self.threads.entry(tid).and_modify(|fixup| fixup.restart = false);
    }

    pub fn forget_thread(&mut self, tid: Pid) {
        self.threads.remove(&tid);
    }

    /// Gives a thread's call its final result before a signal is delivered.
    pub fn before_signal(&mut self, tid: Pid, thread: &mut Thread) {
        thread.cancel(Purpose::Write);
        log_failure(tid, "correcting a result", self.apply(tid, thread));
        thread.cancel(Purpose::Open);
    }

    /// Applies all fix-ups of a thread at an interrupt stop. `filters` are those of its process.
    pub fn before_return(&mut self, tid: Pid, thread: &mut Thread, filters: Filters) {
        log_failure(tid, "correcting a result", self.apply(tid, thread));
        if std::mem::take(&mut thread.has_hidden_stop) {
            log_failure(tid, "hiding a stop", self.hide_stop(tid, thread, filters));
        }

        if self
            .threads
            .remove(&tid)
            .is_some_and(|fixup| fixup.drops_ipc_owner)
        {
            let dropped = ipc_owner::drop_capability(&self.context, tid, thread.pid);
            log_failure(tid, "dropping CAP_IPC_OWNER", dropped);
        }
    }

    fn apply(&mut self, tid: Pid, thread: &mut Thread) -> io::Result<()> {
        if let Some(fixup) = self.threads.get_mut(&tid) {
            thread.completion = fixup
                .apply(&self.context, &self.tree, GuestThread { tid, pid: thread.pid })?
                .or(thread.completion.take());
        }
        Ok(())
    }

    /// Hides a ptrace stop from the guest. If the stop made a system call fail with `EINTR`, the call is
    /// restarted. If the stop cut a write short, the remainder is recorded to be written later.
    fn hide_stop(&self, tid: Pid, thread: &mut Thread, filters: Filters) -> io::Result<()> {
        let registers = ptrace::registers(tid)?;
        if registers.system_call().is_none() || restarts::has_interrupting_signal(tid) {
            return Ok(());
        }

        if restarts::has_failed_by_stop(&registers) {
            return ptrace::set_registers(tid, &registers.before_call());
        }
        if thread.completion.is_none() {
            thread.completion = PartialWrite::plan(
                &self.context,
                &self.proxies,
                GuestThread { tid, pid: thread.pid },
                filters,
                registers,
            )?;
        }
        Ok(())
    }
}
