//! Calls in which threads wait.
//!
//! The kernel makes most of them again by itself when a thread goes on, from its registers alone. Some end with `EINTR` for any stop;
//! those [`settled`] makes again. And a wait for a time (result -516) it continues from notes of its own, which nobody can read: what is
//! left of it is found out here, and [`crate::restore`] has the new kernel take the same notes.
//!
//! Once a wait has been continued, its call's number is gone as well. So each capture leaves a record of it below the thread's stack, where
//! nobody looks before the wait is over.

use std::collections::HashMap;
use std::fs;

use afield_abi::syscalls::ends_when_stopped;
use zerocopy::IntoBytes;

use crate::arch::{self, Registers};
use crate::image::Wait;
use crate::sys::memory;

/// The result by which the kernel continues a call from its own notes (`-ERESTART_RESTARTBLOCK`).
pub(crate) const CONTINUED: i64 = -516;

const NS_PER_SECOND: u64 = 1_000_000_000;

/// How long each thread of a process sleeps, as far as the kernel tells.
#[derive(Debug, Default)]
pub struct Sleepers {
    before: HashMap<i32, Activity>,
}

/// What the scheduler says of a thread.
#[derive(Debug, Clone, Copy)]
struct Activity {
    /// When it has run last, in milliseconds of the scheduler's clock.
    last_run_ms: f64,
    /// How often it has begun to wait.
    waits: u64,
    /// Where it has run last. Each processor has a clock of its own, which leaves out what interrupts and the hypervisor take.
    processor: u32,
}

impl Activity {
    fn of(tid: i32) -> Option<Self> {
        let text = fs::read_to_string(format!("/proc/{tid}/sched")).ok()?;
        let value = |name: &str| {
            let line = text.lines().find(|line| line.starts_with(name))?;
            line.rsplit(' ').next()
        };
        let stat = fs::read_to_string(format!("/proc/{tid}/stat")).ok()?;
        let (_, after_name) = stat.rsplit_once(") ")?;
        Some(Self {
            processor: after_name.split(' ').nth(36)?.parse().ok()?,
            last_run_ms: value("se.exec_start")?.parse().ok()?,
            waits: value("nr_voluntary_switches")?.parse().ok()?,
        })
    }
}

impl Sleepers {
    /// Looks at a process that still runs. Whoever stops it afterwards gives this to [`crate::capture()`], so that waits do not take
    /// longer than they should.
    pub fn sample(pid: i32) -> Self {
        let threads = crate::procfs::threads(pid).unwrap_or_default();
        let sampled = threads
            .into_iter()
            .filter_map(|tid| Some((tid, Activity::of(tid)?)));
        Self {
            before: sampled.collect(),
        }
    }

    /// How long a thread had slept when it was stopped. Nothing has happened to it since.
    pub(crate) fn slept_ns(&self, tid: i32) -> u64 {
        let (Some(before), Some(now)) = (self.before.get(&tid), Activity::of(tid)) else {
            return 0;
        };
        // The stop is a wait itself. With another one it has slept for something else before, and how long, nobody knows. Then the wait begins anew: it may take longer than
        // asked for, never shorter.
        match now.waits <= before.waits + 1 && now.processor == before.processor {
            true => ((now.last_run_ms - before.last_run_ms).max(0.0) * 1e6) as u64,
            false => 0,
        }
    }
}

/// The registers with which a stopped thread goes on as if it had not been stopped. `interrupted`: a signal waits for which it has a
/// handler, so `EINTR` is what its program expects.
pub(crate) fn settled(registers: &Registers, interrupted: bool) -> Registers {
    match registers.system_call() {
        Some(call)
            if !interrupted && registers.result() == -i64::from(libc::EINTR) && ends_when_stopped(call) =>
        {
            registers.before_call()
        }
        _ => *registers,
    }
}

/// What a record of a wait begins with.
const MARK: [u64; 2] = [0x6166_6965_6c64_2077, 0xd3c1_9a55_7e0b_42f8];

/// Mark, call, deadline, and where the program waits.
type Record = [u64; 5];

fn record_place(registers: &Registers) -> u64 {
    registers.below_stack().wrapping_sub(size_of::<Record>() as u64)
}

fn recorded(tid: i32, registers: &Registers) -> Option<Wait> {
    let mut record: Record = [0; 5];
    memory::read(tid, record_place(registers), record.as_mut_bytes()).ok()?;
    let [first, second, call, deadline_ns, rip] = record;
    ([first, second] == MARK && rip == registers.rip).then_some(Wait {
        call: call as i64,
        deadline_ns,
    })
}

/// Leaves a record for the next capture, here or wherever the process is then.
fn record(tid: i32, registers: &Registers, wait: &Wait) {
    let record: Record = [
        MARK[0],
        MARK[1],
        wait.call as u64,
        wait.deadline_ns,
        registers.rip,
    ];
    // Where there is no room the next capture has to guess.
    let _ = memory::write(tid, record_place(registers), record.as_bytes());
}

/// The call that a program makes where it is, by its code.
fn call_by_code(tid: i32, registers: &Registers) -> Option<i64> {
    const BYTES: u64 = 48;
    let mut code = [0; BYTES as usize];
    memory::read(tid, registers.rip.wrapping_sub(BYTES + 2), &mut code).ok()?;
    arch::number_of_call(&code)
}

/// How much longer a call has to wait; `None` if its arguments give a deadline.
fn remaining_ns(tid: i32, call: i64, arguments: &[u64; 6], slept_ns: u64) -> Option<u64> {
    const COMMAND: u64 = 0x7f;
    let time = |address: u64| {
        let mut time = [0u64; 2];
        memory::read(tid, address, time.as_mut_bytes()).ok()?;
        Some(time[0].saturating_mul(NS_PER_SECOND).saturating_add(time[1]))
    };
    let duration = match call {
        // The kernel has stored the exact remainder, often over the duration.
        libc::SYS_nanosleep if arguments[1] != 0 => return time(arguments[1]),
        libc::SYS_clock_nanosleep if arguments[3] != 0 => return time(arguments[3]),
        libc::SYS_nanosleep => time(arguments[0]),
        libc::SYS_clock_nanosleep => time(arguments[2]),
        libc::SYS_futex if arguments[1] & COMMAND == libc::FUTEX_WAIT as u64 => time(arguments[3]),
        libc::SYS_poll => Some(u64::from(arguments[2] as u32) * 1_000_000),
        _ => None,
    };
    Some(duration?.saturating_sub(slept_ns))
}

/// Finds out in which wait a stopped thread is that the kernel would continue.
pub(crate) fn wait_of(tid: i32, registers: &Registers, slept_ns: u64, now_ns: u64) -> Option<Wait> {
    if registers.result() != CONTINUED {
        return None;
    }
    let call = registers.system_call()?;
    let known = registers
        .continues_another()
        .then(|| recorded(tid, registers))
        .flatten();
    if known.is_some() {
        return known;
    }
    let call = match registers.continues_another() {
        true => call_by_code(tid, registers)?,
        false => call,
    };
    let left = remaining_ns(tid, call, &registers.arguments(), slept_ns).unwrap_or_default();
    let wait = Wait {
        call,
        deadline_ns: now_ns.saturating_add(left),
    };
    record(tid, registers, &wait);
    Some(wait)
}

/// Arguments for a wait that is begun anew, and what they need in memory.
pub(crate) fn arguments_for(
    wait: &Wait,
    registers: &Registers,
    now_ns: u64,
    place: u64,
) -> ([u64; 6], [u64; 2]) {
    const COMMAND: u64 = 0x7f;
    let left = wait.deadline_ns.saturating_sub(now_ns);
    let mut arguments = registers.arguments();
    match wait.call {
        libc::SYS_nanosleep => arguments[0] = place,
        libc::SYS_clock_nanosleep => arguments[2] = place,
        libc::SYS_futex if arguments[1] & COMMAND == libc::FUTEX_WAIT as u64 => arguments[3] = place,
        // It waits a little longer rather than too short.
        libc::SYS_poll => arguments[2] = left.div_ceil(1_000_000).min(i32::MAX as u64),
        _ => {}
    }
    (arguments, [left / NS_PER_SECOND, left % NS_PER_SECOND])
}
