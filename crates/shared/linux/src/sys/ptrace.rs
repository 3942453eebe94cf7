//! ptrace(2) requests for the calling thread's tracees, which must be stopped unless noted otherwise.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, WaitIdStatus};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::arch::stops::observe;
pub use crate::arch::stops::{hidden_stops, registers, set_registers};
use crate::{Pid, proc};

/// `PTRACE_EVENT_STOP`, which the C library's header does not define.
pub const EVENT_STOP: i32 = 128;

/// Size of the kernel's `siginfo_t`.
pub const SIGNAL_INFO_BYTES: usize = 128;

/// Buffer size that exceeds any register set. The largest that afield carries (with AMX) has about 11,000 bytes.
const SET_BYTES_MAX: usize = 32 << 10;

// Requests and types that the C library's header does not define.
const SYSEMU: libc::c_uint = 31;
const GET_SIGNAL_MASK: libc::c_uint = 0x420a;
const SET_SIGNAL_MASK: libc::c_uint = 0x420b;
const GET_RSEQ_CONFIGURATION: libc::c_uint = 0x420f;
const GET_USER_DISPATCH_CONFIGURATION: libc::c_uint = 0x4211;
const PEEK_SHARED: u32 = 1;

fn request(request: libc::c_uint, tid: Pid, address: usize, data: usize) -> io::Result<i64> {
    // SAFETY: the callers below pass, for each request, an integer or a pointer to memory that is large enough and
    // lives across the call.
    let result = unsafe { libc::ptrace(request as _, tid.as_raw(), address, data) };
    super::check(result)
}

/// How a stopped thread continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resume {
    /// Run until the next signal or event (`PTRACE_CONT`).
    Run,
    /// Execute one instruction (`PTRACE_SINGLESTEP`).
    Step,
    /// Run until the next system call entry or exit (`PTRACE_SYSCALL`).
    ToCall,
    /// Run until the entry of the next system call, which will not execute (`PTRACE_SYSEMU`).
    SkipCall,
    /// Stay in the group-stop until `SIGCONT` (`PTRACE_LISTEN`).
    Listen,
}

/// A change of a tracee's state, for architectures whose kernel does not show all of that state at each stop.
#[derive(Debug, Clone, Copy)]
pub enum Transition {
    Attached,
    Interrupting,
    Resuming { signal: i32 },
    Reported { status: i32 },
    Detached,
}

/// Makes the calling thread a tracee of its parent. Does not allocate, so a `vfork` child may call it.
pub fn trace_me() -> io::Result<()> {
    request(libc::PTRACE_TRACEME, Pid::NONE, 0, 0).map(drop)
}

/// Starts to trace a running thread.
pub fn seize(tid: Pid, options: i32) -> io::Result<()> {
    request(libc::PTRACE_SEIZE, tid, 0, options as usize).map(|_| observe(tid, Transition::Attached))
}

/// Makes a running thread stop at its next return to user mode. The next stop of any kind cancels the request.
pub fn interrupt(tid: Pid) -> io::Result<()> {
    observe(tid, Transition::Interrupting);
    request(libc::PTRACE_INTERRUPT, tid, 0, 0).map(drop)
}

/// Detaches from a thread and resumes it, delivering `signal` if it is not 0.
pub fn detach(tid: Pid, signal: i32) -> io::Result<()> {
    request(libc::PTRACE_DETACH, tid, 0, signal as usize).map(|_| observe(tid, Transition::Detached))
}

/// Replaces a tracee's ptrace options (`PTRACE_SETOPTIONS`).
pub fn set_options(tid: Pid, options: i32) -> io::Result<()> {
    request(libc::PTRACE_SETOPTIONS, tid, 0, options as usize).map(drop)
}

/// Continues a thread, delivering `signal` if it is not 0.
pub fn resume(tid: Pid, how: Resume, signal: i32) -> io::Result<()> {
    let how = match how {
        Resume::Run => libc::PTRACE_CONT,
        Resume::Step => libc::PTRACE_SINGLESTEP,
        Resume::ToCall => libc::PTRACE_SYSCALL,
        Resume::SkipCall => SYSEMU,
        Resume::Listen => libc::PTRACE_LISTEN,
    };
    observe(tid, Transition::Resuming { signal });
    request(how, tid, 0, signal as usize).map(drop)
}

/// Returns the `PTRACE_GETEVENTMSG` value of a stopped thread, such as a new child's pid.
pub fn event_message(tid: Pid) -> io::Result<u64> {
    let mut message: libc::c_ulong = 0;
    request(libc::PTRACE_GETEVENTMSG, tid, 0, &raw mut message as usize)?;
    Ok(message)
}

/// A call that a seccomp filter has passed to the tracer.
#[derive(Debug, Clone, Copy)]
pub struct SeccompStop {
    /// The `AUDIT_ARCH_*` value.
    pub arch: u32,
    pub call: crate::arch::Call,
    /// The filter's `SECCOMP_RET_DATA`.
    pub data: u32,
}

/// Describes the call of a thread in a seccomp stop.
pub fn seccomp_stop(tid: Pid) -> io::Result<SeccompStop> {
    // `struct ptrace_syscall_info`, on a little-endian machine.
    let mut info = [0u64; 11];
    request(
        libc::PTRACE_GET_SYSCALL_INFO,
        tid,
        size_of_val(&info),
        &raw mut info as usize,
    )?;

    let [head, _, _, number, arguments @ .., data] = info;
    Ok(SeccompStop {
        arch: (head >> 32) as u32,
        call: crate::arch::Call::new(number as u32, arguments),
        data: data as u32,
    })
}

/// Reads a register set. `kind` is an ELF note type such as `NT_PRSTATUS`.
pub fn register_set(tid: Pid, kind: u64) -> io::Result<Vec<u8>> {
    let mut set = vec![0; SET_BYTES_MAX];
    let length = read_set(tid, kind, &mut set)?;
    set.truncate(length);
    Ok(set)
}

/// Reads as much of a register set as fits into `set`, and returns that size.
pub fn read_set(tid: Pid, kind: u64, set: &mut [u8]) -> io::Result<usize> {
    transfer_set(libc::PTRACE_GETREGSET, tid, kind, set)
}

/// Writes a register set. For the general-purpose registers, use [`set_registers`].
pub fn write_set(tid: Pid, kind: u64, set: &[u8]) -> io::Result<()> {
    transfer_set(
        libc::PTRACE_SETREGSET,
        tid,
        kind,
        std::ptr::from_ref(set).cast_mut(),
    )
    .map(drop)
}

fn transfer_set(direction: libc::c_uint, tid: Pid, kind: u64, set: *mut [u8]) -> io::Result<usize> {
    let mut buffer = libc::iovec {
        iov_base: set.cast(),
        iov_len: set.len(),
    };
    request(direction, tid, kind as usize, &raw mut buffer as usize)?;
    Ok(buffer.iov_len)
}

/// Reads a word of a thread's memory, even from a page that the thread may only execute.
pub fn peek(tid: Pid, address: u64) -> io::Result<u64> {
    let mut word = 0u64;
    // SAFETY: unlike the C library's wrapper, the call stores the word at its last argument, which is a live local.
    let result = unsafe {
        libc::syscall(
            libc::SYS_ptrace,
            u64::from(libc::PTRACE_PEEKDATA),
            u64::from(tid),
            address,
            &raw mut word,
        )
    };
    super::check(result).map(|_| word)
}

/// Writes a word of a thread's memory, which may be code.
pub fn poke(tid: Pid, address: u64, word: u64) -> io::Result<()> {
    request(libc::PTRACE_POKEDATA, tid, address as usize, word as usize).map(drop)
}

/// Reads the siginfo of the signal for whose delivery the thread has stopped.
pub fn signal_info(tid: Pid) -> io::Result<[u8; SIGNAL_INFO_BYTES]> {
    let mut info = [0; SIGNAL_INFO_BYTES];
    request(libc::PTRACE_GETSIGINFO, tid, 0, info.as_mut_ptr() as usize)?;
    Ok(info)
}

/// Replaces the siginfo of the signal for whose delivery the thread has stopped.
pub fn set_signal_info(tid: Pid, info: &[u8; SIGNAL_INFO_BYTES]) -> io::Result<()> {
    request(libc::PTRACE_SETSIGINFO, tid, 0, info.as_ptr() as usize).map(drop)
}

/// The `si_code` of the signal for whose delivery the thread has stopped.
pub fn signal_code(tid: Pid) -> io::Result<i32> {
    signal_info(tid).map(|info| i32::from_ne_bytes(info.as_chunks().0[2]))
}

/// Reads a thread's signal mask, with bit `n - 1` for signal `n`.
pub fn blocked(tid: Pid) -> io::Result<u64> {
    let mut set = 0u64;
    request(GET_SIGNAL_MASK, tid, size_of::<u64>(), &raw mut set as usize)?;
    Ok(set)
}

/// Sets a thread's signal mask.
pub fn set_blocked(tid: Pid, set: u64) -> io::Result<()> {
    request(SET_SIGNAL_MASK, tid, size_of::<u64>(), &raw const set as usize).map(drop)
}

/// Reads the pending signals of a thread or its process, in queue order. Stops once it has more than `limit`.
pub fn pending(tid: Pid, of_process: bool, limit: usize) -> io::Result<Vec<[u8; SIGNAL_INFO_BYTES]>> {
    let mut signals = Vec::new();
    let mut batch = [[0; SIGNAL_INFO_BYTES]; 16];

    while signals.len() <= limit {
        let arguments = libc::ptrace_peeksiginfo_args {
            off: signals.len() as u64,
            flags: if of_process { PEEK_SHARED } else { 0 },
            nr: batch.len() as i32,
        };
        let (arguments, buffer) = (&raw const arguments as usize, batch.as_mut_ptr() as usize);
        match request(libc::PTRACE_PEEKSIGINFO, tid, arguments, buffer)? {
            0 => break,
            count => signals.extend(batch.iter().take(count as usize)),
        }
    }
    Ok(signals)
}

/// `struct ptrace_rseq_configuration`.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct RseqArea {
    /// Address of the thread's rseq area, or 0 if none is registered.
    pub address: u64,
    /// Size of the rseq area in bytes.
    pub size: u32,
    /// The 32-bit signature that must precede each of the thread's rseq abort handlers.
    pub signature: u32,
    flags: u32,
    padding: u32,
}

/// Returns whether the kernel can report a stopped thread's [`rseq_area`] (Linux 5.13).
pub fn reports_rseq(tid: Pid) -> bool {
    request(GET_RSEQ_CONFIGURATION, tid, 0, 0).is_ok()
}

/// Returns a thread's restartable sequences (rseq) registration, if any.
pub fn rseq_area(tid: Pid) -> io::Result<Option<RseqArea>> {
    let mut area = RseqArea::default();
    let size = size_of::<RseqArea>();
    match request(GET_RSEQ_CONFIGURATION, tid, size, &raw mut area as usize) {
        Ok(_) => Ok(Some(area).filter(|area| area.address != 0)),
        // The kernel was built without rseq.
        Err(error) if error.raw_os_error() == Some(libc::EIO) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether a thread has enabled syscall user dispatch. Always false before Linux 6.4.
pub fn has_user_dispatch(tid: Pid) -> bool {
    // `struct ptrace_sud_config`, which starts with the mode.
    let mut configuration = [0u64; 4];
    let (size, place) = (size_of_val(&configuration), configuration.as_mut_ptr() as usize);
    request(GET_USER_DISPATCH_CONFIGURATION, tid, size, place).is_ok() && configuration[0] != 0
}

/// Head and length of a thread's list of robust futexes.
///
/// # References
/// get_robust_list(2)
pub fn robust_list(tid: Pid) -> io::Result<(u64, u64)> {
    let (mut head, mut length) = (0u64, 0usize);
    // SAFETY: both pointers are to live locals of the size that the kernel writes.
    let result = unsafe {
        libc::syscall(
            libc::SYS_get_robust_list,
            tid.as_raw(),
            &raw mut head,
            &raw mut length,
        )
    };
    super::check(result)?;
    Ok((head, length as u64))
}

/// Interval at which [`wait`] polls a main thread while other tracees have events pending.
const POLL_INTERVAL: Duration = Duration::from_micros(50);

thread_local! {
    static LEAVES_EXITS: Cell<bool> = const { Cell::new(false) };
}

/// Makes [`wait`] on the calling thread fail with `ESRCH` instead of reaping a tracee, so that [`poll_any`] reports
/// every exit.
pub fn leave_exits_to_poll() {
    LEAVES_EXITS.set(true);
}

/// Waits for a tracee of the calling thread to stop or exit, and returns its wait status.
///
/// The exit of a main thread is not reported until the tracer has reaped the process's other threads, so a plain
/// `waitpid` would block for ever if the process were killed.
pub fn wait(tid: Pid) -> io::Result<i32> {
    let target = WaitId::Pid(tid.to_rustix().ok_or(Errno::CHILD)?);
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    let mut has_waited = false;

    loop {
        if let Some(event) = wait_for(&target, peek | WaitIdOptions::NOHANG)? {
            if event.trapped() {
                // `SIGKILL` may end the stop meanwhile, so this must not accept an exit.
                let stop = wait_for(&target, WaitIdOptions::STOPPED | WaitIdOptions::NOHANG);
                match stop.ok().flatten().and_then(|stop| stop.trapping_signal()) {
                    Some(signal) => {
                        let status = libc::W_STOPCODE(signal);
                        observe(tid, Transition::Reported { status });
                        return Ok(status);
                    }
                    None => continue,
                }
            }
            return match LEAVES_EXITS.get() {
                true => Err(Errno::SRCH.into()),
                false => Ok(wait_with(tid, 0)?.ok_or(Errno::CHILD)?.status),
            };
        }
        if !std::mem::replace(&mut has_waited, true) {
            wait_for(&WaitId::All, peek)?;
            continue;
        }

        // Another tracee's event is pending, and would end each further wait for any tracee.
        let status = proc::Status::of(tid)?;
        if status.number("Tgid") != Some(tid.get()) || status.number("Threads") == Some(1) {
            wait_for(&target, peek)?;
            continue;
        }
        if is_zombie(&status) && LEAVES_EXITS.get() {
            return Err(Errno::SRCH.into());
        } else if is_zombie(&status) {
            reap_other_threads(tid)?;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Calls `waitid` for the calling thread's tracees and children.
fn wait_for(target: &WaitId<'_>, options: WaitIdOptions) -> rustix::io::Result<Option<WaitIdStatus>> {
    let options = options | WaitIdOptions::from_bits_retain((libc::__WALL | libc::__WNOTHREAD) as u32);
    rustix::io::retry_on_intr(|| rustix::process::waitid(target.clone(), options))
}

fn is_zombie(status: &proc::Status) -> bool {
    status.text("State").is_some_and(|state| state.starts_with('Z'))
}

/// Reaps those threads of process `pid`, other than its main thread, that have exited.
fn reap_other_threads(pid: Pid) -> io::Result<()> {
    for tid in proc::threads(pid)?.into_iter().filter(|&tid| tid != pid) {
        if proc::Status::of(tid).is_ok_and(|status| is_zombie(&status)) {
            // A thread that is not traced reaps itself.
            let _ = try_wait(tid);
        }
    }
    Ok(())
}

/// Returns a tracee's wait status if it has stopped or exited, without blocking.
pub fn try_wait(tid: Pid) -> io::Result<Option<i32>> {
    Ok(wait_with(tid, libc::WNOHANG)?.map(|event| event.status))
}

/// A stop or exit reported by `wait4`.
#[derive(Debug, Clone, Copy)]
pub struct WaitEvent {
    /// ID of the thread that stopped or exited.
    pub tid: Pid,
    /// The wait status.
    pub status: i32,
    /// Resource usage. Covers the whole process if the process exited.
    pub usage: libc::rusage,
}

/// Returns the next stop or exit among the calling thread's tracees and children, without blocking. Fails with
/// `ECHILD` if there are none. Other threads' children are left alone.
pub fn poll_any() -> io::Result<Option<WaitEvent>> {
    wait_with(Pid::from_raw(-1), libc::__WNOTHREAD | libc::WNOHANG)
}

/// Waits for a stop or exit of any tracee of the calling thread.
pub fn wait_any() -> io::Result<WaitEvent> {
    Ok(wait_with(Pid::from_raw(-1), libc::__WNOTHREAD)?.ok_or(Errno::CHILD)?)
}

fn wait_with(tid: Pid, flags: i32) -> io::Result<Option<WaitEvent>> {
    let mut status = 0;
    // SAFETY: plain integers, for which zeros are valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };

    loop {
        // SAFETY: both pointers are to live locals.
        let tid = unsafe { libc::wait4(tid.as_raw(), &mut status, libc::__WALL | flags, &mut usage) };
        match super::check(tid.into()) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) => return Ok(None),
            result => {
                let tid = Pid::from_raw(result? as i32);
                observe(tid, Transition::Reported { status });
                return Ok(Some(WaitEvent { tid, status, usage }));
            }
        }
    }
}

/// Runs a tracee until its next `execve`. Returns `false` if it exits instead.
pub fn run_until_exec(pid: Pid) -> io::Result<bool> {
    loop {
        let status = wait(pid)?;
        match status >> 16 {
            _ if !libc::WIFSTOPPED(status) => return Ok(false),
            libc::PTRACE_EVENT_EXEC => return Ok(true),
            0 => resume(pid, Resume::Run, libc::WSTOPSIG(status))?,
            _ => resume(pid, Resume::Run, 0)?,
        }
    }
}

/// Logs a failed step after which the thread must continue regardless. `ESRCH` is expected: `SIGKILL` wakes a
/// thread from any stop, and its exit is reported next. Tracees can cause other errors at will, with bad addresses.
pub fn log_failure(tid: Pid, step: &str, result: io::Result<()>) {
    if let Err(error) = result
        && error.raw_os_error() != Some(libc::ESRCH)
    {
        tracing::debug!("thread {tid}: {step}: {error}");
    }
}
