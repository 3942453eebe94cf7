//! Everything in a checkpoint except the contents of memory and files.
//!
//! These types, and those of other crates that they contain, are stored as JSON that all later releases must
//! read. Give a new field `#[serde(default)]`, and a renamed field or variant `#[serde(alias)]`. The test of
//! the stored sample fails otherwise.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use afield_image::Image;
use afield_link::promotion::Object;
use afield_link::wire::Inherited;
use afield_linux::Pid;
use afield_linux::arch::Platform;
use serde::{Deserialize, Serialize};

use crate::channels::Channel;
use crate::locks::Lock;
use crate::programs::Program;
use crate::sockets::Socket;

pub(crate) const MEMFD_PREFIX: &[u8] = b"/memfd:";

/// The saved state of one or more processes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// The architecture, and the page size of the first process. Earlier releases ran only on x86-64.
    #[serde(default)]
    pub(crate) platform: Option<Platform>,
    /// The time at which the processes were stopped for the checkpoint, in microseconds since the Unix epoch.
    pub taken_us: u64,
    /// Whether an undo log began with this checkpoint.
    #[serde(default)]
    pub(crate) has_log: bool,
    /// The pid of the process that the user asked to checkpoint. If ancestors of that process were saved too,
    /// this is the topmost ancestor's pid instead. `afield restore` exits with this process's status.
    pub root: Pid,
    /// The saved processes. Parents precede their children.
    pub processes: Vec<Process>,
    /// Explanations for the user of what a restore will not bring back.
    pub losses: Vec<String>,
    pub(crate) zombies: Vec<Zombie>,
    pub(crate) files: Vec<SavedFile>,
    pub(crate) descriptions: Vec<Description>,
    pub(crate) objects: Vec<Object>,
    #[serde(default)]
    pub(crate) channels: Vec<Channel>,
    /// The stored programs, by index in `files`.
    #[serde(default)]
    pub(crate) programs: BTreeMap<usize, Program>,
    /// The terminal's settings, if a process had turned off canonical mode.
    pub(crate) terminal: Option<TerminalModes>,
}

/// The saved state of one process.
#[derive(Debug, Serialize, Deserialize)]
pub struct Process {
    pub pid: Pid,
    /// The command line, with a NUL after each argument.
    pub arguments: Vec<u8>,
    /// The time at which the checkpointed process started, in clock ticks since boot. Together with the pid,
    /// it tells a restore whether that process is still running.
    pub(crate) start_time: u64,
    pub(crate) parent: Pid,
    pub(crate) group: Pid,
    pub(crate) session: Pid,
    /// The device number of the controlling terminal, or 0.
    #[serde(default)]
    pub(crate) terminal: u32,
    /// The foreground process group of that terminal, or 0.
    #[serde(default)]
    pub(crate) foreground: Pid,
    /// The effective user id.
    pub(crate) user: u32,
    /// The working directory.
    pub(crate) directory: Vec<u8>,
    pub(crate) umask: u32,
    /// Soft and hard limits, indexed by `RLIMIT_*`.
    pub(crate) limits: Vec<(u64, u64)>,
    /// The descriptor table, in ascending order.
    pub(crate) descriptors: Vec<(u32, Target)>,
    /// The directories, signalfds and `epoll` instances that are shared with an earlier process, each with that one's pid and descriptor.
    #[serde(default)]
    pub(crate) borrowed: BTreeMap<u32, (Pid, u32)>,
    pub(crate) closed_on_exec: Vec<u32>,
    /// The process's POSIX record locks, as `(descriptor number, lock)`. A restore takes each lock again
    /// through that descriptor.
    pub(crate) locks: Vec<(u32, Lock)>,
    /// For each file that the process has mapped, its index in `State::files`; `None` for shared memory.
    pub(crate) mapped: Vec<Option<usize>>,
    /// The `st_dev` values that the process has seen in place of home's.
    #[serde(default)]
    pub(crate) devices: afield_link::wire::DeviceNumbers,
    pub(crate) memory: MemoryRecords,
    pub(crate) image: Image,
}

/// Locates one process's memory in the checkpoint file, by record index. The process's records are tagged
/// with its pid, and may be interleaved with other records.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct MemoryRecords {
    /// The index of the first record in the checkpoint file from which this process's memory is restored. The
    /// process's earlier records are obsolete.
    pub first: u64,
    /// The index of the first memory record written after the process stopped for the checkpoint. Earlier
    /// records were copied from the running process, so they may contain pages that were later freed.
    pub stopped: u64,
}

/// A child that had exited and was not yet waited for.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Zombie {
    pub pid: Pid,
    pub parent: Pid,
    pub status: i32,
}

/// The object behind a saved descriptor. Indices refer to the tables in [`State`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Target {
    /// An open file description in home's kernel, which several processes may share. Holds its index in
    /// `State::descriptions`.
    Description(usize),
    /// A file to reopen wherever the process is restored, at home or on a node. `file` is an index into
    /// `State::files`.
    File { file: usize, flags: u32, offset: i64 },
    /// One end of a pipe, socket pair or similar object that no other process has open. `object` is its index
    /// in `State::objects`, and `end` is 0 or 1.
    Private { object: usize, end: u8 },
    /// A descriptor that any machine can recreate, such as an epoll instance. It is stored in the format that
    /// migrations use.
    Portable(Inherited),
}

/// An open file description in home's kernel.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Description {
    /// The file's device and inode number. After a node failure, the deputy may still have the file open; the
    /// restore recognizes the file by these numbers.
    pub identity: (u64, u64),
    pub flags: u32,
    /// `flock` and open file description locks.
    pub locks: Vec<Lock>,
    pub kind: Kind,
    /// The standard stream that this was before the first process redirected that stream temporarily.
    #[serde(default)]
    pub former_stream: Option<u32>,
}

/// How to recreate an open file description.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Kind {
    File {
        file: usize,
        offset: i64,
    },
    /// One end of a pipe, socket pair or similar kernel object whose contents are in the checkpoint.
    End {
        object: usize,
        end: u8,
    },
    /// One end of an entry of `State::channels`.
    Channel {
        channel: usize,
        end: u8,
    },
    /// A pidfd of a saved process, or with `None` of one that has been reaped.
    Pidfd(Option<Pid>),
    Socket(Socket),
    Terminal,
    /// An inotify instance, which is restored without watches.
    Inotify,
    /// A pipe or connection to a process outside the checkpoint, or anything else that cannot be recreated.
    External,
}

/// A file that a process has open or mapped.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedFile {
    pub path: Vec<u8>,
    /// File type and permissions (`st_mode`).
    pub mode: u32,
    pub size: u64,
    /// Modification time, in seconds and nanoseconds.
    pub modified: (i64, i64),
    /// Missing in checkpoints of the first release.
    #[serde(default)]
    pub identity: Option<afield_rerun::files::FileIdentity>,
    pub is_unlinked: bool,
    pub is_mapped: bool,
    pub is_written: bool,
    /// Whether a process was appending to the file at the checkpoint. That means it had the file open for
    /// writing, either with `O_APPEND` or positioned at or past the end.
    pub is_appended: bool,
    /// The BLAKE3 hash of a mapped file that must not change, in hexadecimal.
    pub digest: Option<String>,
    /// The BLAKE3 hash of the last 4 KiB of a file that a process was appending to. A restore uses the hash
    /// to recognize the file before truncating it to its saved length.
    #[serde(default)]
    pub tail: Option<String>,
    /// The number that tags the checkpoint records holding this file's contents. `None` if the contents were
    /// not saved.
    pub copy: Option<u64>,
    /// The pid and start time of the job's topmost ancestor that has this file as its standard output or
    /// error. If there is such an ancestor, the file may be a calling script's log, which a restore must not
    /// truncate.
    pub sharer: Option<(Pid, u64)>,
    /// Set for a memfd.
    #[serde(default)]
    pub seals: Option<u32>,
    /// The names and values of an unlinked file's `user.*` attributes.
    #[serde(default)]
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The fields of `struct termios` that interactive programs change.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TerminalModes {
    pub input: u32,
    pub output: u32,
    pub local: u32,
    pub vmin: u8,
    pub vtime: u8,
}

impl SavedFile {
    pub fn is_regular(&self) -> bool {
        self.mode & libc::S_IFMT == libc::S_IFREG
    }

    /// Returns whether this is a POSIX semaphore or shared memory object.
    pub fn is_shared_memory(&self) -> bool {
        self.is_mapped && self.is_written && self.path.starts_with(b"/dev/shm/")
    }
}

impl State {
    /// Returns which standard stream (0, 1 or 2) referred to the checkpointed open file `description`. If
    /// several processes used the file as a standard stream, the first one decides. If several streams match,
    /// as is usual for a terminal, `preferred` takes priority.
    pub(crate) fn standard_stream(&self, description: usize, preferred: u32) -> Option<u32> {
        self.processes
            .iter()
            .find_map(|process| {
                let standard = process.descriptors.iter().take_while(|(number, _)| *number <= 2);
                standard
                    .filter(
                        |(_, target)| matches!(target, Target::Description(index) if *index == description),
                    )
                    .map(|(number, _)| *number)
                    .min_by_key(|number| *number != preferred)
            })
            .or_else(|| self.descriptions.get(description)?.former_stream)
    }

    /// Returns whether an open file is a standard stream that the first process got from its caller. Other
    /// streams connect the saved processes, and those of `afield restore` cannot replace them.
    pub(crate) fn is_callers_stream(&self, description: usize) -> bool {
        let is_it = |target: &Target| matches!(target, Target::Description(index) if *index == description);
        let mut own = self
            .process(self.root)
            .into_iter()
            .flat_map(|root| &root.descriptors);
        if !own.any(|(number, target)| *number <= 2 && is_it(target)) {
            return false;
        }

        // A process that captures its own output holds the temporary file under another number too.
        let file = self.file_of(&Target::Description(description));
        let mut all = self.processes.iter().flat_map(|process| &process.descriptors);
        !(file
            .and_then(|file| self.files.get(file))
            .is_some_and(|saved| saved.is_unlinked)
            && all.any(|(number, target)| *number > 2 && self.file_of(target) == file))
    }

    pub(crate) fn kind_of(&self, target: &Target) -> Option<&Kind> {
        match target {
            Target::Description(index) => Some(&self.descriptions.get(*index)?.kind),
            _ => None,
        }
    }

    /// Returns the index in `files` of the file behind a descriptor.
    pub(crate) fn file_of(&self, target: &Target) -> Option<usize> {
        match (target, self.kind_of(target)) {
            (Target::File { file, .. }, _) | (_, Some(Kind::File { file, .. })) => Some(*file),
            _ => None,
        }
    }

    /// Returns the ids of all saved threads and zombies.
    pub(crate) fn ids(&self) -> impl Iterator<Item = Pid> {
        let threads = self.processes.iter().flat_map(|process| &process.image.threads);
        threads
            .map(|thread| thread.id)
            .chain(self.zombies.iter().map(|zombie| zombie.pid))
    }

    pub(crate) fn process(&self, pid: Pid) -> Option<&Process> {
        self.processes.iter().find(|process| process.pid == pid)
    }
}

pub(crate) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Converts a path to text that is safe to show to the user.
pub(crate) fn shown(path: &[u8]) -> String {
    afield_link::wire::presentable(&String::from_utf8_lossy(path))
}

/// Returns whether the open flags allow writing.
pub(crate) fn writes(flags: u32) -> bool {
    flags as i32 & libc::O_ACCMODE != libc::O_RDONLY
}

/// Returns whether the open flags allow reading.
pub(crate) fn reads(flags: u32) -> bool {
    flags as i32 & libc::O_ACCMODE != libc::O_WRONLY
}
