//! Drops `CAP_IPC_OWNER` in a guest thread when its deputy loses that capability through a uid change or
//! `capset`.
//!
//! A guest's System V IPC objects live in the node's kernel. A thread that kept the capability there would
//! still bypass their permission checks.

use std::io;

use afield_context::Context;
use afield_guests::sys::credentials::{CAPABILITY_HEADER_BYTES, without_ipc};
use afield_guests::sys::memory;
use afield_linux::arch::{Call, nr};
use afield_linux::inject::Injector;
use afield_linux::{Pid, ptrace};
use zerocopy::IntoBytes;

/// Makes a stopped thread drop `CAP_IPC_OWNER` if its last system call has succeeded. A call that restarts is
/// intercepted again.
pub(crate) fn drop_capability(context: &Context, tid: Pid, pid: Pid) -> io::Result<()> {
    let registers = ptrace::registers(tid)?;
    let Some(sets) = without_ipc(tid).filter(|_| registers.result() == 0) else {
        return Ok(());
    };

    let address = registers.below_stack(size_of_val(&sets));
    memory::write(tid, address, sets.as_bytes())?;

    let call = Call::new(nr::CAPSET, [address, address + CAPABILITY_HEADER_BYTES]);
    context.guests.inject_thread(pid, tid, || {
        Injector::scope(tid, |caller, injector| {
            injector.call_checked(caller, "capset", call)
        })
    })?;
    Ok(())
}
