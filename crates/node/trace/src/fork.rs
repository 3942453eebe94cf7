//! Handles a guest's `fork`, `vfork`, `clone` and `clone3`.
//!
//! The guest's deputy forks first. The node then rewrites the guest's call into a `clone3` that gives the
//! child the same pid as the new deputy. The child's parent on the node is the sandbox's init, because the
//! real process tree is at home.
//!
//! If a thread in the sandbox already has that pid, home discards the new deputy and forks again. No such
//! retry is possible when a job starts, because its first deputy already has a pid. To make collisions rare,
//! the sandbox uses high thread ids: it raises `ns_last_pid` and, since Linux 6.14, `pid_max`.
//!
//! All signals are blocked during the `clone3`; parent and child then get the original mask. Otherwise, a
//! signal such as `SIGCHLD` would make the kernel restart the fork, and each restart would waste a deputy.

use std::sync::Arc;
use std::time::Instant;

use afield_guests::quota::{QuotaPermit, limit_message};
use afield_guests::read_inner;
use afield_guests::sys::clone::{CLONE_ARGUMENTS_BYTES, CloneArguments};
use afield_guests::sys::ptrace::{self, Registers};
use afield_guests::sys::{errno, memory, process};
use afield_mount::facts::Inheritance;
use tracing::{debug, warn};
use zerocopy::{FromBytes, IntoBytes};

use super::{Early, Order, PendingOperation, Resume, Thread, Tracer, Watch, limits, resume};
use crate::signalfd::{self, RED_ZONE_BYTES};

/// State of a guest's fork in progress.
#[derive(Debug)]
pub(super) struct Fork {
    /// Registers at syscall entry.
    registers: Registers,
    /// The call's arguments, converted to `clone3` form.
    arguments: CloneArguments,
    /// The time at which the fork was requested from home.
    begun: Instant,
    /// The child's pid, once home has assigned it.
    child: Option<u32>,
    /// Whether the node's kernel has created the child.
    made: bool,
    /// Whether the child has called `execve` and no longer shares the parent's memory.
    has_executed: bool,
    /// The child's slot in the guest quota. The node limits how many guests each home may run on it.
    seat: QuotaPermit,
    /// The caller's original signal mask, saved while all signals are blocked.
    blocked: Option<u64>,
    /// A copy of the parent's cached system call results, such as that of `uname`. The child inherits them,
    /// and so need not ask home again.
    facts: Inheritance,
}

/// A fork request that awaits home's reply.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingFork {
    /// Home pid of the forking process.
    parent: u32,
    /// The calling thread; `None` if it has since exited.
    thread: Option<i32>,
}

/// The registers and signal mask to restore at a new child's first ptrace stop. The node changes both in the
/// parent to rewrite a fork into `clone3`, and the child inherits the changed values.
#[derive(Debug)]
pub(super) struct ChildFixup {
    registers: Registers,
    blocked: Option<u64>,
}

impl Fork {
    /// Returns whether this fork is a `vfork` whose parent is still waiting for `child`.
    pub(super) fn waits_for(&self, child: u32) -> bool {
        let waits = self.arguments.flags & libc::CLONE_VFORK as u64 != 0 && self.made && !self.has_executed;
        waits && self.child == Some(child)
    }

    /// Records that this fork's child has called `execve`, which ends a `vfork` parent's wait.
    pub(super) fn mark_executed(&mut self) {
        self.has_executed = true;
    }

    /// Returns whether the forking thread asked for a pidfd for its child (`CLONE_PIDFD`).
    fn gives_descriptor(&self) -> bool {
        self.arguments.flags & libc::CLONE_PIDFD as u64 != 0
    }
}

/// Maximum number of times that a fork is restarted for signals, so that constant signals cannot starve it.
const RESTARTS_MAX: u32 = 8;

/// The namespace-creating `clone` flags, which guests may not use.
const NAMESPACES: u64 = (libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET) as u64
    | libc::CLONE_NEWTIME as u64;

const CLONE_CLEAR_SIGHAND: u64 = 1 << 32;
const CLONE_INTO_CGROUP: u64 = 1 << 33;

impl Tracer {
    /// Handles a guest thread's `PTRACE_EVENT_SECCOMP` stop according to the system call being made, such as
    /// `clone`, `rt_sigtimedwait` or `flock`.
    pub(super) fn process_call(&mut self, tid: i32) {
        let registers = match ptrace::registers(tid) {
            Ok(registers) => registers,
            Err(error) => return debug!("registers of {tid}: {error}"),
        };
        match registers.orig_rax as i64 {
            libc::SYS_rt_sigtimedwait => return self.signal_wait(tid, registers.rsi),
            libc::SYS_getrusage => return self.usage_call(tid, &registers),
            libc::SYS_flock => return self.lock_call(tid, registers),
            libc::SYS_signalfd | libc::SYS_signalfd4 => return self.signal_descriptor(tid, registers),
            libc::SYS_lseek => return self.watched_call(tid, Watch::Seeks, &registers),
            libc::SYS_readlink | libc::SYS_readlinkat => {
                return self.watched_call(tid, Watch::Links, &registers);
            }
            _ if signalfd::is_read(registers.orig_rax) => return self.read_call(tid, registers),
            _ if limits::is_write(registers.orig_rax) => return self.write_call(tid, &registers),
            _ => {}
        }
        let arguments = match arguments_of(tid, &registers) {
            Ok(arguments) => arguments,
            Err(error) => return self.finish_call(tid, registers, -i64::from(error)),
        };
        if arguments.flags & libc::CLONE_THREAD as u64 != 0 && arguments.flags & NAMESPACES == 0 {
            return self.resume_or_park(tid, Resume::Run(0));
        }
        if arguments.flags & (NAMESPACES | CLONE_INTO_CGROUP) != 0 || arguments.set_tid_size != 0 {
            if let Some(thread) = self.threads.get(&tid) {
                let (pid, call) = (thread.pid, registers.orig_rax as u32);
                self.log_send_error(self.mount.home.unsupported(pid, call, libc::EPERM));
            }
            return self.finish_call(tid, registers, -i64::from(libc::EPERM));
        }
        self.ask_home(tid, registers, arguments);
    }

    fn ask_home(&mut self, tid: i32, registers: Registers, arguments: CloneArguments) {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        let pid = thread.pid;
        let seat = match self.quota.take() {
            Ok(seat) => seat,
            Err(most) => {
                self.log_send_error(self.mount.home.notice(pid, limit_message(most)));
                return self.finish_call(tid, registers, -i64::from(libc::EAGAIN));
            }
        };
        thread.fork = Some(Fork {
            registers,
            arguments,
            begun: Instant::now(),
            child: None,
            made: false,
            has_executed: false,
            seat,
            blocked: None,
            facts: self.mount.facts.to_inherit(pid),
        });
        let exit_signal = arguments.exit_signal as u32;
        let sibling = arguments.flags & libc::CLONE_PARENT as u64 != 0;
        let threads = |process: &afield_guests::Process| process.threads.len();
        let is_alone = self.mount.guests.lock().process(pid).map(threads) == Some(1);
        if is_alone
            && exit_signal == libc::SIGCHLD as u32
            && !sibling
            && let Some(child) = self.take_spare(pid)
        {
            return self.continue_fork(tid, Ok(child));
        }
        self.forks_asked += 1;
        let id = self.forks_asked;
        let asked = PendingFork {
            parent: pid,
            thread: Some(tid),
        };
        self.forks.insert(id, asked);
        let handle = Arc::clone(&self.handle);
        self.log_send_error(
            self.mount
                .home
                .fork_then(pid, exit_signal, sibling, is_alone, move |result| {
                    // No reply means that the session is ending.
                    let result = result.unwrap_or(Err(libc::EAGAIN));
                    handle.send(Order::Forked { id, result });
                }),
        );
    }

    /// Handles home's reply to a fork request.
    pub(super) fn forked(&mut self, id: u64, result: Result<u32, i32>) {
        let Some(asked) = self.forks.remove(&id) else {
            return;
        };
        match (asked.thread, result) {
            (Some(tid), result) => self.continue_fork(tid, result),
            (None, Ok(child)) => self.unfork(asked.parent, child),
            (None, Err(_)) => {}
        }
    }

    /// Asks home to discard the deputy that it forked for `child`, because the matching fork on the node will
    /// not happen.
    pub(super) fn unfork(&mut self, parent: u32, child: u32) {
        self.settling.remove(&child);
        self.log_send_error(self.mount.home.unfork(parent, child));
    }

    /// Continues the fork of thread `tid` after home has tried to fork the deputy. `result` is the new
    /// deputy's pid, or the errno with which the guest's fork must fail.
    fn continue_fork(&mut self, tid: i32, result: Result<u32, i32>) {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        let parent = thread.pid;
        let Some(fork) = thread.fork.as_mut() else {
            if let Ok(pid) = result {
                self.unfork(parent, pid);
            }
            return;
        };
        let child = match result {
            Ok(child) => child,
            Err(error) => {
                let registers = fork.registers;
                thread.fork = None;
                return self.finish_call(tid, registers, -i64::from(error));
            }
        };
        let (registers, again, since) = (fork.registers, thread.fork_restarts, fork.begun);
        let is_again = again < RESTARTS_MAX && self.has_group_signal(parent, tid);
        let early_signals = self.signals_for_child(parent, since);
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        if is_again {
            thread.fork_restarts = again + 1;
            thread.fork = None;
            self.unfork(parent, child);
            self.restart_call(tid, registers);
            return self.resume_or_park(tid, Resume::Run(0));
        }
        thread.fork_restarts = 0;
        let Some(fork) = thread.fork.as_mut() else {
            return;
        };
        fork.child = Some(child);
        let process = super::Process {
            seat: std::mem::take(&mut fork.seat),
            early_signals,
            ..super::Process::default()
        };
        self.doomed.remove(&child);
        self.unborn.insert(child, process);
        if let Err(error) = rewrite(tid, fork, child) {
            let registers = fork.registers;
            thread.fork = None;
            self.unborn.remove(&child);
            self.unfork(parent, child);
            return self.finish_call(tid, registers, -i64::from(errno(&error)));
        }
        // Block all signals: a pending signal would make the kernel restart the fork, although home has
        // already forked.
        fork.blocked = ptrace::blocked(tid)
            .ok()
            .filter(|_| ptrace::set_blocked(tid, u64::MAX).is_ok());
        self.resume_or_park(tid, Resume::ToCallEnd);
    }

    /// Handles the ptrace event for a new thread or process, which is already traced.
    pub(super) fn made_child(&mut self, tid: i32) {
        let child = match ptrace::event_message(tid) {
            Ok(child) => child as i32,
            Err(error) => return debug!("event of {tid}: {error}"),
        };
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        let pid = thread.pid;
        let mut how = Resume::Run(0);
        let mut new = Thread::new(pid);
        let mut born = super::Process::default();
        match thread.fork.as_mut() {
            Some(fork) if fork.child.is_some() => {
                let home_pid = fork.child.unwrap_or_default();
                fork.made = true;
                self.mount.facts.begin(home_pid, std::mem::take(&mut fork.facts));
                new.pid = home_pid;
                let blocked = unblock(tid, fork);
                new.child_fixup = Some(ChildFixup {
                    registers: fork.registers,
                    blocked,
                });
                how = Resume::ToCallEnd;
                {
                    let mut register = self.mount.guests.lock();
                    let title = register.process(pid).map_or(0, |parent| parent.title);
                    register.add_process(home_pid, child, true, title);
                    register.inherit(pid, home_pid);
                    let is_first = register.process(pid).is_some_and(|parent| parent.leader == tid);
                    if let Some(born) = register.process_mut(home_pid) {
                        born.forking_thread = (!is_first).then_some(tid);
                    }
                    if fork.arguments.flags & libc::CLONE_FILES as u64 != 0 {
                        register.note_shared_descriptors([pid, home_pid]);
                    }
                }
                let is_child = fork.arguments.flags & libc::CLONE_PARENT as u64 == 0;
                let exit_signal = fork.arguments.exit_signal as i32;
                self.session
                    .record_fork(pid, home_pid, is_child.then_some(exit_signal));
                born = self.unborn.remove(&home_pid).unwrap_or_default();
                let parent = self.processes.get(&pid);
                let process = super::Process {
                    executed: true,
                    held: born.held,
                    pauses: parent.map(|parent| parent.pauses.clone()).unwrap_or_default(),
                    has_usage_filter: parent.is_some_and(|parent| parent.has_usage_filter),
                    reads_stop: parent.is_some_and(|parent| parent.reads_stop),
                    writes_stop: parent.is_some_and(|parent| parent.writes_stop),
                    watches: parent.map(|parent| parent.watches).unwrap_or_default(),
                    seat: std::mem::take(&mut born.seat),
                    parent_thread: is_child.then_some(tid),
                    ..super::Process::default()
                };
                if let Some(parent) = parent {
                    parent.exempt.inherit(child);
                }
                if !process.pauses.is_empty() {
                    self.pausing.insert(home_pid);
                }
                self.processes.insert(home_pid, process);
            }
            _ => self.mount.guests.lock().add_thread(pid, child),
        }
        if self
            .threads
            .get(&tid)
            .and_then(|thread| thread.fork.as_ref())
            .is_some_and(Fork::gives_descriptor)
        {
            self.mount.guests.record_pidfd_inode(new.pid);
        }
        let born_pid = new.pid;
        self.threads.insert(child, new);
        if born.killed {
            self.kill(born_pid);
        }
        for info in born.early_signals {
            self.deliver(born_pid, &info);
        }
        match self.early.remove(&child) {
            Some(Early::Stopped) => self.plain_stop(child),
            // Init may not have reaped the child yet.
            Some(Early::Ended(waited)) if matches!(process::state(child), None | Some(b'Z' | b'X')) => {
                self.ended(waited);
            }
            // The record is from an earlier thread with this id, whose creator was killed before reporting
            // it.
            Some(Early::Ended(_)) | None => {}
        }
        self.resume_or_park(tid, how);
    }

    /// Handles a ptrace syscall stop of guest thread `tid`. Continues or finishes the node's handling of the
    /// system call, for example by restoring the registers after a `fork` that was rewritten into `clone3`.
    pub(super) fn call_ended(&mut self, tid: i32) {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        let parent = thread.pid;
        if let Some(within) = thread.operation.take() {
            match within {
                PendingOperation::SignalWait(place) => self.signal_wait_ended(tid, parent, place),
                PendingOperation::Read(read) => self.read_ended(tid, parent, &read),
                PendingOperation::Installing(registers) => self.restart_call(tid, registers),
                PendingOperation::HandingOver(handover) => return self.handed_over(tid, handover),
                PendingOperation::Exempt => self.end_exemption(parent, tid),
                PendingOperation::InstallingFilter(limiting) => return self.filter_call_stop(tid, limiting),
                PendingOperation::Extracting(taking) => return self.extraction_call_stop(tid, taking),
                PendingOperation::Locking(before) => self.lock_ended(tid, &before),
                PendingOperation::Injected(forced) => return self.injected_call_stop(tid, forced),
                PendingOperation::PartialWrite(rest) => return self.rest_written(tid, rest),
                PendingOperation::Opening(opening) => return self.opened(tid, opening),
            }
            return self.resume_or_park(tid, Resume::Run(0));
        }
        let Some(mut fork) = thread.fork.take() else {
            return self.resume_or_park(tid, Resume::Run(0));
        };
        unblock(tid, &mut fork);
        let result = match ptrace::registers(tid) {
            Ok(registers) => registers.rax as i64,
            Err(error) => return debug!("registers of {tid}: {error}"),
        };
        let mut registers = fork.registers;
        registers.rax = result as u64;
        if let (true, true, Some(child)) = (result > 0, fork.gives_descriptor(), fork.child)
            && self.hand_over(tid, registers, fork.arguments.pidfd, child)
        {
            return;
        }
        if result < 0 {
            if let (Some(pid), false) = (fork.child, fork.made) {
                self.unborn.remove(&pid);
                self.unfork(parent, pid);
            }
            // If a thread of the sandbox has that pid, home will choose another.
            let mut retry = result == -i64::from(libc::EEXIST);
            if let Some(pid) = fork.child.filter(|_| result == -i64::from(libc::EINVAL)) {
                match afield_guests::pid_max::make_room(pid) {
                    Ok(raised) => retry = raised,
                    Err(why) => {
                        self.log_send_error(self.mount.home.notice(parent, why));
                        registers.rax = -i64::from(libc::EAGAIN) as u64;
                    }
                }
            }
            if retry {
                registers.rax = registers.orig_rax;
                registers.rip -= 2;
                registers.orig_rax = u64::MAX;
            }
        }
        if let Err(error) = ptrace::set_registers(tid, &registers) {
            debug!("registers of {tid}: {error}");
        }
        self.resume_or_park(tid, Resume::Run(0));
    }

    /// Restores a newly forked guest's registers and signal mask. afield changed them in the parent to turn
    /// the fork into a `clone3`, and the child inherited the changes.
    pub(super) fn fix_up_child(&mut self, tid: i32, first: &ChildFixup) {
        let result = ptrace::registers(tid).and_then(|mut registers| {
            registers.rdi = first.registers.rdi;
            registers.rsi = first.registers.rsi;
            registers.orig_rax = first.registers.orig_rax;
            first
                .blocked
                .map_or(Ok(()), |set| ptrace::set_blocked(tid, set))?;
            ptrace::set_registers(tid, &registers)
        });
        if let Err(error) = result {
            debug!("registers of {tid}: {error}");
        }
    }

    /// Cleans up after thread `tid` has died in the middle of a fork.
    pub(super) fn abandon_fork(&mut self, parent: u32, tid: i32, fork: Fork) {
        match fork.child {
            Some(pid) if !fork.made => {
                self.unborn.remove(&pid);
                self.unfork(parent, pid);
                self.doomed.insert(pid);
                let early: Vec<i32> = self.early.keys().copied().collect();
                for tid in early {
                    self.end_if_doomed(tid);
                }
            }
            Some(_) => {}
            // The thread id may be reused before home replies.
            None => {
                let mut forks = self.forks.values_mut();
                if let Some(asked) = forks.find(|asked| asked.thread == Some(tid)) {
                    asked.thread = None;
                }
            }
        }
    }

    /// Kills the new process `tid` if its parent thread died before ptrace reported the fork. Such a process
    /// cannot run, because its deputy has been discarded.
    pub(super) fn end_if_doomed(&mut self, tid: i32) {
        if self.doomed.is_empty() {
            return;
        }
        if matches!(self.early.get(&tid), Some(Early::Stopped))
            && read_inner(tid).is_some_and(|inner| self.doomed.remove(&inner))
        {
            self.early.remove(&tid);
            if let Err(error) = afield_guests::sys::signals::kill(tid, libc::SIGKILL) {
                debug!("ending {tid}: {error}");
            }
        }
    }

    /// Makes the system call of thread `tid` return `result` without being executed. The thread must be in a
    /// seccomp stop.
    fn finish_call(&mut self, tid: i32, mut registers: Registers, result: i64) {
        registers.orig_rax = u64::MAX;
        registers.rax = result as u64;
        if let Err(error) = ptrace::set_registers(tid, &registers) {
            warn!("registers of {tid}: {error}");
            return resume(tid, Resume::Run(0));
        }
        self.resume_or_park(tid, Resume::Run(0));
    }
}

/// Restores and returns the signal mask that thread `tid` had before afield blocked the thread's signals for
/// a fork. Returns `None` if no mask was saved.
fn unblock(tid: i32, fork: &mut Fork) -> Option<u64> {
    let blocked = fork.blocked.take()?;
    if let Err(error) = ptrace::set_blocked(tid, blocked) {
        debug!("signals of {tid}: {error}");
    }
    Some(blocked)
}

/// Converts the arguments of any fork-family call to `clone3` form.
fn arguments_of(tid: i32, registers: &Registers) -> Result<CloneArguments, i32> {
    let plain = |flags: i32| CloneArguments {
        flags: flags as u64,
        exit_signal: libc::SIGCHLD as u64,
        ..CloneArguments::default()
    };
    match registers.orig_rax as i64 {
        libc::SYS_fork => Ok(plain(0)),
        libc::SYS_vfork => Ok(plain(libc::CLONE_VFORK | libc::CLONE_VM)),
        libc::SYS_clone => {
            let flags = registers.rdi & 0xffff_ffff;
            // `clone` passes only the top of the stack. `clone3` needs a base and size, but checks only that
            // they form a valid address range.
            let stack_size = if registers.rsi == 0 {
                0
            } else {
                registers.rsi.min(4096)
            };
            // `clone` uses one argument for both `CLONE_PARENT_SETTID` and `CLONE_PIDFD`.
            let parent_tid = registers.rdx;
            let pidfd = if flags & libc::CLONE_PIDFD as u64 != 0 {
                parent_tid
            } else {
                0
            };
            Ok(CloneArguments {
                flags: flags & !0xff,
                exit_signal: flags & 0xff,
                stack: registers.rsi - stack_size,
                stack_size,
                parent_tid,
                pidfd,
                child_tid: registers.r10,
                tls: registers.r8,
                ..CloneArguments::default()
            })
        }
        libc::SYS_clone3 => {
            let size = registers.rsi as usize;
            if size < 64 {
                return Err(libc::EINVAL);
            }
            if size > 4096 {
                return Err(libc::E2BIG);
            }
            let mut bytes = vec![0; size.max(CLONE_ARGUMENTS_BYTES)];
            memory::read(tid, registers.rdi, &mut bytes[..size]).map_err(|error| errno(&error))?;
            let (known, unknown) = bytes.split_at(CLONE_ARGUMENTS_BYTES);
            if unknown.iter().any(|&byte| byte != 0) {
                return Err(libc::E2BIG);
            }
            let arguments = CloneArguments::read_from_bytes(known).map_err(|_| libc::EINVAL)?;
            match is_valid(&arguments) {
                true => Ok(arguments),
                false => Err(libc::EINVAL),
            }
        }
        _ => Err(libc::ENOSYS),
    }
}

/// Returns whether the kernel would accept these `clone3` arguments.
///
/// The kernel's own check comes too late. By then, afield has already forked a deputy for the child and
/// overwritten `exit_signal`, which may have been invalid.
fn is_valid(arguments: &CloneArguments) -> bool {
    let flag = |flag: i32| arguments.flags & flag as u64 != 0;
    let flags = u64::from(u32::MAX) & !(libc::CLONE_DETACHED as u64 | 0xff);
    arguments.flags & !(flags | CLONE_CLEAR_SIGHAND | CLONE_INTO_CGROUP | libc::CLONE_NEWTIME as u64) == 0
        && (!flag(libc::CLONE_SIGHAND) || arguments.flags & CLONE_CLEAR_SIGHAND == 0)
        && (!(flag(libc::CLONE_THREAD) || flag(libc::CLONE_PARENT)) || arguments.exit_signal == 0)
        && arguments.exit_signal <= SIGNALS
        && (arguments.stack == 0) == (arguments.stack_size == 0)
        && (arguments.set_tid == 0) == (arguments.set_tid_size == 0)
}

/// The highest signal number.
const SIGNALS: u64 = 64;

/// Rewrites a stopped thread's fork into a `clone3` that requests pid `child`. The `clone3` arguments are
/// written below the thread's stack pointer.
fn rewrite(tid: i32, fork: &Fork, child: u32) -> std::io::Result<()> {
    let below = RED_ZONE_BYTES + CLONE_ARGUMENTS_BYTES as u64 + 16;
    let place = fork.registers.rsp.wrapping_sub(below) & !15;
    let pid_place = place.wrapping_add(CLONE_ARGUMENTS_BYTES as u64);
    let arguments = CloneArguments {
        // The real process tree is at home; on the node, every guest is a child of init.
        flags: (fork.arguments.flags | libc::CLONE_PARENT as u64)
            & !(libc::CLONE_PTRACE as u64)
            & !(libc::CLONE_UNTRACED as u64)
            & (u64::from(u32::MAX) | CLONE_CLEAR_SIGHAND),
        exit_signal: 0,
        set_tid: pid_place,
        set_tid_size: 1,
        ..fork.arguments
    };
    let mut bytes = arguments.as_bytes().to_vec();
    bytes.extend_from_slice(&child.to_ne_bytes());
    memory::write(tid, place, &bytes)?;
    let mut registers = fork.registers;
    registers.orig_rax = libc::SYS_clone3 as u64;
    registers.rax = -i64::from(libc::ENOSYS) as u64;
    registers.rdi = place;
    registers.rsi = CLONE_ARGUMENTS_BYTES as u64;
    ptrace::set_registers(tid, &registers)
}
