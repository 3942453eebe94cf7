//! Migrates a guest home when it makes a system call that only works there.
//!
//! The node forwards such a call like any other. The guest is then [brought home](super), where the call
//! restarts natively. If the guest cannot migrate, such calls fail with a fixed errno, for example `EPERM`
//! for `ptrace`.
//!
//! A debugger and its tracee migrate together. A debugger is usually blocked in `vfork` when its child calls
//! `PTRACE_TRACEME`. The child therefore migrates first, with a copy of the shared memory, and this unblocks
//! the debugger. The child resumes once the debugger is at home too.
//!
//! A guest that crashes also migrates home, so that its core is dumped according to home's `core_pattern`.

use std::sync::{Arc, Weak};

use afield_abi::syscalls::{self, Class, nr};
use afield_export::files::rights::Rights;
use afield_home_sys::process::limit_of;
use afield_home_sys::thread::lock;
use afield_image::ThreadId;
use afield_link::wire::CallHeader;
use afield_proto::messages::NEEDS_HOME;

use super::{Destination, FailedCall, RetryPolicy, ReturnReason, Watcher, debugging};
use crate::process::deputies::DeputyEntry;
use crate::session::{Outstanding, Session, SessionError};
use crate::{Agent, listener, recovery};

/// Minimum `RLIMIT_CORE` at which the kernel writes a core file.
const PAGE_BYTES: u64 = 4096;

/// Capability mask for `CAP_SYS_NICE`.
const CAP_SYS_NICE: u64 = 1 << 23;

/// System calls that can lock memory. A node forwards them to home when they would exceed `RLIMIT_MEMLOCK`.
const LOCKING: [u32; 4] = [nr::MLOCK, nr::MLOCK2, nr::MLOCKALL, nr::MMAP];

/// Capability mask for `CAP_IPC_LOCK`.
const CAP_IPC_LOCK: u64 = 1 << 14;

/// Capability mask for `CAP_SYS_ADMIN`.
const CAP_SYS_ADMIN: u64 = 1 << 21;

/// Returns the fallback errno for a system call that only works at home. The guest gets this error if it does
/// not migrate home. Returns `None` for any other call.
pub(crate) fn refusal(header: &CallHeader) -> Option<i32> {
    let arguments = header.arguments.map(|argument| argument.get());
    match syscalls::row(header.number.get())?.class(&arguments) {
        Class::Never(errno) if syscalls::migrates_home(header.number.get()) => Some(errno),
        // The node forwards these calls only when it cannot handle them itself.
        _ if header.number.get() == nr::PTRACE => Some(libc::EPERM),
        _ if header.number.get() == nr::TEE => Some(libc::EINVAL),
        _ if header.number.get() == nr::VMSPLICE => Some(libc::EBADF),
        _ if matches!(header.number.get(), nr::EXECVE | nr::EXECVEAT) => Some(libc::EACCES),
        _ if LOCKING.contains(&header.number.get()) => Some(libc::EPERM),
        _ => None,
    }
}

/// The process at the other end of a guest's `ptrace` call: the guest's tracer or its tracee.
#[derive(Debug, Clone, Copy)]
enum PtracePeer {
    /// The future tracer of a guest that called `PTRACE_TRACEME`. Holds the tracer's pid and thread id
    /// (`None` for the main thread).
    Tracer(u32, Option<u32>),
    /// The pid of the process that the guest wants to trace with `ptrace`.
    Traced(u32),
}

impl PtracePeer {
    fn of(deputy: &DeputyEntry, header: &CallHeader) -> Option<Self> {
        let [request, target] = [0, 1].map(|index: usize| header.arguments[index].get() as u32);
        match (header.number.get(), request) {
            (nr::PTRACE, libc::PTRACE_TRACEME) => {
                let thread = Some(target).filter(|thread| *thread != 0);
                deputy.parent.map(|parent| Self::Tracer(parent, thread))
            }
            (nr::PTRACE, _) => Some(Self::Traced(target)),
            _ => None,
        }
    }

    fn pid(self) -> u32 {
        let (Self::Tracer(pid, _) | Self::Traced(pid)) = self;
        pid
    }
}

/// Returns whether home's kernel dumps core for a process with this `RLIMIT_CORE`.
fn is_dumped(limit: u64) -> bool {
    let pattern = afield_home_sys::proc::read("sys/kernel/core_pattern").unwrap_or_default();
    match pattern.starts_with('|') {
        // The kernel uses a limit of 1 to recognize the core dump handler itself.
        true => limit != 1,
        false => limit >= PAGE_BYTES,
    }
}

/// Returns whether the process has the privileges for the system call to succeed at home.
fn may_succeed_at_home(pid: u32, header: &CallHeader) -> bool {
    let has = |capability: u64| Rights::of(pid).is_some_and(|rights| rights.sets()[0] & capability != 0);
    match header.number.get() {
        nr::PTRACE | nr::TEE | nr::VMSPLICE | nr::EXECVE | nr::EXECVEAT => true,
        nr::UNSHARE if header.arguments[0].get() & libc::CLONE_NEWUSER as u64 != 0 => true,
        number if LOCKING.contains(&number) => has(CAP_IPC_LOCK),
        nr::SCHED_SETSCHEDULER => has(CAP_SYS_NICE) || limit_of(pid, libc::RLIMIT_RTPRIO).0 > 0,
        _ => has(CAP_SYS_ADMIN),
    }
}

/// Makes the debugger thread `tracer` attach with ptrace to `traced`, a program that the debugger started.
/// Kills the program on failure.
fn attach_tracer(pid: u32, tracer: Option<&ThreadId>, traced: Option<&ThreadId>) {
    let (Some(tracer), Some(traced)) = (tracer, traced) else {
        return;
    };
    if let Err(error) = debugging::attach_tracer(tracer.outer, traced.outer) {
        tracing::info!(pid, "it cannot trace process {}: {error}", traced.outer);
    }
}

/// Handles a system call that only works at home: migrates the guest, or fails the call with `errno`.
pub(crate) fn call_home(
    session: &Arc<Session>,
    deputy: &Arc<DeputyEntry>,
    id: u64,
    header: &CallHeader,
    errno: i32,
) -> Result<(), SessionError> {
    let number = header.number.get();
    let agent = session.agent.get().and_then(Weak::upgrade);
    // At home, performance counters for another guest would only measure its deputy.
    let counts_guest =
        number == nr::PERF_EVENT_OPEN && session.deputy(header.arguments[1].get() as u32).is_some();
    let is_worth_it = may_succeed_at_home(deputy.pid, header);
    let may_come =
        !counts_guest && !lock(&deputy.status).stays && is_worth_it && session.confinement.view().is_plain();
    let Some(agent) = agent.filter(|_| may_come) else {
        // If the guest may not lock the memory at home either, use the errno of the node's kernel.
        let errno = match is_worth_it || !LOCKING.contains(&number) {
            true => errno,
            false => libc::ENOMEM,
        };
        return refuse(session, deputy.pid, id, (number, errno));
    };
    session
        .pending
        .insert(id, Outstanding::Homeward(Arc::clone(deputy)))?;
    let work = {
        let (session, guest, other) = (
            Arc::clone(session),
            Arc::clone(deputy),
            PtracePeer::of(deputy, header),
        );
        move || bring(&session, &agent, (&guest, other), id, (number, errno))
    };
    let started = std::thread::Builder::new()
        .stack_size(listener::STACK_BYTES)
        .spawn(work);
    if started.is_err() && session.pending.remove(id).is_some() {
        return session.fail_call(id, errno);
    }
    Ok(())
}

fn bring(
    session: &Arc<Session>,
    agent: &Arc<Agent>,
    (guest, other): (&Arc<DeputyEntry>, Option<PtracePeer>),
    id: u64,
    (number, errno): (u32, i32),
) {
    let name = syscalls::row(number).map_or("", |row| row.name);
    let is_afield = |pid: u32| {
        let sessions = agent.sessions();
        pid != guest.pid && sessions.iter().any(|session| session.deputy(pid).is_some())
    };
    let bring = |pid| {
        agent.bring_home(
            pid,
            ReturnReason::Call(name),
            (RetryPolicy::for_each(), &mut |_| Ok(())),
        )
    };
    let brought = match other.filter(|other| is_afield(other.pid())) {
        Some(PtracePeer::Traced(pid)) => bring(pid).and_then(|_| bring(guest.pid)),
        Some(PtracePeer::Tracer(pid, thread)) => {
            let mut bring_tracer = |group: &[ThreadId]| {
                let traced = group.first();
                let mut trace = |tracer: &[ThreadId]| {
                    if let Some(thread) = thread {
                        attach_tracer(pid, tracer.iter().find(|other| other.inner == thread), traced);
                    }
                    Ok(())
                };
                if !is_afield(pid) {
                    // The two share memory, and have come together.
                    return trace(group);
                }
                let how: (_, &mut Watcher<'_>) = (RetryPolicy::for_each(), &mut |_| Ok(()));
                let brought = agent.migrate(
                    pid,
                    Destination::Home(ReturnReason::Call(name), Some(&mut trace)),
                    false,
                    how,
                );
                brought.map(drop).map_err(|why| {
                    tracing::info!(pid, "it cannot trace process {}: {why}", guest.pid);
                    // An error means that the link is gone, and the job with it.
                    let _ = session.unsupported(pid, number, errno);
                    FailedCall { call: number, errno }
                })
            };
            let how: (_, &mut Watcher<'_>) = (RetryPolicy::for_each(), &mut |_| Ok(()));
            agent.migrate(
                guest.pid,
                Destination::Home(ReturnReason::Call(name), Some(&mut bring_tracer)),
                false,
                how,
            )
        }
        None => bring(guest.pid),
    };
    let Err(why) = brought else {
        return;
    };
    if !session.deputies.contains(guest) {
        // It has left with its group, and makes the call again.
        return;
    }
    if !lock(&guest.status).stays {
        session.explain_stay(guest.pid, name, &why);
    }
    tracing::info!(
        pid = guest.pid,
        "{name} is possible only at home, and it stays on {}: {why}",
        session.name
    );
    if session.pending.remove(id).is_some()
        && let Err(error) = refuse(session, guest.pid, id, (number, errno))
    {
        session.end(&error);
    }
}

/// Replies with `errno` to a system call that would require the guest to migrate home. Used when the guest
/// stays on its node. Also reports the call to the user as unsupported, unless it is a memory-locking call.
fn refuse(session: &Session, pid: u32, id: u64, (number, errno): (u32, i32)) -> Result<(), SessionError> {
    if matches!(number, nr::EXECVE | nr::EXECVEAT) {
        // Sending the whole program to the node was a wrong prediction, which a spread job can undo.
        if let Some(deputy) = session.deputy(pid)
            && let Some(supervisor) = &deputy.job_record.supervisor
            && session.confinement.view().is_plain()
            && recovery::is_recoverable(session, &deputy.job_record)
        {
            supervisor.tell_executes_at_home(deputy.job);
            recovery::evict_everywhere(session, &deputy.job_record, NEEDS_HOME);
            return Ok(());
        }

        // The errno alone would suggest a wrong file mode.
        let text = format!(
            "process {pid} cannot come home to execute a descriptor that is open only there, or a 32-bit or unreadable program; run the job with `--on home`, or name the calling program in `stay`"
        );
        session.notice_once(pid, text)?;
    } else if !LOCKING.contains(&number) {
        session.unsupported(pid, number, errno)?;
    }
    session.fail_call(id, errno)
}

/// Handles a guest that is about to dump core, migrating it home if possible. `core` is its dump size
/// limit in bytes.
pub(crate) fn handle_crash(session: &Arc<Session>, pid: u32, core: u64) -> Result<(), SessionError> {
    let agent = session.agent.get().and_then(Weak::upgrade);
    let guest = session.deputy(pid).filter(|guest| !lock(&guest.status).stays);
    let (Some(agent), Some(guest), true) = (
        agent,
        guest,
        is_dumped(core) && session.confinement.view().is_plain(),
    ) else {
        return Ok(session.node.dies(pid)?);
    };
    if std::mem::replace(&mut lock(&guest.status).crashes, true) {
        return Ok(());
    }
    let work = move || {
        if let Err(why) = agent.migrate(
            pid,
            Destination::Home(ReturnReason::Call("a core dump"), None),
            true,
            (RetryPolicy::for_each(), &mut |_| Ok(())),
        ) {
            tracing::info!(pid, "its memory is dumped on its node: {why}");
            lock(&guest.status).crashes = false;
            // The guest may have migrated to another node meanwhile. If a link is gone, so are its
            // guests.
            for session in agent.sessions() {
                if session.deputy(pid).is_some() {
                    let _ = session.node.dies(pid);
                }
            }
        }
    };
    let started = std::thread::Builder::new()
        .stack_size(listener::STACK_BYTES)
        .spawn(work);
    match started {
        Ok(_) => Ok(()),
        Err(_) => Ok(session.node.dies(pid)?),
    }
}
