//! Makes tools such as `time` at home include the resources that their descendants used on nodes.
//!
//! Home's kernel accounts only for the deputy. A seccomp filter therefore intercepts
//! `getrusage(RUSAGE_CHILDREN)`, and `wait4` with a usage argument. The job's supervisor process traces the
//! caller until the call returns, and corrects the result.

use std::collections::HashMap;
use std::io;

use afield_home_sys::proc;
use afield_link::wire::{RUSAGE_BYTES, Usage};
use afield_linux::arch::{is_restart_code, nr};
use afield_linux::ptrace::{self, Resume};
use afield_linux::seccomp::Notification;
use afield_linux::{Errno, Pid, memory};

use crate::caller;
use crate::redirect::TRACE_OPTIONS;

/// Number of per-process usage records added between sweeps, which remove the records of reaped processes.
const SWEEP_INTERVAL: usize = 1024;

/// The signal number that `waitpid` reports for a ptrace system call stop with `PTRACE_O_TRACESYSGOOD`.
const CALL_STOP: i32 = libc::SIGTRAP | 0x80;

/// The resources (such as CPU time) that one process and its descendants have used on nodes.
#[derive(Debug, Default)]
struct Account {
    /// The process's start time, which distinguishes processes with the same pid.
    started: u64,
    parent: Pid,
    total: Usage,
    /// The part of `total` that the process's children used on nodes. A child is added here when afield
    /// notices that it has been reaped.
    reaped: Usage,
}

#[derive(Debug, Default)]
pub struct Accounting {
    accounts: HashMap<Pid, Account>,
    sweep_at: usize,
    /// Maps each thread that is being traced through `wait4` or `getrusage` to its pid.
    callers: HashMap<Pid, Pid>,
}

impl Accounting {
    /// Adds the resources that a process used on a node to the totals of that process and its ancestors.
    ///
    /// `lineage` holds the pid and start time of the process, then of its parent, and so on. The last entry
    /// is not charged; it only identifies the parent of the entry before it.
    pub fn charge(&mut self, lineage: &[(Pid, u64)], usage: &Usage) {
        for (&(pid, started), &(parent, _)) in lineage.iter().zip(lineage.iter().skip(1)) {
            if self
                .accounts
                .get(&pid)
                .is_some_and(|account| account.started != started)
            {
                self.close(pid);
            }
            let account = self.accounts.entry(pid).or_default();
            (account.started, account.parent) = (started, parent);
            account.total.add(usage);
        }
        if self.accounts.len() > self.sweep_at {
            // A parent that is in `wait4` still needs the account.
            let is_awaited = |parent| self.callers.values().any(|process| *process == parent);
            for pid in self.reaped_children(|parent| !is_awaited(parent)) {
                self.close(pid);
            }
            self.sweep_at = self.accounts.len() + SWEEP_INTERVAL;
        }
    }

    fn reaped_children(&self, is_parent: impl Fn(Pid) -> bool) -> Vec<Pid> {
        let children = self
            .accounts
            .iter()
            .filter(|(_, account)| is_parent(account.parent));
        children
            .filter(|(pid, account)| proc::start_time(**pid) != Some(account.started))
            .map(|(pid, _)| *pid)
            .collect()
    }

    fn close(&mut self, pid: Pid) {
        if let Some(account) = self.accounts.remove(&pid)
            && let Some(parent) = self.accounts.get_mut(&account.parent)
            && parent.started <= account.started
        {
            parent.reaped.add(&account.total);
        }
    }

    /// Starts tracing a thread that is about to call `wait4` or `getrusage`. Home's kernel does not count
    /// resources used on nodes, so afield adds them when the call returns. Skips a `getrusage` if there is
    /// nothing to add.
    pub fn intercept(&mut self, call: &Notification) {
        let Some(process) = caller::process_of(call.tid) else {
            return;
        };
        // Seizing fails for a restarted call, which is traced already, and below a debugger.
        if (call.number as u32 == nr::WAIT4 || self.accounts.contains_key(&process))
            && ptrace::seize(call.tid, TRACE_OPTIONS).is_ok()
        {
            self.callers.insert(call.tid, process);
            // If it has been killed, its exit is reported instead.
            let _ = ptrace::interrupt(call.tid);
        }
    }

    pub fn traces(&self, thread: Pid) -> bool {
        self.callers.contains_key(&thread)
    }

    pub fn forget(&mut self, thread: Pid) {
        self.callers.remove(&thread);
    }

    /// Handles a ptrace stop of a thread in `wait4` or `getrusage`. Once the call returns, corrects its
    /// `rusage` to include the resources that child processes used on nodes. An error means that the thread
    /// has been killed.
    pub fn stopped(&mut self, thread: Pid, status: i32) -> io::Result<()> {
        let (signal, is_event) = (libc::WSTOPSIG(status), status >> 16 != 0);
        let registers = ptrace::registers(thread)?;
        let result = registers.result();

        let is_interrupted = is_event && signal == libc::SIGTRAP && is_restart_code(result);
        if is_interrupted || signal == CALL_STOP && result == Errno::ENOSYS.negated() {
            return ptrace::resume(thread, Resume::ToCall, 0);
        }

        let process = self.callers.remove(&thread).unwrap_or_default();
        let (address, usage) = match registers.system_call() {
            Some(nr::WAIT4) if result > 0 => (
                registers.arguments()[3],
                self.of_child(process, Pid::new(result as u32)),
            ),
            Some(nr::GETRUSAGE) if result == 0 => (registers.arguments()[1], self.of_children(process)),
            // After a signal the call is restarted, and reported again.
            _ => (0, None),
        };
        if let Some(usage) = usage {
            // The program may have unmapped its buffer.
            let _ = add_to_rusage(thread, address, usage);
        }

        ptrace::detach(
            thread,
            if is_event || signal == CALL_STOP {
                0
            } else {
                signal
            },
        )
    }

    fn of_child(&mut self, parent: Pid, pid: Pid) -> Option<Usage> {
        let total = self
            .accounts
            .get(&pid)
            .filter(|account| account.parent == parent)?
            .total;
        // `wait4` also reports children that have only stopped.
        if proc::start_time(pid).is_none() {
            self.close(pid);
        }
        Some(total)
    }

    fn of_children(&self, pid: Pid) -> Option<Usage> {
        let mut sum = self
            .accounts
            .get(&pid)
            .filter(|account| proc::start_time(pid) == Some(account.started))?
            .reaped;
        for child in self.reaped_children(|parent| parent == pid) {
            sum.add(&self.accounts.get(&child)?.total);
        }
        Some(sum)
    }
}

/// Adds `usage` to the `struct rusage` at `address` in a stopped thread's memory.
fn add_to_rusage(thread: Pid, address: u64, usage: Usage) -> io::Result<()> {
    let mut bytes = [0; RUSAGE_BYTES];
    memory::read_some(thread, address, &mut bytes)?;
    usage.add_to_rusage(&mut bytes);
    memory::write(thread, address, &bytes)
}
