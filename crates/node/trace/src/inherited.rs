//! Recognizes calls on directories and `epoll` instances that have stayed at home, because other processes share them.
//!
//! A guest usually ignores such an object, or only resolves paths from it. Otherwise it moves home, and repeats the call on the original.

use std::io;

use afield_abi::syscalls::{SHARED_AT_HOME, nr};
use afield_guests::descriptors::{DescriptorKind, descriptor_kind, directory_handle};
use afield_linux::arch::Registers;
use afield_linux::{Pid, ptrace};
use afield_proxies::Proxies;

pub fn is_inherited_directory(tid: Pid, number: u32) -> bool {
    directory_handle(tid, number).is_some()
}

pub fn is_inherited_epoll(proxies: &Proxies, tid: Pid, number: u32) -> bool {
    matches!(descriptor_kind(tid, number), Some(DescriptorKind::Handle(handle)) if proxies.handles().is_epoll(handle))
}

/// Handles the seccomp stop of `call`, and passes it to the listener if it needs home.
pub(crate) fn shared_call(proxies: &Proxies, tid: Pid, call: u32, registers: &Registers) -> io::Result<()> {
    let number = registers.arguments()[0] as u32;
    let needs_home = match call {
        nr::GETDENTS | nr::GETDENTS64 => is_inherited_directory(tid, number),
        _ => is_inherited_epoll(proxies, tid, number),
    };
    if needs_home {
        ptrace::set_registers(tid, &registers.with_number(SHARED_AT_HOME + call))?;
    }
    Ok(())
}
