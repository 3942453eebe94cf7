//! System call wrappers for seccomp, `ptrace`, and access to other processes' memory.

use std::ffi::{CStr, CString};
use std::io;
use std::mem::{MaybeUninit, offset_of};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use afield_abi::arch::x86_64::{AUDIT_ARCH, nr};
use afield_abi::filter::SockFilter;

const IOCTL_RECEIVE: libc::c_ulong = 0xc050_2100;
const IOCTL_SEND: libc::c_ulong = 0xc018_2101;
const IOCTL_SET_FLAGS: libc::c_ulong = 0x4008_2104;
/// Seccomp flag that wakes the listening thread on the intercepted thread's CPU (Linux 6.6).
const SYNC_WAKE_UP: u64 = 1;
const WAIT_KILLABLE_RECV: libc::c_ulong = 1 << 5;

/// A system call intercepted by the seccomp filter (`struct seccomp_notif`).
#[derive(Debug, Default, Clone, Copy)]
#[repr(C)]
pub struct Notification {
    /// The notification id, echoed in the response.
    pub id: u64,
    /// The id of the calling thread.
    pub thread: u32,
    flags: u32,
    /// The system call number.
    pub call: i32,
    architecture: u32,
    instruction: u64,
    /// The system call arguments.
    pub arguments: [u64; 6],
}

#[repr(C)]
struct Response {
    id: u64,
    value: i64,
    error: i32,
    flags: u32,
}

/// Returns the `waitpid` status of a process that its parent has reaped (Linux 6.15).
pub fn reaped_status(pidfd: BorrowedFd<'_>) -> Option<i32> {
    /// The `PIDFD_GET_INFO` ioctl number for the original 64-byte `struct pidfd_info`. That struct begins
    /// with a mask of the requested fields and ends with the exit status.
    const GET_INFO: libc::c_ulong = 0xc040_ff0b;
    let mut info = [0u32; 16];
    info[0] = libc::PIDFD_INFO_EXIT;
    // SAFETY: the request number limits the kernel to the 64 bytes of `info`.
    let result = unsafe { libc::ioctl(pidfd.as_raw_fd(), GET_INFO as _, info.as_mut_ptr()) };
    (result == 0 && info[0] & libc::PIDFD_INFO_EXIT != 0).then_some(info[15] as i32)
}

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    }
}

/// Builds the seccomp filter for a job's processes at home. The filter raises a user notification for
/// `execve`, `execveat`, `getrusage(RUSAGE_CHILDREN)`, and `wait4` with a usage argument. An `execve` with
/// `pass` in its unused fourth argument is exempt, as are other architectures' calls.
fn filter(pass: u64) -> [SockFilter; 19] {
    let instruction = |code: u32, jt, jf, k| SockFilter {
        code: code as u16,
        jt,
        jf,
        k,
    };
    let load = |offset: usize| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, offset as u32);
    let equal = |value: u32, jt, jf| instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, jt, jf, value);
    let give = |value: u32| instruction(libc::BPF_RET | libc::BPF_K, 0, 0, value);
    let fourth = offset_of!(libc::seccomp_data, args) + 3 * 8;
    [
        load(offset_of!(libc::seccomp_data, arch)),
        equal(AUDIT_ARCH, 0, 15),
        load(offset_of!(libc::seccomp_data, nr)),
        equal(nr::EXECVEAT, 14, 0),
        equal(nr::GETRUSAGE, 0, 2),
        load(offset_of!(libc::seccomp_data, args)),
        equal(libc::RUSAGE_CHILDREN as u32, 11, 10),
        equal(nr::WAIT4, 0, 4),
        load(fourth),
        equal(0, 0, 8),
        load(fourth + 4),
        equal(0, 5, 6),
        equal(nr::EXECVE, 0, 4),
        load(fourth),
        equal(pass as u32, 0, 3),
        load(fourth + 4),
        equal((pass >> 32) as u32, 0, 1),
        give(libc::SECCOMP_RET_ALLOW),
        give(libc::SECCOMP_RET_USER_NOTIF),
    ]
}

/// Serializes the seccomp filter for installation by another process: a `struct sock_fprog` followed by the
/// instructions, to be placed at `address`.
pub fn filter_bytes(pass: u64, address: u64) -> Vec<u8> {
    let filter = filter(pass);
    let mut bytes = (filter.len() as u64).to_ne_bytes().to_vec();
    bytes.extend((address + 16).to_ne_bytes());
    for instruction in filter {
        bytes.extend(instruction.code.to_ne_bytes());
        bytes.extend([instruction.jt, instruction.jf]);
        bytes.extend(instruction.k.to_ne_bytes());
    }
    bytes
}

/// The flags for installing the seccomp filter that intercepts a job's `execve` calls.
pub const FILTER_FLAGS: u64 = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | WAIT_KILLABLE_RECV;

/// Installs a seccomp filter that intercepts the caller's `execve` calls and its queries of children's
/// resource usage. Returns the filter's listener. Also sets `no_new_privs` if the caller is unprivileged.
pub fn install_filter(pass: u64) -> io::Result<OwnedFd> {
    let filter = filter(pass);
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_ptr().cast_mut(),
    };
    let install = || {
        // SAFETY: the program points to `len` instructions, which the kernel only reads.
        check(unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                FILTER_FLAGS,
                &raw const program,
            )
        })
    };
    let listener = match install() {
        Err(error) if error.raw_os_error() == Some(libc::EACCES) => {
            // SAFETY: the call takes only integer arguments.
            check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }.into())?;
            install()?
        }
        other => other?,
    };
    // SAFETY: the kernel just created this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as i32) })
}

/// Asks the kernel to wake the seccomp listener's reader on the intercepted thread's CPU. Does nothing on
/// kernels without this feature.
pub fn wake_near_caller(listener: BorrowedFd<'_>) {
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_SET_FLAGS, SYNC_WAKE_UP) };
}

/// Receives the next seccomp notification. Fails with `NotFound` if the thread that made the intercepted call
/// has died.
pub fn receive(listener: BorrowedFd<'_>) -> io::Result<Notification> {
    let mut notification = Notification::default();
    // SAFETY: `notification` has the kernel's layout and is zeroed, as required.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_RECEIVE, &raw mut notification) }.into())?;
    Ok(notification)
}

/// Lets the intercepted system call `id` continue.
pub fn continue_call(listener: BorrowedFd<'_>, id: u64) {
    let response = Response {
        id,
        value: 0,
        error: 0,
        flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
    };
    // Errors are ignored because the caller may have died.
    // SAFETY: `response` has the kernel's layout and outlives the call.
    unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_SEND, &raw const response) };
}

/// Reads another process's memory and returns the number of bytes read, which may be short.
pub fn read_memory(thread: u32, address: u64, bytes: &mut [u8]) -> io::Result<usize> {
    let local = libc::iovec {
        iov_base: bytes.as_mut_ptr().cast(),
        iov_len: bytes.len(),
    };
    let remote = libc::iovec {
        iov_base: address as *mut libc::c_void,
        iov_len: bytes.len(),
    };
    // SAFETY: the local iovec covers exactly `bytes`. The kernel validates the remote range.
    let read = unsafe { libc::process_vm_readv(thread as i32, &raw const local, 1, &raw const remote, 1, 0) };
    check(read as libc::c_long).map(|read| read as usize)
}

/// Writes to another process's memory. A short write is an error.
pub fn write_memory(thread: u32, address: u64, bytes: &[u8]) -> io::Result<()> {
    let local = libc::iovec {
        iov_base: bytes.as_ptr().cast_mut().cast(),
        iov_len: bytes.len(),
    };
    let remote = libc::iovec {
        iov_base: address as *mut libc::c_void,
        iov_len: bytes.len(),
    };
    // SAFETY: the local iovec covers exactly `bytes` and is only read. The kernel validates the remote range.
    let written =
        unsafe { libc::process_vm_writev(thread as i32, &raw const local, 1, &raw const remote, 1, 0) };
    match check(written as libc::c_long)? as usize == bytes.len() {
        true => Ok(()),
        false => Err(io::ErrorKind::WriteZero.into()),
    }
}

/// Registers of a stopped thread.
pub type Registers = libc::user_regs_struct;

/// A state change reported by `waitpid`.
#[derive(Debug, Clone, Copy)]
pub struct WaitEvent {
    /// The process or thread that changed state.
    pub pid: u32,
    /// The raw wait status.
    pub status: i32,
}

/// Returns the next state change of any child or tracee, without blocking.
pub fn wait_any() -> Option<WaitEvent> {
    let mut status = 0;
    // SAFETY: `status` is valid for writes.
    let pid = unsafe {
        libc::waitpid(
            -1,
            &raw mut status,
            libc::WNOHANG | libc::WUNTRACED | libc::WCONTINUED | libc::__WALL,
        )
    };
    (pid > 0).then_some(WaitEvent {
        pid: pid as u32,
        status,
    })
}

fn ptrace(request: libc::c_uint, thread: u32, address: usize, data: usize) -> io::Result<()> {
    // SAFETY: callers pass either integers or the address of a live structure that fits the request.
    check(unsafe { libc::ptrace(request, thread as i32, address, data) }).map(drop)
}

/// Attaches to a thread so that it stops after its next successful `execve`.
pub fn seize(thread: u32) -> io::Result<()> {
    ptrace(
        libc::PTRACE_SEIZE,
        thread,
        0,
        (libc::PTRACE_O_TRACEEXEC | libc::PTRACE_O_TRACESYSGOOD) as usize,
    )
}

/// Asks a traced thread to stop (`PTRACE_INTERRUPT`).
pub fn interrupt(thread: u32) -> io::Result<()> {
    ptrace(libc::PTRACE_INTERRUPT, thread, 0, 0)
}

/// Resumes a stopped tracee, delivering `signal` unless it is 0.
pub fn resume(thread: u32, signal: i32) -> io::Result<()> {
    ptrace(libc::PTRACE_CONT, thread, 0, signal as usize)
}

/// Resumes a stopped thread until it enters or leaves a system call.
pub fn resume_until_call(thread: u32) -> io::Result<()> {
    ptrace(libc::PTRACE_SYSCALL, thread, 0, 0)
}

/// Leaves a tracee in its group stop until it is continued (`PTRACE_LISTEN`).
pub fn listen(thread: u32) -> io::Result<()> {
    ptrace(libc::PTRACE_LISTEN, thread, 0, 0)
}

/// Detaches from a stopped tracee and resumes it.
pub fn detach(thread: u32, signal: i32) -> io::Result<()> {
    ptrace(libc::PTRACE_DETACH, thread, 0, signal as usize)
}

/// Reads the registers of a stopped thread.
pub fn registers(thread: u32) -> io::Result<Registers> {
    let mut registers = MaybeUninit::<Registers>::uninit();
    ptrace(libc::PTRACE_GETREGS, thread, 0, registers.as_mut_ptr() as usize)?;
    // SAFETY: `PTRACE_GETREGS` has initialized the structure.
    Ok(unsafe { registers.assume_init() })
}

/// Sets the registers of a stopped thread.
pub fn set_registers(thread: u32, registers: &Registers) -> io::Result<()> {
    ptrace(
        libc::PTRACE_SETREGS,
        thread,
        0,
        std::ptr::from_ref(registers) as usize,
    )
}

/// Reads eight bytes of a stopped thread's memory, which may be code.
pub fn peek(thread: u32, address: u64) -> io::Result<u64> {
    let mut word = [0; 8];
    match read_memory(thread, address, &mut word)? {
        8 => Ok(u64::from_ne_bytes(word)),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Writes eight bytes of a stopped thread's memory, which may be code.
pub fn poke(thread: u32, address: u64, word: u64) -> io::Result<()> {
    ptrace(libc::PTRACE_POKEDATA, thread, address as usize, word as usize)
}

/// Returns the id that a thread had before `execve` replaced it with the process's pid.
pub fn former_thread(thread: u32) -> io::Result<u32> {
    let mut message: libc::c_ulong = 0;
    ptrace(libc::PTRACE_GETEVENTMSG, thread, 0, &raw mut message as usize)?;
    Ok(message as u32)
}

/// Calls `execve` with two extra arguments, and returns the errno on failure.
///
/// The kernel ignores the extra arguments; they are for the afield process that intercepts `execve` through
/// seccomp. `fourth` is a token that marks the call as afield's own, and `fifth` is a message to that
/// process.
pub fn execute_with_token(
    program: &CStr,
    arguments: &[CString],
    environment: &[CString],
    fourth: u64,
    fifth: &CStr,
) -> i32 {
    let list = |strings: &[CString]| -> Vec<*const libc::c_char> {
        strings
            .iter()
            .map(|string| string.as_ptr())
            .chain([std::ptr::null()])
            .collect()
    };
    let (arguments, environment) = (list(arguments), list(environment));
    // SAFETY: both lists are NULL-terminated and their strings NUL-terminated. `execve` ignores the extra
    // arguments.
    unsafe {
        libc::syscall(
            libc::SYS_execve,
            program.as_ptr(),
            arguments.as_ptr(),
            environment.as_ptr(),
            fourth,
            fifth.as_ptr(),
        );
    }
    io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)
}

/// Sends `message` to the process that intercepts this job's `execve` calls through seccomp.
///
/// The message travels in a dummy `execve`, marked by `token`. The receiver may write a reply to `answer`.
/// The `execve` then fails with `EFAULT`.
pub fn ask_supervisor(program: &CStr, arguments: &[CString], token: u64, message: &CStr, answer: &mut [u8]) {
    let pointers = arguments.iter().map(|argument| argument.as_ptr());
    let arguments: Vec<_> = pointers.chain([std::ptr::null()]).collect();
    // SAFETY: the kernel rejects the address of the environment, and ignores the extra arguments.
    unsafe {
        libc::syscall(
            libc::SYS_execve,
            program.as_ptr(),
            arguments.as_ptr(),
            usize::MAX,
            token,
            message.as_ptr(),
            answer.as_mut_ptr(),
        );
    }
}

/// `PTRACE_EVENT_STOP`, which the libc header does not define.
pub const EVENT_STOP: i32 = 128;

/// Returns whether a thread has `no_new_privs` set.
pub fn is_without_new_privileges(thread: u32) -> bool {
    afield_home_sys::proc::Status::of(thread).is_ok_and(|status| status.text("NoNewPrivs") == Some("1"))
}
