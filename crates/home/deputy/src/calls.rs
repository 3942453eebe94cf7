//! Execution of the system calls that the node forwards to the deputy.

use std::ffi::CStr;
use std::os::fd::AsFd;
use std::sync::Arc;

use afield_abi::syscalls::{SET_FILE_FLAGS, nr};
use afield_home_sys::call::Prepared;
use afield_home_sys::interrupt::Flag;
use afield_home_sys::terminal::TerminalOrigin;
use afield_home_sys::{object, process};
use afield_link::wire::{self, CallContext, CallHeader, WireError};
use afield_linux::Errno;
use afield_linux::arch::RESTART_ALWAYS;
use afield_proto::messages::FromDeputy;
use rustix::fs::{Mode, OFlags};

use crate::channel::Channel;
use crate::open_files::OpenFiles;
use crate::operations::is_nonblocking;
use crate::workers::{Worker, Workers};
use crate::{Deputy, connections, job_terminals, move_to_high_fd, waits};

const EINTR: i64 = Errno::EINTR.negated();

impl Deputy {
    /// Executes a forwarded system call, inline or on a worker thread. Every decoded call gets a reply.
    pub(crate) fn begin_call(&self, id: u64, payload: &[u8]) -> Result<(), WireError> {
        let (header, rest) = wire::split::<CallHeader>(payload, "call")?;
        let buffers = wire::decode_buffers(header.buffers.get(), rest)?;
        let number = header.number.get();
        let arguments = header.arguments.map(|argument| argument.get());
        if header.context.get()? == CallContext::NodeNetwork
            && connections::is_remote(&self.channel, &buffers)
        {
            self.channel.fail_call(id, Errno::EREMOTE);
            return Ok(());
        }

        let object = |handle| self.open_files.get(handle).map(|handle| handle.file);
        let call = match Prepared::new(number, arguments, &buffers, object) {
            Ok(call) if call.opens() && !self.open_files.is_valid_new_handle(header.result.get()) => {
                self.channel.fail_call(id, Errno::EINVAL);
                return Ok(());
            }
            Ok(call) if call.opens() && self.channel.is_out_of_descriptors() => {
                self.channel.fail_call(id, Errno::EMFILE);
                return Ok(());
            }
            Ok(call) => call,
            Err(error) => {
                self.channel.log(error.to_string());
                self.channel.fail_call(id, error.errno());
                return Ok(());
            }
        };

        match number {
            nr::SETRLIMIT if call.register(0) == u64::from(libc::RLIMIT_NPROC) => {
                self.workers.reserve_worker()
            }
            nr::PRLIMIT64 if call.register(1) == u64::from(libc::RLIMIT_NPROC) => {
                self.workers.reserve_worker()
            }
            _ => {}
        }

        let object = match number {
            nr::CONNECT => arguments[0],
            _ => header.result.get(),
        };
        match number {
            nr::WAIT4 | nr::WAITID => {
                waits::begin_wait(&self.channel, &self.children, &self.workers, id, call)
            }
            _ if call.blocks() && !call.file().is_some_and(is_nonblocking) => {
                call_in_worker(&self.channel, &self.open_files, &self.workers, id, call, object);
            }
            _ => {
                let mut call = call;
                let result = self.execute_inline(&mut call);
                let result = adopt_result(&self.channel, &self.open_files, &mut call, result, object);
                self.channel.answer_call(id, result, &call);
            }
        }
        Ok(())
    }

    /// Tells the agent which of the job's inherited files allow read-ahead or buffered writes. The candidates
    /// are TCP connections, pipes and writable files.
    pub fn report_inherited(&self) {
        job_terminals::record(&self.open_files);
        let all = self.open_files.lock().all();
        for (handle, object) in all {
            if crate::rerun::effects::needs_deputy(object.file.as_fd()) {
                continue;
            }
            if let Some(message) =
                job_terminals::announcement(&self.open_files, handle, TerminalOrigin::Inherited)
            {
                self.channel.send_message(0, &message);
            } else if object.is_streamable() {
                self.channel.send_message(0, &FromDeputy::Inherited { handle });
            } else {
                connections::report_connection(&self.channel, handle, object.file.as_fd(), false);
            }
        }
    }

    /// Executes a non-blocking system call on the current thread.
    fn execute_inline(&self, call: &mut Prepared) -> i64 {
        match call.number() {
            nr::RT_SIGACTION => {
                let signal = call.register(0) as i32;
                match call.memory(1) {
                    // A pure query, which the node answers.
                    None => 0,
                    Some(action) => {
                        let mut dispositions = self.signals.dispositions();
                        dispositions
                            .set(signal, action)
                            .map_or_else(Errno::negated, |()| 0)
                    }
                }
            }
            nr::GETRUSAGE => {
                let result = call.execute(&Flag::default());
                if let (0, Some(usage)) = (result, call.memory(1)) {
                    self.children.add_reaped_usage(usage);
                }
                result
            }
            nr::TIMES => {
                let result = call.execute(&Flag::default());
                if let Some(times) = call.memory(0) {
                    self.children.put_reaped_times(times);
                }
                result
            }
            nr::SETUID
            | nr::SETGID
            | nr::SETREUID
            | nr::SETREGID
            | nr::SETRESUID
            | nr::SETRESGID
            | nr::SETGROUPS
                if !self.raw_forked =>
            {
                let registers = *call.registers();
                let number = i64::from(call.number());
                let groups = call.memory(1).map_or(&[][..], |groups| groups);
                process::set_identity(number, &registers, groups)
                    .unwrap_or_else(|| call.execute(&Flag::default()))
            }
            // These calls return the previous id and never report failure, so read the id back.
            nr::SETFSUID | nr::SETFSGID => {
                let wanted = call.register(0);
                let before = call.execute(&Flag::default());
                call.set_register(0, u32::MAX.into());
                match call.execute(&Flag::default()) == i64::from(wanted as u32) {
                    true => before,
                    false => Errno::EPERM.negated(),
                }
            }
            nr::GETSOCKNAME if crate::is_confined() => crate::confinement::socket_name(call),
            nr::CHROOT => {
                if let Err(error) = afield_home_sys::proc::save_dir(move_to_high_fd) {
                    return Errno::from(&error).negated();
                }
                call.execute(&Flag::default())
            }
            nr::IOCTL if !call.opens() => set_file_flags(call).unwrap_or_else(Errno::negated),
            // The filter is installed in the guest. Home only checks the permission.
            nr::SECCOMP => check_seccomp_permission(),
            nr::PRCTL if call.register(0) == libc::PR_SET_SECCOMP as u64 => check_seccomp_permission(),
            // Retry on `EINTR`: this thread receives the signals for the whole process.
            _ => loop {
                let result = call.execute(&Flag::default());
                if result != EINTR {
                    return result;
                }
            },
        }
    }
}

/// Finishes a guest's forwarded system call, and returns the result to send to the node. If the call
/// created a descriptor, stores the descriptor under the id `handle` and returns 0.
///
/// If the call made or accepted a connection, tells the agent that it may read ahead on that socket.
fn adopt_result(
    channel: &Channel,
    open_files: &OpenFiles,
    call: &mut Prepared,
    result: i64,
    handle: u64,
) -> i64 {
    match call.take_descriptor() {
        Some(file) => {
            connections::report_connection(channel, handle, file.as_fd(), true);
            open_files.lock().insert_guest_created(handle, file);
            0
        }
        None if call.number() == nr::CONNECT && [0, Errno::EINPROGRESS.negated()].contains(&result) => {
            let object = open_files.get(handle);
            if let Some(object) = object {
                connections::report_connection(channel, handle, object.file.as_fd(), object.guest_created);
            }
            result
        }
        None => result,
    }
}

/// Executes a guest's forwarded system call on a worker thread, which also sends the reply. Used for
/// calls that may block but need no other special handling.
fn call_in_worker(
    channel: &Arc<Channel>,
    open_files: &Arc<OpenFiles>,
    workers: &Arc<Workers>,
    id: u64,
    mut call: Prepared,
    handle: u64,
) {
    let work = {
        let (channel, open_files) = (Arc::clone(channel), Arc::clone(open_files));
        move |worker: &mut Worker<'_>| {
            let result = loop {
                let result = worker.wait(|flag| call.execute(flag));
                if result != EINTR || worker.cancelled() {
                    break result;
                }
            };
            // From `connect`, `EINTR` would mean that the connection is in progress.
            if call.number() == nr::CONNECT && !worker.has_begun() {
                return channel.answer_call(id, RESTART_ALWAYS, &call);
            }

            let result = adopt_result(&channel, &open_files, &mut call, result, handle);
            channel.answer_call(id, result, &call);
        }
    };
    if let Err(errno) = workers.submit(id, Box::new(work)) {
        channel.fail_call(id, errno);
    }
}

/// Sets a file's inode flags. The file is given by path, because the deputy does not hold the guest's
/// descriptor.
fn set_file_flags(call: &mut Prepared) -> Result<i64, Errno> {
    /// `FS_IOC_GETFLAGS`, the `ioctl` that reads inode flags. The next constant is its counterpart
    /// `FS_IOC_FSGETXATTR`.
    const GET_FILE_FLAGS: u32 = 0x8008_6601;
    const GET_FILE_ATTRIBUTES: u32 = 0x801c_581f;
    /// The append-only and immutable bits in the result of `FS_IOC_GETFLAGS`: `FS_APPEND_FL` and
    /// `FS_IMMUTABLE_FL`.
    const LOCKS_FLAGS: u32 = 0x30;

    /// The append-only and immutable bits in the result of `FS_IOC_FSGETXATTR`: `FS_XFLAG_APPEND` and
    /// `FS_XFLAG_IMMUTABLE`.
    const LOCKS_ATTRIBUTES: u32 = 0x18;

    let path = CStr::from_bytes_until_nul(call.memory(0).ok_or(Errno::EFAULT)?).map_err(|_| Errno::EFAULT)?;
    let mut open = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    // A confined deputy's path is a link in `/proc`.
    open.set(OFlags::NOFOLLOW, !crate::is_confined());
    let file = rustix::fs::open(path, open, Mode::empty())?;

    let command = call.register(1) as u32;
    let (read, locks) = match command {
        SET_FILE_FLAGS => (GET_FILE_FLAGS, LOCKS_FLAGS),
        _ => (GET_FILE_ATTRIBUTES, LOCKS_ATTRIBUTES),
    };
    let locks = |flags: &[u8]| {
        let flags = flags.first_chunk().map(|flags| u32::from_ne_bytes(*flags));
        flags.is_some_and(|flags| flags & locks != 0)
    };
    let control =
        |command, memory: &mut [u8]| object::control(&Flag::default(), file.as_fd(), command, 0, memory);

    let argument = call.memory(2).ok_or(Errno::EFAULT)?;
    // Large enough for either structure, and for the `long` that `FS_IOC_GETFLAGS` is declared with.
    let mut before = [0; 32];
    control(read, &mut before)?;
    let result = control(command, argument)?;

    // The ioctl changes the ctime without generating an fsnotify event. A `chmod` to the same mode does
    // generate one, but fails while the file is immutable or append-only.
    let tell = || {
        if let Ok(stat) = rustix::fs::fstat(&file) {
            let _ = rustix::fs::fchmod(&file, Mode::from_raw_mode(stat.st_mode));
        }
    };
    match (locks(&before), locks(argument)) {
        (_, false) => tell(),
        (false, true) if control(command, &mut before).is_ok() => {
            tell();
            control(command, argument)?;
        }
        // The file stays immutable or append-only, so nodes do not learn its new ctime.
        _ => {}
    }
    Ok(result)
}

/// Returns 0 if the deputy may install a seccomp filter, and `-EACCES` otherwise. The kernel requires
/// `no_new_privs` or `CAP_SYS_ADMIN`.
fn check_seccomp_permission() -> i64 {
    let gains_nothing = rustix::thread::no_new_privs().unwrap_or(false);
    let is_privileged = rustix::thread::capabilities(None)
        .is_ok_and(|sets| sets.effective.contains(rustix::thread::CapabilitySet::SYS_ADMIN));
    if gains_nothing || is_privileged {
        0
    } else {
        Errno::EACCES.negated()
    }
}
