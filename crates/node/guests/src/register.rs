//! The registry of the guest processes and threads in one sandbox.
//!
//! The ptrace thread updates it; the FUSE server and the seccomp notification handler use it to identify
//! callers. A thread has two IDs: `tid` in the node's pid namespace (used by ptrace and seccomp
//! notifications) and `inner` in the sandbox's (used by FUSE). A process is identified by its home pid, which
//! is also its leader's inner ID.

use std::collections::{HashMap, HashSet};

use afield_linux::proc::Status;
use afield_linux::{Pid, pidfd};
use afield_sync::{Mutex, MutexGuard, rank};

use crate::descriptors::Descriptor;

/// A thread of a guest.
#[derive(Debug)]
pub struct Thread {
    /// Home pid of the thread's process.
    pub pid: Pid,
    /// The request ID of the system call that home is executing for this thread. Set only for calls that can
    /// block at home.
    pub call: Option<u64>,
    /// Whether another guest has attached to this thread with `ptrace`.
    pub attached: bool,
    /// Whether the thread is repeating an `execve` of a program that can run only at home.
    pub executes_at_home: bool,
    /// Whether the thread is in a `rename` that has used an outdated name, and has not asked home.
    pub has_stale_rename: bool,
    /// How often the thread has entered or left `sigtimedwait`. Odd during that call.
    pub signal_waits: u64,
}

impl Thread {
    fn new(pid: Pid) -> Self {
        Self {
            pid,
            call: None,
            attached: false,
            executes_at_home: false,
            has_stale_rename: false,
            signal_waits: 0,
        }
    }
}

/// The node's record of one guest process, including its threads and migration state.
#[derive(Debug)]
pub struct Process {
    /// Serial number that distinguishes processes when a pid is reused.
    pub serial: u64,
    /// ID of the thread group leader, even if it has exited before the other threads.
    pub leader: Pid,
    /// IDs of all threads of the process, leader first.
    pub threads: Vec<Pid>,
    /// True once the guest has executed its program. Until then, the process is a fork of the sandbox's init
    /// and runs afield's setup code.
    pub executed: bool,
    /// Whether the process has armed a timer in the node's kernel, whose signal arrives without passing
    /// through home.
    pub timers: bool,
    /// The resources that the process used before it moved to this node.
    pub earlier_usage: afield_abi::usage::Usage,
    /// The process's `/proc/PID` statistics when it moved to this node. `None` if its program started here.
    pub earlier_statistics: Option<afield_abi::usage::Statistics>,
    /// Whether its current program may have used a pipe in the same kernel before one of the two moved.
    pub is_parted_from_pipes: bool,
    /// Whether the process shares its descriptor table with another (`CLONE_FILES`).
    pub shares_descriptors: bool,
    /// Hash of the guest's command line as last reported to home. It is used to detect when the guest
    /// rewrites its arguments.
    pub title: u64,
    /// Maps home's `st_dev` values to those that `stat` reports to this process. The map keeps device numbers
    /// stable across a migration. If `None`, the process sees the numbers assigned by this node's kernel.
    pub devices: Option<afield_link::wire::DeviceNumbers>,
    /// The directory of the module that a Python interpreter is to load if the process executes one.
    pub python_module: Option<Vec<u8>>,
    /// Tracks the open files for which the guest may have several descriptors, as after `dup`. Covers only
    /// the files that the deputy holds at home.
    pub duplicates: Duplicates,
    /// The `SIGCHLD` disposition as last reported to home.
    pub sigchld: SigchldDisposition,
    /// Whether the process may have a parent-death signal (`PR_SET_PDEATHSIG`). Home holds the actual
    /// setting.
    pub death_signal: bool,
    /// True if the process has closed a terminal since it last signalled another process. The next signal
    /// that it sends is then routed through home. Delivered directly on the node, that signal could overtake
    /// a hangup caused by the close.
    pub closed_terminal: bool,
    /// True if the process has migrated to another machine. When its leftover copy on this node closes
    /// descriptors, the deputy must keep them open.
    pub has_left: bool,
    /// True while the process is complete but stopped for a move, at its source or its target. It can take signals, but
    /// its death must close nothing at home, since the other copy may continue.
    pub awaits_commit: bool,
    /// The tid of the thread that forked this process, or `None` if that was the parent's main thread.
    pub forking_thread: Option<Pid>,
    /// The tids of the threads that forked its children, by child, except for the main thread. Unlike the child's own
    /// record, an entry outlasts its exit or move.
    pub forking_threads: HashMap<Pid, Pid>,
    /// How many entries have been added to `forking_threads`.
    pub thread_forks: u64,
    /// True if the process is migrating in order to call `execve` on another machine. Such a migration omits
    /// close-on-exec descriptors, and gives a `vfork` child a copy of its parent's memory.
    pub moves_for_exec: bool,
    /// Whether the process is being stopped for a move to another node.
    pub departing: bool,
    /// The first process of its job, and the requests that the job may defer. A process that has moved here defers
    /// nothing.
    pub deferral: (Pid, afield_link::deferred::Scope),
    /// If its program is a compiler, an assembler or a linker, the first process of that build step.
    pub build_step: Option<Pid>,
    /// Set while the node is injecting system calls into the process with ptrace. Such calls execute in the
    /// node's kernel instead of being forwarded to home.
    injected: Option<Injected>,
}

/// The threads of a process that make injected calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Injected {
    All,
    Thread(Pid),
}

/// The parts of the `SIGCHLD` disposition that home's kernel consults when a child exits or stops.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SigchldDisposition {
    /// True if the process ignores `SIGCHLD` (`SIG_IGN`).
    pub ignored: bool,
    /// The `SA_NOCLDWAIT` and `SA_NOCLDSTOP` bits of `sa_flags`.
    pub flags: u32,
}

impl SigchldDisposition {
    /// Extracts the disposition from the handler and flags of the kernel's `struct sigaction`.
    pub fn new(handler: u64, flags: u64) -> Self {
        Self {
            ignored: handler == libc::SIG_IGN as u64,
            flags: flags as u32 & (libc::SA_NOCLDWAIT | libc::SA_NOCLDSTOP) as u32,
        }
    }

    /// Returns whether exited children remain zombies until they are waited for.
    pub fn keeps_zombies(self) -> bool {
        !self.ignored && self.flags & libc::SA_NOCLDWAIT as u32 == 0
    }

    /// Updates the recorded `SIGCHLD` disposition after `execve`: clears its flags unless the signal is
    /// ignored.
    pub fn executed(&mut self) {
        if !self.ignored {
            self.flags = 0;
        }
    }
}

/// Tracks which of a process's open files may have several descriptors, as after `dup`. Only files held at
/// home are tracked. When one of their descriptors is closed, the node must check whether it was the last.
#[derive(Debug, Clone, Default)]
pub struct Duplicates {
    /// Each with the descriptor under which it was last found.
    handles: HashMap<u64, Option<u32>>,
    /// True if the guest process may have duplicate descriptors for any of its open files, for example
    /// because another process has passed it descriptors.
    any: bool,
}

/// Maximum number of a process's open files recorded as having duplicate descriptors. Beyond this, all its
/// files held at home are assumed to have duplicates.
const DUPLICATES_MAX: usize = 4096;

impl Duplicates {
    /// Records that the process may have several descriptors for `handle`, an open file held at home.
    pub fn add(&mut self, handle: u64) {
        if self.handles.len() >= DUPLICATES_MAX {
            self.any = true;
        } else {
            self.handles.entry(handle).or_default();
        }
    }

    /// Records that the process may have duplicate descriptors for any file held at home. Used when the
    /// duplicates are unknown, as after a migration or after receiving descriptors on a socket.
    pub fn add_any(&mut self) {
        self.any = true;
    }

    /// Returns whether the process may have several descriptors for `handle`, an open file held at home.
    pub fn may_have(&self, handle: u64) -> bool {
        self.any || self.handles.contains_key(&handle)
    }

    /// Returns the place for the descriptor under which `handle` was last found.
    pub fn hint(&mut self, handle: u64) -> Option<&mut Option<u32>> {
        self.handles.get_mut(&handle)
    }

    /// Forgets that the guest may have duplicate descriptors for the open file `handle`. Call when the guest
    /// has closed its last descriptor for that file.
    pub fn remove(&mut self, handle: u64) {
        self.handles.remove(&handle);
    }
}

/// The registry of the guest processes and threads in one sandbox.
#[derive(Debug, Default)]
pub struct Registry {
    threads: HashMap<Pid, Thread>,
    processes: HashMap<Pid, Process>,
    /// Pids of all current and past guests.
    all: HashSet<Pid>,
    /// Number of processes registered so far.
    count: u64,
    /// Maps a guest thread's ID inside the sandbox's pid namespace to its ID outside. Filled on demand, and
    /// only for threads other than group leaders.
    inner: HashMap<Pid, Pid>,
    /// Maps pidfd inode numbers to pids. Entries outlive the process, so that it can be waited for by pidfd
    /// after it exits.
    descriptors: HashMap<u64, Pid>,
}

/// Maximum number of entries in the map from pidfd inodes to guest pids. The map is cleared when it is full.
const DESCRIPTORS_MAX: usize = 65536;

/// A thread of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestThread {
    /// The thread's ID on the node, outside the sandbox's pid namespace.
    pub tid: Pid,
    /// The pid of its process, which is the deputy's at home.
    pub pid: Pid,
}

/// The guest registry and its lock. The lock is held only for lookups, never across a blocking system call.
#[derive(Debug, Default)]
pub struct Guests {
    register: Mutex<Registry, rank::GuestTable>,
    pub(crate) members: crate::contained::Members,
}

impl Guests {
    /// Locks the registry of guest processes and threads.
    pub fn lock(&self) -> MutexGuard<'_, Registry> {
        self.register.lock()
    }

    /// Returns the home pid of a thread's process.
    pub fn pid_of(&self, tid: Pid) -> Option<Pid> {
        let traced = self.lock().threads.get(&tid).map(|thread| thread.pid);
        traced.or_else(|| Some(self.member(tid)?.guest))
    }

    /// Returns the tid of a guest's thread group leader.
    pub fn leader_of(&self, pid: Pid) -> Option<Pid> {
        self.lock().process(pid).map(|process| process.leader)
    }

    /// Returns the threads of guest `pid`, or none if it does not exist.
    pub fn threads_of(&self, pid: Pid) -> Vec<Pid> {
        let registry = self.lock();
        registry
            .process(pid)
            .map_or_else(Vec::new, |process| process.threads.clone())
    }

    /// Returns the resources that the process of thread `tid` used before it moved to this node.
    pub fn earlier_usage(&self, tid: Pid) -> afield_abi::usage::Usage {
        let registry = self.lock();
        let process = registry
            .thread(tid)
            .and_then(|thread| registry.process(thread.pid));
        process.map(|process| process.earlier_usage).unwrap_or_default()
    }

    /// Returns the `/proc/PID` statistics that the process of thread `tid` had when it moved to this node.
    pub fn earlier_statistics(&self, tid: Pid) -> Option<afield_abi::usage::Statistics> {
        let registry = self.lock();
        registry.process(registry.thread(tid)?.pid)?.earlier_statistics
    }

    /// Returns the leader thread of every guest.
    pub fn leaders(&self) -> Vec<GuestThread> {
        let register = self.lock();
        let processes = register.processes.iter();
        processes
            .map(|(pid, process)| GuestThread {
                tid: process.leader,
                pid: *pid,
            })
            .collect()
    }

    /// Whether a process is, or has been, a guest.
    pub fn was_ever_guest(&self, pid: Pid) -> bool {
        self.lock().all.contains(&pid)
    }

    /// Returns whether a guest has finished setup and executed its program, or `None` if `pid` is not a
    /// guest.
    pub fn process(&self, pid: Pid) -> Option<bool> {
        self.lock().process(pid).map(|process| process.executed)
    }

    /// Returns whether a guest is being stopped for a move to another node.
    pub fn is_departing(&self, pid: Pid) -> bool {
        self.lock().process(pid).is_some_and(|process| process.departing)
    }

    /// Runs `work`, which injects system calls into guest `pid` with ptrace. Meanwhile the guest's calls
    /// execute on the node instead of being forwarded to home. The guest's other threads must be stopped.
    pub fn inject<T>(&self, pid: Pid, work: impl FnOnce() -> T) -> T {
        self.inject_into(pid, Injected::All, work)
    }

    /// Like [`Self::inject`], while the threads other than `tid` keep running.
    pub fn inject_thread<T>(&self, pid: Pid, tid: Pid, work: impl FnOnce() -> T) -> T {
        self.inject_into(pid, Injected::Thread(tid), work)
    }

    fn inject_into<T>(&self, pid: Pid, threads: Injected, work: impl FnOnce() -> T) -> T {
        self.lock().set_injected(pid, Some(threads));
        let result = work();
        self.lock().set_injected(pid, None);
        result
    }

    /// Returns whether the node is injecting system calls into guest `pid` with ptrace.
    pub fn is_injected(&self, pid: Pid) -> bool {
        self.lock()
            .process(pid)
            .is_some_and(|process| process.injected.is_some())
    }

    /// Returns whether the calls of thread `tid` of guest `pid` are injected ones.
    pub fn is_thread_injected(&self, pid: Pid, tid: Pid) -> bool {
        let threads = self.lock().process(pid).and_then(|process| process.injected);
        threads == Some(Injected::All) || threads == Some(Injected::Thread(tid))
    }

    /// Returns true if the node is injecting system calls into the process of thread `tid`. The thread is
    /// still being created and is not yet registered, so its process is found through `/proc`.
    pub fn is_new_thread_injected(&self, tid: Pid) -> bool {
        let leader = Status::of(tid).ok().and_then(|status| status.number("Tgid"));
        let pid = leader.and_then(|leader| self.pid_of(leader));
        pid.is_some_and(|pid| self.is_thread_injected(pid, tid))
    }

    /// Records the inode number that identifies guest `pid` in pidfds. Called when a pidfd for the guest is
    /// being created, so that its pid can be found even after the guest exits.
    pub fn record_pidfd_inode(&self, pid: Pid) {
        let Some(leader) = self.leader_of(pid) else {
            return;
        };
        let inode = pidfd::open(leader)
            .ok()
            .and_then(|descriptor| rustix::fs::fstat(descriptor).ok());
        if let Some(status) = inode {
            let mut register = self.lock();
            if register.descriptors.len() >= DESCRIPTORS_MAX {
                register.descriptors.clear();
            }
            register.descriptors.insert(status.st_ino, pid);
        }
    }

    /// Returns the pid that a pidfd refers to, even if the process has exited.
    pub fn pid_of_pidfd(&self, descriptor: &Descriptor) -> Option<Pid> {
        descriptor
            .process
            .or_else(|| self.lock().descriptors.get(&descriptor.inode).copied())
    }

    /// Finds the guest thread whose ID inside the sandbox's pid namespace is `inner`.
    pub fn find_inner(&self, inner: Pid) -> Option<GuestThread> {
        if let Some(found) = self.lock().find_inner(inner) {
            return Some(found);
        }
        // Cache miss: read the inner IDs of all threads that are not mapped yet.
        let unknown = self.lock().without_inner();
        for tid in unknown {
            if let Some(inner) = read_inner(tid) {
                let mut register = self.lock();
                if register.threads.contains_key(&tid) {
                    register.inner.insert(inner, tid);
                }
            }
        }

        let traced = self.lock().find_inner(inner);
        traced.or_else(|| {
            self.find_inner_member(inner).map(|member| GuestThread {
                tid: member.tids[0],
                pid: member.guest,
            })
        })
    }
}

/// A thread's id in its own pid namespace, from `/proc/TID/status`.
pub fn read_inner(tid: Pid) -> Option<Pid> {
    Status::of(tid).ok()?.inner_id()
}

impl Registry {
    fn find_inner(&self, inner: Pid) -> Option<GuestThread> {
        if let Some(process) = self.processes.get(&inner) {
            return Some(GuestThread {
                tid: process.leader,
                pid: inner,
            });
        }
        let tid = *self.inner.get(&inner)?;
        Some(GuestThread {
            tid,
            pid: self.threads.get(&tid)?.pid,
        })
    }

    fn without_inner(&self) -> Vec<Pid> {
        let known: std::collections::HashSet<Pid> = self.inner.values().copied().collect();
        let is_leader = |tid: &Pid, thread: &Thread| {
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

    /// Looks up a guest by its home pid.
    pub fn process(&self, pid: Pid) -> Option<&Process> {
        self.processes.get(&pid)
    }

    /// Looks up a guest by its home pid, for modification.
    pub fn process_mut(&mut self, pid: Pid) -> Option<&mut Process> {
        self.processes.get_mut(&pid)
    }

    /// Looks up a thread by its tid.
    pub fn thread(&self, tid: Pid) -> Option<&Thread> {
        self.threads.get(&tid)
    }

    /// Looks up a thread by its tid, for modification.
    pub fn thread_mut(&mut self, tid: Pid) -> Option<&mut Thread> {
        self.threads.get_mut(&tid)
    }

    /// Records that a guest has migrated to another machine. When its leftover copy on this node closes
    /// descriptors, the deputy keeps them open.
    pub fn leave(&mut self, pid: Pid) {
        if let Some(process) = self.process_mut(pid) {
            process.has_left = true;
        }
    }

    pub fn set_awaits_commit(&mut self, pid: Pid, awaits_commit: bool) {
        if let Some(process) = self.process_mut(pid) {
            process.awaits_commit = awaits_commit;
        }
    }

    /// Records whether a thread is in `sigtimedwait`.
    pub fn set_awaits_signals(&mut self, tid: Pid, awaits: bool) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.signal_waits += (thread.signal_waits & 1) ^ u64::from(awaits);
        }
    }

    /// Records whether another guest is attached to a thread with `ptrace`.
    pub fn set_attached(&mut self, tid: Pid, attached: bool) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.attached = attached;
        }
    }

    /// Records whether a guest is migrating in order to call `execve` on another machine.
    pub fn set_moves_for_exec(&mut self, pid: Pid, takes_copy: bool) {
        if let Some(process) = self.process_mut(pid) {
            process.moves_for_exec = takes_copy;
        }
    }

    /// Records whether a guest is being stopped for a move to another node.
    pub fn set_departing(&mut self, pid: Pid, departing: bool) {
        if let Some(process) = self.process_mut(pid) {
            process.departing = departing;
        }
    }

    fn set_injected(&mut self, pid: Pid, injected: Option<Injected>) {
        if let Some(process) = self.process_mut(pid) {
            process.injected = injected;
        }
    }

    /// Home pids of all guests.
    pub fn pids(&self) -> Vec<Pid> {
        self.processes.keys().copied().collect()
    }

    /// Registers a new single-threaded guest.
    pub fn add_process(&mut self, pid: Pid, leader: Pid, executed: bool, title: u64) {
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
                earlier_usage: Default::default(),
                earlier_statistics: None,
                is_parted_from_pipes: false,
                shares_descriptors: false,
                duplicates: Duplicates::default(),
                sigchld: SigchldDisposition::default(),
                death_signal: false,
                closed_terminal: false,
                has_left: false,
                awaits_commit: false,
                forking_thread: None,
                forking_threads: HashMap::new(),
                thread_forks: 0,
                moves_for_exec: false,
                departing: false,
                deferral: (Pid::NONE, Default::default()),
                build_step: None,
                injected: None,
                title,
                devices: None,
                python_module: None,
            },
        );
        self.threads.insert(leader, Thread::new(pid));
    }

    /// Copies what the registry records about a parent to its forked child: the executable, which open files
    /// have several descriptors, and the `SIGCHLD` disposition.
    pub fn inherit(&mut self, parent: Pid, child: Pid) {
        let python_module = self
            .process(parent)
            .and_then(|parent| parent.python_module.clone());
        let parents = self.processes.get(&parent).map(|parent| {
            (
                parent.duplicates.clone(),
                parent.sigchld,
                parent.devices.clone(),
                parent.deferral,
                parent.build_step,
            )
        });
        if let (Some(parents), Some(child)) = (parents, self.processes.get_mut(&child)) {
            (
                child.duplicates,
                child.sigchld,
                child.devices,
                child.deferral,
                child.build_step,
            ) = parents;
            child.python_module = python_module;
        }
    }

    /// Records that two guests share a descriptor table.
    pub fn note_shared_descriptors(&mut self, pids: [Pid; 2]) {
        for pid in pids {
            if let Some(process) = self.processes.get_mut(&pid) {
                process.shares_descriptors = true;
            }
        }
    }

    /// Registers a new thread of a guest.
    pub fn add_thread(&mut self, pid: Pid, tid: Pid) {
        if let Some(process) = self.processes.get_mut(&pid) {
            process.threads.push(tid);
            self.threads.insert(tid, Thread::new(pid));
        }
    }

    /// Removes an exited thread and returns its pending forwarded call, if any.
    pub fn remove_thread(&mut self, tid: Pid) -> Option<u64> {
        let thread = self.threads.remove(&tid)?;
        self.inner.retain(|_, known| *known != tid);
        if let Some(process) = self.processes.get_mut(&thread.pid) {
            process.threads.retain(|other| *other != tid);
        }
        thread.call
    }

    /// Removes an exited guest. Its threads must already have been removed.
    pub fn remove_process(&mut self, pid: Pid) {
        self.processes.remove(&pid);
    }
}
