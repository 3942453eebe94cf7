//! The mutable state of a deputy, apart from its [life cycle](super::lives). One lock covers all parts.

use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_file_service::files::WorkingDirectoryPin;
use afield_file_service::files::prefetch::Program;
use afield_jobs::SwapFile;
use afield_link::wire::Usage;
use afield_linux::Pid;
use afield_proto::reports::Moved;

use super::exit_gate::ExitGate;
use crate::files::program::ProgramTracker;
use crate::files::write_protection::WriteGuard;

/// Maximum number of migrations in a process's history.
const HISTORY_MAX: usize = 16;

/// Maximum number of distinct unsupported system calls reported per job.
const REPORTED_CALLS_MAX: usize = 512;

/// Maximum number of distinct diagnostic messages from a node that are shown to the user per job.
const NOTICES_MAX: usize = 16;
/// Likewise for the messages about a contained job's ports, which must not displace the others.
const PORT_NOTICES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub struct EntryStatus {
    /// Keeps the deputy's death from being reported to its parent.
    pub exit_gate: Option<ExitGate>,
    /// The deputy has offered a [thread that keeps its locks](super::lock_keeper).
    pub has_lock_keeper: bool,
    /// Whether the deputy has died before taking a record lock that its node had granted.
    pub has_missed_lock: bool,
    /// The guest has sent `SIGSTOP`, so its waits may report a stop that no poll has found yet.
    pub has_sent_stop: bool,
    /// The stop that the node has last requested has ended there, so the deputy is due a `SIGCONT`.
    pub awaits_continue: bool,
    pub program: GuestProgram,
    pub directory: WorkingDirectory,
    pub locks: LockFiles,
    pub usage: Accounting,
    pub mobility: Mobility,
    pub sent: Sent,
    pub notices: Notices,
}

impl EntryStatus {
    /// Returns whether the deputy may have record locks that no keeper is holding.
    pub fn has_unkept_locks(&self) -> bool {
        self.has_missed_lock
            || !self.locks.is_empty()
                && self
                    .exit_gate
                    .as_ref()
                    .is_none_or(|gate| gate.kept_locks.is_none())
    }

    /// Records a fork, and gives `child` what it inherits.
    pub fn fork(&mut self, child: &mut Self) {
        self.program.fork_count = self.program.fork_count.saturating_add(1);

        child.program = GuestProgram {
            fork_count: 0,
            awaits_first_exec: false,
            ..self.program.clone()
        };
        child.directory = self.directory.clone();
        child.mobility.stays = self.mobility.stays;
        child.mobility.refusal.clone_from(&self.mobility.refusal);
    }
}

/// The program that a guest runs.
#[derive(Debug, Clone, Default)]
pub struct GuestProgram {
    /// Command-line arguments, joined by spaces.
    pub command: String,
    pub tracker: ProgramTracker,
    pub fork_count: u32,
    /// Protects the executable from writes.
    pub write_guard: Option<Arc<WriteGuard>>,
    /// `SECBIT_NOROOT` is set, so an `execve` by uid 0 grants no capabilities.
    pub no_root: bool,
    /// The node has yet to report the `execve` that starts the job, which the event log omits.
    pub awaits_first_exec: bool,
}

impl GuestProgram {
    pub fn executed(&mut self, command: String, executable: Option<Program>) {
        self.command = command;
        self.tracker.executed(executable);
        self.fork_count = 0;
        self.write_guard = None;
    }
}

#[derive(Debug, Clone, Default)]
pub struct WorkingDirectory {
    /// Keep the directory accessible after a rename or removal. A new guest also pins its ancestors.
    pub pins: Vec<WorkingDirectoryPin>,
    /// The target of the latest `chdir`, which the deputy may not have executed yet. Set only under a view, where
    /// the agent resolves relative paths.
    pub entered: Option<Arc<OwnedFd>>,
}

/// The files that a deputy has open for record locks, as FUSE inode and access mode.
#[derive(Debug, Default)]
pub struct LockFiles {
    open: HashSet<(u64, u32)>,
    /// The source node's entries during a move.
    suspended: HashSet<(u64, u32)>,
}

impl LockFiles {
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub fn contains(&self, inode: u64) -> bool {
        self.open.iter().any(|&(other, _)| other == inode)
    }

    /// Returns whether the entry is new, so that the deputy needs a descriptor.
    pub fn insert(&mut self, inode: u64, access: u32) -> bool {
        self.open.insert((inode, access))
    }

    /// Returns whether the deputy had the file open.
    pub fn remove(&mut self, inode: u64) -> bool {
        self.open.extract_if(|&(other, _)| other == inode).count() > 0
    }

    /// Sets the entries aside, so that a `close` during a move releases no lock.
    pub fn suspend(&mut self) {
        self.suspended = std::mem::take(&mut self.open);
    }

    pub fn resume(&mut self) {
        self.open = self.take_suspended();
    }

    pub fn take_suspended(&mut self) -> HashSet<(u64, u32)> {
        std::mem::take(&mut self.suspended)
    }
}

/// The resource usage that neither home's kernel nor the guest's node knows.
#[derive(Debug, Default)]
pub struct Accounting {
    /// The guest's usage on nodes that it has left.
    pub earlier: Usage,
    /// The total of the reaped children.
    pub children: Usage,
    zombies: HashMap<Pid, Usage>,
}

impl Accounting {
    pub fn child_exited(&mut self, pid: Pid, usage: Usage) {
        self.zombies.insert(pid, usage);
    }

    pub fn child_reaped(&mut self, pid: Pid) {
        if let Some(usage) = self.zombies.remove(&pid) {
            self.children.add(&usage);
        }
    }
}

/// The contents and the descriptor of `FromDeputy::Prepared`, for the thread that moves the guest home.
type Prepared = (Result<Box<afield_image::Credentials>, String>, Option<OwnedFd>);

/// A guest's current and past moves.
#[derive(Debug, Default)]
pub struct Mobility {
    /// The guest never moves home automatically, even for a call that works only there.
    pub stays: bool,
    /// Why a move home for a call was refused, if that is the reason for `stays`.
    pub refusal: Option<String>,
    /// The guest is moving home to dump core.
    pub crashes: bool,
    /// The session whose report of missing CPU features is being handled. Its further reports are ignored.
    pub needs_cpu: Option<u64>,
    /// The deputy has run the program itself, and so may have used up timer ids.
    pub was_native: bool,
    pub prepared: Option<Prepared>,
    pub swap: SwapState,
    /// The number of moves, and the most recent ones, oldest first.
    pub history: (u32, Vec<Moved>),
}

impl Mobility {
    pub fn record(&mut self, moved: &Moved) {
        let (count, last) = &mut self.history;
        if last.len() >= HISTORY_MAX {
            last.remove(0);
        }
        last.push(moved.clone());
        *count += 1;
    }
}

/// A guest's swap and eviction state. When a node runs short of memory, home migrates a guest away or swaps
/// it out to a file at home.
#[derive(Debug, Default)]
pub struct SwapState {
    /// The file at home that holds the guest's memory while the guest is swapped out.
    pub file: Option<Arc<SwapFile>>,
    /// Whether this guest's eviction from its node is in progress. A node that is short of memory asks home
    /// to migrate a guest or swap it out.
    pub is_evicted: bool,
    /// Whether the guest was sent a termination signal during or after being swapped out to disk. Home then
    /// resumes the guest even if memory is still short, so that the guest can handle the signal.
    pub is_interrupted: bool,
}

/// State that the agent has already sent to the deputy or its node, and must not send again.
#[derive(Debug, Default)]
pub struct Sent {
    /// The session whose view the deputy has.
    pub confined_by: Option<u64>,
    /// The handles passed between guests for which the deputy has a descriptor.
    pub lent: HashSet<u64>,
    /// The fatal signal that home has applied to the deputy during an outage.
    pub fatal_signal: Option<i32>,
    /// The nice value that the node has.
    pub nice: i8,
    /// Terminal signals that were forwarded when another deputy of the process group reported them.
    pub early_signals: HashSet<i32>,
    /// When the guest was last sent `SIGTERM`.
    pub terminated: Option<std::time::Instant>,
    /// Whether the agent has sent the deputy a `SIGTERM` for all members, and the deputy has reported no `SIGTERM` since.
    pub terminates_members: bool,
}

/// The notices that a job has shown. Each method returns whether to show its argument.
#[derive(Debug, Default)]
pub struct Notices {
    calls: HashSet<u32>,
    texts: HashSet<String>,
    port_texts: HashSet<String>,
}

impl Notices {
    pub fn admit_call(&mut self, number: u32) -> bool {
        self.calls.len() < REPORTED_CALLS_MAX && self.calls.insert(number)
    }

    pub fn admit_text(&mut self, text: &str) -> bool {
        self.texts.len() < NOTICES_MAX && self.texts.insert(text.to_owned())
    }

    pub fn admit_port_text(&mut self, text: &str) -> bool {
        self.port_texts.len() < PORT_NOTICES_MAX && self.port_texts.insert(text.to_owned())
    }
}

/// Joins NUL-separated arguments with spaces.
pub(crate) fn join_arguments(arguments: &[u8]) -> String {
    let arguments = arguments.strip_suffix(b"\0").unwrap_or(arguments);
    let line: Vec<u8> = arguments
        .iter()
        .map(|&byte| if byte == 0 { b' ' } else { byte })
        .collect();
    String::from_utf8_lossy(&line).into_owned()
}
