//! Who is in the world: the session's one register of guest processes and threads.
//!
//! The tracer writes it; the doors look up who knocks. Threads go by two names: their id in the session's pid namespace
//! (`tid`, as ptrace and notifications have it) and the one inside the world (`inner`, as FUSE has it). A process goes by
//! its home pid, which is also its leader's inner id.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::descriptors::Descriptor;

/// A thread of a guest.
#[derive(Debug)]
pub struct Thread {
    /// Home pid of its process.
    pub pid: u32,
    /// The forwarded call that it waits in, if that may wait at home.
    pub call: Option<u64>,
    /// Another guest has attached to it.
    pub attached: bool,
}

impl Thread {
    fn new(pid: u32) -> Self {
        Self {
            pid,
            call: None,
            attached: false,
        }
    }
}

/// A guest.
#[derive(Debug)]
pub struct Process {
    /// Tells it from others that have had, or will have, its pid.
    pub serial: u64,
    /// Its leader, also once that has ended before the other threads.
    pub leader: i32,
    /// All its threads, the leader first.
    pub threads: Vec<i32>,
    /// It has executed its program; before, it is init's child on its way to that.
    pub executed: bool,
    /// It has armed a timer of its own, whose signal nobody announces.
    pub timers: bool,
    /// Its table of descriptors is another process's as well (`CLONE_FILES`).
    pub shares_descriptors: bool,
    /// Digest of the arguments that home shows for it.
    pub title: u64,
    /// Node of home's tree that it executes; 0 if it is none.
    pub program: u64,
    /// The device numbers that `stat` shows to it; `None` for this node's.
    pub devices: Option<afield_link::wire::DeviceNumbers>,
    /// Home objects of which it may have several descriptors.
    pub duplicates: Duplicates,
    /// What home knows of its disposition of `SIGCHLD`.
    pub of_children: OfChildren,
    /// It may want to hear when its parent ends (`PR_SET_PDEATHSIG`); home knows.
    pub death_signal: bool,
    /// Whether the process has closed a terminal since it last signalled another process.
    pub closed_terminal: bool,
    /// It runs on another node: what closes here is not the deputy's to close.
    pub has_left: bool,
    /// The thread of its parent that has made it, if that is another one than the first.
    pub other_maker: Option<i32>,
    /// It goes on elsewhere, to execute a program there: if it has its parent's memory (`vfork`) with a copy of that, and without what is closed then.
    pub takes_copy: bool,
    /// It is being stopped to go to another node.
    pub departing: bool,
    /// The tracer has its threads make calls, which the doors let pass.
    injected: bool,
}

/// What home's kernel looks at of a disposition of `SIGCHLD`, when children end or stop.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OfChildren {
    /// It is ignored.
    pub ignored: bool,
    /// `SA_NOCLDWAIT` and `SA_NOCLDSTOP`.
    pub flags: u32,
}

impl OfChildren {
    /// Of the kernel's `struct sigaction`: handler, flags.
    pub fn new(handler: u64, flags: u64) -> Self {
        Self {
            ignored: handler == libc::SIG_IGN as u64,
            flags: flags as u32 & (libc::SA_NOCLDWAIT | libc::SA_NOCLDSTOP) as u32,
        }
    }

    /// Children that have ended are kept until they are waited for.
    pub fn keeps(self) -> bool {
        !self.ignored && self.flags & libc::SA_NOCLDWAIT as u32 == 0
    }

    /// Another program is executed: what was ignored still is, all else begins anew.
    pub fn executed(&mut self) {
        if !self.ignored {
            self.flags = 0;
        }
    }
}

/// Home objects of which a process may have several descriptors: whether one that it closes was the last has to be looked up.
#[derive(Debug, Clone, Default)]
pub struct Duplicates {
    handles: HashSet<u64>,
    /// Of any object: it has got descriptors from others.
    any: bool,
}

/// Most objects that are remembered for one process.
const DUPLICATES_MAX: usize = 4096;

impl Duplicates {
    /// There may be more than one of this.
    pub fn add(&mut self, handle: u64) {
        if self.handles.len() >= DUPLICATES_MAX {
            self.any = true;
        } else {
            self.handles.insert(handle);
        }
    }

    /// There may be more than one of anything.
    pub fn add_any(&mut self) {
        self.any = true;
    }

    /// Whether there may be more than one of this.
    pub fn may_have(&self, handle: u64) -> bool {
        self.any || self.handles.contains(&handle)
    }

    /// The last one is closed.
    pub fn remove(&mut self, handle: u64) {
        self.handles.remove(&handle);
    }
}

/// The register.
#[derive(Debug, Default)]
pub struct Register {
    threads: HashMap<i32, Thread>,
    processes: HashMap<u32, Process>,
    /// Every process there has been.
    all: HashSet<u32>,
    /// How many that were.
    count: u64,
    /// Threads other than leaders, by inner id, as far as someone asked.
    inner: HashMap<u32, i32>,
    /// Processes by the inode of their descriptors (pidfds), which outlives them: to wait by descriptor for a process
    /// that has ended.
    descriptors: HashMap<u64, u32>,
}

/// Most processes that are remembered by their descriptors' inode.
const DESCRIPTORS_MAX: usize = 65536;

/// The register behind its lock. It is held for look-ups only, never across a system call that can wait.
#[derive(Debug, Default)]
pub struct Guests {
    register: Mutex<Register>,
}

impl Guests {
    /// The register, locked.
    pub fn lock(&self) -> MutexGuard<'_, Register> {
        self.register.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Home pid of a thread's process.
    pub fn pid_of(&self, tid: i32) -> Option<u32> {
        self.lock().threads.get(&tid).map(|thread| thread.pid)
    }

    /// The first thread of a guest's process.
    pub fn leader_of(&self, pid: u32) -> Option<i32> {
        self.lock().process(pid).map(|process| process.leader)
    }

    /// Home pid and leader of every guest.
    pub fn leaders(&self) -> Vec<(u32, i32)> {
        let register = self.lock();
        let processes = register.processes.iter();
        processes.map(|(pid, process)| (*pid, process.leader)).collect()
    }

    /// Whether a process is, or has been, a guest.
    pub fn has_been(&self, pid: u32) -> bool {
        self.lock().all.contains(&pid)
    }

    /// Whether a process is a guest, and if so whether it has executed its program.
    pub fn process(&self, pid: u32) -> Option<bool> {
        self.lock().process(pid).map(|process| process.executed)
    }

    /// Whether a guest is being stopped to go to another node.
    pub fn is_departing(&self, pid: u32) -> bool {
        self.lock().process(pid).is_some_and(|process| process.departing)
    }

    /// Does something by which the tracer has threads of a guest make calls, while all others of it are stopped.
    pub fn inject<T>(&self, pid: u32, work: impl FnOnce() -> T) -> T {
        self.lock().set_injected(pid, true);
        let result = work();
        self.lock().set_injected(pid, false);
        result
    }

    /// Whether the calls of a guest are the tracer's.
    pub fn is_injected(&self, pid: u32) -> bool {
        self.lock().process(pid).is_some_and(|process| process.injected)
    }

    /// The same for a thread that is not in the register yet, because the tracer is making it.
    pub fn is_new_thread_injected(&self, tid: i32) -> bool {
        let status = afield_link::machine::read_proc(format!("/proc/{tid}/status")).unwrap_or_default();
        let leader = status.lines().find_map(|line| line.strip_prefix("Tgid:"));
        let leader = leader.and_then(|leader| leader.trim().parse().ok());
        let pid = leader.and_then(|leader| self.pid_of(leader));
        pid.is_some_and(|pid| self.is_injected(pid))
    }

    /// A process descriptor for this guest is being made.
    pub fn remember_descriptors_of(&self, pid: u32) {
        let Some(leader) = self.leader_of(pid) else {
            return;
        };
        let inode = rustix::process::Pid::from_raw(leader)
            .and_then(|leader| rustix::process::pidfd_open(leader, rustix::process::PidfdFlags::empty()).ok())
            .and_then(|descriptor| rustix::fs::fstat(descriptor).ok());
        if let Some(status) = inode {
            let mut register = self.lock();
            if register.descriptors.len() >= DESCRIPTORS_MAX {
                register.descriptors.clear();
            }
            register.descriptors.insert(status.st_ino, pid);
        }
    }

    /// The process that a process descriptor is for, also if it has ended.
    pub fn process_of_descriptor(&self, descriptor: &Descriptor) -> Option<u32> {
        descriptor
            .process
            .or_else(|| self.lock().descriptors.get(&descriptor.inode).copied())
    }

    /// The thread that the world knows as `inner`, and its process.
    pub fn find_inner(&self, inner: u32) -> Option<(i32, u32)> {
        if let Some(found) = self.lock().find_inner(inner) {
            return Some(found);
        }
        // A thread that has not been asked for before: learn the inner ids of those that are new.
        let unknown = self.lock().without_inner();
        for tid in unknown {
            if let Some(inner) = read_inner(tid) {
                let mut register = self.lock();
                if register.threads.contains_key(&tid) {
                    register.inner.insert(inner, tid);
                }
            }
        }
        self.lock().find_inner(inner)
    }
}

/// A thread's id in its own pid namespace, from `/proc/TID/status`.
pub fn read_inner(tid: i32) -> Option<u32> {
    let status = afield_link::machine::read_proc(format!("/proc/{tid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    line.split_whitespace().last()?.parse().ok()
}

impl Register {
    fn find_inner(&self, inner: u32) -> Option<(i32, u32)> {
        if let Some(process) = self.processes.get(&inner) {
            return Some((process.leader, inner));
        }
        let tid = *self.inner.get(&inner)?;
        Some((tid, self.threads.get(&tid)?.pid))
    }

    fn without_inner(&self) -> Vec<i32> {
        let known: std::collections::HashSet<i32> = self.inner.values().copied().collect();
        let is_leader = |tid: &i32, thread: &Thread| {
            self.processes
                .get(&thread.pid)
                .is_some_and(|process| process.leader == *tid)
        };
        self.threads
            .iter()
            .filter(|(tid, thread)| !known.contains(tid) && !is_leader(tid, thread))
            .map(|(tid, _)| *tid)
            .collect()
    }

    /// A guest by its home pid.
    pub fn process(&self, pid: u32) -> Option<&Process> {
        self.processes.get(&pid)
    }

    /// A guest by its home pid.
    pub fn process_mut(&mut self, pid: u32) -> Option<&mut Process> {
        self.processes.get_mut(&pid)
    }

    /// A thread.
    pub fn thread(&self, tid: i32) -> Option<&Thread> {
        self.threads.get(&tid)
    }

    /// A thread.
    pub fn thread_mut(&mut self, tid: i32) -> Option<&mut Thread> {
        self.threads.get_mut(&tid)
    }

    /// A guest runs elsewhere: what closes here is not the deputy's to close.
    pub fn leave(&mut self, pid: u32) {
        if let Some(process) = self.process_mut(pid) {
            process.has_left = true;
        }
    }

    /// Another guest has attached to a thread, or has let it go.
    pub fn set_attached(&mut self, tid: i32, attached: bool) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.attached = attached;
        }
    }

    /// A guest is to go on elsewhere, to execute a program there, or does not.
    pub fn set_takes_copy(&mut self, pid: u32, takes_copy: bool) {
        if let Some(process) = self.process_mut(pid) {
            process.takes_copy = takes_copy;
        }
    }

    /// A guest is being stopped to go to another node, or not any more.
    pub fn set_departing(&mut self, pid: u32, departing: bool) {
        if let Some(process) = self.process_mut(pid) {
            process.departing = departing;
        }
    }

    fn set_injected(&mut self, pid: u32, injected: bool) {
        if let Some(process) = self.process_mut(pid) {
            process.injected = injected;
        }
    }

    /// Home pids of all guests.
    pub fn pids(&self) -> Vec<u32> {
        self.processes.keys().copied().collect()
    }

    /// A new guest, with one thread.
    pub fn add_process(&mut self, pid: u32, leader: i32, executed: bool, title: u64) {
        self.all.insert(pid);
        self.count += 1;
        self.processes.insert(
            pid,
            Process {
                serial: self.count,
                leader,
                threads: vec![leader],
                executed,
                timers: false,
                shares_descriptors: false,
                duplicates: Duplicates::default(),
                of_children: OfChildren::default(),
                death_signal: false,
                closed_terminal: false,
                has_left: false,
                other_maker: None,
                takes_copy: false,
                departing: false,
                injected: false,
                title,
                program: 0,
                devices: None,
            },
        );
        self.threads.insert(leader, Thread::new(pid));
    }

    /// A guest has forked: its child has the same program, descriptors and dispositions.
    pub fn inherit(&mut self, parent: u32, child: u32) {
        let parents = self.processes.get(&parent).map(|parent| {
            (
                parent.duplicates.clone(),
                parent.of_children,
                parent.program,
                parent.devices.clone(),
            )
        });
        if let (Some(parents), Some(child)) = (parents, self.processes.get_mut(&child)) {
            (child.duplicates, child.of_children, child.program, child.devices) = parents;
        }
    }

    /// Two guests have one table of descriptors.
    pub fn note_shared_descriptors(&mut self, pids: [u32; 2]) {
        for pid in pids {
            if let Some(process) = self.processes.get_mut(&pid) {
                process.shares_descriptors = true;
            }
        }
    }

    /// A new thread of a guest.
    pub fn add_thread(&mut self, pid: u32, tid: i32) {
        if let Some(process) = self.processes.get_mut(&pid) {
            process.threads.push(tid);
            self.threads.insert(tid, Thread::new(pid));
        }
    }

    /// A thread has ended. Gives the call it waited in.
    pub fn remove_thread(&mut self, tid: i32) -> Option<u64> {
        let thread = self.threads.remove(&tid)?;
        self.inner.retain(|_, known| *known != tid);
        if let Some(process) = self.processes.get_mut(&thread.pid) {
            process.threads.retain(|other| *other != tid);
        }
        thread.call
    }

    /// A guest has ended; its threads have been removed.
    pub fn remove_process(&mut self, pid: u32) {
        self.processes.remove(&pid);
    }
}
