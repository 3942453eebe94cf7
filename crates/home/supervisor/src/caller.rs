//! Inspects a process that is about to execute a program.

use std::fs::{self, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_abi::native_flags;
use afield_home_sys::proc::{Stat, Status};
use afield_linux::arch::{nr, page_bytes};
use afield_linux::seccomp::Notification;
use afield_linux::{Pid, memory, proc};
use afield_sched::Program;

use crate::commands;

/// Maximum number of `execve` arguments examined when choosing a machine for a program.
///
/// It is safe to overlook an option that needs home's CPU, such as `-march=native`. The node also detects
/// such options, and sends the program back home.
const ARGUMENTS_MAX: usize = 512;

/// Maximum number of bytes read from a path or argument.
const TEXT_BYTES_MAX: usize = 4096;

/// Maximum length of a command line in the event log and the timeline.
const COMMAND_BYTES_MAX: usize = 1024;

/// The execute permission bits for user, group and others.
const EXECUTE_BITS: u32 = 0o111;

/// The namespaces that a process must not have changed since its job started. If any differs, the process
/// cannot be sent to a node: the agent would misinterpret its paths and ids.
const NAMESPACES: [&str; 3] = ["mnt", "pid", "user"];

/// What an `execve` is about to run.
#[derive(Debug)]
pub struct Invocation {
    pub path: Vec<u8>,
    pub program: Program,
    pub file: Metadata,
    /// The truncated command line.
    pub command: String,
}

/// Describes the program that an intercepted `execve` is about to run. The call's arguments are read from the
/// calling process's memory.
///
/// If `with_files` returns true, the `Program` also lists the input and output files named in the arguments.
pub fn program(call: &Notification, with_files: impl FnOnce(&Program) -> bool) -> Option<Invocation> {
    let (directory, path, arguments) = match call.number as u32 {
        nr::EXECVE => (libc::AT_FDCWD, call.arguments[0], call.arguments[1]),
        _ => (call.arguments[0] as i32, call.arguments[1], call.arguments[2]),
    };
    let path = read_string(call.tid, path)?;
    let at = path_from_here(call.tid, directory, &path);
    // A `PATH` search mostly tries files that do not exist.
    let is_program = |status: &Metadata| status.is_file() && status.mode() & EXECUTE_BITS != 0;
    let status = fs::metadata(&at).ok().filter(is_program)?;
    let path = match path.is_empty() {
        true => fs::read_link(&at).ok()?.as_os_str().as_bytes().to_vec(),
        false => path,
    };
    let mut list = [0u8; ARGUMENTS_MAX * 8];
    let length = memory::read_some(call.tid, arguments, &mut list).unwrap_or(0);
    let arguments: Vec<Vec<u8>> = list[..length]
        .as_chunks()
        .0
        .iter()
        .map(|address| u64::from_ne_bytes(*address))
        .take_while(|&address| address != 0)
        .map_while(|address| read_string(call.tid, address))
        .collect();
    let mut program = Program::new(&path, &arguments);
    program.is_compiler = commands::is_compilation(&at, &arguments);
    if with_files(&program)
        && let Ok(directory) = fs::read_link(format!("/proc/{}/cwd", call.tid))
    {
        program.files = commands::named_files(&directory, &arguments);
    }
    if has_native_flag(call.tid, &arguments.join(&0)) {
        program.require_home_cpu();
    }
    let mut command = arguments.join(&b' ');
    command.truncate(COMMAND_BYTES_MAX);
    Some(Invocation {
        path,
        program,
        file: status,
        command: String::from_utf8_lossy(&command).into_owned(),
    })
}

/// Returns true if a command line has a CPU-dependent option such as `-march=native`. `arguments` is
/// NUL-separated. Response files (`@FILE`) are searched too.
fn has_native_flag(thread: Pid, arguments: &[u8]) -> bool {
    const FILE_BYTES_MAX: u64 = 1 << 20;
    let in_file = |path| {
        let path = path_from_here(thread, libc::AT_FDCWD, path);
        let mut text = Vec::new();
        // Reading a pipe would consume the compiler's input.
        path.is_file()
            && fs::File::open(path)
                .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut text))
                .is_ok()
            && native_flags::find(&text).is_some()
    };
    native_flags::find(arguments).is_some() || native_flags::response_files(arguments).any(in_file)
}

/// Reads a NUL-terminated string from a thread's memory, truncating it if it is too long.
pub fn read_string(thread: Pid, address: u64) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    let mut piece = [0u8; TEXT_BYTES_MAX];
    while text.len() < TEXT_BYTES_MAX {
        let at = address.checked_add(text.len() as u64)?;
        // Do not cross into the next page, which may be unmapped. Most strings are short.
        let length = (page_bytes() - at % page_bytes()).min(256) as usize;
        let length = memory::read_some(thread, at, &mut piece[..length])
            .ok()
            .filter(|&length| length > 0)?;
        if let Some(end) = piece[..length].iter().position(|&byte| byte == 0) {
            text.extend_from_slice(&piece[..end]);
            return Some(text);
        }
        text.extend_from_slice(&piece[..length]);
    }
    Some(text)
}

/// Converts the `dirfd` and `path` arguments of a system call by `thread` into a path that other processes
/// can use. A relative path is resolved through `/proc/TID`.
pub fn path_from_here(thread: Pid, directory: i32, path: &[u8]) -> PathBuf {
    let path = Path::new(std::ffi::OsStr::from_bytes(path));
    if path.is_absolute() {
        return path.to_owned();
    }
    let base = match directory {
        libc::AT_FDCWD => format!("/proc/{thread}/cwd"),
        number => format!("/proc/{thread}/fd/{number}"),
    };
    match path.as_os_str().is_empty() {
        true => base.into(),
        false => Path::new(&base).join(path),
    }
}

/// Returns whether executing the file would change the effective user or group (setuid or setgid).
pub fn gains_privilege(status: &Metadata) -> bool {
    let user = status.mode() & libc::S_ISUID != 0 && status.uid() != rustix::process::geteuid().as_raw();
    let group = status.mode() & (libc::S_ISGID | libc::S_IXGRP) == libc::S_ISGID | libc::S_IXGRP
        && status.gid() != rustix::process::getegid().as_raw();
    user || group
}

/// Returns whether a process's memory limits let it execute afield. If afield does not fit, the kernel kills the
/// process after the point of no return.
pub fn has_room_for_deputy(process: Pid) -> bool {
    const LIMIT_BYTES_MIN: u64 = 128 << 20;
    [libc::RLIMIT_AS, libc::RLIMIT_DATA]
        .into_iter()
        .all(|resource| afield_home_sys::process::limit_of(process, resource).0 >= LIMIT_BYTES_MIN)
}

/// A process's namespaces, root directory, user and executable. A process can be sent to a node only if the
/// first three match those with which its job started.
#[derive(Debug)]
pub struct ProcessContext {
    namespaces: [u64; NAMESPACES.len()],
    root: (u64, u64),
    user: u32,
    /// Device and inode of the process's executable.
    program: (u64, u64),
}

impl ProcessContext {
    /// Reads the namespaces, root, user and executable of `process` (a pid or `self`).
    pub fn of(process: &str) -> io::Result<Self> {
        let mut namespaces = [0; NAMESPACES.len()];
        for (namespace, name) in namespaces.iter_mut().zip(NAMESPACES) {
            *namespace = fs::metadata(format!("/proc/{process}/ns/{name}"))?.ino();
        }
        let root = identity(&fs::metadata(format!("/proc/{process}/root"))?);
        Ok(Self {
            namespaces,
            root,
            user: fs::metadata(format!("/proc/{process}"))?.uid(),
            program: identity(&fs::metadata(format!("/proc/{process}/exe"))?),
        })
    }

    /// Returns whether `file` is the executable of the process that `self` describes.
    pub fn is_own_program(&self, file: &Metadata) -> bool {
        identity(file) == self.program
    }

    /// Returns whether `process` runs that executable, or `None` if it has ended or is hidden.
    pub fn runs_own_program(&self, process: Pid) -> Option<bool> {
        let file = fs::metadata(format!("/proc/{process}/exe")).ok()?;
        Some(self.is_own_program(&file))
    }

    /// Returns whether `process` has the namespaces, root directory and user recorded in `self`.
    pub fn matches(&self, process: Pid) -> bool {
        Self::of(&process.to_string()).is_ok_and(|other| {
            (other.namespaces, other.root, other.user) == (self.namespaces, self.root, self.user)
        })
    }
}

fn identity(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

/// The resource usage of a process, excluding its children.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// An estimate of how much of the process's CPU time a node could take over. It is the user time plus the
    /// system time, with the system time capped at the user time.
    pub cpu: Duration,
    /// Resident set size in bytes.
    pub memory: u64,
    /// Whether the process was runnable when sampled.
    pub is_runnable: bool,
}

impl Usage {
    /// Returns this usage with `before` subtracted from the CPU time.
    pub fn since(self, before: Duration) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(before),
            ..self
        }
    }
}

/// Returns the parent pid of `process`.
pub fn parent(process: Pid) -> Option<Pid> {
    state(process).map(|(parent, _)| parent)
}

/// Returns a process's parent pid and resource usage. Also works for zombies.
pub fn state(process: Pid) -> Option<(Pid, Usage)> {
    let stat = Stat::of(process).ok()?;
    let (user, system): (u64, u64) = (stat.field(14)?, stat.field(15)?);
    // Cap system time at user time. The excess is typically file operations, which would be round trips on a
    // node.
    let ticks = user + system.min(user);
    let pages: u64 = stat.field(24)?;
    let rate = rustix::param::clock_ticks_per_second().max(1);
    let used = Usage {
        cpu: Duration::from_millis(ticks * 1000 / rate),
        memory: pages * rustix::param::page_size() as u64,
        is_runnable: stat.is_in("R"),
    };
    Some((stat.field(4)?, used))
}

/// Returns the user time of the supervisor's reaped children and their descendants.
pub fn children_cpu() -> Duration {
    let ticks: u64 = Stat::of("self").map_or(0, |stat| stat.field(16).unwrap_or(0));
    Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second().max(1))
}

/// Whether a process is stopped.
pub fn is_stopped(process: Pid) -> bool {
    Stat::of(process).is_ok_and(|stat| stat.is_in("T"))
}

/// Returns a runnable thread of `process`.
pub fn runnable_thread(process: Pid) -> Option<Pid> {
    proc::threads(process).ok()?.into_iter().find(|&thread| {
        let is_ready = |(_, used): (Pid, Usage)| used.is_runnable;
        state(thread).is_some_and(is_ready)
    })
}

/// Returns the pid of the process that `thread` belongs to.
pub fn process_of(thread: Pid) -> Option<Pid> {
    Status::of(thread).ok()?.number("Tgid")
}
