//! Answers the members' calls that the session passes to init.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use afield_abi::syscalls::nr;
use afield_guests::contained::{FromInit, MemberCall, other_user_message};
use afield_guests::sys::signals::State;
use afield_guests::sys::{credentials, memory, process};
use afield_link::wire::has_directory_mark;
use afield_linux::seccomp::Answer;
use afield_linux::{Errno, Pid, pidfd, proc};
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use rustix::process::{Resource, Rlimit, prlimit};
use rustix::thread::{
    CapabilitySet, CapabilitySets, CpuSet, capabilities, sched_getaffinity, sched_setaffinity,
    set_capabilities,
};

use super::{Init, connections, locks, pids, publishing, volumes, watches};

/// How often a member that waits for a lock at home tries again.
const LOCK_INTERVAL: Duration = Duration::from_millis(20);

/// `None` if the handler has answered, or will do so.
pub type Verdict = Result<Option<Answer>, Errno>;

/// Lets the node's kernel execute the call.
pub(super) const EXECUTE: Verdict = Ok(Some(Answer::Continue));
pub(super) const SUCCESS: Verdict = Ok(Some(Answer::Result(0)));

/// Handles a call on a new thread, since even its arguments may be in a file that has yet to arrive.
pub(super) fn dispatch(init: &Arc<Init>, call: MemberCall) -> io::Result<()> {
    let handler: fn(&Arc<Init>, &MemberCall) -> Verdict = match call.number {
        nr::CONNECT | nr::SENDTO => connections::use_address,
        nr::LISTEN => publishing::listen,
        nr::INOTIFY_INIT | nr::INOTIFY_INIT1 => watches::create,
        nr::INOTIFY_ADD_WATCH | nr::INOTIFY_RM_WATCH => watches::change,
        nr::FLOCK | nr::FCNTL => locks::lock,
        nr::KILL | nr::PIDFD_OPEN => pids::check,
        nr::RMDIR | nr::UNLINKAT => volumes::remove_parent,
        nr::PRCTL => forbid_dumps,
        nr::SCHED_SETAFFINITY => set_affinity,
        _ => |_, _| Err(Errno::ENOSYS),
    };

    let started = init.spawn(move |init| answer(init, &call, handler(init, &call)));
    started.or_else(|_| answer(init, &call, Err(Errno::ENOMEM)))
}

pub(super) fn answer(init: &Init, call: &MemberCall, verdict: Verdict) -> io::Result<()> {
    match verdict.unwrap_or_else(|errno| Some(Answer::Result(errno.negated()))) {
        Some(answer) if call.is_held => init.session.send(&FromInit::Answered {
            id: call.id,
            result: match answer {
                Answer::Result(result) => Some(result),
                Answer::Continue => None,
            },
        }),
        Some(answer) => init.listener.answer(call.id, answer).map(drop),
        None => Ok(()),
    }
}

/// Answers a call with a new descriptor. Before Linux 5.14 that takes two steps, and a signal between them leaks one.
pub(super) fn return_descriptor(
    init: &Init,
    call: &MemberCall,
    file: OwnedFd,
    cloexec: bool,
) -> io::Result<()> {
    let add = |answers| {
        init.listener
            .add_descriptor(call.id, file.as_fd(), cloexec, answers)
    };
    match add(true) {
        Err(error) if Errno::from(&error) == Errno::EINVAL => {
            answer(init, call, Ok(Some(Answer::Result(add(false)?.into()))))
        }
        added => added.map(drop),
    }
}

/// Returns a duplicate of the descriptor in the call's first argument.
pub(super) fn descriptor(call: &MemberCall) -> Result<OwnedFd, Errno> {
    match call.arguments[0] as i32 {
        ..0 => Err(Errno::EBADF),
        number => Ok(pidfd::descriptor_of(call.pid, number)?),
    }
}

/// Opens the caller's `path` with `O_PATH`. The links of `/proc/self` would lead to init's own files.
pub(super) fn resolve(call: &MemberCall, path: &[u8], flags: OFlags) -> Result<OwnedFd, Errno> {
    let by_descriptor = [&b"/proc/self/fd/"[..], b"/dev/fd/"].iter().find_map(|prefix| {
        let rest = path.strip_prefix(*prefix)?;
        let (digits, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'/').unwrap_or(rest.len()));
        Some((str::from_utf8(digits).ok()?.parse::<u32>().ok()?, rest))
    });

    let open =
        |link: &str| rustix::fs::open(format!("/proc/{}/{link}", call.tid), OFlags::PATH, Mode::empty());
    let (start, rest, how) = match (by_descriptor, path) {
        (Some((number, [])), _) => return Ok(open(&format!("fd/{number}"))?),
        (Some((number, rest)), _) => (
            open(&format!("fd/{number}"))?,
            [b".", rest].concat(),
            ResolveFlags::empty(),
        ),
        (None, [b'/', ..]) => (open("root")?, path.to_vec(), ResolveFlags::IN_ROOT),
        (None, _) => (open("cwd")?, path.to_vec(), ResolveFlags::empty()),
    };
    Ok(rustix::fs::openat2(
        start,
        rest,
        flags | OFlags::PATH,
        Mode::empty(),
        how | ResolveFlags::NO_MAGICLINKS,
    )?)
}

/// Runs `work` with the caller's rights to files, apart from its supplementary groups.
pub(super) fn as_caller<T>(call: &MemberCall, work: impl FnOnce() -> Result<T, Errno>) -> Result<T, Errno> {
    if !call.has_other_user {
        return work();
    }

    let own = capabilities(None)?;
    credentials::assume_fs_ids(call.tid)?;
    // The caller's links in `/proc` need this one.
    let effective = CapabilitySet::SYS_PTRACE;
    let result = set_capabilities(None, CapabilitySets { effective, ..own }).map(|()| work());

    set_capabilities(None, own)?;
    credentials::restore_fs_ids();
    result?
}

/// Refuses `action` to a caller that has given up root, since the relay would perform it as root.
pub(super) fn require_jobs_user(init: &Init, call: &MemberCall, action: &str) -> Result<(), Errno> {
    if call.has_other_user {
        init.tell_user(other_user_message(action));
        return Err(Errno::EACCES);
    }
    Ok(())
}

/// Returns a path by which init reaches an open file.
pub(super) fn link_to(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Returns the absolute path by which one of home's files has just been opened.
pub(super) fn path_of(file: &OwnedFd) -> Result<Vec<u8>, Errno> {
    // The kernel also adds this if it has merely dropped the directory entry.
    let path = proc::link(&format!("self/fd/{}", file.as_raw_fd()))?;
    Ok(path.strip_suffix(b" (deleted)").unwrap_or(&path).to_vec())
}

/// Handles `flock` on one of home's directories, which the kernel would not pass to the FUSE server.
pub(super) fn lock_directory(init: &Init, call: &MemberCall, directory: &OwnedFd) -> Verdict {
    if init.mounts.type_at_home(directory)? != Some(FileType::Directory) {
        return EXECUTE;
    }
    if has_directory_mark(rustix::fs::fcntl_getfl(directory)?.bits()) {
        return Err(Errno::ENOLCK);
    }

    let operation = call.arguments[1] as i32;
    repeat_lock(init, call, operation & libc::LOCK_NB == 0, || {
        crate::sys::lock_directory(directory, operation | libc::LOCK_NB)?;
        SUCCESS
    })
}

/// If the caller `waits`, repeats an `attempt` while it fails with `EAGAIN`. The caller's signals could not interrupt a wait at home.
pub(super) fn repeat_lock(
    init: &Init,
    call: &MemberCall,
    waits: bool,
    mut attempt: impl FnMut() -> Verdict,
) -> Verdict {
    while init.listener.is_waiting(call.id) || call.is_held && process::state(call.tid) == Some(b't') {
        match attempt() {
            Err(Errno::EAGAIN) if waits => std::thread::sleep(LOCK_INTERVAL),
            verdict => return verdict,
        }
        if State::of(call.tid).is_ok_and(|state| state.interrupting(state.pending) != 0) {
            init.report(&FromInit::Interrupted(*call));
            break;
        }
    }
    Ok(None)
}

/// Refuses to clear `PR_SET_DUMPABLE`, since the session must inspect a process to serve its files.
///
/// `timeout` only wants to die of its child's signal without a core dump. If refused, it exits instead, and a script then continues
/// after Ctrl-C.
fn forbid_dumps(_: &Arc<Init>, call: &MemberCall) -> Verdict {
    if proc::name(call.tid)? != b"timeout" {
        return Err(Errno::EPERM);
    }

    let none = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    prlimit(
        Some(call.pid.to_rustix().ok_or(Errno::ESRCH)?),
        Resource::Core,
        none,
    )?;
    SUCCESS
}

/// Keeps members on the CPUs that the node lends, which are init's.
fn set_affinity(_: &Arc<Init>, call: &MemberCall) -> Verdict {
    let [target, length, address, ..] = call.arguments;
    let mut mask = [0; CpuSet::MAX_CPU / 8];
    let length = (length as u32 as usize).min(mask.len());
    memory::read(call.tid, address, &mut mask[..length])?;

    let mut cpus = sched_getaffinity(None)?;
    (0..CpuSet::MAX_CPU)
        .filter(|cpu| mask[cpu / 8] & 1 << (cpu % 8) == 0)
        .for_each(|cpu| cpus.unset(cpu));

    let target = if target as u32 == 0 {
        call.tid
    } else {
        Pid::new(target as u32)
    };
    sched_setaffinity(Some(target.to_rustix().ok_or(Errno::ESRCH)?), &cpus)?;
    SUCCESS
}
