//! What the supervisor asks of the kernel: the filter and its listener, `ptrace`, and other processes' memory.

use std::ffi::{CStr, CString};
use std::io;
use std::mem::{MaybeUninit, offset_of};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use afield_abi::arch::x86_64::{AUDIT_ARCH, nr};
use afield_abi::filter::SockFilter;

const IOCTL_RECEIVE: libc::c_ulong = 0xc050_2100;
const IOCTL_SEND: libc::c_ulong = 0xc018_2101;
const IOCTL_SET_FLAGS: libc::c_ulong = 0x4008_2104;
/// The supervisor is woken on the caller's CPU (Linux 6.6).
const SYNC_WAKE_UP: u64 = 1;
const WAIT_KILLABLE_RECV: libc::c_ulong = 1 << 5;

/// A call that is about to be made below the filter (`struct seccomp_notif`).
#[derive(Debug, Default, Clone, Copy)]
#[repr(C)]
pub struct Notification {
    /// Names it in the answer.
    pub id: u64,
    /// The thread that makes it.
    pub thread: u32,
    flags: u32,
    /// Its system call.
    pub call: i32,
    architecture: u32,
    instruction: u64,
    /// Its arguments.
    pub arguments: [u64; 6],
}

#[repr(C)]
struct Response {
    id: u64,
    value: i64,
    error: i32,
    flags: u32,
}

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    }
}

/// The filter by which `execve` and `execveat` come out, except for an `execve` whose fourth argument, which the call does not
/// have, is `pass`; also `getrusage(RUSAGE_CHILDREN)`, and `wait4` with a usage argument. Other architectures' calls are theirs.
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

/// The filter as another process can install it that has these bytes at `address`: a `struct sock_fprog`, and the instructions behind it.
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

/// How the filter is installed.
pub const FILTER_FLAGS: u64 = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | WAIT_KILLABLE_RECV;

/// Installs the filter on this process and returns its listener. An ordinary user's process cannot gain privileges from then on
/// (`no_new_privs`).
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
            // SAFETY: integers only.
            check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }.into())?;
            install()?
        }
        other => other?,
    };
    // SAFETY: the kernel has just made it for us.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as i32) })
}

/// Has the kernel wake the supervisor where the caller runs, if it can.
pub fn wake_near_caller(listener: BorrowedFd<'_>) {
    // SAFETY: takes numbers.
    unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_SET_FLAGS, SYNC_WAKE_UP) };
}

/// The next notification. `NotFound`: its caller has died.
pub fn receive(listener: BorrowedFd<'_>) -> io::Result<Notification> {
    let mut notification = Notification::default();
    // SAFETY: a structure of the kernel's size, zeroed as it demands.
    check(unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_RECEIVE, &raw mut notification) }.into())?;
    Ok(notification)
}

/// Lets the caller make its call.
pub fn let_go(listener: BorrowedFd<'_>, id: u64) {
    let response = Response {
        id,
        value: 0,
        error: 0,
        flags: libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32,
    };
    // If it has died meanwhile there is nobody to let go.
    // SAFETY: a structure of the kernel's size, alive during the call.
    unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_SEND, &raw const response) };
}

/// Reads another process's memory: as many bytes as there are.
pub fn read_memory(thread: u32, address: u64, bytes: &mut [u8]) -> io::Result<usize> {
    let local = libc::iovec {
        iov_base: bytes.as_mut_ptr().cast(),
        iov_len: bytes.len(),
    };
    let remote = libc::iovec {
        iov_base: address as *mut libc::c_void,
        iov_len: bytes.len(),
    };
    // SAFETY: the local part is the slice; the remote one is the other process's, which the kernel checks.
    let read = unsafe { libc::process_vm_readv(thread as i32, &raw const local, 1, &raw const remote, 1, 0) };
    check(read as libc::c_long).map(|read| read as usize)
}

/// Writes another process's memory, all or an error.
pub fn write_memory(thread: u32, address: u64, bytes: &[u8]) -> io::Result<()> {
    let local = libc::iovec {
        iov_base: bytes.as_ptr().cast_mut().cast(),
        iov_len: bytes.len(),
    };
    let remote = libc::iovec {
        iov_base: address as *mut libc::c_void,
        iov_len: bytes.len(),
    };
    // SAFETY: the local part is the slice, which is only read; the remote one is the other process's, which the kernel checks.
    let written =
        unsafe { libc::process_vm_writev(thread as i32, &raw const local, 1, &raw const remote, 1, 0) };
    match check(written as libc::c_long)? as usize == bytes.len() {
        true => Ok(()),
        false => Err(io::ErrorKind::WriteZero.into()),
    }
}

/// Registers of a stopped thread.
pub type Registers = libc::user_regs_struct;

/// A stop or an end that `waitpid` has told of.
#[derive(Debug, Clone, Copy)]
pub struct Waited {
    /// Whose.
    pub pid: u32,
    /// As `waitpid` has it.
    pub status: i32,
}

/// What has become of a child or a traced thread, if something has.
pub fn wait_any() -> Option<Waited> {
    let mut status = 0;
    // SAFETY: the status is the call's.
    let pid = unsafe {
        libc::waitpid(
            -1,
            &raw mut status,
            libc::WNOHANG | libc::WUNTRACED | libc::WCONTINUED | libc::__WALL,
        )
    };
    (pid > 0).then_some(Waited {
        pid: pid as u32,
        status,
    })
}

fn ptrace(request: libc::c_uint, thread: u32, address: usize, data: usize) -> io::Result<()> {
    // SAFETY: for requests that take numbers, or the address of a structure that the caller has.
    check(unsafe { libc::ptrace(request, thread as i32, address, data) }).map(drop)
}

/// Traces a thread until its next program: it stops when it has executed one.
pub fn seize(thread: u32) -> io::Result<()> {
    ptrace(
        libc::PTRACE_SEIZE,
        thread,
        0,
        (libc::PTRACE_O_TRACEEXEC | libc::PTRACE_O_TRACESYSGOOD) as usize,
    )
}

/// Has a traced thread stop soon.
pub fn interrupt(thread: u32) -> io::Result<()> {
    ptrace(libc::PTRACE_INTERRUPT, thread, 0, 0)
}

/// Lets a stopped thread run, with this signal if it is not 0.
pub fn resume(thread: u32, signal: i32) -> io::Result<()> {
    ptrace(libc::PTRACE_CONT, thread, 0, signal as usize)
}

/// Resumes a stopped thread until it enters or leaves a system call.
pub fn resume_until_call(thread: u32) -> io::Result<()> {
    ptrace(libc::PTRACE_SYSCALL, thread, 0, 0)
}

/// Leaves a traced thread in a group stop, until that ends.
pub fn listen(thread: u32) -> io::Result<()> {
    ptrace(libc::PTRACE_LISTEN, thread, 0, 0)
}

/// Lets a stopped thread run, and traces it no more.
pub fn detach(thread: u32, signal: i32) -> io::Result<()> {
    ptrace(libc::PTRACE_DETACH, thread, 0, signal as usize)
}

/// Registers of a stopped thread.
pub fn registers(thread: u32) -> io::Result<Registers> {
    let mut registers = MaybeUninit::<Registers>::uninit();
    ptrace(libc::PTRACE_GETREGS, thread, 0, registers.as_mut_ptr() as usize)?;
    // SAFETY: the call has filled them in.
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

/// Eight bytes of a stopped thread's memory, which may be code.
pub fn peek(thread: u32, address: u64) -> io::Result<u64> {
    let mut word = [0; 8];
    match read_memory(thread, address, &mut word)? {
        8 => Ok(u64::from_ne_bytes(word)),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Replaces them.
pub fn poke(thread: u32, address: u64, word: u64) -> io::Result<()> {
    ptrace(libc::PTRACE_POKEDATA, thread, address as usize, word as usize)
}

/// The number that a thread had before it executed a program, which gives it its process's.
pub fn former_thread(thread: u32) -> io::Result<u32> {
    let mut message: libc::c_ulong = 0;
    ptrace(libc::PTRACE_GETEVENTMSG, thread, 0, &raw mut message as usize)?;
    Ok(message as u32)
}

/// Executes a program, past a filter that lets `fourth` pass or tells of it. `fifth` points to a text for the supervisor. Returns only if it fails.
pub fn execute_past(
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
    // SAFETY: both lists end with NULL and their strings with NUL; the call does not have the others.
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

/// `PTRACE_EVENT_STOP`, which the C library's header does not name.
pub const EVENT_STOP: i32 = 128;

/// Whether a process cannot gain privileges by what it executes (`no_new_privs`).
pub fn is_without_new_privileges(thread: u32) -> bool {
    afield_link::machine::read_proc(format!("/proc/{thread}/status")).is_ok_and(|status| {
        status.lines().any(|line| {
            line.strip_prefix("NoNewPrivs:")
                .is_some_and(|value| value.trim() == "1")
        })
    })
}
