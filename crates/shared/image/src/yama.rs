//! Obtains permission to trace a process where Yama lets only its ancestors do so (`ptrace_scope` 1).
//!
//! A process that afield starts or restores allows tracing with `PR_SET_PTRACER`, but its children do not inherit
//! that. Such an ancestor may trace them, though. The caller therefore stops it and creates a temporary thread in it.
//! By injected `ptrace` calls, that thread makes the descendant name the caller in a `PR_SET_PTRACER` of its own.
//!
//! The ancestor stays stopped throughout, or its `wait` would report the descendant's stops. The thread's exit detaches
//! from the descendant, even if that has never stopped.
//!
//! This fails once all such ancestors have exited, or if the descendant has its own seccomp filter or pid namespace.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use afield_linux::arch::{Call, Registers, nr};
use afield_linux::inject::{Caller, Injection, Injector, call_instruction, succeeded, wait_for_stop};
use afield_linux::proc::{self, Maps, Status};
use afield_linux::ptrace::{self, EVENT_STOP, Resume, RseqArea};
use afield_linux::{Pid, memory};
use afield_sync::Mutex;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::error::{Error, Step};
use crate::transfers::Remainder;
use crate::waits::{self, SleepSamples};
use crate::{Clocks, StoppedProcess, procfs};

const STEP: &str = "asking its ancestor for permission to trace it";

/// Maximum time for the descendant's first stop. It may be waiting for the stopped ancestor.
const STOP_TIME_MAX: Duration = Duration::from_secs(1);

/// Maximum time for each further stop, for which the descendant needs only a CPU.
const CALL_TIME_MAX: Duration = Duration::from_mins(1);

/// Enough for the longest vector registers.
pub(crate) const BUFFER_BYTES: u64 = 16 << 10;

const PTRACE_GET_RSEQ_CONFIGURATION: libc::c_uint = 0x420f;

const POLL_INTERVAL: Duration = Duration::from_micros(100);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const ATTEMPTS_MAX: u32 = 5;

/// Makes `pid` traceable if Yama forbids that and an ancestor can help. Otherwise does nothing.
pub(crate) fn permit(pid: Pid) -> Result<(), Error> {
    // Siblings need the same ancestor.
    static BUSY: Mutex<()> = Mutex::new(());

    if !proc::read("sys/kernel/yama/ptrace_scope").is_ok_and(|scope| scope.trim() == "1") {
        return Ok(());
    }

    let mut result = Ok(());
    for attempt in 0..ATTEMPTS_MAX {
        if may_trace(pid) || procfs::status(pid)?.tracer != Pid::NONE {
            return Ok(());
        }
        std::thread::sleep(RETRY_PAUSE * attempt);

        let parent = |pid: &Pid| proc::parent(*pid);
        let mut ancestors = std::iter::successors(parent(&pid), parent);
        let Some(ancestor) = ancestors.find(|&ancestor| can_help(ancestor, pid)) else {
            break;
        };
        let _busy = BUSY.lock();
        result = permit_through(ancestor, pid);
    }
    result
}

fn may_trace(pid: Pid) -> bool {
    File::open(format!("/proc/{pid}/mem")).is_ok()
}

/// A program's own seccomp filter might kill it for an injected call. That of a spread job does not, and its
/// listener identifies the supervisor, which then serves the whole job.
fn can_help(ancestor: Pid, pid: Pid) -> bool {
    let filters = |pid| Status::of(pid).map_or(0, |status| status.number("Seccomp_filters").unwrap_or(0u32));
    let namespace = |pid| proc::link(&format!("{pid}/ns/pid")).unwrap_or_default();

    let own = Pid::current();
    may_trace(ancestor)
        && namespace(pid) == namespace(own)
        && filters(ancestor) <= filters(own)
        && (filters(pid) == filters(ancestor)
            || filters(pid) == filters(ancestor) + 1 && procfs::is_supervisor(ancestor))
}

/// Has `ancestor` make its descendant `pid` traceable by this process. Neither program notices.
pub fn permit_through(ancestor: Pid, pid: Pid) -> Result<(), Error> {
    // A tree is stopped from the top.
    let is_held = procfs::status(ancestor)?.tracer == Pid::current_thread();
    let held = (!is_held)
        .then(|| StoppedProcess::attach(ancestor, Injection::Fast))
        .transpose()?;
    if let Some(held) = &held {
        held.hide_stop();
        held.record_waits();
    }

    let result = Delegate::start(ancestor, pid).and_then(|mut delegate| {
        let result = delegate.with_page(|delegate| delegate.without_stop_signals(Delegate::allow_tracing));
        delegate.exit().and(result.step(STEP))
    });
    held.inspect(StoppedProcess::release);
    result
}

/// The temporary thread in the ancestor.
pub(crate) struct Delegate {
    pub thread: Caller,
    injector: Injector,
    /// Memory in the ancestor for the arguments and results of calls.
    pub page: u64,
    pub descendant: Pid,
}

impl Delegate {
    fn start(ancestor: Pid, descendant: Pid) -> Result<Self, Error> {
        let mut registers = ptrace::registers(ancestor).step(STEP)?;
        if !registers.is_native() {
            return Err(crate::Refusal::NotNative.into());
        }
        crate::capture::abort_rseq(ancestor, &mut registers)?;

        let flags = libc::CLONE_VM
            | libc::CLONE_SIGHAND
            | libc::CLONE_THREAD
            | libc::CLONE_FILES
            | libc::CLONE_PTRACE;
        Ok(Injector::scope(ancestor, |caller, main| {
            let injector = main.for_temporary_thread()?;
            let thread = Caller::prepare(main.clone(caller, STEP, Call::new(nr::CLONE, [flags as u64]))?)?;
            Ok(Self {
                thread,
                injector,
                page: 0,
                descendant,
            })
        })?)
    }

    fn exit(mut self) -> Result<(), Error> {
        self.injector.begin(&self.thread, Call::new(nr::EXIT, [0]))?;
        while ptrace::resume(self.thread.tid, Resume::Run, 0).is_ok()
            && wait_for_stop(self.thread.tid).is_ok()
        {}
        Ok(())
    }

    fn call(&mut self, call: Call) -> io::Result<u64> {
        succeeded(self.injector.call(&self.thread, call)?)
    }

    fn with_page(&mut self, work: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        let (access, kind) = (
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
        );
        self.page = self.call(Call::new(
            nr::MMAP,
            [0, BUFFER_BYTES, access as u64, kind as u64, u64::MAX, 0],
        ))?;

        let result = work(self);
        self.call(Call::new(nr::MUNMAP, [self.page, BUFFER_BYTES]))
            .and(result)
    }

    /// Keeps the descendant's stops from the ancestor's `SIGCHLD` handler.
    fn without_stop_signals(&mut self, work: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        let sigaction = |new, old| Call::new(nr::RT_SIGACTION, [libc::SIGCHLD as u64, new, old, 8]);
        self.call(sigaction(0, self.page))?;
        let [handler, flags, restorer, mask]: [u64; 4] = self.read_page()?;
        // Setting one of the other actions would discard a pending signal.
        if handler <= libc::SIG_IGN as u64 {
            return work(self);
        }

        let set_flags = |this: &mut Self, flags: u64| {
            memory::write(
                this.thread.tid,
                this.page,
                [handler, flags, restorer, mask].as_bytes(),
            )?;
            this.call(sigaction(this.page, 0))
        };
        set_flags(self, flags | libc::SA_NOCLDSTOP as u64)?;
        let result = work(self);
        set_flags(self, flags).and(result)
    }

    fn read_page<T: FromBytes + IntoBytes>(&self) -> io::Result<T> {
        let mut value = T::new_zeroed();
        memory::read(self.thread.tid, self.page, value.as_mut_bytes())?;
        Ok(value)
    }

    pub fn request(&mut self, request: libc::c_uint, address: u64, data: u64) -> io::Result<()> {
        self.call(Call::new(
            nr::PTRACE,
            [request.into(), u64::from(self.descendant), address, data],
        ))
        .map(drop)
    }

    /// Makes a request that returns a value. Those with a variable size take it as their address; the others ignore that.
    pub fn get<T: FromBytes + IntoBytes>(&mut self, request: libc::c_uint) -> io::Result<T> {
        self.request(request, size_of::<T>() as u64, self.page)?;
        self.read_page()
    }

    pub fn set<T: IntoBytes + Immutable>(&mut self, request: libc::c_uint, value: &T) -> io::Result<()> {
        memory::write(self.thread.tid, self.page, value.as_bytes())?;
        self.request(request, size_of::<T>() as u64, self.page)
    }

    pub fn peek(&mut self, address: u64) -> io::Result<u64> {
        self.request(libc::PTRACE_PEEKDATA, address, self.page)?;
        self.read_page()
    }

    /// Returns the signal and the code of the descendant's next stop. It polls, because `wait` would consume the
    /// exit status of the ancestor's child.
    fn next_stop(&mut self, deadline: Instant) -> io::Result<(i32, i32)> {
        while Instant::now() < deadline {
            match self.get::<[i32; 3]>(libc::PTRACE_GETSIGINFO) {
                Err(error)
                    if error.raw_os_error() == Some(libc::ESRCH)
                        && procfs::status(self.descendant).is_ok_and(|status| !status.has_ended) =>
                {
                    std::thread::sleep(POLL_INTERVAL)
                }
                info => return info.map(|[signal, _, code]| (signal, code)),
            }
        }
        Err(io::ErrorKind::TimedOut.into())
    }

    /// Waits until the descendant has obeyed a `PTRACE_INTERRUPT`, and passes on the signals that come first.
    fn await_interrupt(&mut self, time: Duration) -> io::Result<()> {
        let deadline = Instant::now() + time;
        loop {
            let (signal, code) = self.next_stop(deadline)?;
            if code >> 8 == EVENT_STOP {
                return Ok(());
            }
            self.request(libc::PTRACE_INTERRUPT, 0, 0)?;
            self.request(libc::PTRACE_CONT, 0, signal as u64)?;
        }
    }

    fn allow_tracing(&mut self) -> io::Result<()> {
        let sleepers = SleepSamples::sample(self.descendant);
        self.request(libc::PTRACE_SEIZE, 0, libc::PTRACE_O_TRACESYSGOOD as u64)?;
        let was_asleep = proc::Stat::of(self.descendant)?.is_in("S");
        self.request(libc::PTRACE_INTERRUPT, 0, 0)?;
        self.await_interrupt(STOP_TIME_MAX)?;

        let (slept_ns, [now_ns, _]) = (sleepers.slept_ns(self.descendant), Clocks::of(self.descendant).0);
        let blocked: u64 = self.get(libc::PTRACE_GETSIGMASK)?;
        let mut registers = self.resume_registers(blocked, was_asleep)?;

        let called = self.keeping_vectors(|this| {
            let allow = Call::new(nr::PRCTL, [libc::PR_SET_PTRACER as u64, Pid::current().into()]);
            this.inject(&registers, allow)?;

            if let Some(rest) = Remainder::of_native(this.descendant, &registers)? {
                registers = rest
                    .place(this.descendant, &registers, |call| this.inject(&registers, call))?
                    .before_call();
            }
            Ok(())
        });
        self.set_registers(&registers)?;
        self.set(libc::PTRACE_SETSIGMASK, &blocked)?;

        // An interrupted sleep continues as `restart_syscall`, which would hide its deadline from a capture.
        if waits::wait_of(self.descendant, &mut registers, slept_ns, now_ns as u64).is_some() {
            self.set_registers(&registers)?;
        }
        self.request(libc::PTRACE_DETACH, 0, 0).and(called)
    }

    /// Returns the registers with which the descendant continues as if it had only been preempted.
    fn resume_registers(&mut self, blocked: u64, was_asleep: bool) -> io::Result<Registers> {
        let registers = self.registers(was_asleep)?;
        if !registers.is_native() {
            return Err(io::Error::other(crate::Refusal::NotNative));
        }

        if registers.system_call().is_some() {
            let status = Status::of(self.descendant)?;
            let set = |key| status.mask(key).unwrap_or(0);
            let has_handler = (set("SigPnd") | set("ShdPnd")) & set("SigCgt") & !blocked != 0;
            return Ok(waits::resume_registers(&registers, has_handler));
        }

        match self.restartable_sequence() {
            Ok([start, length, abort]) if registers.instruction_pointer().wrapping_sub(start) < length => {
                Ok(registers.at(abort))
            }
            // Without a sequence, one of the pointers is null.
            Err(error) if error.raw_os_error() != Some(libc::EIO) => Err(error),
            _ => Ok(registers),
        }
    }

    /// Reads the fields of the descendant's current `struct rseq_cs`.
    fn restartable_sequence(&mut self) -> io::Result<[u64; 3]> {
        let area: RseqArea = self.get(PTRACE_GET_RSEQ_CONFIGURATION)?;
        let sequence = self.peek(area.address + 8)?;
        let mut field = |offset| self.peek(sequence.wrapping_add(offset));
        Ok([field(8)?, field(16)?, field(24)?])
    }

    /// Makes the descendant execute a call, and returns its raw result.
    fn inject(&mut self, registers: &Registers, call: Call) -> io::Result<i64> {
        // The descendant's memory may still be unreadable, but it has the same vDSO.
        let own = Pid::current();
        let vdso = |pid| io::Result::Ok(Maps::of(pid)?.vdso().ok_or(io::ErrorKind::NotFound)?.start);
        let instruction = vdso(self.descendant)? + (call_instruction(own)? - vdso(own)?);

        self.set(libc::PTRACE_SETSIGMASK, &u64::MAX)?;
        self.set_registers(&registers.calling(instruction, call))?;
        self.pass_call_stops(libc::PTRACE_SYSCALL, 2)?;
        Ok(self.registers(false)?.result())
    }

    /// Resumes the descendant with `request` until it has made `count` syscall stops, and then interrupts it.
    pub fn pass_call_stops(&mut self, request: libc::c_uint, count: u32) -> io::Result<()> {
        let (deadline, mut call_stops, mut signal) = (Instant::now() + CALL_TIME_MAX, 0, 0);
        while call_stops < count {
            self.request(request, 0, std::mem::take(&mut signal))?;
            match self.next_stop(deadline)? {
                (_, code) if code >> 8 == EVENT_STOP => {}
                (libc::SIGTRAP, _) => call_stops += 1,
                (unblockable, _) => signal = unblockable as u64,
            }
        }

        // Only from this kind of stop does the kernel restart the program's own call.
        self.request(libc::PTRACE_INTERRUPT, 0, 0)?;
        self.request(libc::PTRACE_CONT, 0, 0)?;
        self.await_interrupt(CALL_TIME_MAX)
    }
}
