//! Process management: fork, exit, stop, process titles and resource limits.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;
use std::{io, ptr};

pub use afield_linux::process::{borrow, exit, kill};
use afield_linux::{Errno, Pid, pidfd, ptrace};
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::signals::{self, Disposition, INFO_BYTES, only};

/// The result of a fork: whether the caller is now the parent or the child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forked {
    /// In the parent, with the child's pid.
    Parent(Pid),
    /// In the child, which has only the calling thread.
    Child,
}

/// Forks through libc, so that the child may use all of libc.
pub fn fork() -> Result<Forked, Errno> {
    // SAFETY: libc reinitializes its state in the child, and the caller rebuilds its own.
    match unsafe { libc::fork() } {
        -1 => Err(Errno::last()),
        0 => Ok(Forked::Child),
        pid => Ok(Forked::Parent(Pid::from_raw(pid))),
    }
}

/// Forks with a custom exit signal or as the caller's sibling. This bypasses libc, so the caller must ensure
/// that no other thread is inside libc.
pub fn fork_raw(exit_signal: u32, sibling: bool) -> Result<Forked, Errno> {
    let mut flags = u64::from(exit_signal & 0xff);
    if sibling {
        flags |= libc::CLONE_PARENT as u64;
    }
    // SAFETY: neither stack nor memory is shared, so this is `fork` with different flags.
    match unsafe { libc::syscall(libc::SYS_clone, flags, 0usize, 0usize, 0usize, 0usize) } {
        -1 => Err(Errno::last()),
        0 => Ok(Forked::Child),
        pid => Ok(Forked::Parent(Pid::new(pid as u32))),
    }
}

/// Executes the file `program` in a child that is stopped before its first instruction, and returns the
/// child's pid. The child is killed when the calling thread exits.
pub fn execute_stopped(program: RawFd) -> Option<Pid> {
    const STACK_BYTES: usize = 16 << 10;
    extern "C" fn child(path: *mut libc::c_void) -> libc::c_int {
        let path = path.cast::<libc::c_char>();
        let arguments = [c"afield: a guest executes this".as_ptr(), ptr::null()];
        // `SIGTRAP` stops the child after the exec.
        signals::set_blocked(!only(libc::SIGTRAP));
        // SAFETY: only system calls are made. The strings stay valid because the parent is suspended until
        // the exec.
        unsafe {
            // The program must never run: not if the parent dies before it has set `PTRACE_O_EXITKILL`, and
            // not if Yama, seccomp or another tracer prevents tracing.
            if libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) == 0 && ptrace::trace_me().is_ok() {
                libc::execve(path, arguments.as_ptr(), arguments[1..].as_ptr());
            }
            libc::_exit(127)
        }
    }
    let path = CString::new(format!("/proc/self/fd/{program}")).ok()?;
    let mut stack = vec![0u128; STACK_BYTES / size_of::<u128>()];
    let flags = libc::CLONE_VM | libc::CLONE_VFORK;
    // SAFETY: the child has its own stack, and `CLONE_VFORK` suspends this thread while the child shares its
    // memory.
    let pid = unsafe {
        let top = stack.as_mut_ptr().add(stack.len());
        libc::clone(child, top.cast(), flags, path.as_ptr().cast_mut().cast())
    };
    let pid = Pid::new(u32::try_from(pid).ok().filter(|pid| *pid > 0)?);
    if !reap(pid).is_some_and(|status| libc::WIFSTOPPED(status)) {
        return None;
    }
    if ptrace::set_options(pid, libc::PTRACE_O_EXITKILL).is_err() {
        end(pid);
        return None;
    }
    Some(pid)
}

/// Kills and reaps a child, skipping any ptrace stops.
pub fn end(pid: Pid) {
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::kill(pid.as_raw(), libc::SIGKILL) };
    while reap(pid).is_some_and(|status| libc::WIFSTOPPED(status)) {}
}

/// Returns the CPU time of a process without its children, or `None` if it has been reaped.
pub fn cpu_time(pid: Pid) -> Option<Duration> {
    // The kernel's `make_process_cpuclock(pid, CPUCLOCK_SCHED)`. `clock_getcpuclockid` would cost a system call.
    let clock = !pid.as_raw() << 3 | 2;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: `time` outlives the call.
    let exists = unsafe { libc::clock_gettime(clock, &mut time) } == 0;
    exists.then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Thread id of the caller.
pub fn thread_id() -> Pid {
    Pid::current_thread()
}

/// Exit status for a failure of afield itself, following `env(1)`.
pub const EXIT_OWN_FAILURE: u8 = 125;

/// Terminates the process so as to reproduce a wait status: the exit code, or the signal with or without a
/// core dump.
pub fn die(status: i32) -> ! {
    if libc::WIFEXITED(status) {
        exit(libc::WEXITSTATUS(status));
    }
    let signal = libc::WTERMSIG(status);
    if !libc::WCOREDUMP(status) {
        let none = libc::rlimit {
            rlim_cur: 0,
            rlim_max: 0,
        };
        // SAFETY: `none` is a valid `rlimit`. `PR_SET_DUMPABLE` is also needed, because the limit does not
        // stop dumps to a pipe.
        unsafe {
            libc::setrlimit(libc::RLIMIT_CORE, &raw const none);
            libc::prctl(libc::PR_SET_DUMPABLE, 0);
        }
    }
    if libc::WCOREDUMP(status) {
        raise_core_limit();
    }
    if (1..=64).contains(&signal) {
        let _ = signals::set_disposition(signal, Disposition::Default, 0);
        send_self(signal);
        signals::unblock(only(signal));
        // Not reached for fatal signals. `SIGKILL` takes effect no later than the return from the call.
    }
    exit(128 + (signal & 0x7f))
}

/// Sets the deputy's core size limit to one page, if the hard limit allows it.
///
/// When a guest dumps core, the deputy's wait status must show a core dump too. One page is enough for that,
/// and the deputy's dump is discarded. The node enforces the guest's own limit.
fn raise_core_limit() {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: `limit` is a valid `rlimit` for both calls.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_CORE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max.min(afield_linux::arch::page_bytes());
            libc::setrlimit(libc::RLIMIT_CORE, &raw const limit);
        }
    }
}

/// Sends the calling thread a signal.
pub fn send_self(signal: i32) {
    send_to_thread(thread_id(), signal);
}

/// Sends a signal to a thread of this process.
pub fn send_to_thread(tid: Pid, signal: i32) {
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), tid.as_raw(), signal) };
}

/// Stops this process with `signal`, and returns when the process is continued. Afterwards the signal is
/// ignored if `ignored` is set, and otherwise has its default action. In an orphaned process group, the
/// kernel honours only `SIGSTOP`.
pub fn stop(signal: i32, ignored: bool) {
    let set = only(signal);
    // Another thread may stop the process as soon as the signal has its default action. The `SIGCONT` that ends that
    // stop must discard this signal too.
    let before = signals::set_blocked(signals::blocked() | set);
    send_self(signal);
    let _ = signals::set_disposition(signal, Disposition::Default, 0);
    signals::unblock(set);
    // The process is stopped here.
    signals::set_blocked(before);
    if ignored {
        let _ = signals::set_disposition(signal, Disposition::Ignore, 0);
    }
}

/// Moves child `pid` into process group `group` (`setpgid`). The child must not have called `execve`. If
/// `group` equals `pid`, a new group is created; otherwise the group must be in the child's POSIX session.
pub fn join_group(pid: Pid, group: Pid) {
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::setpgid(pid.as_raw(), group.as_raw()) };
}

/// Kills and reaps a child, regardless of its exit signal.
pub fn kill_and_reap(pid: Pid) {
    // SAFETY: the calls take only integers and a null status pointer.
    unsafe {
        libc::kill(pid.as_raw(), libc::SIGKILL);
        while libc::waitpid(pid.as_raw(), ptr::null_mut(), libc::__WALL) < 0 && Errno::last() == Errno::EINTR
        {
        }
    }
}

/// Waits up to `limit` on the pidfd `process`, and returns whether the process has exited.
pub fn ends_within(process: impl AsFd, limit: Duration) -> bool {
    let mut polls = [PollFd::new(&process, PollFlags::IN)];
    let limit = Timespec {
        tv_sec: limit.as_secs() as i64,
        tv_nsec: limit.subsec_nanos().into(),
    };
    rustix::event::poll(&mut polls, Some(&limit)).is_ok_and(|count| count > 0)
}

/// Waits up to `limit` for process `pid` to exit.
pub fn await_end(pid: Pid, limit: Duration) {
    let process = pidfd::open(pid).ok();
    if let Some(process) = process {
        ends_within(process, limit);
    }
}

/// Returns whether the calling process has no children and is not a subreaper.
pub fn is_childless() -> bool {
    let mut adopts = 0;
    // SAFETY: all-zero is a valid `siginfo_t`, and both `info` and `adopts` are valid for writes.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT | libc::__WALL;
        libc::waitid(libc::P_ALL, 0, &raw mut info, options) < 0
            && Errno::last() == Errno::ECHILD
            && libc::prctl(libc::PR_GET_CHILD_SUBREAPER, &raw mut adopts) == 0
            && adopts == 0
    }
}

/// Peeks at a waitable child's state change without blocking or consuming it.
fn peek_child(kind: libc::idtype_t, pid: Pid, stops: bool) -> Option<libc::siginfo_t> {
    let stops = if stops {
        libc::WSTOPPED | libc::WCONTINUED
    } else {
        0
    };
    let options = libc::WEXITED | stops | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: all-zero is a valid `siginfo_t`, and `info` is valid for writes.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        let outcome = libc::waitid(kind, pid.get(), &raw mut info, options);
        (outcome == 0 && info.si_pid() > 0).then_some(info)
    }
}

/// Returns the pid of a child that has exited or, if `stops` is set, has stopped or continued.
pub fn waitable_child(stops: bool) -> Option<Pid> {
    // SAFETY: `si_pid` is valid in a `siginfo_t` from `waitid`.
    peek_child(libc::P_ALL, Pid::NONE, stops).map(|info| Pid::from_raw(unsafe { info.si_pid() }))
}

/// Returns a child's pending state change as a `SIGCHLD` siginfo, without consuming it.
pub fn child_siginfo(pid: Pid, stops: bool) -> Option<[u8; INFO_BYTES]> {
    // SAFETY: the sizes match, and every byte is initialized because the structure was zeroed first.
    peek_child(libc::P_PID, pid, stops).map(|info| unsafe { std::mem::transmute(info) })
}

/// The kernel's `struct prctl_mm_map`. `PR_SET_MM_MAP` requires all fields, including unchanged ones.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
struct MemoryMap {
    start_code: u64,
    end_code: u64,
    start_data: u64,
    end_data: u64,
    start_brk: u64,
    brk: u64,
    start_stack: u64,
    arg_start: u64,
    arg_end: u64,
    env_start: u64,
    env_end: u64,
    auxv: u64,
    auxv_size: u32,
    exe_fd: u32,
}

/// The arguments that other processes see in `/proc/PID/cmdline`.
#[derive(Debug)]
pub struct Title {
    map: MemoryMap,
    /// Address and length of the memory allocated for the visible command line. `None` until `show` has
    /// replaced the original command line.
    area: Option<(usize, usize)>,
}

impl Title {
    /// Prepares to change this process's visible command line, by reading its memory layout from
    /// `/proc/self/stat`. Returns `None` if that file cannot be read or parsed.
    pub fn of_this_process() -> Option<Self> {
        let stat = crate::proc::Stat::of("self").ok()?;
        let field = |number| stat.field::<u64>(number);
        Some(Self {
            map: MemoryMap {
                start_code: field(26)?,
                end_code: field(27)?,
                start_stack: field(28)?,
                start_data: field(45)?,
                end_data: field(46)?,
                start_brk: field(47)?,
                arg_start: field(48)?,
                arg_end: field(49)?,
                env_start: field(50)?,
                env_end: field(51)?,
                ..MemoryMap::default()
            },
            area: None,
        })
    }

    /// Sets the visible command line to `arguments`, each NUL-terminated. Has no effect if it
    /// fails. No other thread may change the program break during the call.
    pub fn show(&mut self, arguments: &[u8]) -> io::Result<()> {
        if arguments.is_empty() {
            return Ok(());
        }
        // SAFETY: the mapping is new, unaliased and at least `length` bytes long. The kernel validates the
        // addresses and uses them only to locate what `/proc` shows.
        unsafe {
            let length = arguments.len();
            let area = libc::mmap(
                ptr::null_mut(),
                length,
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
                -1,
                0,
            );
            if area == libc::MAP_FAILED {
                return Err(io::Error::last_os_error());
            }
            ptr::copy_nonoverlapping(arguments.as_ptr(), area.cast(), length);
            let map = MemoryMap {
                brk: libc::sbrk(0) as u64,
                arg_start: area as u64,
                arg_end: area as u64 + length as u64,
                exe_fd: u32::MAX,
                ..self.map
            };
            let outcome = libc::prctl(
                libc::PR_SET_MM,
                libc::PR_SET_MM_MAP,
                &raw const map,
                size_of::<MemoryMap>(),
                0,
            );
            if outcome != 0 {
                let error = io::Error::last_os_error();
                libc::munmap(area, length);
                return Err(error);
            }
            self.map = map;
            if let Some((start, length)) = self.area.replace((area as usize, length)) {
                libc::munmap(start as *mut libc::c_void, length);
            }
        }
        Ok(())
    }
}

/// Returns this process's soft and hard limits for `resource`.
pub fn limit(resource: u32) -> (u64, u64) {
    limit_of(Pid::NONE, resource)
}

/// Returns a process's soft and hard limits for `resource`, or unlimited if they cannot be read.
pub fn limit_of(pid: Pid, resource: u32) -> (u64, u64) {
    let none = (libc::RLIM_INFINITY, libc::RLIM_INFINITY);
    // Root in a container lacks `CAP_SYS_RESOURCE`, which `prlimit` needs for a process with other ids.
    let listed = || {
        afield_linux::proc::limits_of(pid)
            .ok()?
            .get(resource as usize)
            .copied()
    };
    read_limit(pid, resource).ok().or_else(listed).unwrap_or(none)
}

/// Returns a process's soft and hard limits for `resource`, or an errno.
pub fn read_limit(pid: Pid, resource: u32) -> Result<(u64, u64), Errno> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: `limit` is valid for writes, and no new limit is passed.
    let result = unsafe { libc::prlimit(pid.as_raw(), resource, ptr::null(), &raw mut limit) };
    match result {
        0 => Ok((limit.rlim_cur, limit.rlim_max)),
        _ => Err(Errno::last()),
    }
}

/// Sets a resource limit of the calling process. `soft` and `hard` are clamped to the current hard limit.
pub fn lower_limit(resource: u32, (soft, hard): (u64, u64)) {
    let hard = hard.min(limit(resource).1);
    let limit = libc::rlimit {
        rlim_cur: soft.min(hard),
        rlim_max: hard,
    };
    // SAFETY: `limit` is a valid `rlimit`.
    unsafe { libc::setrlimit(resource, &raw const limit) };
}

/// Duplicates `file` to descriptor `number` without close-on-exec, closing any previous file at that number.
pub fn dup_to(file: &OwnedFd, number: RawFd) {
    // SAFETY: the call takes only integers, and the process is about to exec, so the replaced descriptor is
    // unused.
    unsafe { libc::dup2(file.as_raw_fd(), number) };
}

/// Clears a descriptor's close-on-exec flag.
pub fn clear_cloexec(file: &OwnedFd) {
    let _ = rustix::io::fcntl_setfd(file, rustix::io::FdFlags::empty());
}

/// Raises a soft resource limit to the hard limit.
pub fn raise_limit(resource: u32) {
    let (_, hard) = limit(resource);
    let limit = libc::rlimit {
        rlim_cur: hard,
        rlim_max: hard,
    };
    // SAFETY: `limit` is a valid `rlimit`.
    unsafe { libc::setrlimit(resource, &raw const limit) };
}

/// Returns the file mode creation mask. This changes the mask briefly, so the process must be
/// single-threaded.
pub fn umask() -> u32 {
    // SAFETY: `umask` takes and returns only integers.
    unsafe {
        let mask = libc::umask(0o077);
        libc::umask(mask);
        mask
    }
}

/// Sets the file mode creation mask.
pub fn set_umask(mask: u32) {
    // SAFETY: `umask` takes and returns only integers.
    unsafe { libc::umask(mask) };
}

/// Returns the real, effective and saved user ids, followed by the three group ids.
pub fn ids() -> [u32; 6] {
    let mut ids = [0u32; 6];
    let [a, b, c, d, e, f] = &mut ids;
    // SAFETY: all six pointers are valid for writes.
    unsafe {
        libc::getresuid(a, b, c);
        libc::getresgid(d, e, f);
    }
    ids
}

/// Returns the pid and user id of a UNIX socket's peer. The pid is 0 for a peer outside the caller's pid
/// namespace, which `rustix` cannot represent.
pub fn peer_of(socket: BorrowedFd<'_>) -> io::Result<(Pid, u32)> {
    let mut peer = libc::ucred {
        pid: 0,
        uid: 0,
        gid: 0,
    };
    let mut length = size_of_val(&peer) as libc::socklen_t;
    let (socket, value) = (std::os::fd::AsRawFd::as_raw_fd(&socket), (&raw mut peer).cast());
    // SAFETY: the kernel writes at most `length` bytes to `peer`.
    match unsafe {
        libc::getsockopt(
            socket,
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            value,
            &raw mut length,
        )
    } {
        0 => Ok((Pid::from_raw(peer.pid), peer.uid)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the primary and the supplementary groups of a UNIX socket's peer. This works even if `/proc` hides that process.
pub fn groups_of_peer(socket: BorrowedFd<'_>) -> io::Result<(u32, Vec<u32>)> {
    const SO_PEERGROUPS: i32 = 59;
    let read = |option| {
        let mut ids = vec![0_u32; 16];
        loop {
            let mut length = size_of_val(&ids[..]) as libc::socklen_t;
            let (socket, value) = (socket.as_raw_fd(), ids.as_mut_ptr().cast());
            // SAFETY: the kernel writes at most `length` bytes to `ids`.
            let result =
                unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, option, value, &raw mut length) };
            let (error, count) = (io::Error::last_os_error(), length as usize / size_of::<u32>());

            // If the buffer is too small, the kernel says how large it must be.
            if result != 0 && (error.raw_os_error() != Some(libc::ERANGE) || count <= ids.len()) {
                return Err(error);
            }
            ids.resize(count, 0);
            if result == 0 {
                return Ok(ids);
            }
        }
    };

    match read(libc::SO_PEERCRED)?[..] {
        [_pid, _uid, gid] => Ok((gid, read(SO_PEERGROUPS)?)),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Returns whether `descriptor` is open in this process.
pub fn is_open(descriptor: RawFd) -> bool {
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::fcntl(descriptor, libc::F_GETFD) >= 0 }
}

/// Returns whether two descriptors share an open file description.
pub fn same_open_file(
    one: RawFd,
    other: RawFd,
) -> std::result::Result<bool, afield_linux::same_file::Unknown> {
    afield_linux::same_file::compare(borrow(one), borrow(other))
}

/// Tunes `malloc` for a small footprint: one arena, and large blocks are released immediately.
pub fn tune_allocator() {
    // SAFETY: `mallopt` takes only integer arguments.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 64 << 10);
    }
}

/// Closes every descriptor not in `keep`, which must be sorted in ascending order.
pub fn close_all_but(keep: &[RawFd]) {
    let mut first = 0u32;
    for &descriptor in keep {
        let descriptor = descriptor as u32;
        if descriptor > first {
            close_range(first, descriptor - 1);
        }
        first = descriptor + 1;
    }
    close_range(first, u32::MAX);
}

/// Gives the calling thread an empty descriptor table of its own. It must not use any earlier descriptor afterwards.
pub fn leave_descriptor_table() -> std::io::Result<()> {
    // SAFETY: only this thread's copies are closed, which the caller no longer uses.
    match unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_UNSHARE) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

fn close_range(first: u32, last: u32) {
    // SAFETY: the caller guarantees that these descriptors are no longer used.
    unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) };
}

/// Executes a program with exactly the given arguments and environment. Returns the errno on failure.
pub fn execute(program: &CStr, arguments: &[CString], environment: &[CString]) -> i32 {
    let list = |strings: &[CString]| -> Vec<*const libc::c_char> {
        strings
            .iter()
            .map(|string| string.as_ptr())
            .chain([ptr::null()])
            .collect()
    };
    let (arguments, environment) = (list(arguments), list(environment));
    // SAFETY: both lists are NULL-terminated and their strings NUL-terminated.
    unsafe { libc::execve(program.as_ptr(), arguments.as_ptr(), environment.as_ptr()) };
    Errno::last().as_raw()
}

/// Returns the process group of `pid`, or of the caller if `pid` is 0. Returns `None` if the process is gone or
/// its group lies outside this pid namespace. The kernel then reports 0, which rustix does not expect.
pub fn group(pid: Pid) -> Option<rustix::process::Pid> {
    // SAFETY: the call takes only an integer.
    rustix::process::Pid::from_raw(unsafe { libc::getpgid(pid.as_raw()) }.max(0))
}

/// Returns the session of `pid`, or of the caller if `pid` is 0. Returns `None` if the process is gone or its
/// session lies outside this pid namespace.
pub fn session(pid: Pid) -> Option<rustix::process::Pid> {
    // SAFETY: the call takes only an integer.
    rustix::process::Pid::from_raw(unsafe { libc::getsid(pid.as_raw()) }.max(0))
}

/// Returns whether `file` is the caller's controlling terminal, even if the session lies outside this pid namespace.
pub fn is_controlling_terminal(file: BorrowedFd<'_>) -> bool {
    // SAFETY: the call takes only an integer.
    let of_terminal = unsafe { libc::tcgetsid(file.as_raw_fd()) };
    of_terminal >= 0 && rustix::process::Pid::from_raw(of_terminal) == session(Pid::NONE)
}

/// Returns whether the caller's process group is known to be in the foreground of `terminal`.
pub fn is_in_foreground(terminal: impl AsFd) -> bool {
    rustix::termios::tcgetpgrp(terminal).is_ok_and(|foreground| Some(foreground) == group(Pid::NONE))
}

/// Waits until a signal that is being sent to a process group has reached all members.
pub fn await_group_signals() {
    // `setpgid` takes the kernel's task list lock, which the sender holds, and then fails for this group.
    let _ = rustix::process::setpgid(None, rustix::process::Pid::from_raw(i32::MAX));
}

/// Starts a new session without a controlling terminal (`setsid`).
pub fn new_session() {
    // SAFETY: the call takes no arguments.
    unsafe { libc::setsid() };
}

/// Resets all signal dispositions to their defaults and clears the signal mask.
pub fn default_signals() {
    for signal in 1..=64 {
        // Fails harmlessly for `SIGKILL`, `SIGSTOP` and libc's internal signals.
        let _ = signals::set_disposition(signal, Disposition::Default, 0);
    }
    signals::set_blocked(0);
}

/// Sets the signal that the caller receives when its parent thread exits. 0 disables it.
pub fn end_with_parent(signal: i32) {
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, signal) };
}

/// Executes a credential-changing call through libc, which applies it to all threads. Returns `None` if
/// `number` is not such a call.
pub fn set_identity(number: i64, arguments: &[u64; 6], groups: &[u8]) -> Option<i64> {
    let [a, b, c] = [arguments[0] as u32, arguments[1] as u32, arguments[2] as u32];
    // SAFETY: the arguments are integers, or a group list with its true length.
    let outcome = unsafe {
        match number {
            libc::SYS_setuid => libc::setuid(a),
            libc::SYS_setgid => libc::setgid(a),
            libc::SYS_setreuid => libc::setreuid(a, b),
            libc::SYS_setregid => libc::setregid(a, b),
            libc::SYS_setresuid => libc::setresuid(a, b, c),
            libc::SYS_setresgid => libc::setresgid(a, b, c),
            libc::SYS_setgroups => {
                let list: Vec<u32> = groups
                    .as_chunks()
                    .0
                    .iter()
                    .copied()
                    .map(u32::from_le_bytes)
                    .collect();
                if list.len() != a as usize {
                    return Some(Errno::EINVAL.negated());
                }
                libc::setgroups(list.len(), list.as_ptr())
            }
            _ => return None,
        }
    };
    Some(if outcome == 0 { 0 } else { Errno::last().negated() })
}

/// Takes ownership of a raw descriptor.
///
/// The descriptor must be open, and no other code may close it. A descriptor inherited at startup qualifies.
/// So does one in a forked child, if the child never drops the value that owned it before the fork.
pub fn adopt(descriptor: RawFd) -> OwnedFd {
    debug_assert!(descriptor >= 0);
    // SAFETY: the caller guarantees that the descriptor is open and unowned.
    unsafe { OwnedFd::from_raw_fd(descriptor) }
}

/// Returns a copy of the process's raw environment.
pub fn environment() -> Vec<CString> {
    unsafe extern "C" {
        static environ: *const *const libc::c_char;
    }
    let mut strings = Vec::new();
    // SAFETY: `environ` is a NULL-terminated list of strings, and cannot change while the process is
    // single-threaded.
    unsafe {
        let mut place = environ;
        while !place.is_null() && !(*place).is_null() {
            strings.push(CStr::from_ptr(*place).to_owned());
            place = place.add(1);
        }
    }
    strings
}

/// Renumbers the descriptors in `targets` to 0, 1, 2 and so on, and closes all other descriptors of this
/// process.
pub fn only_descriptors(targets: &[RawFd]) {
    let mut places = targets.to_vec();
    let mut keep = targets.to_vec();
    keep.sort_unstable();
    keep.dedup();
    close_all_but(&keep);
    // Move one descriptor at a time, since the limit may not allow more copies.
    for index in 0..places.len() {
        let number = index as RawFd;
        // SAFETY: the process is single-threaded and about to exec, so the replaced descriptors are unused.
        unsafe {
            if places[index] == number {
                libc::fcntl(number, libc::F_SETFD, 0);
                continue;
            }
            if places[index + 1..].contains(&number) {
                let moved = libc::fcntl(number, libc::F_DUPFD, targets.len() as i32);
                for place in &mut places[index + 1..] {
                    if *place == number {
                        *place = moved;
                    }
                }
            }
            libc::dup2(places[index], number);
        }
    }
    close_range(targets.len() as u32, u32::MAX);
}

/// Waits for a child regardless of its exit signal, and returns its wait status.
pub fn reap(pid: Pid) -> Option<i32> {
    let mut status = 0;
    loop {
        // SAFETY: `status` is valid for writes.
        let outcome = unsafe { libc::waitpid(pid.as_raw(), &raw mut status, libc::__WALL) };
        if outcome >= 0 {
            return Some(status);
        }
        if Errno::last() != Errno::EINTR {
            return None;
        }
    }
}
