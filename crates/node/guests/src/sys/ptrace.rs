//! ptrace(2) wrappers for the thread that traces guests. Thread IDs are as seen from outside the guests' pid
//! namespace.

use std::io;

/// Registers of a stopped thread.
pub type Registers = libc::user_regs_struct;

/// A stop or exit reported by `wait4`.
#[derive(Debug, Clone, Copy)]
pub struct WaitEvent {
    /// ID of the thread that stopped or exited.
    pub tid: i32,
    /// The wait status.
    pub status: i32,
    /// Resource usage. Covers the whole process if the process exited.
    pub usage: libc::rusage,
}

/// `PTRACE_EVENT_STOP`, which the C library's header does not define.
pub const EVENT_STOP: i32 = 128;

// Requests that the C library's header does not define.
const GET_SIGNAL_MASK: libc::c_uint = 0x420a;
const SET_SIGNAL_MASK: libc::c_uint = 0x420b;

const OPTIONS: libc::c_int = libc::PTRACE_O_TRACESYSGOOD
    | libc::PTRACE_O_TRACEFORK
    | libc::PTRACE_O_TRACEVFORK
    | libc::PTRACE_O_TRACECLONE
    | libc::PTRACE_O_TRACEEXEC
    | libc::PTRACE_O_TRACESECCOMP
    | libc::PTRACE_O_EXITKILL;

fn request(request: libc::c_uint, tid: i32, address: usize, data: usize) -> io::Result<i64> {
    // SAFETY: the callers below pass, for each request, an integer or a pointer to memory that is large enough and
    // lives across the call.
    let result = unsafe { libc::ptrace(request as _, tid, address, data) };
    super::check(result)
}

/// Starts to trace a thread without stopping it. Its children are traced from their first instruction.
pub fn seize(tid: i32) -> io::Result<()> {
    request(libc::PTRACE_SEIZE, tid, 0, OPTIONS as usize).map(drop)
}

/// Makes a thread stop at its next return to user mode.
pub fn interrupt(tid: i32) -> io::Result<()> {
    request(libc::PTRACE_INTERRUPT, tid, 0, 0).map(drop)
}

/// Enables `PTRACE_O_TRACEEXIT` on a stopped thread, so that it stops again before it exits.
pub fn enable_exit_stop(tid: i32) -> io::Result<()> {
    let options = OPTIONS | libc::PTRACE_O_TRACEEXIT;
    request(libc::PTRACE_SETOPTIONS, tid, 0, options as usize).map(drop)
}

/// Returns whether a thread is in a `PTRACE_EVENT_EXIT` stop.
pub fn is_at_exit_stop(tid: i32) -> bool {
    const CODE: i32 = libc::SIGTRAP | libc::PTRACE_EVENT_EXIT << 8;
    signal_info(tid).is_ok_and(|info| info[8..12] == CODE.to_ne_bytes())
}

/// Continues a stopped thread, delivering `signal` if it is not 0.
pub fn resume(tid: i32, signal: i32) -> io::Result<()> {
    request(libc::PTRACE_CONT, tid, 0, signal as usize).map(drop)
}

/// Continues a stopped thread until its system call ends.
pub fn resume_to_call_end(tid: i32, signal: i32) -> io::Result<()> {
    request(libc::PTRACE_SYSCALL, tid, 0, signal as usize).map(drop)
}

/// Returns the message of the ptrace event at which a thread stopped.
pub fn event_message(tid: i32) -> io::Result<u64> {
    let mut message: libc::c_ulong = 0;
    request(libc::PTRACE_GETEVENTMSG, tid, 0, &raw mut message as usize)?;
    Ok(message)
}

/// Returns a zeroed register set.
pub fn zeroed_registers() -> Registers {
    // SAFETY: the structure is plain integers, for which zeros are valid.
    unsafe { std::mem::zeroed() }
}

/// Reads the registers of a stopped thread.
pub fn registers(tid: i32) -> io::Result<Registers> {
    let mut registers = zeroed_registers();
    request(libc::PTRACE_GETREGS, tid, 0, &raw mut registers as usize)?;
    Ok(registers)
}

/// Reads a register set of a stopped thread. `kind` is an ELF note type such as `NT_PRSTATUS`.
pub fn register_set(tid: i32, kind: u64) -> io::Result<Vec<u8>> {
    /// Buffer size that exceeds any processor's register set.
    const BYTES_MAX: usize = 64 << 10;
    let mut registers = vec![0; BYTES_MAX];
    let mut iovec = libc::iovec {
        iov_base: registers.as_mut_ptr().cast(),
        iov_len: registers.len(),
    };
    request(
        libc::PTRACE_GETREGSET,
        tid,
        kind as usize,
        &raw mut iovec as usize,
    )?;
    registers.truncate(iovec.iov_len);
    Ok(registers)
}

/// Sets the registers of a stopped thread.
pub fn set_registers(tid: i32, registers: &Registers) -> io::Result<()> {
    request(
        libc::PTRACE_SETREGS,
        tid,
        0,
        std::ptr::from_ref(registers) as usize,
    )
    .map(drop)
}

/// Returns the signal mask of a stopped thread, with bit `n - 1` for signal `n`.
pub fn blocked(tid: i32) -> io::Result<u64> {
    let mut set = 0u64;
    request(GET_SIGNAL_MASK, tid, size_of::<u64>(), &raw mut set as usize)?;
    Ok(set)
}

/// Sets the signal mask of a stopped thread.
pub fn set_blocked(tid: i32, set: u64) -> io::Result<()> {
    request(SET_SIGNAL_MASK, tid, size_of::<u64>(), &raw const set as usize).map(drop)
}

/// Returns the address of a stopped thread's restartable sequences (rseq) area, if registered.
pub fn rseq_area(tid: i32) -> Option<u64> {
    const GET_RSEQ_CONFIGURATION: libc::c_uint = 0x420f;
    // Address, size, signature and flags.
    let mut configuration = [0u64; 3];
    let size = size_of_val(&configuration);
    request(
        GET_RSEQ_CONFIGURATION,
        tid,
        size,
        configuration.as_mut_ptr() as usize,
    )
    .ok()?;
    Some(configuration[0]).filter(|&place| place != 0)
}

/// The siginfo of the signal the thread stopped for, 128 bytes.
pub fn signal_info(tid: i32) -> io::Result<[u8; 128]> {
    let mut info = Info([0; 128]);
    request(libc::PTRACE_GETSIGINFO, tid, 0, &raw mut info as usize)?;
    Ok(info.0)
}

/// Changes the siginfo of the signal the thread stopped for.
pub fn set_signal_info(tid: i32, info: &[u8; 128]) -> io::Result<()> {
    let info = Info(*info);
    request(libc::PTRACE_SETSIGINFO, tid, 0, &raw const info as usize).map(drop)
}

/// Raw bytes with the alignment that the kernel's `siginfo_t` has.
#[repr(C, align(8))]
struct Info([u8; 128]);

/// Returns the next stop or exit among the calling thread's tracees, without blocking.
pub fn next_stop() -> io::Result<Option<WaitEvent>> {
    let mut status = 0;
    // SAFETY: plain integers, for which zeros are valid.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    // `__WNOTHREAD` excludes init, which is another thread's child.
    let flags = libc::__WALL | libc::__WNOTHREAD | libc::WNOHANG;
    // SAFETY: both pointers are to live locals.
    let tid = unsafe { libc::wait4(-1, &mut status, flags, &mut usage) };
    match super::check(libc::c_long::from(tid)) {
        Ok(0) => Ok(None),
        Ok(_) => Ok(Some(WaitEvent { tid, status, usage })),
        Err(error) if error.raw_os_error() == Some(libc::ECHILD) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether a system call result is a kernel restart code (`-ERESTARTSYS` to
/// `-ERESTART_RESTARTBLOCK`).
pub fn is_restart_code(result: i64) -> bool {
    (-516..=-512).contains(&result)
}

/// Returns the registers with which a thread repeats its last system call. `after` holds the thread's
/// registers at the exit from that call.
pub fn before_call(after: &Registers) -> Registers {
    Registers {
        rip: after.rip - 2,
        rax: after.orig_rax,
        orig_rax: u64::MAX,
        ..*after
    }
}
