//! What a process is when it is not running, but for its pages and descriptors.
//!
//! An image comes over a link from another machine. [`Image::decode`] checks everything on which this crate relies; what the
//! process itself would notice (a wrong register, say) it does not judge.

use serde::{Deserialize, Serialize};

use crate::arch::{ExtendedState, Registers, SignalFrame};
use crate::credentials::{Credentials, Ids};
use crate::error::Error;
use crate::maps::{Content, MappedFile, Mapping};
use crate::origin::Origin;
use crate::settings::Settings;
use crate::sys::memory::Span;
use crate::sys::ptrace::SIGNAL_INFO_BYTES;

/// Changes whenever the encoding does.
const VERSION: u32 = 2;

/// Bytes of a page.
pub const PAGE_BYTES: u64 = 4096;

/// The first address that no program can have.
pub const ADDRESS_END: u64 = 0x7fff_ffff_f000;

/// Most threads of a process.
const THREADS_MAX: usize = 32_768;
/// Most mappings: the default of `vm.max_map_count` is 65,530, and games raise it.
const MAPPINGS_MAX: usize = 1 << 20;
/// Most signals that wait for a process or thread.
pub(crate) const SIGNALS_MAX: usize = 1024;
/// Most bytes of the auxiliary vector.
const AUXILIARY_BYTES_MAX: usize = 4096;
/// Where `si_code` is in a `siginfo_t`.
const CODE: std::ops::Range<usize> = 8..12;
/// Most POSIX timers.
const TIMERS_MAX: usize = 4096;

/// A thread by its two ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ThreadId {
    /// In the pid namespace of the process that traces it.
    pub outer: i32,
    /// In the innermost one, where it lives.
    pub inner: u32,
}

/// A process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The machine on which the program was executed.
    pub origin: Origin,
    /// The frames of the signal handlers that are running.
    pub signal_frames: Vec<SignalFrame>,
    /// Its address space, ascending.
    pub mappings: Vec<Mapping>,
    /// The files that are mapped, each once, and its program.
    pub files: Vec<MappedFile>,
    /// Which of them its program is (`/proc/PID/exe`).
    pub executable: u32,
    /// Which pages of private memory there are, if some were sent before ([`crate::Tracking::finish`]).
    pub present: Option<Vec<Span>>,
    /// The kernel's notes of it.
    pub memory: Memory,
    /// The code that the kernel has given it, as it was mapped.
    pub vdso: Vec<u8>,
    /// What it does with signals; those that are missing are at their default.
    pub dispositions: Vec<Disposition>,
    /// Signals that wait for any of its threads.
    pub pending: Vec<Signal>,
    /// Real, virtual and profiling timer: interval and time left, in microseconds.
    pub interval_timers: [(u64, u64); 3],
    /// Timers made by `timer_create`.
    pub timers: Vec<Timer>,
    /// Its monotonic clocks when it was captured.
    pub clocks: crate::Clocks,
    /// The flags of `mlockall` that apply to future mappings.
    pub future_locks: u32,
    /// The allocated protection keys, one bit each.
    pub keys: u16,
    /// Its ids, for a target that is a node.
    pub ids: Ids,
    /// Its deputy's credentials, if the target is home. They never come from a node.
    #[serde(skip)]
    pub credentials: Option<Credentials>,
    /// The result of [`Image::find_lock_owners`], if threads may get new ids.
    #[serde(skip)]
    pub lock_owners: std::collections::BTreeMap<u64, u32>,
    /// Commands by which it has registered for `membarrier`.
    pub barriers: u32,
    /// `PR_GET_DUMPABLE`
    pub dumpable: bool,
    /// Descriptor state that the restored process sets up itself. The caller of [`crate::capture`] adds it.
    pub bindings: Vec<crate::Binding>,
    /// The System V objects that it could use. They are not restored.
    pub system_v: Vec<crate::IpcObject>,
    /// Its threads, the first one first.
    pub threads: Vec<Thread>,
}

/// Addresses that the kernel keeps of an address space (`PR_SET_MM_MAP`).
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
    /// The auxiliary vector, as `/proc/PID/auxv` has it.
    pub auxiliary: Vec<u8>,
}

/// Start and end of an area that need not be mapped.
pub type Area = (u64, u64);

/// What a process does with a signal (`struct sigaction` of the kernel).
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
    /// Its number.
    pub fn number(&self) -> i32 {
        self.0.first_chunk().copied().map_or(0, i32::from_ne_bytes)
    }

    /// Whether an instruction of the thread for which it waits has caused it, and does so again when it is executed again.
    pub(crate) fn is_fault(&self) -> bool {
        let faults = [libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE];
        faults.contains(&self.number()) && self.code() > 0
    }

    /// It, as another process sends it. The kernel takes signals that instructions cause ahead of all others, blocked or not, and so between the calls that are
    /// made for moving a thread.
    pub(crate) fn as_sent(&self) -> Self {
        let mut info = self.0.clone();
        if [libc::SIGTRAP, libc::SIGSYS].contains(&self.number())
            && self.code() > 0
            && let Some(code) = info.get_mut(CODE)
        {
            code.copy_from_slice(&libc::SI_USER.to_ne_bytes());
        }
        Self(info)
    }

    /// `si_code`
    fn code(&self) -> i32 {
        let code = self.0.get(CODE).and_then(<[u8]>::first_chunk);
        code.copied().map_or(0, i32::from_ne_bytes)
    }

    /// Whether a timer of the process has sent it.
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
    /// The program's number for it.
    pub id: i32,
    /// `CLOCK_*`
    pub clock: i32,
    /// `SIGEV_*`
    pub notify: i32,
    /// What it sends,
    pub signal: i32,
    /// with this value,
    pub value: u64,
    /// to this thread if `notify` is `SIGEV_THREAD_ID`.
    pub thread: i32,
    /// Interval, in seconds and nanoseconds.
    pub interval: (i64, i64),
    /// Time left, likewise.
    pub left: (i64, i64),
}

impl Timer {
    /// The kernel's id for a thread's CPU-time clock; thread 0 is the caller.
    pub(crate) fn clock_of_thread(tid: i32) -> i32 {
        !tid << 3 | 6
    }

    /// Follows a thread to its new id.
    pub fn rename_thread(&mut self, old: i32, new: i32) {
        if self.thread == old {
            self.thread = new;
        }
        if self.clock == Self::clock_of_thread(old) {
            self.clock = Self::clock_of_thread(new);
        }
    }
}

/// A thread.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Thread {
    /// Its id in the innermost pid namespace.
    pub id: u32,
    /// Its name (`comm`).
    pub name: Vec<u8>,
    /// General registers, as they are to be when it runs on.
    pub registers: Registers,
    /// All others.
    pub state: ExtendedState,
    /// `prctl` options and scheduling.
    pub settings: Settings,
    /// Signals that it blocks.
    pub blocked: u64,
    /// Signals that wait for it alone.
    pub pending: Vec<Signal>,
    /// `sigaltstack`: address, flags and size.
    pub alternate_stack: (u64, i32, u64),
    /// Address, size and signature of its area for restartable sequences.
    pub sequences: Option<(u64, u32, u32)>,
    /// Head and length of its list of robust futexes.
    pub robust_list: (u64, u64),
    /// What is cleared when it ends (`set_tid_address`).
    pub clear_tid: u64,
    /// The CPUs to which it is [restricted](crate::affinity::restriction).
    pub cpus: Vec<u16>,
    /// It is in a wait that the kernel continues (`restart_syscall`) and has to be told of.
    pub wait: Option<Wait>,
}

/// A wait with a time limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The call by which it began.
    pub call: i64,
    /// When it ends, in nanoseconds of `CLOCK_MONOTONIC` as the process sees it.
    pub deadline_ns: u64,
}

impl Image {
    /// The image as bytes.
    ///
    /// # Errors
    /// None that a capture's image can have.
    pub fn encode(&self) -> Result<Vec<u8>, Error> {
        postcard::to_stdvec(&(VERSION, self)).map_err(|_| Error::Malformed("it cannot be encoded"))
    }

    /// Reads and checks one.
    ///
    /// # Errors
    /// If it is another version's, or not as captures make it.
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

    fn check(&self) -> Result<(), Error> {
        let malformed = |condition: bool, what| match condition {
            true => Err(Error::Malformed(what)),
            false => Ok(()),
        };
        check_mappings(&self.mappings, self.files.len())?;
        let present = self.present.as_deref().unwrap_or_default();
        let ascending = |pair: &[Span]| pair[0].end <= pair[1].start;
        malformed(
            !present.iter().all(is_aligned) || !present.windows(2).all(ascending),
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
                || thread.id == 0
                || thread.id > i32::MAX as u32
        };
        malformed(!signals(&self.pending) || threads.clone().any(bad), "a thread")?;
        malformed(
            threads.clone().any(|thread| !thread.registers.is_native()),
            "32-bit code",
        )?;
        let mut ids: Vec<u32> = threads.map(|thread| thread.id).collect();
        ids.sort_unstable();
        ids.dedup();
        malformed(ids.len() != self.threads.len(), "two threads with one id")
    }
}

/// Whether a span is one of pages that programs can have.
fn is_aligned(span: &Span) -> bool {
    span.start < span.end
        && span.end <= ADDRESS_END
        && span.start.is_multiple_of(PAGE_BYTES)
        && span.end.is_multiple_of(PAGE_BYTES)
}

/// Checks an address space that came from elsewhere.
///
/// # Errors
/// If mappings are not aligned, not ascending, or not where programs can have them.
pub fn check_mappings(mappings: &[Mapping], files: usize) -> Result<(), Error> {
    let whole = |mapping: &Mapping| {
        let within = |guard: &Span| {
            is_aligned(guard) && guard.start >= mapping.span.start && guard.end <= mapping.span.end
        };
        let (file, offset) = match mapping.content {
            Content::File { file, offset, .. } => (Some(file), offset),
            Content::Anonymous { .. } | Content::Kernel { .. } => (None, 0),
        };
        is_aligned(&mapping.span)
            && mapping.guards.iter().all(within)
            && mapping.protection <= 7
            && mapping.key < 16
            && file.is_none_or(|file| (file as usize) < files)
            && offset.is_multiple_of(PAGE_BYTES)
            && offset.checked_add(mapping.span.length()).is_some()
    };
    let ascending = |pair: &[Mapping]| pair[0].span.end <= pair[1].span.start;
    if mappings.len() > MAPPINGS_MAX || !mappings.iter().all(whole) || !mappings.windows(2).all(ascending) {
        return Err(Error::Malformed("mappings"));
    }
    Ok(())
}
