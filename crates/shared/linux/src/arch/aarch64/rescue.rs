//! Machine code that makes an injected system call and then returns to the interrupted program.
//!
//! A jump would need a free register, so the code ends in `rt_sigreturn`. The frame is too large for the vDSO and for a
//! goroutine's stack. It lies at the far end of the main stack.

use std::io;
use std::ops::Range;

use zerocopy::IntoBytes;

use super::{Registers, nr};
use crate::arch::is_restart_code;
use crate::proc::Maps;
use crate::{Pid, memory, ptrace};

/// Size in bytes of the code that resumes a thread's program if the tracer dies during an injected system call.
pub const RESCUE_BYTES: usize = ENTRIES.len() + size_of::<u64>();

/// Offset of the code that makes one system call and then exits the thread, which has no program to return to.
pub const TEMPORARY_THREAD_ENTRY: u64 = 0;

/// The size of `struct rt_sigframe`.
const FRAME_BYTES: usize = 4688;

/// The frame, and room for what the tracer puts below the stack pointer.
const CLEARANCE_BYTES: u64 = 8 << 10;

const NT_ARM_SVE: u64 = 0x405;
const FPSIMD_HEADER: [u32; 2] = [0x4650_8001, 528];
const SVE_MAGIC: u32 = 0x5356_4501;

/// The frame's address follows.
#[rustfmt::skip]
const ENTRIES: [u8; 56] = zerocopy::transmute!([
    0xd400_0001_u32, // svc #0
    0xd280_0ba8, // exit: mov x8, #93
    0xd400_0001, // svc #0
    // 12
    0xd400_0001, // svc #0
    0xb4ff_ffa0, // cbz x0, exit
    0x1400_0004, // b resume
    // 24
    0xd400_0001, // svc #0
    0xd280_0728, // mov x8, #57
    // 32
    0xd400_0001, // svc #0
    0x5800_00a8, // resume: ldr x8, frame
    0x9100_011f, // mov sp, x8
    0xd280_1168, // mov x8, #139
    0xd400_0001, // svc #0
    0x0000_0000, // udf #0
]);

/// Returns the entry offset in [`rescue_code`] for injecting system call `number`. The code for `clone` makes the new thread
/// exit, and that for `userfaultfd` closes the new descriptor.
pub fn rescue_entry(number: u32) -> u64 {
    match number {
        nr::CLONE => 12,
        nr::USERFAULTFD => 24,
        _ => 32,
    }
}

/// Returns unused memory for the data of [`rescue_code`]. Access through `/proc/PID/mem` grows the stack if necessary.
pub fn rescue_data(leader: Pid, maps: &Maps) -> io::Result<Range<u64>> {
    let stack = maps.iter().find(|entry| entry.name == b"[stack]");
    let mut start = stack.ok_or(io::ErrorKind::NotFound)?.range.start;

    let mut contents = [0; FRAME_BYTES];
    memory::read(leader, start, &mut contents)?;
    if contents != [0; FRAME_BYTES] || ptrace::registers(leader)?.sp.abs_diff(start) < CLEARANCE_BYTES {
        start = start.saturating_sub(CLEARANCE_BYTES);
    }
    Ok(start..start + FRAME_BYTES as u64)
}

/// Builds the code through which calls are injected into thread `tid`, and the data that it expects at `data`. If afield dies
/// during such a call, the code restores `registers`, the vector registers and the signal mask `blocked`.
pub fn rescue_code(tid: Pid, data: u64, registers: &Registers, blocked: u64) -> io::Result<[Vec<u8>; 2]> {
    // `rt_sigreturn` discards the restart block, so a timed wait starts over.
    let resumed = match registers.system_call().is_some() && is_restart_code(registers.result()) {
        true => registers.before_call(),
        false => *registers,
    };

    // Invalid `ss_flags` leave the signal stack as it is.
    let mut head = [0u64; 39];
    (head[19], head[21]) = (u64::MAX, blocked);

    let mut fpsimd = [0; FPSIMD_HEADER[1] as usize];
    ptrace::read_set(tid, libc::NT_PRFPREG as u64, &mut fpsimd)?;
    let (vectors, status) = fpsimd.split_at(512);

    let frame = [
        head.as_bytes(),
        resumed.x.as_bytes(),
        [resumed.sp, resumed.pc, resumed.pstate, 0].as_bytes(),
        FPSIMD_HEADER.as_bytes(),
        &status[..8],
        vectors,
        &sve_record(tid)?[..],
        &[0; 16][..],
    ]
    .concat();
    if frame.len() > FRAME_BYTES {
        return Err(io::Error::other("SVE vectors of more than 96 bytes are in use"));
    }
    Ok([[&ENTRIES[..], data.as_bytes()].concat(), frame])
}

/// Returns a thread's `struct sve_context`, or nothing if it has no SVE registers in use.
fn sve_record(tid: Pid) -> io::Result<Vec<u8>> {
    let mut set = match ptrace::register_set(tid, NT_ARM_SVE) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Vec::new(),
        set => set?,
    };
    // ptrace reports the size for the longest possible vectors.
    set.truncate(set.first_chunk().copied().map_or(0, u32::from_le_bytes) as usize);

    // `struct user_sve_header` has the same size, and the same layout follows it.
    Ok(match set.split_first_chunk::<16>() {
        Some((&[.., low, high, _, _, flags, _, _, _], vectors)) if flags & 1 != 0 => {
            let header = [
                SVE_MAGIC,
                set.len() as u32,
                u16::from_le_bytes([low, high]).into(),
                0,
            ];
            [header.as_bytes(), vectors].concat()
        }
        _ => Vec::new(),
    })
}
