//! Preserves blocked system calls across a checkpoint or migration.
//!
//! The kernel restarts most calls from the registers alone. Some calls instead fail with `EINTR` whenever the
//! thread is stopped; [`resume_registers`] restarts those.
//!
//! Timed waits resume from the kernel's restart block, which user space cannot read. This module computes
//! their remaining time, and [`crate::restore`] recreates the restart block.
//!
//! A resumed wait runs as `restart_syscall`, so a later checkpoint could not identify the original call. This
//! module therefore records the call below the thread's stack pointer. That memory is unused until the wait
//! ends. The record can outlast the wait, so its deadline counts only while the registers have a
//! [tag](arch::set_wait_tag). Otherwise the timeout starts over, and may expire late but never early.

use std::collections::HashMap;

use afield_abi::syscalls::is_interrupted_by_stop;
use afield_linux::arch::{CALLS, RESTART_BLOCK, Registers, nr};
use afield_linux::proc::{self, Stat};
use afield_linux::{Errno, Pid, memory, ptrace};
use zerocopy::IntoBytes;

use crate::arch;
use crate::image::Wait;

const NS_PER_SECOND: u64 = 1_000_000_000;

/// Scheduler samples for estimating how long each thread of a process has been asleep.
#[derive(Debug, Default)]
pub struct SleepSamples {
    before: HashMap<Pid, Activity>,
}

/// Scheduler statistics of a thread.
#[derive(Debug, Clone, Copy)]
struct Activity {
    /// The time at which the thread last ran, in milliseconds of the scheduler clock.
    last_run_ms: f64,
    /// Number of voluntary context switches.
    waits: u64,
    /// The CPU on which the thread last ran. Two `last_run_ms` values are comparable only if they come from
    /// the same CPU, because each CPU has its own scheduler clock.
    processor: u32,
}

impl Activity {
    fn of(tid: Pid) -> Option<Self> {
        let fields = proc::Fields::read(&format!("{tid}/sched")).ok()?;
        // The file starts with the command name, which may look like a key.
        let value = |key| fields.values(key).last();
        Some(Self {
            processor: Stat::of(tid).ok()?.field(39)?,
            last_run_ms: value("se.exec_start")?.parse().ok()?,
            waits: value("nr_voluntary_switches")?.parse().ok()?,
        })
    }
}

impl SleepSamples {
    /// Reads the scheduler statistics of a process's threads; call this before stopping the process. From the
    /// result, [`crate::capture()`] works out how long each thread has slept, so that timeouts do not start
    /// over.
    pub fn sample(pid: Pid) -> Self {
        let threads = crate::procfs::threads(pid).unwrap_or_default();
        let sampled = threads
            .into_iter()
            .filter_map(|tid| Some((tid, Activity::of(tid)?)));
        Self {
            before: sampled.collect(),
        }
    }

    /// Returns for how many nanoseconds a thread had been asleep when ptrace stopped it, or 0 if unknown. The
    /// thread must not have run since that stop.
    pub(crate) fn slept_ns(&self, tid: Pid) -> u64 {
        let (Some(before), Some(now)) = (self.before.get(&tid), Activity::of(tid)) else {
            return 0;
        };
        // The stop itself counts as one switch. More mean that the thread began another sleep at an unknown
        // time. Its timeout then starts over, so it may expire late but never early.
        match now.waits <= before.waits + 1 + ptrace::hidden_stops(tid) && now.processor == before.processor {
            true => ((now.last_run_ms - before.last_run_ms).max(0.0) * 1e6) as u64,
            false => 0,
        }
    }
}

/// Returns the registers with which to resume a thread after a ptrace stop. If the stop made a system call
/// fail with `EINTR`, they are rewound to repeat the call.
///
/// Set `interrupted` if a signal with a handler is pending. The program then expects `EINTR`, so the
/// registers are left unchanged.
pub(crate) fn resume_registers(registers: &Registers, interrupted: bool) -> Registers {
    match registers.system_call() {
        Some(call)
            if !interrupted
                && registers.result() == Errno::EINTR.negated()
                && is_interrupted_by_stop(call) =>
        {
            registers.before_call()
        }
        _ => *registers,
    }
}

/// Magic number that identifies the record of an interrupted timed wait, saved below a thread's stack.
const MARK: [u64; 2] = [0x6166_6965_6c64_2077, 0xd3c1_9a55_7e0b_42f8];

/// A description of an interrupted timed wait, saved below the waiting thread's stack. It holds a two-word
/// magic number, the system call number, the deadline and the [`fingerprint`].
type Record = [u64; 5];

fn record_place(registers: &Registers) -> u64 {
    registers.below_stack(0).wrapping_sub(size_of::<Record>() as u64)
}

/// Tells a wait from a different one whose record is still on the stack.
fn fingerprint(registers: &Registers) -> u64 {
    let mix = |sum: u64, argument| sum.rotate_left(11) ^ argument;
    registers
        .arguments()
        .into_iter()
        .fold(registers.instruction_pointer(), mix)
}

fn recorded(tid: Pid, registers: &Registers) -> Option<Wait> {
    let mut record: Record = [0; 5];
    memory::read(tid, record_place(registers), record.as_mut_bytes()).ok()?;
    let [first, second, call, deadline_ns, saved] = record;
    ([first, second] == MARK && saved == fingerprint(registers)).then_some(Wait {
        call: call as i64,
        deadline_ns,
    })
}

/// Saves the system call number and deadline of an interrupted timed wait below the thread's stack. A later
/// checkpoint or migration needs this record, because the wait resumes as `restart_syscall`, which hides the
/// original call.
fn record(tid: Pid, registers: &mut Registers, wait: &Wait) {
    let record: Record = [
        MARK[0],
        MARK[1],
        wait.call as u64,
        wait.deadline_ns,
        fingerprint(registers),
    ];
    // If the stack is full, the next capture has to guess.
    if memory::write(tid, record_place(registers), record.as_bytes()).is_ok() {
        arch::set_wait_tag(tid, registers);
    }
}

/// Guesses a thread's system call number from the code before its instruction pointer.
fn call_by_code(tid: Pid, registers: &Registers) -> Option<u32> {
    const BYTES: u64 = 48;
    let mut code = [0; BYTES as usize];
    memory::read(tid, registers.call_instruction().wrapping_sub(BYTES), &mut code).ok()?;
    arch::number_of_call(&code)
        .filter(|call| matches!(*call, nr::NANOSLEEP | nr::CLOCK_NANOSLEEP | nr::FUTEX | nr::POLL))
}

/// Returns the only call with a restart block that these arguments fit. musl, and glibc since 2.41, make all such calls
/// from one instruction, and pass zero for unused arguments.
fn call_by_arguments(tid: Pid, [first, second, third, fourth, ..]: [u64; 6]) -> Option<u32> {
    let is_time = |address| read_time(tid, address).is_some();
    let is_remainder = |address| address == 0 || is_time(address);
    // The ids of CPU-time clocks are negative.
    let is_clock = first < 16 || (first as i64) < 0;
    let is_sleep = is_clock && second == 0 && is_time(third) && is_remainder(fourth);
    let is_futex_wait = matches!(
        second as i32 & libc::FUTEX_CMD_MASK,
        libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET
    );

    let candidates = [
        (nr::CLOCK_NANOSLEEP, is_sleep),
        (nr::NANOSLEEP, is_time(first) && is_remainder(second)),
        (nr::FUTEX, !is_clock && is_futex_wait && is_time(fourth)),
        (
            nr::POLL,
            !is_sleep && !is_time(second) && third != 0 && fourth == 0,
        ),
    ];
    let mut fitting = candidates
        .into_iter()
        .filter_map(|(call, fits)| fits.then_some(call))
        .filter(|call| CALLS.iter().any(|known| known.number == *call));
    fitting.next().filter(|_| fitting.next().is_none())
}

/// Reads a valid `timespec`, in nanoseconds.
fn read_time(tid: Pid, address: u64) -> Option<u64> {
    let mut time = [0u64; 2];
    memory::read(tid, address, time.as_mut_bytes()).ok()?;
    (time[1] < NS_PER_SECOND).then(|| time[0].saturating_mul(NS_PER_SECOND).saturating_add(time[1]))
}

/// Returns the remaining relative timeout of an interrupted system call; `None` if its timeout is an absolute
/// deadline.
fn remaining_ns(tid: Pid, call: u32, arguments: &[u64; 6], slept_ns: u64) -> Option<u64> {
    const COMMAND: u64 = 0x7f;
    let time = |address| read_time(tid, address);

    let duration = match call {
        // The kernel has stored the exact remainder, often over the duration.
        nr::NANOSLEEP if arguments[1] != 0 => return time(arguments[1]),
        nr::CLOCK_NANOSLEEP if arguments[3] != 0 => return time(arguments[3]),
        nr::NANOSLEEP => time(arguments[0]),
        nr::CLOCK_NANOSLEEP => time(arguments[2]),
        nr::FUTEX if arguments[1] & COMMAND == libc::FUTEX_WAIT as u64 => time(arguments[3]),
        nr::POLL => Some(u64::from(arguments[2] as u32) * 1_000_000),
        _ => None,
    };
    Some(duration?.saturating_sub(slept_ns))
}

/// Returns whether a stopped thread will continue its call from the kernel's restart block.
pub(crate) fn is_waiting(registers: &Registers) -> bool {
    registers.result() == RESTART_BLOCK && registers.system_call().is_some()
}

/// Returns the timed wait, such as `nanosleep`, in which a thread was stopped, if it can be identified. The wait's system call
/// number and deadline are also saved for later checkpoints, for which the thread should resume with `registers`.
pub(crate) fn wait_of(tid: Pid, registers: &mut Registers, slept_ns: u64, now_ns: u64) -> Option<Wait> {
    if !is_waiting(registers) {
        return None;
    }
    let call = registers.system_call()?;

    // A thread that has not run since its restore is still in the original call.
    let known = recorded(tid, registers);
    if known.is_some() && arch::has_wait_tag(registers) {
        return known;
    }

    let call = match registers.is_restart_syscall() {
        true => known
            .map(|wait| wait.call as u32)
            .or_else(|| call_by_code(tid, registers))
            .or_else(|| call_by_arguments(tid, registers.arguments()))?,
        false => call,
    };
    let left = remaining_ns(tid, call, &registers.arguments(), slept_ns).unwrap_or_default();
    let wait = Wait {
        call: call.into(),
        deadline_ns: now_ns.saturating_add(left),
    };
    record(tid, registers, &wait);
    Some(wait)
}

/// Computes the system call arguments for restarting an interrupted timed wait. Also returns the remaining
/// time as a `timespec`. The caller must write the `timespec` to address `place` in the process, because the
/// arguments may point there.
pub(crate) fn arguments_for(
    wait: &Wait,
    registers: &Registers,
    now_ns: u64,
    place: u64,
) -> ([u64; 6], [u64; 2]) {
    const COMMAND: u64 = 0x7f;
    let left = wait.deadline_ns.saturating_sub(now_ns);

    let mut arguments = registers.arguments();
    match wait.call as u32 {
        nr::NANOSLEEP => arguments[0] = place,
        nr::CLOCK_NANOSLEEP => arguments[2] = place,
        nr::FUTEX if arguments[1] & COMMAND == libc::FUTEX_WAIT as u64 => arguments[3] = place,
        // Round up, so that the wait never ends early.
        nr::POLL => arguments[2] = left.div_ceil(1_000_000).min(i32::MAX as u64),
        _ => {}
    }
    (arguments, [left / NS_PER_SECOND, left % NS_PER_SECOND])
}
