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

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::Instant;

use afield_context::Context;
use afield_context::children::record_child;
use afield_context::facts::Inheritance;
use afield_guests::GuestThread;
use afield_guests::quota::{Quota, QuotaPermit, limit_message};
use afield_guests::read_inner;
use afield_guests::sys::{process, signals};
use afield_life::node::Origin;
use afield_linux::arch::{Call, Registers};
use afield_linux::clone::CloneArguments;
use afield_linux::inject::Detour;
use afield_linux::ptrace::{self, WaitEvent};
use afield_linux::{Errno, Pid};

use crate::clone_arguments::{self, has_flag};
use crate::replacement::replace_pidfd;
use crate::signals::Signals;
use crate::tracees::{Operation, Resume, Tracees};
use crate::{Handle, Order, Supervisor, log_failure, log_send_error};

/// Maximum number of times that a fork is restarted for signals, so that constant signals cannot starve it.
const RESTARTS_MAX: u32 = 8;

/// State of a guest's fork in progress.
#[derive(Debug)]
struct Fork {
    /// Home pid of the forking process.
    parent: Pid,
    /// Registers at syscall entry.
    registers: Registers,
    /// The call's arguments, converted to `clone3` form.
    arguments: CloneArguments,
    /// The time at which the fork was requested from home.
    begun: Instant,
    /// The child's pid, once home has assigned it.
    child: Option<Pid>,
    /// Whether the node's kernel has created the child.
    made: bool,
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
struct PendingFork {
    /// Home pid of the forking process.
    parent: Pid,
    /// The calling thread; `None` if it has since exited.
    thread: Option<Pid>,
}

/// The registers and signal mask to restore at a new child's first ptrace stop. The node changes both in the
/// parent to rewrite a fork into `clone3`, and the child inherits the changed values.
#[derive(Debug)]
struct ChildFixup {
    call: Option<Call>,
    blocked: Option<u64>,
}

/// A process that a guest has just created.
pub(crate) struct Child {
    pub pid: Pid,
    /// Whether it was created with `CLONE_PARENT`.
    pub is_sibling: bool,
}

/// The forks in progress.
pub(crate) struct Forks {
    handle: Arc<Handle>,
    context: Arc<Context>,
    /// The limit on the number of guests.
    quota: Quota,
    /// By forking thread.
    active: HashMap<Pid, Fork>,
    /// How often each thread's current fork has been restarted for signals.
    restarts: HashMap<Pid, u32>,
    /// By request id.
    requests: HashMap<u64, PendingFork>,
    last_request: u64,
    /// By child's thread.
    fixups: HashMap<Pid, ChildFixup>,
    /// Events of unknown threads. The kernel can report a child's first event before its creation.
    early: HashMap<Pid, WaitEvent>,
    /// Children that must be killed if they appear, because their parent thread died during the fork.
    doomed: HashSet<Pid>,
}

impl Forks {
    pub fn new(handle: Arc<Handle>, quota: Quota) -> Self {
        Self {
            context: Arc::clone(&handle.context),
            handle,
            quota,
            active: HashMap::new(),
            restarts: HashMap::new(),
            requests: HashMap::new(),
            last_request: 0,
            fixups: HashMap::new(),
            early: HashMap::new(),
            doomed: HashSet::new(),
        }
    }

    /// Handles the seccomp stop of a call that creates a thread or process. Returns false, with the thread still
    /// stopped, if only home can execute the call.
    #[must_use]
    pub fn begin(
        &mut self,
        tracees: &mut Tracees,
        GuestThread { tid, pid: parent }: GuestThread,
        registers: Registers,
    ) -> bool {
        match clone_arguments::read(tid, &registers) {
            Err(error) => fail(tracees, tid, &registers, error),
            Ok(arguments) if clone_arguments::is_thread(&arguments) => tracees.resume(tid, Resume::Run(0)),
            Ok(arguments) if clone_arguments::needs_home(&arguments) => return false,
            Ok(arguments) => {
                self.begin_process(tracees, GuestThread { tid, pid: parent }, registers, arguments)
            }
        }
        true
    }

    fn begin_process(
        &mut self,
        tracees: &mut Tracees,
        GuestThread { tid, pid: parent }: GuestThread,
        registers: Registers,
        arguments: CloneArguments,
    ) {
        let seat = match self.quota.take() {
            Ok(seat) => seat,
            Err(limit) => {
                log_send_error(self.context.home.notice(parent, limit_message(limit)));
                return fail(tracees, tid, &registers, Errno::EAGAIN);
            }
        };
        let fork = Fork {
            parent,
            registers,
            arguments,
            begun: Instant::now(),
            child: None,
            made: false,
            seat,
            blocked: None,
            facts: self.context.facts.to_inherit(parent),
        };
        self.active.insert(tid, fork);
        if let Some(thread) = tracees.thread_mut(tid) {
            thread.operation = Some(Operation::Fork { vfork_child: None });
        }

        self.request_deputy(tid, parent, &arguments);
    }

    /// Asks home to fork the deputy of `parent`.
    fn request_deputy(&mut self, tid: Pid, parent: Pid, arguments: &CloneArguments) {
        let exit_signal = arguments.exit_signal as u32;
        let is_sibling = has_flag(arguments, libc::CLONE_PARENT);
        let home = &self.context.home;

        self.last_request += 1;
        let (id, thread) = (self.last_request, Some(tid));
        self.requests.insert(id, PendingFork { parent, thread });

        let handle = Arc::clone(&self.handle);
        let sent = home.fork_then(parent, exit_signal, is_sibling, move |result| {
            // No reply means that the session is ending.
            let result = result.unwrap_or(Err(Errno::EAGAIN));
            handle.send(Order::Forked { id, result });
        });
        log_send_error(sent);
    }

    /// Handles home's reply to a fork request.
    pub fn answered(
        &mut self,
        tracees: &mut Tracees,
        signals: &Signals,
        id: u64,
        result: Result<Pid, Errno>,
    ) {
        let Some(request) = self.requests.remove(&id) else {
            return;
        };
        match (request.thread.filter(|tid| self.active.contains_key(tid)), result) {
            (Some(tid), result) => self.proceed(tracees, signals, tid, result),
            (None, Ok(child)) => self.discard_deputy(request.parent, child),
            (None, Err(_)) => {}
        }
    }

    /// Continues the fork of thread `tid` after home has tried to fork the deputy. `result` is the new
    /// deputy's pid, or the errno with which the guest's fork must fail.
    fn proceed(&mut self, tracees: &mut Tracees, signals: &Signals, tid: Pid, result: Result<Pid, Errno>) {
        let Some(mut fork) = self.active.remove(&tid) else {
            return;
        };
        let child = match result {
            Ok(child) => child,
            Err(error) => return fail(tracees, tid, &fork.registers, error),
        };

        let restarts = self.restarts.remove(&tid).unwrap_or(0);
        if restarts < RESTARTS_MAX && signals.has_group_signal(fork.parent, tid) {
            self.restarts.insert(tid, restarts + 1);
            self.discard_deputy(fork.parent, child);
            return finish(tracees, tid, &fork.registers.before_call());
        }

        self.doomed.remove(&child);
        if let Err(error) = clone_arguments::rewrite(tid, &fork.registers, &fork.arguments, child) {
            self.discard_deputy(fork.parent, child);
            return fail(tracees, tid, &fork.registers, Errno::from(&error));
        }
        tracees.expect(child, Origin::Start).early_signals = signals.for_child(fork.parent, fork.begun);
        fork.child = Some(child);

        // A pending signal would make the kernel restart the fork, although home has already forked.
        let blocked = ptrace::blocked(tid).and_then(|original| {
            fork.blocked = Some(original);
            ptrace::set_blocked(tid, u64::MAX)
        });
        log_failure(tid, "blocking signals", blocked);

        self.active.insert(tid, fork);
        tracees.resume(tid, Resume::ToCallEnd);
    }

    /// Registers the process `leader` that thread `tid` has created. Returns `None` if `leader` is only a thread.
    pub fn created(
        &mut self,
        tracees: &mut Tracees,
        supervisor: &dyn Supervisor,
        tid: Pid,
        leader: Pid,
    ) -> Option<Child> {
        let fork = self.active.get_mut(&tid)?;
        let (parent, pid, arguments) = (fork.parent, fork.child?, fork.arguments);
        fork.made = true;
        self.context.facts.begin(pid, std::mem::take(&mut fork.facts));

        let (call, blocked) = (fork.registers.call(), fork.blocked.take());
        restore_mask(tid, blocked);
        self.fixups.insert(leader, ChildFixup { call, blocked });

        let mut registry = self.context.guests.lock();
        let title = registry.process(parent).map_or(0, |parent| parent.title);
        let is_main_thread = registry
            .process(parent)
            .is_some_and(|parent| parent.leader == tid);
        registry.add_process(pid, leader, true, title);
        registry.inherit(parent, pid);
        if let Some(child) = registry.process_mut(pid) {
            child.forking_thread = (!is_main_thread).then_some(tid);
        }
        if has_flag(&arguments, libc::CLONE_FILES) {
            registry.note_shared_descriptors([parent, pid]);
        }
        drop(registry);

        let is_sibling = has_flag(&arguments, libc::CLONE_PARENT);
        if !is_sibling {
            record_child(&self.context, GuestThread { tid, pid: parent }, pid);
        }
        supervisor.record_fork(parent, pid, (!is_sibling).then_some(arguments.exit_signal as i32));
        if has_flag(&arguments, libc::CLONE_PIDFD) {
            self.context.guests.record_pidfd_inode(pid);
        }

        if let Some(thread) = tracees.thread_mut(tid) {
            let vfork_child = has_flag(&arguments, libc::CLONE_VFORK).then_some(pid);
            thread.operation = Some(Operation::Fork { vfork_child });
        }
        tracees.add_thread(pid, leader);
        tracees.add_process(pid, Some(parent), std::mem::take(&mut fork.seat));
        Some(Child { pid, is_sibling })
    }

    /// Restores the registers and signal mask of a forked guest, if this is its first stop.
    pub fn fix_up_child(&mut self, tid: Pid) -> io::Result<()> {
        let Some(ChildFixup {
            call: Some(call),
            blocked,
        }) = self.fixups.remove(&tid)
        else {
            return Ok(());
        };
        restore_mask(tid, blocked);
        ptrace::set_registers(tid, &ptrace::registers(tid)?.with_call(call))
    }

    /// Handles the syscall-exit stop of a rewritten fork, and resumes the thread.
    pub fn call_ended(&mut self, tracees: &mut Tracees, tid: Pid) -> io::Result<()> {
        let result = ptrace::registers(tid)?.result();
        let fork = self.active.remove(&tid).ok_or(io::ErrorKind::NotFound)?;
        let child = fork.child.ok_or(io::ErrorKind::NotFound)?;
        let mut registers = fork.registers.with_result(result);
        restore_mask(tid, fork.blocked);

        if result > 0 && has_flag(&fork.arguments, libc::CLONE_PIDFD) {
            match replace_pidfd(Detour::after_call(tid, registers), fork.arguments.pidfd, child) {
                Ok(injection) => {
                    tracees.inject(injection);
                    return Ok(());
                }
                Err(error) => log_failure(tid, "replacing a pidfd", Err(error)),
            }
        }

        if result < 0 && !fork.made {
            tracees.unexpect(child);
            self.discard_deputy(fork.parent, child);
        }
        match -result as i32 {
            // A thread of the sandbox has that pid, so home must choose another.
            libc::EEXIST => registers = registers.before_call(),
            libc::EINVAL => match afield_guests::pid_max::make_room(child) {
                Ok(true) => registers = registers.before_call(),
                Ok(false) => {}
                Err(why) => {
                    log_send_error(self.context.home.notice(fork.parent, why));
                    registers = registers.with_result(Errno::EAGAIN.negated());
                }
            },
            _ => {}
        }

        finish(tracees, tid, &registers);
        Ok(())
    }

    /// Asks home to discard the deputy that it forked for `child`, because the matching fork on the node will
    /// not happen.
    fn discard_deputy(&self, parent: Pid, child: Pid) {
        log_send_error(self.context.home.unfork(parent, child));
    }

    /// Saves an event of a thread whose creation has not been reported yet.
    pub fn save_early_event(&mut self, event: WaitEvent) {
        self.early.insert(event.tid, event);
        self.kill_doomed();
    }

    /// Returns the event that a new thread had before its creation was reported.
    pub fn take_early_event(&mut self, tid: Pid) -> Option<WaitEvent> {
        // An exit may be that of an earlier thread with this id, whose creator was killed before reporting it.
        let is_dead = || matches!(process::state(tid), None | Some(b'Z' | b'X'));
        self.early
            .remove(&tid)
            .filter(|event| libc::WIFSTOPPED(event.status) || is_dead())
    }

    /// Cleans up after a thread, which may have died in the middle of a fork.
    pub fn forget_thread(&mut self, tracees: &mut Tracees, tid: Pid) {
        self.restarts.remove(&tid);
        self.fixups.remove(&tid);
        let Some(fork) = self.active.remove(&tid) else {
            return;
        };

        // The thread id may be reused before home replies.
        for request in self.requests.values_mut() {
            request.thread.take_if(|thread| *thread == tid);
        }
        if let Some(child) = fork.child.filter(|_| !fork.made) {
            tracees.unexpect(child);
            self.discard_deputy(fork.parent, child);
            self.doomed.insert(child);
            self.kill_doomed();
        }
    }

    /// Kills the new processes whose parent thread died before ptrace reported the fork. They cannot run, because
    /// their deputies have been discarded.
    fn kill_doomed(&mut self) {
        if self.doomed.is_empty() {
            return;
        }

        self.early.retain(|&tid, event| {
            let is_doomed =
                libc::WIFSTOPPED(event.status) && read_inner(tid).is_some_and(|pid| self.doomed.remove(&pid));
            if is_doomed {
                log_failure(tid, "killing", signals::kill(tid, libc::SIGKILL));
            }
            !is_doomed
        });
    }
}

/// Makes a fork fail without being executed. The thread must be in its seccomp stop.
fn fail(tracees: &mut Tracees, tid: Pid, registers: &Registers, errno: Errno) {
    finish(tracees, tid, &registers.after_call(errno.negated()));
}

/// Ends a thread's fork and resumes the thread with `registers`.
fn finish(tracees: &mut Tracees, tid: Pid, registers: &Registers) {
    if let Some(thread) = tracees.thread_mut(tid) {
        thread.operation = None;
    }
    log_failure(tid, "ending a fork", ptrace::set_registers(tid, registers));
    tracees.resume(tid, Resume::Run(0));
}

fn restore_mask(tid: Pid, blocked: Option<u64>) {
    if let Some(blocked) = blocked {
        log_failure(tid, "unblocking signals", ptrace::set_blocked(tid, blocked));
    }
}
