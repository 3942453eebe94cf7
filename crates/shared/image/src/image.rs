//! The saved state of a process, excluding page contents and descriptors.
//!
//! Images arrive from other machines. [`Image::decode`] validates everything that this crate relies on, but
//! not state that affects only the process itself, such as register values.
//!
//! Checkpoint files store these types as JSON, which later releases must read: a new field needs
//! `#[serde(default)]`, and a renamed one `#[serde(alias)]`.

use afield_abi::usage::{Statistics, Usage};
use afield_linux::Pid;
use afield_linux::arch::Registers;
use afield_linux::memory::Span;
use afield_linux::ptrace::SIGNAL_INFO_BYTES;
use serde::{Deserialize, Serialize};

use crate::arch::{ADDRESS_END, ExtendedState, SignalFrame};
use crate::credentials::{Credentials, Ids};
use crate::error::Error;
use crate::maps::{Content, MappedFile, Mapping};
use crate::origin::Origin;
use crate::settings::Settings;

/// Image format version. Must change whenever the encoding does.
const VERSION: u32 = 6;

/// Maximum number of threads in an image.
const THREADS_MAX: usize = 32_768;
/// Maximum number of mappings in an image. `vm.max_map_count` defaults to 65,530, but games raise it.
const MAPPINGS_MAX: usize = 1 << 20;
/// Maximum number of pending signals per process or thread.
pub(crate) const SIGNALS_MAX: usize = 1024;
/// Maximum size of the auxiliary vector.
const AUXILIARY_BYTES_MAX: usize = 4096;
/// Location of `si_code` in a `siginfo_t`.
const CODE: std::ops::Range<usize> = 8..12;
/// Maximum number of POSIX timers in an image.
const TIMERS_MAX: usize = 4096;

/// A thread's IDs in its tracer's pid namespace and in its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ThreadId {
    /// Thread ID in the tracer's pid namespace.
    pub outer: Pid,
    /// Thread ID in the thread's own (innermost) pid namespace.
    pub inner: Pid,
}

/// The saved state of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Information about the machine on which the process last called `execve`, such as its CPU.
    pub origin: Origin,
    /// The frames of the signal handlers that may be running.
    pub signal_frames: Vec<SignalFrame>,
    /// Memory mappings in ascending address order.
    pub mappings: Vec<Mapping>,
    /// The mapped files and the executable, without duplicates.
    pub files: Vec<MappedFile>,
    /// Index of the executable (`/proc/PID/exe`) in `files`.
    pub executable: u32,
    /// The ranges of private memory that held pages at the time of capture; pre-copied pages outside them are
    /// stale. Set by [`crate::Tracking::finish`], and `None` if memory was not pre-copied.
    pub present: Option<Vec<Span>>,
    /// The addresses of the code, data, heap, stack, arguments and environment that the kernel records for
    /// the process.
    pub memory: Memory,
    /// Contents of the vDSO as it was mapped.
    pub vdso: Vec<u8>,
    /// Signal dispositions. Unlisted signals have the default action.
    pub dispositions: Vec<Disposition>,
    /// Signals pending for the process as a whole.
    pub pending: Vec<Signal>,
    /// Real, virtual and profiling timer: interval and time left, in microseconds.
    pub interval_timers: [(u64, u64); 3],
    /// Timers made by `timer_create`.
    pub timers: Vec<Timer>,
    /// The process's monotonic and boot-time clocks at the time of capture.
    pub clocks: crate::Clocks,
    /// The value of the process's `CLOCK_PROCESS_CPUTIME_ID`.
    #[serde(default)]
    pub cpu_time_ns: u64,
    /// The process's resource usage, as `getrusage` reports it.
    #[serde(default)]
    pub usage: Usage,
    /// The resources that the process has used on the machine where it was captured.
    #[serde(default)]
    pub local_usage: Usage,
    /// The process's I/O counters and peak memory sizes, as `/proc/PID` reports them.
    #[serde(default)]
    pub statistics: Statistics,
    /// The flags of `mlockall` that apply to future mappings.
    pub future_locks: u32,
    /// The allocated protection keys, one bit each.
    pub keys: u16,
    /// The process's user and group ids, which are restored when it moves to a node.
    pub ids: Ids,
    /// The credentials to restore when the process moves home. They are taken from its deputy, never from a
    /// node.
    #[serde(skip)]
    pub credentials: Option<Credentials>,
    /// Addresses and values of possible lock owner fields in the process's memory
    /// ([`Image::find_lock_owners`]). These words hold thread IDs, so they may need patching if the restored
    /// threads get new IDs.
    pub lock_owners: std::collections::BTreeMap<u64, Pid>,
    /// Bitmask of the process's `membarrier` registrations.
    pub barriers: u32,
    /// The `PR_GET_DUMPABLE` flag.
    pub dumpable: bool,
    /// Descriptor state that only the restored process itself can set up, such as open files in its own
    /// `/proc/PID`. Filled in by the caller of [`crate::capture()`].
    pub bindings: Vec<crate::Binding>,
    /// The System V IPC objects that the process can access. They are listed so that afield can check whether
    /// migration is safe; they are not restored.
    pub system_v: Vec<crate::IpcObject>,
    /// Saved threads, leader first.
    pub threads: Vec<Thread>,
}

/// The address space layout that the kernel records (`PR_SET_MM_MAP`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Memory {
    pub code: Area,
    pub data: Area,
    pub start_brk: u64,
    pub brk: u64,
    pub start_stack: u64,
    pub arguments: Area,
    pub environment: Area,
    /// The auxiliary vector from `/proc/PID/auxv`.
    pub auxiliary: Vec<u8>,
}

/// Start and end address of a process's code, data, arguments or environment. These are the addresses that
/// the kernel has on record, and they need not be mapped.
pub type Area = (u64, u64);

/// A signal's disposition (the kernel's `struct sigaction`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Disposition {
    pub signal: u8,
    pub handler: u64,
    pub flags: u64,
    pub restorer: u64,
    pub mask: u64,
}

/// A `siginfo_t`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signal(pub Vec<u8>);

impl Signal {
    /// Returns the signal number.
    pub fn number(&self) -> i32 {
        self.0.first_chunk().copied().map_or(0, i32::from_ne_bytes)
    }

    pub(crate) fn is_stop(&self) -> bool {
        [libc::SIGSTOP, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU].contains(&self.number())
    }

    /// Returns whether one is a stop signal and the other `SIGCONT`, so that the later discards the earlier.
    pub(crate) fn opposes(&self, other: &Self) -> bool {
        self.is_stop() && other.number() == libc::SIGCONT || other.is_stop() && self.number() == libc::SIGCONT
    }

    /// Returns whether this is a synchronous fault, which recurs when the instruction is re-executed.
    pub(crate) fn is_fault(&self) -> bool {
        let faults = [libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE];
        faults.contains(&self.number()) && self.code() > 0
    }

    /// Returns `si_code`.
    fn code(&self) -> i32 {
        let code = self.0.get(CODE).and_then(<[u8]>::first_chunk);
        code.copied().map_or(0, i32::from_ne_bytes)
    }

    /// Returns whether one of the process's timers generated the signal.
    pub(crate) fn is_of_timer(&self) -> bool {
        match self.code() {
            libc::SI_TIMER => true,
            libc::SI_KERNEL => [libc::SIGALRM, libc::SIGVTALRM, libc::SIGPROF].contains(&self.number()),
            _ => false,
        }
    }
}

/// A timer made by `timer_create`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timer {
    /// The timer ID that the program uses.
    pub id: i32,
    /// Clock ID (`CLOCK_*`).
    pub clock: i32,
    /// Notification method (`SIGEV_*`).
    pub notify: i32,
    /// Signal sent on expiry.
    pub signal: i32,
    /// The `sigev_value` sent with the signal.
    pub value: u64,
    /// Thread that receives the signal if `notify` is `SIGEV_THREAD_ID`.
    pub thread: i32,
    /// Interval, in seconds and nanoseconds.
    pub interval: (i64, i64),
    /// Time until expiry, in seconds and nanoseconds.
    pub left: (i64, i64),
}

impl Timer {
    /// Returns the `clockid_t` of thread `tid`'s CPU-time clock. A `tid` of 0 means the calling thread.
    pub(crate) fn clock_of_thread(tid: Pid) -> i32 {
        !tid.as_raw() << 3 | 6
    }

    /// Updates the timer's target thread and CPU-time clock after a thread's id has changed from `old` to
    /// `new`.
    pub fn rename_thread(&mut self, old: Pid, new: Pid) {
        if self.thread == old.as_raw() {
            self.thread = new.as_raw();
        }
        if self.clock == Self::clock_of_thread(old) {
            self.clock = Self::clock_of_thread(new);
        }
    }
}

/// A thread's `sigaltstack`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlternateStack {
    pub address: u64,
    pub flags: i32,
    pub size: u64,
}

/// A thread's registration with `rseq`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SequenceArea {
    pub address: u64,
    pub size: u32,
    pub signature: u32,
}

/// The saved state of a thread.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thread {
    /// Thread ID in the innermost pid namespace.
    pub id: Pid,
    /// Thread name (`comm`).
    pub name: Vec<u8>,
    /// General-purpose registers with which the thread resumes.
    pub registers: Registers,
    /// Floating-point, vector and other extended registers.
    pub state: ExtendedState,
    /// `prctl` options and scheduling.
    pub settings: Settings,
    /// The thread's signal mask.
    pub blocked: u64,
    /// Signals pending for this thread only.
    pub pending: Vec<Signal>,
    pub alternate_stack: AlternateStack,
    /// The thread's area for restartable sequences.
    pub sequences: Option<SequenceArea>,
    /// Head and length of the thread's robust futex list.
    pub robust_list: (u64, u64),
    /// Address that the kernel clears when the thread exits (`set_tid_address`).
    pub clear_tid: u64,
    /// The CPUs to which the thread's affinity is [restricted](crate::affinity::restriction); empty if it is
    /// unrestricted.
    pub cpus: Vec<u16>,
    /// The timed wait, such as `nanosleep`, in which the thread was stopped. To resume the wait, its
    /// `restart_syscall` state must be recreated in the target machine's kernel.
    pub wait: Option<Wait>,
    /// The value of the thread's `CLOCK_THREAD_CPUTIME_ID`.
    #[serde(default)]
    pub cpu_time_ns: u64,
    /// The thread's resource usage, as `getrusage` reports it.
    #[serde(default)]
    pub usage: Usage,
    /// The NUMA policy set with `set_mempolicy`. With `None`, the restored thread inherits a policy.
    #[serde(default)]
    pub memory_policy: Option<crate::MemoryPolicy>,
}

/// An interrupted system call with a timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// Number of the system call that started the wait.
    pub call: i64,
    /// The time at which the interrupted system call times out, in nanoseconds of the process's
    /// `CLOCK_MONOTONIC`.
    pub deadline_ns: u64,
}

impl Image {
    /// Adds a signal that was sent to the process after its capture.
    pub fn add_pending(&mut self, signal: Signal) {
        let of_threads = self.threads.iter_mut().map(|thread| &mut thread.pending);
        for pending in of_threads.chain([&mut self.pending]) {
            pending.retain(|earlier| !signal.opposes(earlier));
        }
        self.pending.push(signal);
    }

    /// Serializes the image.
    ///
    /// # Errors
    /// Never fails for a captured image.
    pub fn encode(&self) -> Result<Vec<u8>, Error> {
        postcard::to_vec(&(VERSION, self)).map_err(|_| Error::Malformed("it cannot be encoded"))
    }

    /// Deserializes and validates an image.
    ///
    /// # Errors
    /// Fails if the image is malformed or has another format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let (version, rest) =
            postcard::take_from_bytes::<u32>(bytes).map_err(|_| Error::Malformed("it is empty"))?;
        if version != VERSION {
            return Err(Error::Malformed("it was written by another version"));
        }
        let (image, rest) = postcard::take_from_bytes::<Self>(rest)
            .map_err(|_| Error::Malformed("it is truncated or corrupt"))?;
        if !rest.is_empty() {
            return Err(Error::Malformed("it has trailing data"));
        }
        image.check()?;
        Ok(image)
    }

    /// Removes the placeholders of semaphores, with their mappings.
    pub fn remove_semaphores(&mut self) {
        let mut count = 0;
        let renumber = |file: &MappedFile| {
            let index = file.semaphore().is_none().then_some(count);
            count += u32::from(index.is_some());
            index
        };
        let indexes: Vec<Option<u32>> = self.files.iter().map(renumber).collect();
        let update = |file: &mut u32| {
            let index = indexes.get(*file as usize).copied().flatten();
            index.map(|index| *file = index).is_some()
        };

        if update(&mut self.executable) {
            self.files.retain(|file| file.semaphore().is_none());
            self.mappings.retain_mut(|mapping| match &mut mapping.content {
                Content::File { file, .. } => update(file),
                _ => true,
            });
        }
    }

    /// Validates this process image. Call this after deserializing an image directly with serde, which does
    /// not validate it.
    ///
    /// # Errors
    /// Fails if the image is malformed.
    pub fn check(&self) -> Result<(), Error> {
        let malformed = |condition: bool, what| match condition {
            true => Err(Error::Malformed(what)),
            false => Ok(()),
        };

        // Home also handles the images of nodes with another page size.
        let page_bytes = self.origin.cpu.page_bytes();
        check_mappings(&self.mappings, self.files.len(), page_bytes)?;
        let present = self.present.as_deref().unwrap_or_default();
        let ascending = |pair: &[Span]| pair[0].end <= pair[1].start;
        malformed(
            !present.iter().all(|span| is_aligned(span, page_bytes)) || !present.windows(2).all(ascending),
            "pages",
        )?;

        malformed(self.executable as usize >= self.files.len(), "no program")?;
        malformed(
            self.threads.is_empty() || self.threads.len() > THREADS_MAX,
            "count of threads",
        )?;
        malformed(self.timers.len() > TIMERS_MAX, "count of timers")?;
        malformed(
            self.memory.auxiliary.len() > AUXILIARY_BYTES_MAX,
            "auxiliary vector",
        )?;
        malformed(self.dispositions.len() > 64, "count of signal handlers")?;

        let signals = |signals: &[Signal]| {
            let whole = |signal: &Signal| signal.0.len() == SIGNAL_INFO_BYTES;
            signals.len() <= SIGNALS_MAX && signals.iter().all(whole)
        };
        let threads = self.threads.iter();
        let bad = |thread: &Thread| {
            !signals(&thread.pending)
                || thread.name.len() > 16
                || thread.id == Pid::NONE
                || thread.id > Pid::new(i32::MAX as u32)
        };
        malformed(!signals(&self.pending) || threads.clone().any(bad), "a thread")?;
        malformed(
            threads.clone().any(|thread| !thread.registers.is_native()),
            "32-bit code",
        )?;

        let mut ids: Vec<Pid> = threads.map(|thread| thread.id).collect();
        ids.sort_unstable();
        ids.dedup();
        malformed(ids.len() != self.threads.len(), "two threads with one id")
    }
}

/// Returns whether a span is non-empty, page-aligned and within the user address space.
fn is_aligned(span: &Span, page_bytes: u64) -> bool {
    span.start < span.end
        && span.end <= ADDRESS_END
        && span.start.is_multiple_of(page_bytes)
        && span.end.is_multiple_of(page_bytes)
}

/// Validates mappings received from another machine.
///
/// # Errors
/// Fails if the mappings are unaligned, unsorted or outside the user address space.
pub fn check_mappings(mappings: &[Mapping], files: usize, page_bytes: u64) -> Result<(), Error> {
    let whole = |mapping: &Mapping| {
        let within = |guard: &Span| {
            is_aligned(guard, page_bytes)
                && guard.start >= mapping.span.start
                && guard.end <= mapping.span.end
        };
        let (file, offset) = match mapping.content {
            Content::File { file, offset, .. } => (Some(file), offset),
            Content::Anonymous { .. } | Content::Kernel { .. } => (None, 0),
        };
        is_aligned(&mapping.span, page_bytes)
            && mapping.guards.iter().all(within)
            && mapping.protection <= 7
            && mapping.key < 16
            && file.is_none_or(|file| (file as usize) < files)
            && offset.is_multiple_of(page_bytes)
            && offset.checked_add(mapping.span.length()).is_some()
    };

    let ascending = |pair: &[Mapping]| pair[0].span.end <= pair[1].span.start;
    if mappings.len() > MAPPINGS_MAX || !mappings.iter().all(whole) || !mappings.windows(2).all(ascending) {
        return Err(Error::Malformed("mappings"));
    }
    Ok(())
}
