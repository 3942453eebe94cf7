//! Enforces `RLIMIT_FSIZE` for guests.
//!
//! The node's kernel applies the limit to regular files that a guest opens, and to memfds and shared memory.
//! Two kinds of descriptors must be exempt:
//!
//! * Sockets, pipes and terminals at home, which the node's kernel mistakes for regular files.
//! * Files that the job inherited. Their offset is kept at home, so the deputy enforces the limit.
//!
//! The node therefore intercepts the writes of a guest that has this limit. It lifts the soft limit during
//! each write to an exempt descriptor. A hard limit on the node would prevent that, so the guest's hard limit
//! is set only at home.

use std::time::{Duration, Instant};

use afield_abi::filter::FILE_WRITES;
use afield_guests::descriptors::look_up;
use afield_guests::sys::credentials::{self, UNLIMITED};
use afield_guests::sys::process;
use afield_guests::sys::ptrace::{self, Registers};
use afield_guests::sys::seccomp::Answer;
use afield_linux::proc::Status;
use tracing::debug;

use super::quiesce::{leave_sequence, system_call_instruction};
use super::{CallAnswer, PendingOperation, Resume, Tracer};
use crate::signalfd::filter_call;

/// Maximum time to wait for a guest's write to pass the kernel's `RLIMIT_FSIZE` check. The node lifts that
/// limit for writes to descriptors held at home, and must not restore it before the check.
const BEGIN_MAX: Duration = Duration::from_millis(20);

/// Tracks the writes during which a guest's `RLIMIT_FSIZE` is lifted. These are the writes to descriptors
/// held at home. The node's kernel sees such descriptors as regular files, so it would apply the limit even
/// to sockets, pipes and terminals.
#[derive(Debug, Default)]
pub(super) struct Exempt {
    /// The threads that are in a write for which `RLIMIT_FSIZE` was temporarily lifted.
    ///
    /// Each entry holds the thread id and its count of voluntary context switches before the write. A higher
    /// count shows that the write has blocked. A blocked write has passed the kernel's check, so it no longer
    /// needs the limit lifted.
    threads: Vec<(i32, Option<u64>)>,
    /// The process's soft `RLIMIT_FSIZE`, saved while the limit is lifted.
    soft: u64,
    lifted: bool,
}

impl Exempt {
    /// Restores `RLIMIT_FSIZE` in a child that was forked while its parent's limit was lifted. The node lifts
    /// the limit while a guest writes to a descriptor held at home.
    pub(super) fn inherit(&self, child: i32) {
        if self.lifted {
            set(child, self.soft);
        }
    }
}

/// The state of a guest thread while it adds a seccomp filter through an injected system call. The node
/// injects that call after one of the thread's own system calls has finished.
#[derive(Debug)]
pub(super) struct FilterInstallation {
    /// The registers with which the thread resumes after the injected `seccomp` call.
    registers: Registers,
    blocked: u64,
    /// Whether the injected call has passed its syscall-entry stop.
    begun: bool,
}

/// Returns whether system call `number` is one of the writes that the node intercepts when a guest has an
/// `RLIMIT_FSIZE`.
pub(super) fn is_write(number: u64) -> bool {
    FILE_WRITES.iter().any(|&call| u64::from(call) == number)
}

fn set(tid: i32, soft: u64) {
    if let Err(error) = credentials::set_file_limit(tid, soft) {
        debug!("the file size limit of {tid}: {error}");
    }
}

impl Tracer {
    /// Sets the soft `RLIMIT_FSIZE` of guest `target` on the node, and completes the intercepted system call
    /// that requested the change.
    pub(super) fn limit_files(&mut self, target: u32, soft: u64, answer: &CallAnswer) {
        let leader = self.mount.guests.leader_of(target);
        if let (Some(process), Some(leader)) = (self.processes.get_mut(&target), leader) {
            process.exempt.soft = soft;
            if !process.exempt.lifted {
                set(leader, soft);
            }
            // A thread must install a filter itself. If another process sets the limit, it therefore applies
            // to all writes.
            if let Some(thread) = self.threads.get_mut(&answer.tid)
                && thread.pid == target
                && soft != UNLIMITED
                && !process.writes_stop
                && has_no_guest_filters(answer.tid, process.afield_filter_count())
            {
                process.writes_stop = true;
                thread.pending_filter = Some(&FILE_WRITES);
                self.interrupt(answer.tid);
            }
        }
        if let Err(error) = answer
            .listener
            .answer(answer.notification, Answer::Result(answer.result))
        {
            debug!("answering {}: {error}", answer.tid);
        }
    }

    /// Starts installing the pending seccomp filter of thread `tid`, by injecting a `seccomp` call. The
    /// thread must be stopped after a system call. Returns false if no filter is pending or the injection
    /// fails.
    pub(super) fn install_filter(&mut self, tid: i32) -> bool {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return false;
        };
        let Some(calls) = thread.pending_filter.take() else {
            return false;
        };
        match begin(tid, calls) {
            Ok(limiting) => {
                thread.operation = Some(PendingOperation::InstallingFilter(Box::new(limiting)));
                self.resume_or_park(tid, Resume::ToCallEnd);
                true
            }
            Err(error) => {
                debug!("a filter for {tid}: {error}");
                false
            }
        }
    }

    /// Handles the entry or exit stop of a `seccomp` call injected to add a filter.
    pub(super) fn filter_call_stop(&mut self, tid: i32, mut limiting: Box<FilterInstallation>) {
        if !limiting.begun {
            limiting.begun = true;
            if let Some(thread) = self.threads.get_mut(&tid) {
                thread.operation = Some(PendingOperation::InstallingFilter(limiting));
            }
            return self.resume_or_park(tid, Resume::ToCallEnd);
        }
        let restored = ptrace::set_blocked(tid, limiting.blocked)
            .and_then(|()| ptrace::set_registers(tid, &limiting.registers));
        if let Err(error) = restored {
            debug!("registers of {tid}: {error}");
        }
        // The kernel checks for a syscall restart only when leaving a stop, so request another.
        if ptrace::is_restart_code(limiting.registers.rax as i64) {
            self.interrupt(tid);
        }
        self.resume_or_park(tid, Resume::Run(0));
    }

    /// Handles the seccomp stop of a write by a guest with an `RLIMIT_FSIZE`. Temporarily lifts the limit if
    /// the descriptor is held at home. The node's kernel sees such descriptors as regular files, so it would
    /// apply the limit even to sockets and terminals.
    pub(super) fn write_call(&mut self, tid: i32, registers: &Registers) {
        let pid = self.threads.get(&tid).map(|thread| thread.pid);
        let of_home = look_up(tid, registers.rdi as u32)
            .is_some_and(|descriptor| self.mount.files.object_of(descriptor.inode).is_some());
        let process = pid.and_then(|pid| self.processes.get_mut(&pid));
        let how = match (process, self.threads.get_mut(&tid)) {
            (Some(process), Some(thread)) => {
                process.writes_stop = true;
                if of_home && lift(&mut process.exempt, tid) {
                    thread.operation = Some(PendingOperation::Exempt);
                    Resume::ToCallEnd
                } else {
                    // The kernel checks the limit when a write starts, so writes that have since blocked no
                    // longer need it lifted.
                    let exempt = &mut process.exempt;
                    if exempt.lifted && exempt.threads.iter().all(|&thread| has_begun(thread)) {
                        exempt.lifted = false;
                        set(tid, exempt.soft);
                    }
                    Resume::Run(0)
                }
            }
            _ => Resume::Run(0),
        };
        self.resume_or_park(tid, how);
    }

    /// Ends thread `tid`'s exemption from `RLIMIT_FSIZE`, and restores the limit if no other thread of `pid`
    /// is exempt.
    ///
    /// A thread is exempt during a write that the node's kernel would wrongly limit, such as a write to a
    /// socket at home.
    pub(super) fn end_exemption(&mut self, pid: u32, tid: i32) {
        let leader = self.mount.guests.leader_of(pid);
        let Some(process) = self.processes.get_mut(&pid) else {
            return;
        };
        let exempt = &mut process.exempt;
        exempt.threads.retain(|(other, _)| *other != tid);
        if exempt.threads.is_empty()
            && std::mem::take(&mut exempt.lifted)
            && let Some(leader) = leader
        {
            set(leader, exempt.soft);
        }
    }
}

/// Lifts `RLIMIT_FSIZE` for a thread's process. Returns false if no limit is set.
fn lift(exempt: &mut Exempt, tid: i32) -> bool {
    if !exempt.lifted {
        match credentials::file_limit(tid) {
            Ok(UNLIMITED) => return false,
            Ok(soft) => exempt.soft = soft,
            Err(error) => {
                debug!("the file size limit of {tid}: {error}");
                return false;
            }
        }
        set(tid, UNLIMITED);
        exempt.lifted = true;
    }
    exempt.threads.push((tid, process::voluntary_switches(tid)));
    true
}

/// Returns whether a thread's write has passed the kernel's `RLIMIT_FSIZE` check. The check comes first, so a
/// write that has blocked must have passed it. Spins for up to `BEGIN_MAX`, waiting for the thread to block.
fn has_begun((tid, before): (i32, Option<u64>)) -> bool {
    let deadline = Instant::now() + BEGIN_MAX;
    loop {
        if process::state(tid) != Some(b'R') || process::voluntary_switches(tid) > before {
            return true;
        }
        if Instant::now() > deadline {
            return false;
        }
        std::thread::yield_now();
    }
}

/// Returns true unless the guest has installed its own seccomp filters, which could forbid injected calls.
pub(super) fn has_no_guest_filters(tid: i32, ours: usize) -> bool {
    let filters = |thread: &str| Status::of(thread).ok()?.number::<usize>("Seccomp_filters");
    // Every guest inherits the session's own filters.
    let all = ours + filters("self").unwrap_or(0);
    filters(&tid.to_string()).is_none_or(|count| count <= all)
}

/// Injects a `seccomp` call into a thread stopped before its return to user mode. Signals are blocked so that
/// no handler runs first.
fn begin(tid: i32, calls: &[u32]) -> std::io::Result<FilterInstallation> {
    let mut registers = ptrace::registers(tid)?;
    let instruction = match registers.orig_rax as i64 {
        // The thread was stopped in user code, not in a system call.
        ..0 => {
            leave_sequence(tid, &mut registers)?;
            system_call_instruction(tid)?
        }
        // The thread is at its new program's entry point, with no `syscall` instruction before it.
        libc::SYS_execve | libc::SYS_execveat if registers.rax == 0 => system_call_instruction(tid)?,
        _ => registers.rip - 2,
    };
    let blocked = ptrace::blocked(tid)?;
    let installing = filter_call(tid, &registers, calls)?;
    ptrace::set_blocked(tid, u64::MAX)?;
    ptrace::set_registers(
        tid,
        &Registers {
            rip: instruction,
            rax: libc::SYS_seccomp as u64,
            orig_rax: u64::MAX,
            ..installing
        },
    )?;
    Ok(FilterInstallation {
        registers,
        blocked,
        begun: false,
    })
}
