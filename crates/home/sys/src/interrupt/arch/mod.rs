//! The stub of an interruptible call, and the signal handler that makes it skip the call.

#[cfg(target_arch = "aarch64")]
mod aarch64;
#[cfg(target_arch = "x86_64")]
mod x86_64;

use std::ffi::{c_int, c_void};

#[cfg(target_arch = "aarch64")]
use self::aarch64::instruction_pointer;
#[cfg(target_arch = "x86_64")]
use self::x86_64::instruction_pointer;
use super::SIGNAL;

unsafe extern "C" {
    pub(super) fn afield_interruptible_call(flag: *const u32, number: u64, arguments: *const [u64; 6])
    -> i64;
    static afield_interruptible_look: u8;
    static afield_interruptible_done: u8;
    static afield_interruptible_exit: u8;
    fn afield_signal_return();
}

/// The kernel's `struct sigaction`.
#[repr(C)]
struct KernelAction {
    handler: usize,
    flags: u64,
    restorer: usize,
    mask: u64,
}

/// Installs the handler for the signal that interrupts a thread's blocking system call. Call once after
/// `execve`; forked children inherit the handler.
pub fn install() {
    const SA_RESTORER: u64 = 0x0400_0000;
    let action = KernelAction {
        handler: on_interrupt as *const () as usize,
        flags: libc::SA_SIGINFO as u64 | SA_RESTORER,
        restorer: afield_signal_return as *const () as usize,
        mask: u64::MAX,
    };
    // SAFETY: `action` has the kernel's layout, and 8 is the size of its mask. libc refuses handlers
    // for this signal, hence the raw call and our own restorer.
    unsafe {
        libc::syscall(
            libc::SYS_rt_sigaction,
            SIGNAL,
            &raw const action,
            std::ptr::null_mut::<KernelAction>(),
            8usize,
        )
    };
}

extern "C" fn on_interrupt(_signal: c_int, _info: *mut c_void, context: *mut c_void) {
    let check_address = &raw const afield_interruptible_look as usize;
    let done = &raw const afield_interruptible_done as usize;
    let exit = &raw const afield_interruptible_exit as usize;
    // SAFETY: the kernel passes an `SA_SIGINFO` handler a `ucontext_t` to which it has exclusive access.
    let context = unsafe { &mut *context.cast::<libc::ucontext_t>() };
    let position = instruction_pointer(context);
    if (check_address..done).contains(&(*position as usize)) {
        *position = exit as _;
    }
}
