//! Stops a process running natively at home, and turns it into a deputy. This is part of migrating the
//! process to a node.

use std::os::fd::{OwnedFd, RawFd};
use std::os::unix::ffi::OsStringExt;
use std::{fs, io};

use afield_abi::state::process as rows;
use afield_deputy::run::stand_in::{self, DeputyHandoff};
use afield_image::{ExecArguments, Image, Injection, Restore, StoppedProcess, check_confinement, replace};
use afield_link::migration::Refusal;
use afield_linux::arch::{Call, nr, page_bytes};
use afield_linux::inject::{self, Caller, Injector};
use afield_linux::{Errno, Pid, features, memory, proc, ptrace};
use rustix::process::{PidfdGetfdFlags, pidfd_getfd};

use super::open_files;
use crate::migration::MoveError;
use crate::process::deputies::DeputyEntry;

/// Refuses to migrate a sandboxed process. The process must have the same namespaces and root directory as
/// the agent. It must have no more seccomp filters than the agent, whose filters are the container's or the
/// system's, except the one that afield installs for `--spread`.
pub(crate) fn refuse_foreign(pid: Pid, is_spread: bool) -> Result<(), Refusal> {
    features::check_capture().map_err(|missing| missing.to_string())?;

    let link = |pid: &str, name: &str| fs::read_link(format!("/proc/{pid}/{name}"));
    let threads = proc::threads(pid).map_err(|_| format!("there is no process {pid}"))?;
    if afield_home_sys::proc::stat_field(pid, 3).as_deref() == Some("Z") && threads.len() > 1 {
        return Err(rows::EXITED_MAIN_THREAD.refusal("").into());
    }

    let program = link(&pid.to_string(), "exe").map_err(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => format!(
            "it belongs to another user, has more privileges than you, or {}",
            rows::NOT_DUMPABLE.refusal("")
        ),
        _ => "it has no program: it belongs to the kernel, or has ended".to_owned(),
    })?;
    if link("self", "exe").is_ok_and(|own| own == program) {
        // `afield run` is about to start its program, or the program has just exited.
        return Err(Refusal::temporary("it is afield itself"));
    }

    let inherited: u32 = proc::Status::of(Pid::current())?
        .number("Seccomp_filters")
        .unwrap_or(0);
    check_confinement(pid, inherited + u32::from(is_spread)).map_err(|refusal| refusal.to_string().into())
}

/// Returns the path of the afield binary that a migrating process executes to become a deputy.
fn deputy_program() -> Result<Vec<u8>, MoveError> {
    let own = fs::read_link("/proc/self/exe")?;
    Ok(match own.exists() {
        true => own.into_os_string().into_vec(),
        // The executable has been replaced since the agent started.
        false => format!("/proc/{}/exe", std::process::id()).into_bytes(),
    })
}

/// A process with all its threads stopped. It resumes when this is dropped.
pub(super) struct Process {
    pub(super) pid: Pid,
    pub(super) held: StoppedProcess,
    /// The stopped process's descriptor number for its socket to the agent. `None` until the socket is
    /// created.
    channel: Option<RawFd>,
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(number) = self.channel {
            let close = |caller: &Caller, injector: &mut Injector| {
                injector.call(caller, Call::new(nr::CLOSE, [number as u64]))
            };
            if let Err(error) = self.inject(close) {
                tracing::debug!(%self.pid, "closing a channel: {error}");
            }
        }
        self.held.release();
    }
}

impl Process {
    pub(super) fn stop(pid: Pid) -> Result<Self, MoveError> {
        open_files::refuse_rings(pid)?;
        let held = StoppedProcess::stop_for(pid, Injection::Recoverable)?;
        Ok(Self {
            pid,
            held,
            channel: None,
        })
    }

    /// Injects system calls into the process's main thread.
    fn inject<T>(
        &self,
        work: impl FnOnce(&Caller, &mut Injector) -> Result<T, inject::Error>,
    ) -> Result<T, MoveError> {
        Ok(Injector::scope_with(self.pid, self.held.injection, work)?)
    }

    /// Checks that a migrating process will be able to execute afield and become a deputy. This must be known
    /// in advance when several processes migrate together. Once one of them has become a deputy, the
    /// migration cannot be rolled back.
    pub(super) fn check_deputy(&self) -> Result<(), MoveError> {
        let path = std::ffi::CString::new(deputy_program()?).map_err(io::Error::from)?;
        let length = path.as_bytes_with_nul().len() as u64;
        let result = self.inject(|caller, injector| {
            let access = (libc::PROT_READ | libc::PROT_WRITE) as u64;
            let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
            let map = Call::new(nr::MMAP, [0, length, access, kind, u64::MAX, 0]);
            let place = injector.call_checked(caller, "memory for a path", map)?;
            // If this fails, so does the check.
            let _ = memory::write(caller.tid, place, path.as_bytes());
            let arguments = [
                libc::AT_FDCWD as u64,
                place,
                libc::X_OK as u64,
                libc::AT_EACCESS as u64,
            ];
            let result = injector.call(caller, Call::new(nr::FACCESSAT2, arguments));
            injector.call(caller, Call::new(nr::MUNMAP, [place, length]))?;
            result
        })?;

        match result {
            0 => Ok(()),
            errno => Err(MoveError::DeputyProgram {
                program: path.to_string_lossy().into_owned(),
                errno: Errno::from_raw(-errno as i32),
            }),
        }
    }

    /// Creates a socket pair inside the stopped process, and returns one end. The process keeps the other end
    /// to communicate with the agent.
    pub(super) fn make_channel(&mut self, process: &OwnedFd) -> Result<OwnedFd, MoveError> {
        let [ours, its] = self
            .inject(|caller, injector| {
                let access = (libc::PROT_READ | libc::PROT_WRITE) as u64;
                let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
                let map = Call::new(nr::MMAP, [0, page_bytes(), access, kind, u64::MAX, 0]);
                let place = injector.call_checked(caller, "memory for a channel", map)?;
                let kind = (libc::SOCK_STREAM | libc::SOCK_CLOEXEC) as u64;
                let pair = Call::new(nr::SOCKETPAIR, [libc::AF_UNIX as u64, kind, 0, place]);
                let made = injector.call_checked(caller, "a channel to the agent", pair);
                let mut numbers = [0; 8];
                let read = memory::read(caller.tid, place, &mut numbers);
                injector.call(caller, Call::new(nr::MUNMAP, [place, page_bytes()]))?;
                made?;
                let (one, other) = numbers.split_at(4);
                let number = |bytes: &[u8]| bytes.first_chunk().copied().map_or(-1, i32::from_ne_bytes);
                Ok(read.map(|()| [number(one), number(other)]))
            })?
            .map_err(MoveError::system("a channel to the agent"))?;

        self.channel = Some(its);
        let copy = pidfd_getfd(process, ours, PidfdGetfdFlags::empty());
        self.inject(|caller, injector| injector.call(caller, Call::new(nr::CLOSE, [ours as u64])))?;
        copy.map_err(MoveError::system("a channel to the agent"))
    }

    /// Turns a process into a deputy by making it execute afield, then resumes it. Called after the process
    /// has been copied from home to a node. Returns the `siginfo` of the signals that arrived meanwhile. On
    /// error, the process is unchanged.
    pub(super) fn execute_deputy(
        &mut self,
        image: &Image,
        closed_on_execve: &[u32],
        order: DeputyHandoff,
        deputy: &DeputyEntry,
    ) -> Result<Vec<Vec<u8>>, MoveError> {
        let channel = self.channel.ok_or(MoveError::OutOfStep("has no channel"))?;
        let mut kept: Vec<RawFd> = closed_on_execve.iter().map(|&number| number as RawFd).collect();
        kept.push(channel);
        let path = deputy_program()?;
        let environment =
            fs::read(format!("/proc/{}/environ", self.pid)).map_err(MoveError::system("its environment"))?;
        let environment = environment
            .split(|&byte| byte == 0)
            .filter(|entry| !entry.is_empty());
        let program = ExecArguments {
            path,
            arguments: vec![
                b"afield".to_vec(),
                stand_in::SUBCOMMAND.into(),
                channel.to_string().into_bytes(),
            ],
            environment: environment.map(<[u8]>::to_vec).collect(),
        };

        // The preparations for `execve` leave the program unfit to continue, so it must not outlive the agent now.
        ptrace::set_options(self.pid, Restore::TRACE_OPTIONS)?;
        let news = replace(&self.held.threads, image, &kept, &program)?;
        self.channel = None;
        // Block all signals: from now on they belong to the guest.
        let _ = ptrace::set_blocked(self.pid, u64::MAX);
        let news = news.into_iter().map(|signal| signal.0).collect();
        deputy.status.lock().mobility.was_native = true;
        deputy.send_first_message(&order);
        self.held.release();
        self.held.threads.clear();
        Ok(news)
    }
}
