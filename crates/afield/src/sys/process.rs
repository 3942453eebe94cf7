//! Process primitives: exec, fork, signals, and running a function in a child process.

use std::ffi::{CString, OsStr, OsString};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use afield_linux::{Pid, proc};

use super::check;

/// Maximum size of the result that a child running an `afield doctor` check sends to its parent.
const REPORT_BYTES_MAX: usize = 4096;

/// Executes a command, searching `PATH` and leaving signal dispositions, signal mask and descriptors
/// unchanged. Returns only on failure.
pub fn execute(command: &[OsString]) -> io::Error {
    let strings: Result<Vec<CString>, _> = command
        .iter()
        .map(|argument| CString::new(argument.as_bytes()))
        .collect();
    let Ok(strings) = strings else {
        return io::ErrorKind::InvalidInput.into();
    };
    let mut pointers: Vec<_> = strings.iter().map(|string| string.as_ptr()).collect();
    pointers.push(std::ptr::null());
    let Some(name) = strings.first() else {
        return io::ErrorKind::NotFound.into();
    };
    // SAFETY: the arguments are a C string and a null-terminated array of C strings, all of which outlive the
    // call.
    unsafe { libc::execvp(name.as_ptr(), pointers.as_ptr()) };
    io::Error::last_os_error()
}

/// Opens `/dev/null` on any closed standard descriptor, so that no file opened later gets its number.
pub fn open_standard_descriptors() {
    for descriptor in 0..=2 {
        // SAFETY: the call takes only integer arguments.
        if unsafe { libc::fcntl(descriptor, libc::F_GETFD) } == -1 {
            // `open` returns this number, since all lower ones are in use. On failure the descriptor stays
            // closed.
            // SAFETY: the path is a C string literal.
            unsafe { libc::open(c"/dev/null".as_ptr(), libc::O_RDWR) };
        }
    }
}

/// Takes ownership of an inherited descriptor. Must be called at most once per descriptor. Standard
/// descriptors are rejected.
pub fn adopt_descriptor(number: i32) -> io::Result<OwnedFd> {
    if number <= 2 {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: the call takes only integer arguments.
    check(unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) })?;
    // SAFETY: the descriptor is open and was inherited, so nothing else in this program owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Forks, returning the child's pid in the parent and `None` in the child. Fails in a multithreaded process.
pub fn fork() -> io::Result<Option<Pid>> {
    refuse_threads()?;
    // SAFETY: this is the only thread.
    unsafe { fork_unchecked() }
}

/// Like [`fork`], but does not check the number of threads.
///
/// # Safety
/// The process must be single-threaded.
unsafe fn fork_unchecked() -> io::Result<Option<Pid>> {
    // SAFETY: the process is single-threaded, so the child gets a consistent copy of its state.
    let pid = check(unsafe { libc::fork() })?;
    Ok((pid != 0).then_some(Pid::new(pid as u32)))
}

/// Terminates the process immediately, without running destructors or exit handlers.
pub fn exit(status: i32) -> ! {
    // SAFETY: `_exit` has no preconditions and does not return.
    unsafe { libc::_exit(status) }
}

/// Waits for a child and returns its exit status, or 128 plus the signal that killed or stopped it.
pub fn wait(pid: Pid) -> io::Result<i32> {
    let mut status = 0;
    loop {
        // SAFETY: `status` is valid for writes.
        match check(unsafe { libc::waitpid(pid.as_raw(), &mut status, libc::__WALL) }) {
            Ok(_) if libc::WIFEXITED(status) => return Ok(libc::WEXITSTATUS(status)),
            Ok(_) if libc::WIFSIGNALED(status) => return Ok(128 + libc::WTERMSIG(status)),
            Ok(_) => return Ok(128 + libc::WSTOPSIG(status)),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// Returns whether a child has exited, without reaping it.
pub fn has_ended(pid: Pid) -> bool {
    // SAFETY: all-zero bytes are a valid `siginfo_t`.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    let flags = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: `info` is valid for writes.
    let result = unsafe { libc::waitid(libc::P_PID, pid.get(), &mut info, flags) };
    // SAFETY: `waitid` has filled in `info`, with a zero pid if the child has not exited.
    result == -1 || unsafe { info.si_pid() } != 0
}

/// Sends `SIGKILL` to a process.
pub fn kill(pid: Pid) {
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::kill(pid.as_raw(), libc::SIGKILL) };
}

/// Returns the result of a raw `getppid` system call.
pub fn parent() -> i64 {
    // SAFETY: the call takes no arguments.
    unsafe { libc::syscall(libc::SYS_getppid) }
}

/// Fails if the process is multithreaded, since a forked child could inherit locks that are never released.
fn refuse_threads() -> io::Result<()> {
    if proc::threads("self")?.len() == 1 {
        Ok(())
    } else {
        Err(io::Error::other("the process has several threads"))
    }
}

/// Sets the calling process's `/proc/PID/cmdline` to `title`, using `PR_SET_MM_MAP`.
pub fn set_title(title: &[u8]) -> io::Result<()> {
    /// `struct prctl_mm_map`.
    #[repr(C)]
    struct Map {
        addresses: [u64; 11],
        auxv: u64,
        auxv_bytes: u32,
        executable: u32,
    }
    // Fields of proc(5)'s stat, counted from 1: start_code, end_code, start_data, end_data, start_brk, (brk),
    // startstack, arg_start, arg_end, env_start, env_end.
    let stat = afield_home_sys::proc::Stat::of("self")?;
    let field = |number| stat.field::<u64>(number).unwrap_or(0);
    // SAFETY: `sbrk(0)` only queries the program break.
    let end = unsafe { libc::sbrk(0) } as u64;
    let copy: &'static mut [u8] = Box::leak(title.to_vec().into_boxed_slice());
    let start = copy.as_ptr() as u64;
    let map = Map {
        addresses: [
            field(26),
            field(27),
            field(45),
            field(46),
            field(47),
            end,
            field(28),
            start,
            start + copy.len() as u64,
            field(50),
            field(51),
        ],
        auxv: 0,
        auxv_bytes: 0,
        executable: u32::MAX,
    };
    // SAFETY: `map` has the size passed, and its addresses are the process's current ones or point to leaked
    // memory.
    let result = unsafe {
        libc::prctl(
            libc::PR_SET_MM,
            libc::PR_SET_MM_MAP,
            &raw const map,
            size_of::<Map>(),
            0,
        )
    };
    check(result).map(drop)
}

/// Runs `probe` in a child with its own process group and returns its result. The whole group is killed
/// afterwards.
///
/// The calling process must be single-threaded.
pub fn in_child(limit: Duration, probe: impl FnOnce() -> Result<String, String>) -> Result<String, String> {
    let (reader, writer) = io::pipe().map_err(|error| format!("pipe: {error}"))?;
    let child = fork().map_err(|error| format!("fork: {error}"))?;
    let Some(pid) = child else {
        drop(reader);
        begin_child();
        let verdict = probe();
        let (mark, text) = match &verdict {
            Ok(text) => (b'+', text),
            Err(text) => (b'-', text),
        };
        let mut report = vec![mark];
        report.extend(text.bytes().take(REPORT_BYTES_MAX - 1));
        // Use a single write so that the report arrives whole. If it fails, the parent reports a missing
        // result.
        let _ = File::from(OwnedFd::from(writer)).write(&report);
        exit(0)
    };
    drop(writer);
    let report = read_once(OwnedFd::from(reader).into(), limit);
    // Kill the child's process group. If the child has not created it yet, the `kill` below covers the child.
    // SAFETY: the call takes only integer arguments.
    unsafe { libc::kill(-pid.as_raw(), libc::SIGKILL) };
    kill(pid);
    let ended = wait(pid);
    match report {
        Ok(report) => match report.split_first() {
            Some((b'+', text)) => Ok(String::from_utf8_lossy(text).into_owned()),
            Some((_, text)) => Err(String::from_utf8_lossy(text).into_owned()),
            None => Err(format!("the check exited without a result ({ended:?})")),
        },
        Err(error) => Err(error.to_string()),
    }
}

fn begin_child() {
    // Die with the parent, and form a process group so that descendants can be killed too.
    // SAFETY: both calls take only integer arguments.
    unsafe {
        libc::setpgid(0, 0);
        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
    }
}

fn read_once(mut file: File, limit: Duration) -> io::Result<Vec<u8>> {
    let mut poll = libc::pollfd {
        fd: file.as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: the pointer refers to one `pollfd` that outlives the call.
    if check(unsafe { libc::poll(&mut poll, 1, limit.as_millis() as i32) })? == 0 {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "no answer in time"));
    }
    let mut report = vec![0; REPORT_BYTES_MAX];
    let length = file.read(&mut report)?;
    report.truncate(length);
    Ok(report)
}

/// Sets an environment variable for a job. The process must still have only one thread.
pub fn set_variable(name: &str, value: impl AsRef<OsStr>) {
    // SAFETY: `afield run` and `afield bench` have one thread until they start a job, so no other can read the environment.
    unsafe { std::env::set_var(name, value) }
}
