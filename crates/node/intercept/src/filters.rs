//! Rejects a guest's malformed seccomp filter with the errno that the kernel would return.
//!
//! Programs probe for seccomp support by passing an invalid filter, such as a null pointer. They expect that
//! errno even if they have no permission to install filters.

use afield_abi::syscalls::nr;
use afield_guests::sys::memory;
use afield_linux::{Errno, Pid};

/// Maximum number of instructions in a filter (`BPF_MAXINSNS`).
const INSTRUCTIONS_MAX: u16 = 4096;

/// Validates the header of the seccomp filter that a call installs, if any.
///
/// # Errors
/// The errno with which the kernel would reject the filter.
pub(super) fn check_program(tid: Pid, number: u32, arguments: &[u64; 6]) -> Result<(), Errno> {
    program_address(number, arguments).map_or(Ok(()), |place| check(tid, place))
}

/// Returns whether a call installs a filter that [`check_program`] accepts.
pub(super) fn installs_program(tid: Pid, number: u32, arguments: &[u64; 6]) -> bool {
    program_address(number, arguments).is_some_and(|place| check(tid, place).is_ok())
}

/// Returns the address of the `sock_fprog` if the call installs a seccomp filter.
fn program_address(number: u32, arguments: &[u64; 6]) -> Option<u64> {
    match number {
        nr::SECCOMP if arguments[0] as u32 == libc::SECCOMP_SET_MODE_FILTER => Some(arguments[2]),
        nr::PRCTL if arguments[0] as i32 == libc::PR_SET_SECCOMP => {
            (arguments[1] as u32 == libc::SECCOMP_MODE_FILTER).then_some(arguments[2])
        }
        _ => None,
    }
}

fn check(tid: Pid, place: u64) -> Result<(), Errno> {
    // `struct sock_fprog`: an instruction count and an address.
    let mut program = [0; 16];
    memory::read(tid, place, &mut program)?;
    match u16::from_ne_bytes([program[0], program[1]]) {
        1..=INSTRUCTIONS_MAX => Ok(()),
        _ => Err(Errno::EINVAL),
    }
}
