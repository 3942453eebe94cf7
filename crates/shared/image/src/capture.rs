//! Captures the image of a stopped process.

use std::fs::File;

use afield_abi::state::process as rows;
use afield_abi::usage::{RUSAGE_BYTES, Statistics, Usage};
use afield_linux::arch::{Call, RECORD_BYTES, RESCUE_BYTES, Registers, nr, page_bytes};
use afield_linux::inject::{
    ALL_BUT_TRAP, Caller, Injection, Injector, succeeded, wait_for_stop, would_trap_lose_signal,
};
use afield_linux::ptrace::{self, Resume};
use afield_linux::{Errno, Pid, memory};
use zerocopy::{FromBytes, IntoBytes};

use crate::arch::{self, ADDRESS_END, ExtendedState};
use crate::credentials::Ids;
use crate::error::{Error, Refusal, Step};
use crate::image::{
    AlternateStack, Disposition, Image, SIGNALS_MAX, SequenceArea, Signal, Thread, ThreadId, Timer,
};
use crate::maps::{self, Content, MappedFile, Mapping, Maps};
use crate::numa::{self, MemoryPolicy};
use crate::origin::{self, Origin};
use crate::procfs::{self, Status};
use crate::waits::{self, SleepSamples};
use crate::{checks, cpu_clocks, pages, settings};

/// `MEMBARRIER_CMD_GET_REGISTRATIONS`, which returns the barrier types that a process has registered for.
const BARRIER_REGISTRATIONS: u64 = 1 << 9;

/// Maximum number of single steps to get a thread out of the vDSO. Stepping might otherwise never end on a
/// slow or busy machine, because the vDSO's clock functions retry after each timer tick.
const STEPS_MAX: usize = 500;

/// Maximum number of system calls injected into a tracee in one batch.
const RECORDS: usize = 256;
const RECORDS_BYTES: u64 = (RECORDS * RECORD_BYTES) as u64;

/// Size of an injected call's output buffer; enough for every call in this module.
const RESULT_BYTES: usize = 32;

/// A thread being captured, with the state to restore afterwards.
struct FrozenThread {
    tid: Pid,
    inner: Pid,
    registers: Registers,
    blocked: u64,
    slept_ns: u64,
}

/// Captures the image of a process. The calling thread must have ptrace-stopped all `threads` (leader first)
/// on their return to user mode. On success or failure they are left as they were and can be resumed.
///
/// The caller must check whether the program has its own seccomp filter, since only the caller knows which
/// filters it installed. It must also complete the image with [`capture_signal_frames`].
///
/// # Errors
/// [`Error::Refused`] gives the reason why the process cannot be moved.
pub fn capture(threads: &[ThreadId], sleepers: &SleepSamples) -> Result<Image, Error> {
    capture_with(threads, sleepers, Injection::Fast)
}

/// Captures the state of a stopped process, as [`capture`] does. Capturing injects system calls with ptrace.
/// `injection` selects between a fast method and one that lets the process survive if the caller dies midway.
pub(crate) fn capture_with(
    threads: &[ThreadId],
    sleepers: &SleepSamples,
    injection: Injection,
) -> Result<Image, Error> {
    let leader = threads.first().ok_or(Error::Malformed("no thread"))?.outer;
    let status = procfs::status(leader)?;
    checks::before_injection(leader, threads)?;

    let mut frozen = Vec::with_capacity(threads.len());
    let image = freeze(threads, &status, sleepers, injection, &mut frozen)
        .and_then(|()| capture_frozen(&frozen, &status, injection));

    // The capture has tagged the timed waits.
    for (thread, saved) in frozen
        .iter_mut()
        .zip(image.iter().flat_map(|image| &image.threads))
    {
        thread.registers = saved.registers;
    }

    // Every thread is restored, even if another one has been killed.
    let mut restored = Ok(());
    for thread in &frozen {
        restored = restored
            .and(ptrace::set_registers(thread.tid, &thread.registers))
            .and(ptrace::set_blocked(thread.tid, thread.blocked));
    }
    image.and_then(|image| restored.step("registers").map(|()| image))
}

/// Adds the running signal handlers to the image of process `leader`, which must still be stopped.
///
/// This is separate from [`capture`] because it reads mapped files. A node's tracer must not do that: the
/// read could wait for a reply from home that only the tracer can deliver.
///
/// # Errors
/// [`Refusal::InterruptedVdso`] if a handler has to return before the process can move.
pub fn capture_signal_frames(leader: Pid, image: &mut Image) -> Result<(), Error> {
    let vdso = vdso_span(&image.mappings).map_or(0..0, |span| span.start..span.end);
    let frames = arch::SignalFrames::find(leader, image, &vdso);
    let return_addresses: Vec<u64> = frames.return_addresses().collect();
    if image.breaks_vdso_return(vdso.start, &return_addresses) {
        return Err(Refusal::InterruptedVdso.into());
    }
    image.signal_frames = frames.cpu_specific().collect();
    origin::drop_retired_vdso(image, &return_addresses);
    Ok(())
}

/// Hides a ptrace stop from the stopped thread's program. The stop makes some system calls, such as
/// `epoll_wait`, fail with `EINTR`. Such a call is restarted, unless a signal handler is about to run.
pub(crate) fn hide_stop(tid: Pid) -> Result<(), Error> {
    let registers = ptrace::registers(tid).step("registers")?;
    let interrupted = !registers.is_native() || has_handler_waiting(tid, &procfs::status(tid)?)?;
    ptrace::set_registers(tid, &waits::resume_registers(&registers, interrupted)).step("registers")
}

fn has_handler_waiting(tid: Pid, status: &Status) -> Result<bool, Error> {
    let deliverable = status.caught & !ptrace::blocked(tid).step("blocked signals")?;
    let waits = |signal: &Signal| deliverable & 1 << ((signal.number() - 1) & 63) != 0;
    Ok(pending(tid, false)?.iter().chain(&pending(tid, true)?).any(waits))
}

/// Prepares stopped threads for a checkpoint. Moves them out of the vDSO and out of rseq critical sections,
/// because they could not resume there on another machine. With `Injection::Fast`, also blocks their signals.
fn freeze(
    threads: &[ThreadId],
    status: &Status,
    sleepers: &SleepSamples,
    injection: Injection,
    frozen: &mut Vec<FrozenThread>,
) -> Result<(), Error> {
    let leader = threads.first().map_or(Pid::NONE, |leader| leader.outer);
    let vdso = maps::vdso_of(leader).step("the vDSO's address")?;
    for &ThreadId { outer: tid, inner } in threads {
        let registers = ptrace::registers(tid).step("registers")?;
        // `restart_syscall` would fail with `EINTR` in a restored process, so treat it as a timed wait.
        let registers = registers.entering_restart().unwrap_or(registers);
        check_position(&registers, vdso)?;
        let interrupted = has_handler_waiting(tid, status)?;
        let blocked = ptrace::blocked(tid).step("blocked signals")?;
        let address = registers.instruction_pointer();
        let in_vdso = vdso.filter(|vdso| (vdso.start..vdso.end).contains(&address));

        if injection == Injection::Fast || in_vdso.is_some() && registers.system_call().is_none() {
            ptrace::set_blocked(tid, ALL_BUT_TRAP).step("blocking signals")?;
        }
        frozen.push(FrozenThread {
            tid,
            inner,
            registers: waits::resume_registers(&registers, interrupted),
            blocked,
            slept_ns: sleepers.slept_ns(tid),
        });
        if registers.system_call().is_none()
            && let Some(thread) = frozen.last_mut()
        {
            leave_vdso(thread, vdso)?;
            abort_rseq(tid, &mut thread.registers)?;
        }
        if let (Injection::Recoverable, Some(thread)) = (injection, frozen.last()) {
            ptrace::set_registers(tid, &thread.registers).step("registers")?;
            ptrace::set_blocked(tid, blocked).step("blocked signals")?;
        }
    }
    Ok(())
}

/// Fails if a thread is running 32-bit code or afield's recovery code. A thread runs the recovery code, at
/// the end of its vDSO, if an earlier tracer died while injecting a system call.
fn check_position(registers: &Registers, vdso: Option<memory::Span>) -> Result<(), Refusal> {
    let rescue = vdso.map_or(0..0, |vdso| vdso.end - RESCUE_BYTES as u64..vdso.end);
    if rescue.contains(&registers.instruction_pointer()) {
        return Err(Refusal::InVdso);
    }
    registers.is_native().then_some(()).ok_or(Refusal::NotNative)
}

/// Prepares a stopped process's main thread for injected system calls, without capturing the process. Checks
/// that injection is safe, and aborts any rseq critical section that the thread is in.
pub(crate) fn prepare_leader(leader: Pid, threads: &[ThreadId]) -> Result<(), Error> {
    checks::before_injection(leader, threads)?;
    let vdso = maps::vdso_of(leader).step("the vDSO's address")?;
    for thread in threads {
        check_position(&ptrace::registers(thread.outer).step("registers")?, vdso)?;
    }
    abort_rseq(leader, &mut ptrace::registers(leader).step("registers")?)?;
    Ok(())
}

/// Single-steps a thread until it is outside the vDSO. A vDSO function cannot continue on another machine,
/// because the kernel data that it reads differs there.
fn leave_vdso(thread: &mut FrozenThread, vdso: Option<memory::Span>) -> Result<(), Error> {
    let tid = thread.tid;
    for _ in 0..STEPS_MAX {
        if !vdso.is_some_and(|vdso| (vdso.start..vdso.end).contains(&thread.registers.instruction_pointer()))
        {
            return Ok(());
        }
        // That code works anywhere, and would replace the signal mask.
        if arch::is_ending_handler(tid, &thread.registers) {
            return Ok(());
        }
        if would_trap_lose_signal(tid) {
            break;
        }
        ptrace::resume(tid, Resume::Step, 0).step("a step in the vDSO")?;
        wait_for_stop(tid)?;
        thread.registers = ptrace::registers(tid).step("registers")?;
    }
    Err(Refusal::InVdso.into())
}

/// Redirects a thread in a restartable sequence to its abort handler, as the kernel does on preemption.
pub(crate) fn abort_rseq(tid: Pid, registers: &mut Registers) -> Result<(), Error> {
    match afield_linux::inject::abort_rseq(tid, registers, memory::read) {
        // The pointer to the last sequence may be stale.
        Err(error) if error.raw_os_error() == Some(libc::EFAULT) => Ok(()),
        aborted => aborted.step("restartable sequences"),
    }
}

/// Returns the signals pending for a thread, or for its process.
pub(crate) fn pending(tid: Pid, of_process: bool) -> Result<Vec<Signal>, Error> {
    let infos = ptrace::pending(tid, of_process, SIGNALS_MAX).step("pending signals")?;
    if infos.len() > SIGNALS_MAX {
        return Err(Refusal::state(rows::MANY_PENDING_SIGNALS, ""));
    }
    Ok(infos.iter().map(|info| Signal(info.to_vec())).collect())
}

/// Scratch memory in the tracee for the output of injected calls.
struct Scratch {
    start: u64,
    length: u64,
    results: u64,
}

impl Scratch {
    fn result(&self, index: usize) -> u64 {
        self.results + (index * RESULT_BYTES) as u64
    }
}

fn capture_frozen(frozen: &[FrozenThread], status: &Status, injection: Injection) -> Result<Image, Error> {
    let callers: Vec<Caller> = frozen
        .iter()
        .map(|thread| Caller {
            tid: thread.tid,
            registers: thread.registers,
        })
        .collect();
    let Some(leader) = callers.first().copied() else {
        return Err(Error::Malformed("no thread"));
    };
    let states = frozen
        .iter()
        .map(|thread| ExtendedState::read(thread.tid))
        .collect::<Result<_, _>>()?;
    let mut maps = maps::read(leader.tid)?;
    let executable = executable_of(leader.tid, &mut maps)?;
    let Maps { mut mappings, files } = maps;
    let pagemap = File::open(format!("/proc/{}/pagemap", leader.tid)).step("opening the page map")?;
    for mapping in mappings.iter_mut().filter(|mapping| !mapping.guards.is_empty()) {
        mapping.guards = pages::guards(&pagemap, mapping.span).step("looking for guard pages")?;
    }
    let vdso = read_vdso(leader.tid, &mappings)?;

    let mut injector = Injector::with(leader.tid, injection)?;
    let length = page_bytes() + RECORDS_BYTES + (RECORDS * RESULT_BYTES) as u64;
    let (access, kind) = (
        (libc::PROT_READ | libc::PROT_WRITE) as u64,
        (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64,
    );
    let map = Call::new(nr::MMAP, [0, length, access, kind, u64::MAX, 0]);
    let start = injector.call_checked(&leader, "memory for calls", map)?;
    let scratch = Scratch {
        start,
        length,
        results: start + page_bytes() + RECORDS_BYTES,
    };
    let image =
        capture_process_state(&mut injector, frozen, &callers, &scratch, status).and_then(|mut image| {
            image.mappings = mappings;
            image.files = files;
            image.executable = executable;
            image.vdso = vdso;
            capture_threads(&mut injector, frozen, &callers, states, &scratch, &mut image)?;
            cpu_clocks::add_earlier_time(leader.tid, &mut image);
            capture_memory_policies(&mut injector, &leader, &scratch, &mut image.mappings)?;
            image.keep_copies(leader.tid)?;
            Ok(image)
        });
    injector.forget_stub();
    let unmap = Call::new(nr::MUNMAP, [scratch.start, scratch.length]);
    injector.call_checked(&leader, "unmapping memory for calls", unmap)?;
    ignore_traps(&mut injector, &leader, status)?;
    image
}

/// Sets `SIGTRAP` back to `SIG_IGN` if the process was ignoring it. Injecting system calls raises traps,
/// which make the kernel reset that disposition to the default.
fn ignore_traps(injector: &mut Injector, leader: &Caller, status: &Status) -> Result<(), Error> {
    if status.ignored & !ALL_BUT_TRAP == 0 {
        return Ok(());
    }
    let place = leader.registers.below_stack(0).wrapping_sub(RESULT_BYTES as u64);
    let ignored = [libc::SIG_IGN as u64, 0, 0, 0];
    memory::write(leader.tid, place, ignored.as_bytes()).step("ignoring SIGTRAP")?;
    let call = Call::new(nr::RT_SIGACTION, [libc::SIGTRAP as u64, place, 0, 8]);
    injector.avoid_traps();
    injector.call_checked(leader, "ignoring SIGTRAP", call)?;
    Ok(())
}

/// Returns the index of the process's executable in `maps.files`, adding an entry if necessary.
///
/// Files are compared by path, because `stat` could deadlock: the machine that serves the file may be waiting
/// for this checkpoint. Paths that differ only in a "(deleted)" suffix still match. The kernel can append
/// that suffix to an existing file's path while the FUSE entry awaits a new lookup.
fn executable_of(tid: Pid, maps: &mut Maps) -> Result<u32, Error> {
    let path = std::fs::read_link(format!("/proc/{tid}/exe")).step("the program's path")?;
    let shown = path.as_os_str().as_encoded_bytes();
    let bare = shown.strip_suffix(maps::DELETED).unwrap_or(shown);
    let deleted = bare.len() != shown.len();

    let is_there = |marked: bool| {
        let is_it = |file: &MappedFile| file.path == bare && file.deleted == marked;
        maps.files.iter().position(is_it)
    };
    if let Some(index) = is_there(deleted).or_else(|| is_there(!deleted)) {
        return Ok(index as u32);
    }

    // The process has unmapped its whole executable.
    Ok(maps.file(MappedFile {
        path: bare.to_vec(),
        deleted,
        device: (0, 0),
        inode: 0,
        writable: false,
        memory: false,
    }))
}

fn vdso_span(mappings: &[Mapping]) -> Option<memory::Span> {
    let is_code =
        |mapping: &&Mapping| matches!(&mapping.content, Content::Kernel { name } if name == "[vdso]");
    mappings.iter().find(is_code).map(|mapping| mapping.span)
}

/// Returns the contents of a process's vDSO.
fn read_vdso(tid: Pid, mappings: &[Mapping]) -> Result<Vec<u8>, Error> {
    let Some(span) = vdso_span(mappings) else {
        return Ok(Vec::new());
    };
    let mut code = vec![0; span.length() as usize];
    memory::read(tid, span.start, &mut code).step("reading the vDSO")?;
    Ok(code)
}

/// Collects process-wide state through injected system calls.
fn capture_process_state(
    injector: &mut Injector,
    frozen: &[FrozenThread],
    callers: &[Caller],
    scratch: &Scratch,
    status: &Status,
) -> Result<Image, Error> {
    let leader = callers[0];
    injector.place_stub(&leader, scratch.start, RECORDS)?;
    let caught = (1..=64u8).filter(|signal| status.caught & 1 << (signal - 1) != 0);
    // `SA_NOCLDWAIT` and `SA_NOCLDSTOP` apply even without a handler.
    let mut asked: Vec<u8> = caught.chain([libc::SIGCHLD as u8]).collect();
    asked.sort_unstable();
    asked.dedup();
    let mut timers = procfs::timers(leader.tid)?;
    // Before Linux 6.16 ids can only be restored in ascending order.
    timers.sort_unstable_by_key(|timer| timer.id);

    let mut answers = CallBatch::new(scratch);
    let actions = answers.add(&asked, |&signal, place| {
        Call::new(nr::RT_SIGACTION, [signal.into(), 0, place, 8])
    });
    let intervals = answers.add(&[0u64, 1, 2], |&which, place| {
        Call::new(nr::GETITIMER, [which, place])
    });
    let first_clock = answers.add(&[libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME], |&clock, place| {
        Call::new(nr::CLOCK_GETTIME, [clock as u64, place])
    });
    let cpu_clock = answers.add_clock(libc::CLOCK_PROCESS_CPUTIME_ID);
    let others = answers.add(&[(); 3], |(), _| Call::new(nr::BRK, [0]));
    answers.calls[others + 1] = Call::new(nr::MEMBARRIER, [BARRIER_REGISTRATIONS, 0, 0]);
    answers.calls[others + 2] = Call::new(nr::PRCTL, [libc::PR_GET_DUMPABLE as u64]);
    let components = answers.add(arch::COMPONENTS_QUERY.as_slice(), |query, place| query(place));
    answers.make(injector, &leader)?;
    let mut origin = Origin::of(leader.tid);
    origin.permitted_components |= answers
        .read(components, "register permissions")
        .map_or(0, |words| words[0]);

    let mut dispositions = Vec::with_capacity(asked.len());
    for (index, &signal) in asked.iter().enumerate() {
        let [handler, flags, restorer, mask] = answers.read(actions + index, "a signal's handler")?;
        dispositions.push(Disposition {
            signal,
            handler,
            flags,
            restorer,
            mask,
        });
    }
    let ignored =
        (1..=64u8).filter(|signal| status.ignored & 1 << (signal - 1) != 0 && !asked.contains(signal));
    dispositions.extend(ignored.map(|signal| Disposition {
        signal,
        handler: libc::SIG_IGN as u64,
        flags: 0,
        restorer: 0,
        mask: 0,
    }));
    let mut interval_timers = [(0, 0); 3];
    for (index, timer) in interval_timers.iter_mut().enumerate() {
        const US_PER_SECOND: u64 = 1_000_000;
        let [seconds, microseconds, left_seconds, left_microseconds] =
            answers.read(intervals + index, "a timer")?;
        *timer = (
            seconds * US_PER_SECOND + microseconds,
            left_seconds * US_PER_SECOND + left_microseconds,
        );
    }
    let mut clocks = crate::Clocks::default();
    for (index, clock) in clocks.0.iter_mut().enumerate() {
        let [seconds, nanoseconds, ..] = answers.read(first_clock + index, "the time")?;
        *clock = crate::clocks::nanoseconds(seconds as i64, nanoseconds as i64);
    }
    let mut memory = procfs::memory(leader.tid)?;
    memory.brk = answers.results[others] as u64;
    let barriers = match u32::try_from(answers.results[others + 1]) {
        Ok(barriers) => barriers,
        Err(_) => probe_barriers(injector, &leader)?,
    };
    let dumpable = answers.results[others + 2] == 1;

    for timers in timers.chunks_mut(RECORDS) {
        let mut answers = CallBatch::new(scratch);
        answers.add(timers, |timer, place| {
            Call::new(nr::TIMER_GETTIME, [timer.id as u64, place])
        });
        answers.make(injector, &leader)?;
        for (index, timer) in timers.iter_mut().enumerate() {
            let times = answers.read(index, "a timer")?.map(|word| word as i64);
            timer.interval = (times[0], times[1]);
            timer.left = (times[2], times[3]);
            let thread = frozen
                .iter()
                .find(|thread| thread.tid == Pid::from_raw(timer.thread));
            timer.thread = thread.map_or(0, |thread| thread.inner.as_raw());
            if timer.clock == Timer::clock_of_thread(Pid::NONE) && frozen.len() > 1 {
                // The kernel does not show whose clock it is. Profilers signal the thread that they measure.
                if timer.notify & libc::SIGEV_THREAD_ID == 0 {
                    return Err(Refusal::state(rows::THREAD_CPU_TIMER, ""));
                }
                timer.clock = Timer::clock_of_thread(Pid::from_raw(timer.thread));
            }
        }
    }
    let usage = usage(injector, &leader, libc::RUSAGE_SELF, scratch)?;
    Ok(Image {
        origin,
        signal_frames: Vec::new(),
        mappings: Vec::new(),
        files: Vec::new(),
        executable: 0,
        present: None,
        system_v: crate::system_v::list(injector, &leader, scratch.results)?,
        bindings: Vec::new(),
        memory,
        vdso: Vec::new(),
        dispositions,
        pending: pending(leader.tid, true)?,
        interval_timers,
        timers,
        clocks,
        cpu_time_ns: answers.read_clock(cpu_clock)?,
        usage,
        local_usage: usage,
        statistics: statistics(leader.tid),
        future_locks: future_locks(injector, &leader, scratch)?,
        keys: allocated_keys(injector, &leader)?,
        ids: Ids::read(injector, &leader, scratch.results)?,
        credentials: None,
        lock_owners: Default::default(),
        barriers,
        dumpable,
        threads: Vec::with_capacity(callers.len()),
    })
}

/// Finds a process's `membarrier` registrations by making the process try each barrier. Linux before 6.3
/// cannot report them directly.
///
/// A private barrier succeeds only if registered. The global barrier always succeeds and so always counts as
/// registered, which is harmless.
///
/// Returns a mask of `MEMBARRIER_CMD_REGISTER_*` commands. Each is its barrier command shifted left by one.
fn probe_barriers(injector: &mut Injector, leader: &Caller) -> Result<u32, Error> {
    let barriers = [
        libc::MEMBARRIER_CMD_GLOBAL_EXPEDITED,
        libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED,
        libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED_SYNC_CORE,
        libc::MEMBARRIER_CMD_PRIVATE_EXPEDITED_RSEQ,
    ];
    let results = injector.run(
        leader,
        &barriers.map(|barrier| Call::new(nr::MEMBARRIER, [barrier as u64])),
    )?;
    let registered = barriers.iter().zip(results).filter(|(_, result)| *result == 0);
    Ok(registered.fold(0, |commands, (&barrier, _)| commands | (barrier as u32) << 1))
}

/// Returns the `MCL_FUTURE` and `MCL_ONFAULT` flags that a traced process has set with `mlockall`. The flags
/// are inferred from their effect on `scratch`, which must be a new mapping in that process.
fn future_locks(injector: &mut Injector, leader: &Caller, scratch: &Scratch) -> Result<u32, Error> {
    let invalidate = Call::new(
        nr::MSYNC,
        [scratch.start, page_bytes(), libc::MS_INVALIDATE as u64],
    );
    if injector.call(leader, invalidate)? != Errno::EBUSY.negated() {
        return Ok(0);
    }
    let mappings = maps::read(leader.tid)?.mappings;
    let ours = mappings.iter().find(|mapping| mapping.span.end > scratch.start);
    let on_fault = ours.is_some_and(|mapping| mapping.flags & maps::flags::LOCKED_ON_FAULT != 0);
    Ok((libc::MCL_FUTURE | if on_fault { libc::MCL_ONFAULT } else { 0 }) as u32)
}

/// Returns a bitmask of the memory protection keys that a process has allocated. Each key is tested by
/// injecting `pkey_mprotect` on an unmapped address. The call fails with `ENOMEM` only if the key is
/// allocated.
fn allocated_keys(injector: &mut Injector, leader: &Caller) -> Result<u16, Error> {
    let protect = |key| Call::new(nr::PKEY_MPROTECT, [ADDRESS_END, page_bytes(), 0, key]);
    let results = injector.run(leader, &(1..16).map(protect).collect::<Vec<_>>())?;
    let allocated = (1..16)
        .zip(results)
        .filter(|(_, result)| *result == Errno::ENOMEM.negated());
    Ok(allocated.fold(0, |keys, (key, _)| keys | 1 << key))
}

fn statistics(tid: Pid) -> Statistics {
    // A kernel without I/O accounting has no `io` file.
    let read = |name| std::fs::read(format!("/proc/{tid}/{name}")).unwrap_or_default();
    Statistics::parse(&String::from_utf8_lossy(&["io", "status"].map(read).concat()))
}

/// Makes a stopped thread call `getrusage`, and returns the result.
fn usage(injector: &mut Injector, caller: &Caller, who: i32, scratch: &Scratch) -> Result<Usage, Error> {
    const STEP: &str = "resource usage";
    injector.call_checked(
        caller,
        STEP,
        Call::new(nr::GETRUSAGE, [who as u64, scratch.results]),
    )?;
    let mut bytes = [0; RUSAGE_BYTES];
    memory::read(caller.tid, scratch.results, &mut bytes).step(STEP)?;
    Ok(Usage::from_rusage(&bytes))
}

fn capture_memory_policies(
    injector: &mut Injector,
    leader: &Caller,
    scratch: &Scratch,
    mappings: &mut [Mapping],
) -> Result<(), Error> {
    // Reading `numa_maps` walks all page tables, but is cheaper than thousands of single calls.
    if !injector.has_stub() && mappings.len() > 4 * RECORDS && !numa::has_policies(leader.tid) {
        return Ok(());
    }

    for mappings in mappings.chunks_mut(RECORDS) {
        let mut answers = CallBatch::new(scratch);
        answers.add(mappings, |mapping, place| {
            MemoryPolicy::query(Some(mapping.span.start), place)
        });
        answers.make(injector, leader)?;
        for (index, mapping) in mappings.iter_mut().enumerate() {
            mapping.memory_policy = answers.read_policy(index);
        }
    }
    Ok(())
}

fn capture_threads(
    injector: &mut Injector,
    frozen: &[FrozenThread],
    callers: &[Caller],
    states: Vec<ExtendedState>,
    scratch: &Scratch,
    image: &mut Image,
) -> Result<(), Error> {
    for ((caller, thread), state) in callers.iter().zip(frozen).zip(states) {
        let FrozenThread {
            inner,
            blocked,
            slept_ns,
            ..
        } = thread;
        let tid = caller.tid;
        let mut answers = CallBatch::new(scratch);
        let all = answers.add(&[(); 2], |(), place| Call::new(nr::SIGALTSTACK, [0, place]));
        let address = libc::PR_GET_TID_ADDRESS as u64;
        answers.calls[all + 1] = Call::new(nr::PRCTL, [address, scratch.result(all + 1)]);
        let now = answers.add_clock(libc::CLOCK_MONOTONIC);
        let cpu_clock = answers.add_clock(libc::CLOCK_THREAD_CPUTIME_ID);
        let policy = answers.add(&[()], |(), place| MemoryPolicy::query(None, place));
        answers.make(injector, caller)?;
        let [stack, flags, size, _] = answers.read(all, "a signal stack")?;
        // `PR_GET_TID_ADDRESS` may be configured out of the kernel.
        let clear_tid = answers.read(all + 1, "the address of a thread's id")?[0];

        let sequences = ptrace::rseq_area(tid).step("restartable sequences")?;
        let now_ns = answers.read_clock(now)?;
        checks::by_injection(injector, caller, scratch.results)?;
        let settings = settings::read(injector, caller, image.threads.is_empty())?;

        let mut registers = caller.registers;
        let wait = waits::wait_of(tid, &mut registers, *slept_ns, now_ns);
        if wait.is_none() && waits::is_waiting(&registers) {
            return Err(Refusal::UnknownWait { thread: *inner }.into());
        }

        image.threads.push(Thread {
            id: *inner,
            name: procfs::name(tid)?,
            registers,
            state,
            settings,
            blocked: *blocked,
            pending: pending(tid, false)?,
            alternate_stack: AlternateStack {
                address: stack,
                flags: flags as i32,
                size,
            },
            sequences: sequences.map(|area| SequenceArea {
                address: area.address,
                size: area.size,
                signature: area.signature,
            }),
            robust_list: ptrace::robust_list(tid).step("robust futexes")?,
            clear_tid,
            cpus: crate::affinity::restriction(tid),
            wait,
            cpu_time_ns: answers.read_clock(cpu_clock)?,
            usage: usage(injector, caller, libc::RUSAGE_THREAD, scratch)?,
            memory_policy: answers.read_policy(policy),
        });
    }
    Ok(())
}

/// A batch of system calls to inject into a stopped process, with their return values and output buffers.
struct CallBatch<'a> {
    scratch: &'a Scratch,
    calls: Vec<Call>,
    results: Vec<i64>,
    written: Vec<u8>,
}

impl<'a> CallBatch<'a> {
    fn new(scratch: &'a Scratch) -> Self {
        Self {
            scratch,
            calls: Vec::new(),
            results: Vec::new(),
            written: Vec::new(),
        }
    }

    /// Adds one system call to this batch for each item in `of`. Returns the index of the first new call.
    ///
    /// The closure `call` builds each system call. It receives the item and the tracee address at which to
    /// store the output.
    fn add<T>(&mut self, of: &[T], call: impl Fn(&T, u64) -> Call) -> usize {
        let first = self.calls.len();
        let calls = of.iter().enumerate();
        let calls = calls.map(|(index, of)| call(of, self.scratch.result(first + index)));
        self.calls.extend(calls);
        first
    }

    fn add_clock(&mut self, clock: libc::clockid_t) -> usize {
        self.add(&[()], |(), place| {
            Call::new(nr::CLOCK_GETTIME, [clock as u64, place])
        })
    }

    /// Returns the time, in nanoseconds, that the injected `clock_gettime` at `index` has reported.
    fn read_clock(&self, index: usize) -> Result<u64, Error> {
        let [seconds, nanoseconds, ..] = self.read(index, "the time")?;
        Ok(seconds * 1_000_000_000 + nanoseconds)
    }

    fn read_policy(&self, index: usize) -> Option<MemoryPolicy> {
        self.read(index, "a NUMA policy")
            .ok()
            .and_then(MemoryPolicy::parse)
    }

    fn make(&mut self, injector: &mut Injector, caller: &Caller) -> Result<(), Error> {
        self.results = injector.run(caller, &self.calls)?;
        self.written = vec![0; self.calls.len() * RESULT_BYTES];
        memory::read(caller.tid, self.scratch.results, &mut self.written).step("reading results")
    }

    /// Returns the output buffer of the injected system call at `index`, or an error if that call failed.
    fn read(&self, index: usize, step: &str) -> Result<[u64; 4], Error> {
        succeeded(self.results.get(index).copied().unwrap_or(-1)).step(step)?;
        let written = self.written.get(index * RESULT_BYTES..).unwrap_or_default();
        let words = <[u64; 4]>::read_from_prefix(written);
        Ok(words.map_or([0; 4], |(words, _)| words))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_found_that_was_marked_as_deleted_meanwhile() {
        let own = Pid::current();
        let mut maps = maps::read(own).unwrap();
        let count = maps.files.len();
        let program = executable_of(own, &mut maps).unwrap();
        for deleted in [true, false] {
            maps.files[program as usize].deleted = deleted;
            assert_eq!(executable_of(own, &mut maps).unwrap(), program);
        }
        assert_eq!(maps.files.len(), count);
    }
}
