//! Home instead of failing: a call that can only be made at home brings its process there, which makes it then.
//!
//! The node forwards such a call as it does others. Here the guest is [brought home](super::migration): that interrupts the call, which is made again where the program runs from then on. If the
//! guest has to stay, the call fails as the table says, and so do later ones.
//!
//! A debugger and the process that it traces come home together. When a debugger starts a program, the child makes the call (`PTRACE_TRACEME`), and the debugger usually waits in `vfork` for the child. So the child comes
//! first, with a copy of the memory that they share, which ends that wait. It runs when the debugger is at home as well.
//!
//! A guest that crashes comes home so that its memory is dumped as home's `core_pattern` says.

use std::sync::{Arc, Weak};

use afield_abi::syscalls::{self, Class, nr};
use afield_export::files::rights::Rights;
use afield_image::ThreadId;
use afield_link::wire::CallHeader;

use super::deputies::DeputyEntry;
use super::migration::{Destination, FailedCall, Patience, Watcher, Why};
use super::session::{Outstanding, Session, SessionError};
use super::{Agent, debugging, listener, lock};
use crate::sys::process::limit_of;

/// No smaller dump is written.
const PAGE_BYTES: u64 = 4096;

/// `CAP_SYS_NICE`
const SCHEDULES: u64 = 1 << 23;

/// Calls that lock memory, beyond the limit for that.
const LOCKING: [u32; 4] = [nr::MLOCK, nr::MLOCK2, nr::MLOCKALL, nr::MMAP];

/// `CAP_IPC_LOCK`
const LOCKS: u64 = 1 << 14;

/// `CAP_SYS_ADMIN`
const ADMINISTERS: u64 = 1 << 21;

/// The errno with which a call fails on a node, if it is one for which a guest comes home.
pub(super) fn refusal(header: &CallHeader) -> Option<i32> {
    let arguments = header.arguments.map(|argument| argument.get());
    match syscalls::row(header.number.get())?.class(&arguments) {
        Class::Never(errno) if syscalls::is_for_home(header.number.get()) => Some(errno),
        // The node does itself what it can.
        _ if header.number.get() == nr::PTRACE => Some(libc::EPERM),
        _ if header.number.get() == nr::TEE => Some(libc::EINVAL),
        _ if header.number.get() == nr::VMSPLICE => Some(libc::EBADF),
        _ if LOCKING.contains(&header.number.get()) => Some(libc::EPERM),
        _ => None,
    }
}

/// The other process of a `ptrace` call.
#[derive(Debug, Clone, Copy)]
enum Other {
    /// The process that is to trace the caller, and which of its threads if not the first.
    Tracer(u32, Option<u32>),
    /// The process that the caller is to trace.
    Traced(u32),
}

impl Other {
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

/// Whether home's kernel dumps the memory of a process with this limit (`RLIMIT_CORE`) when it crashes.
fn is_dumped(limit: u64) -> bool {
    let pattern = std::fs::read_to_string("/proc/sys/kernel/core_pattern").unwrap_or_default();
    match pattern.starts_with('|') {
        // By that a process of the program that gets dumps is known.
        true => limit != 1,
        false => limit >= PAGE_BYTES,
    }
}

/// Whether home's kernel would do more than refuse it.
fn is_worth_it(pid: u32, header: &CallHeader) -> bool {
    let has = |capability: u64| Rights::of(pid).is_some_and(|rights| rights.sets()[0] & capability != 0);
    match header.number.get() {
        nr::PTRACE | nr::TEE | nr::VMSPLICE => true,
        nr::UNSHARE if header.arguments[0].get() & libc::CLONE_NEWUSER as u64 != 0 => true,
        number if LOCKING.contains(&number) => has(LOCKS),
        nr::SCHED_SETSCHEDULER => has(SCHEDULES) || limit_of(pid, libc::RLIMIT_RTPRIO).0 > 0,
        _ => has(ADMINISTERS),
    }
}

/// Has a thread of a debugger trace the program that it has started. If that fails, the program ends.
fn have_traced(pid: u32, tracer: Option<&ThreadId>, traced: Option<&ThreadId>) {
    let (Some(tracer), Some(traced)) = (tracer, traced) else {
        return;
    };
    if let Err(error) = debugging::have_traced(tracer.outer, traced.outer) {
        tracing::info!(pid, "it cannot trace process {}: {error}", traced.outer);
    }
}

impl Session {
    /// A guest makes a call that fails with `errno` unless it is made at home.
    pub(super) fn call_home(
        self: &Arc<Self>,
        deputy: &Arc<DeputyEntry>,
        id: u64,
        header: &CallHeader,
        errno: i32,
    ) -> Result<(), SessionError> {
        let number = header.number.get();
        let agent = self.agent.get().and_then(Weak::upgrade);
        // Of a guest there is nothing to count at home but its deputy.
        let counts_guest =
            number == nr::PERF_EVENT_OPEN && self.deputy(header.arguments[1].get() as u32).is_some();
        let is_worth_it = is_worth_it(deputy.pid, header);
        let may_come = !counts_guest && !lock(&deputy.status).stays && is_worth_it;
        let Some(agent) = agent.filter(|_| may_come) else {
            // Memory that the guest may not lock at home either: the errno of the node's kernel.
            let errno = match is_worth_it || !LOCKING.contains(&number) {
                true => errno,
                false => libc::ENOMEM,
            };
            return self.refuse(deputy.pid, id, (number, errno));
        };
        self.pending
            .insert(id, Outstanding::Homeward(Arc::clone(deputy)))?;
        let (session, guest, other) = (Arc::clone(self), Arc::clone(deputy), Other::of(deputy, header));
        let work = move || session.bring(&agent, (&guest, other), id, (number, errno));
        let started = std::thread::Builder::new()
            .stack_size(listener::STACK_BYTES)
            .spawn(work);
        if started.is_err() && self.pending.remove(id).is_some() {
            return self.fail_call(id, errno);
        }
        Ok(())
    }

    fn bring(
        self: &Arc<Self>,
        agent: &Arc<Agent>,
        (guest, other): (&Arc<DeputyEntry>, Option<Other>),
        id: u64,
        (number, errno): (u32, i32),
    ) {
        let name = syscalls::row(number).map_or("", |row| row.name);
        let is_afield = |pid: u32| {
            let sessions = agent.sessions();
            pid != guest.pid && sessions.iter().any(|session| session.deputy(pid).is_some())
        };
        let bring = |pid| agent.bring_home(pid, Why::Call(name), (Patience::for_each(), &mut |_| Ok(())));
        let brought = match other.filter(|other| is_afield(other.pid())) {
            Some(Other::Traced(pid)) => bring(pid).and_then(|_| bring(guest.pid)),
            Some(Other::Tracer(pid, thread)) => {
                let mut bring_tracer = |group: &[ThreadId]| {
                    let traced = group.first();
                    let mut trace = |tracer: &[ThreadId]| {
                        if let Some(thread) = thread {
                            have_traced(pid, tracer.iter().find(|other| other.inner == thread), traced);
                        }
                        Ok(())
                    };
                    if !is_afield(pid) {
                        // The two share memory, and have come together.
                        return trace(group);
                    }
                    let how: (_, &mut Watcher<'_>) = (Patience::for_each(), &mut |_| Ok(()));
                    let brought = agent.migrate(
                        pid,
                        Destination::Home(Why::Call(name), Some(&mut trace)),
                        false,
                        how,
                    );
                    brought.map(drop).map_err(|why| {
                        tracing::info!(pid, "it cannot trace process {}: {why}", guest.pid);
                        // If the link is gone, so is who would hear of it.
                        let _ = self.unsupported(pid, number, errno);
                        FailedCall { call: number, errno }
                    })
                };
                let how: (_, &mut Watcher<'_>) = (Patience::for_each(), &mut |_| Ok(()));
                agent.migrate(
                    guest.pid,
                    Destination::Home(Why::Call(name), Some(&mut bring_tracer)),
                    false,
                    how,
                )
            }
            None => bring(guest.pid),
        };
        let Err(why) = brought else {
            return;
        };
        if !self.deputies.contains(guest) {
            // It has left with its group, and makes the call again.
            return;
        }
        if !lock(&guest.status).stays {
            self.explain_stay(guest.pid, name, &why);
        }
        tracing::info!(
            pid = guest.pid,
            "{name} is possible only at home, and it stays on {}: {why}",
            self.name
        );
        if self.pending.remove(id).is_some()
            && let Err(error) = self.refuse(guest.pid, id, (number, errno))
        {
            self.end(&error);
        }
    }

    /// Fails the call of a guest that does not come home for it. The user is told, unless the node can still lock the memory.
    fn refuse(&self, pid: u32, id: u64, (number, errno): (u32, i32)) -> Result<(), SessionError> {
        if !LOCKING.contains(&number) {
            self.unsupported(pid, number, errno)?;
        }
        self.fail_call(id, errno)
    }

    /// A guest is about to die of a signal by which up to `core` bytes of its memory are dumped.
    pub(super) fn crashes(self: &Arc<Self>, pid: u32, core: u64) -> Result<(), SessionError> {
        let agent = self.agent.get().and_then(Weak::upgrade);
        let guest = self.deputy(pid).filter(|guest| !lock(&guest.status).stays);
        let (Some(agent), Some(guest), true) = (agent, guest, is_dumped(core)) else {
            return Ok(self.node.dies(pid)?);
        };
        if std::mem::replace(&mut lock(&guest.status).crashes, true) {
            return Ok(());
        }
        let work = move || {
            if let Err(why) = agent.migrate(
                pid,
                Destination::Home(Why::Call("a core dump"), None),
                true,
                (Patience::for_each(), &mut |_| Ok(())),
            ) {
                tracing::info!(pid, "its memory is dumped on its node: {why}");
                lock(&guest.status).crashes = false;
                // It may have been moved to another node meanwhile. If a link is gone, so are its guests.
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
            Err(_) => Ok(self.node.dies(pid)?),
        }
    }
}
