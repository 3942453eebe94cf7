//! Additional seccomp filters, which trace frequent system calls only in the guests that need it.

use std::io;

use afield_abi::filter::FILE_WRITES;
use afield_abi::syscalls::{SHARED_STATE_CALLS, TRACERS_FILTER};
use afield_guests::sys::memory;
use afield_linux::arch::{Call, RESTART_ALWAYS, nr};
use afield_linux::inject::{Detour, succeeded};
use afield_linux::proc::Status;
use afield_linux::seccomp::{Action, Filter};
use afield_linux::{Pid, ptrace};

use crate::injection::{Injection, Purpose, Script};

/// System calls that the node intercepts only on demand.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Watch {
    /// Intercept `lseek`, because the process has received or duplicated a seekable file. Home keeps that
    /// file's offset, but the default seccomp filter intercepts `lseek` only on the job's inherited
    /// descriptors.
    Seeks,
    /// Intercept `readlink`, because the guest's working directory is `/proc/PID/fd`.
    ///
    /// afield must correct the targets of the links there. It normally detects such a `readlink` through
    /// FUSE, but a path relative to that directory causes no FUSE request.
    Links,
    /// Intercept reads, because the guest has a signalfd.
    Reads,
    /// Intercept writes, because the guest has an `RLIMIT_FSIZE`.
    Writes,
    /// Intercept `getrusage`, because the guest has used resources on other machines.
    Usage,
    /// Intercept the calls on directories and `epoll` instances, because the guest has one that has [stayed at home](crate::inherited).
    Shared,
}

impl Watch {
    pub(crate) fn calls(self) -> &'static [u32] {
        match self {
            Self::Seeks => &[nr::LSEEK],
            Self::Links => &[nr::READLINK, nr::READLINKAT],
            Self::Reads => &[nr::READ, nr::READV, nr::PREAD64, nr::PREADV, nr::PREADV2],
            Self::Writes => &FILE_WRITES,
            Self::Usage => &[nr::GETRUSAGE],
            Self::Shared => &SHARED_STATE_CALLS,
        }
    }

    /// Writes the filter into a guest, and returns the call that installs it. `allocate` maps a size to an address.
    pub(crate) fn prepare(self, tid: Pid, allocate: impl FnOnce(usize) -> u64) -> io::Result<Call> {
        let filter = Filter::for_calls(self.calls(), Action::Trace);
        let address = allocate(filter.size());
        memory::write(tid, address, &filter.to_bytes(address))?;

        // Synchronizing all threads fails if one of them has a filter of its own.
        let flags = libc::SECCOMP_FILTER_FLAG_TSYNC | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
        let mode = libc::SECCOMP_SET_MODE_FILTER;
        let arguments = [mode.into(), flags, address, 0, 0, TRACERS_FILTER.into()];
        Ok(Call::new(nr::SECCOMP, arguments))
    }

    /// Prepares to install the filter through a thread that is about to return to user mode.
    pub(crate) fn injection(self, tid: Pid) -> io::Result<Box<Injection>> {
        let registers = ptrace::registers(tid)?;
        let detour = match (registers.system_call(), registers.result()) {
            // Neither user code nor a new program's entry point follows a `syscall` instruction.
            (None, _) | (Some(nr::EXECVE | nr::EXECVEAT), 0) => Detour::anywhere(tid, memory::read)?,
            // The kernel would not restart the call after the injected one.
            (Some(nr::SECCOMP | nr::PRCTL), RESTART_ALWAYS) => {
                ptrace::set_registers(tid, &registers.before_call())?;
                Detour::anywhere(tid, memory::read)?
            }
            _ => Detour::after_call(tid, registers),
        };
        Ok(Injection::new(Purpose::Setup, detour.without_signals()?, self))
    }
}

impl Script for Watch {
    fn next(&mut self, detour: &mut Detour, result: Option<i64>) -> io::Result<Option<Call>> {
        let allocate = |bytes| detour.registers.below_stack(bytes);
        match result {
            None => self.prepare(detour.tid, allocate).map(Some),
            Some(result) => succeeded(result).map(|_| None),
        }
    }
}

/// The additional filters of a process, with one bit for each [`Watch`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Filters(u8);

impl Filters {
    pub fn has(self, watch: Watch) -> bool {
        self.0 & (1 << watch as u8) != 0
    }

    /// Returns whether the filter is new.
    pub fn add(&mut self, watch: Watch) -> bool {
        let is_new = !self.has(watch);
        self.0 |= 1 << watch as u8;
        is_new
    }

    /// Returns true unless the guest has installed filters of its own in thread `tid`.
    pub fn are_all_of(self, tid: Pid) -> bool {
        let count = |thread: &str| Status::of(thread).ok()?.number::<u32>("Seccomp_filters");
        // Every guest has the session's own filters and the sandbox's.
        let expected = count("self").unwrap_or(0) + 1 + self.0.count_ones();
        count(&tid.to_string()).is_none_or(|count| count <= expected)
    }
}
