//! `flock` on directories, which the node's kernel would handle locally without asking the FUSE server.
//!
//! The kernel does forward directory ioctls, so the call is temporarily rewritten into an `ioctl`
//! ([`FLOCK_DIRECTORY`]).

use std::io;

use afield_abi::fuse::FLOCK_DIRECTORY;
use afield_abi::syscalls::SHARED_AT_HOME;
use afield_guests::descriptors::is_directory;
use afield_linux::arch::{Call, Registers, nr};
use afield_linux::{Pid, ptrace};
use afield_tree::Tree;

use crate::inherited::is_inherited_directory;
use crate::tracees::Operation;

/// Handles the seccomp stop of `flock`, and rewrites the call if the file is a directory at home.
pub(crate) fn lock_call(tree: &Tree, tid: Pid, registers: &Registers) -> io::Result<Option<Operation>> {
    let [descriptor, operation, ..] = registers.arguments();
    let known = [libc::LOCK_SH, libc::LOCK_EX, libc::LOCK_UN];
    if !known.contains(&(operation as i32 & !libc::LOCK_NB))
        || !is_directory(tid, descriptor as u32)
        || tree.inode_of(tid, &format!("fd/{}", descriptor as u32)).is_none()
    {
        return Ok(None);
    }

    if is_inherited_directory(tid, descriptor as u32) {
        ptrace::set_registers(tid, &registers.with_number(SHARED_AT_HOME + nr::FLOCK))?;
        return Ok(None);
    }

    let arguments = [descriptor, FLOCK_DIRECTORY.into(), operation & 0xffff_ffff];
    ptrace::set_registers(tid, &registers.with_call(Call::new(nr::IOCTL, arguments)))?;
    Ok(registers.call().map(Operation::Locking))
}

/// Restores the registers of the `flock`. Otherwise an interrupted call would restart as the `ioctl`.
pub(crate) fn lock_ended(tid: Pid, flock: Call) -> io::Result<()> {
    ptrace::set_registers(tid, &ptrace::registers(tid)?.with_call(flock))
}
