//! Examines this machine's CPU.

use std::arch::asm;
use std::os::fd::{AsRawFd, RawFd};

use afield_linux::{Pid, ptrace};
use rustix::pipe::{PipeFlags, pipe_with};
use zerocopy::IntoBytes;

use super::state::{NT_ARM_PAC_ENABLED_KEYS, NT_ARM_PACA_KEYS};

const PR_SVE_SET_VL: i32 = 50;
const PR_SVE_GET_VL: i32 = 51;
const PR_SME_GET_VL: i32 = 64;

pub fn auxiliary_value(key: u64) -> u64 {
    // SAFETY: takes no pointers.
    unsafe { libc::getauxval(key) }
}

/// Reads `MIDR_EL1`, `CTR_EL0` and `DCZID_EL0`.
pub fn identification() -> [u64; 3] {
    let (model, cache_type, zero_block): (u64, u64, u64);
    // SAFETY: only reads registers. Linux has emulated access to the first since 4.11.
    unsafe {
        asm!("mrs {}, midr_el1", "mrs {}, ctr_el0", "mrs {}, dczid_el0", out(reg) model, out(reg) cache_type, out(reg) zero_block);
    }
    [model, cache_type, zero_block]
}

/// Makes a `prctl` for vector lengths. Returns 0 if the CPU lacks the extension.
fn control_length(option: i32, value: u64) -> u64 {
    // SAFETY: takes no pointers. No caller has a scalable vector in a register or on its stack.
    unsafe { libc::prctl(option, value, 0u64, 0u64, 0u64) }.max(0) as u64
}

/// Returns the calling thread's SVE vector length, and a bit for each multiple of 16 bytes that it could have.
pub fn vector_lengths() -> (u16, u32) {
    let own = control_length(PR_SVE_GET_VL, 0);
    let possible =
        (1..=16u64).filter(|count| own != 0 && control_length(PR_SVE_SET_VL, 16 * count) == 16 * count);
    let lengths = possible.fold(0u32, |bits, count| bits | 1 << count);

    control_length(PR_SVE_SET_VL, own);
    (own as u16, lengths)
}

pub fn streaming_bytes() -> u16 {
    control_length(PR_SME_GET_VL, 0) as u16
}

/// Signs some pointers with fixed keys, and returns a digest. Equal keys sign differently on other CPUs and address widths.
///
/// Only a tracer can choose keys. A child traces a grandchild, so that no `wait` of this process sees the stop.
pub fn test_signature() -> Option<u64> {
    let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
    let trace = || {
        let signer = fork(|| ptrace::trace_me().map_or((), |()| stop_and_sign(writer.as_raw_fd())))?;
        if !await_stop(signer) {
            return None;
        }

        let keys: [u8; 64] = std::array::from_fn(|index| index as u8);
        let is_ready = ptrace::write_set(signer, NT_ARM_PACA_KEYS, &keys).is_ok()
            && ptrace::write_set(signer, NT_ARM_PAC_ENABLED_KEYS, 1u64.as_bytes()).is_ok();
        // SAFETY: takes no pointers. Unlike `ptrace::resume`, it does not allocate.
        let resume = || unsafe { libc::ptrace(libc::PTRACE_CONT, signer.as_raw(), 0u64, 0u64) };
        if !is_ready || resume() != 0 || await_stop(signer) {
            crate::sys::process::signal(signer, libc::SIGKILL);
            await_stop(signer);
        }
        Some(())
    };
    await_stop(fork(|| trace().unwrap_or_default())?);

    let mut digest = 0u64;
    (rustix::io::read(&reader, digest.as_mut_bytes()) == Ok(8)).then_some(digest)
}

/// Runs `work`, which must neither allocate nor lock, in a child that blocks all signals and has no exit signal.
fn fork(work: impl FnOnce()) -> Option<Pid> {
    let all = u64::MAX;
    // SAFETY: the child has its own memory, only makes system calls, and never returns. The mask has the stated size.
    unsafe {
        match libc::syscall(libc::SYS_clone, 0u64, 0u64, 0u64, 0u64, 0u64) {
            0 => {
                libc::syscall(
                    libc::SYS_rt_sigprocmask,
                    libc::SIG_SETMASK,
                    &raw const all,
                    0u64,
                    8u64,
                );
                work();
                libc::_exit(0)
            }
            child => u32::try_from(child).ok().map(Pid::new),
        }
    }
}

/// Returns whether a child has stopped for its tracer, rather than ended.
fn await_stop(child: Pid) -> bool {
    let mut status = 0;
    // SAFETY: the pointer is to a live local.
    while unsafe { libc::waitpid(child.as_raw(), &raw mut status, libc::__WALL) } < 0
        && std::io::Error::last_os_error().kind() == std::io::ErrorKind::Interrupted
    {}
    libc::WIFSTOPPED(status)
}

/// Stops, writes the digest to `output` and exits. No function could return once the keys have changed.
fn stop_and_sign(output: RawFd) {
    // SAFETY: the code writes only to the stack, and never returns.
    unsafe {
        asm!(
            "mov x8, #{getpid}",
            "svc #0",
            "mov x8, #{kill}",
            "svc #0",
            "mov x16, #32",
            "mov x9, #0",
            "2: mov x17, #0x400000",
            // pacia1716
            "hint #8",
            "eor x9, x17, x9, ror #7",
            "subs x16, x16, #1",
            "b.ne 2b",
            "str x9, [sp, #-16]!",
            "mov w0, w10",
            "mov x1, sp",
            "mov x2, #8",
            "mov x8, #{write}",
            "svc #0",
            "mov x8, #{exit}",
            "svc #0",
            getpid = const libc::SYS_getpid,
            kill = const libc::SYS_kill,
            write = const libc::SYS_write,
            exit = const libc::SYS_exit,
            in("x1") libc::SIGSTOP,
            in("x10") output,
            options(noreturn),
        )
    }
}
