//! Forwards a guest's use of [semaphores that stay at home](afield_abi::semaphore) to its deputy.

use std::io;

use afield_abi::semaphore::BYTES;
use afield_abi::syscalls::Restart;
use afield_image::Clocks;
use afield_link::wire::HandleOp;
use afield_linux::arch::{Registers, page_bytes};
use afield_linux::{Errno, Pid, memory};
use afield_proxies::Operation;
use afield_trace::{Order, SemaphoreAccess, semaphore_at};
use rustix::time::{ClockId, clock_gettime};
use tracing::debug;
use zerocopy::{FromBytes, IntoBytes};

use crate::Calls;
use crate::forward::Forwarder;
use crate::forwarded::ReplyAction;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict, later};

/// How much code on each side of a faulting instruction the deputy gets. This covers the C library's loops.
const REACH_BYTES: u64 = 160;

const NS_PER_SECOND: i64 = 1_000_000_000;

impl Calls {
    /// Asks the deputy to execute the instruction at which a thread has faulted. The tracer gets the result.
    pub(crate) fn forward_access(&self, access: &SemaphoreAccess) {
        let id = self.new_id();
        self.accesses.lock().insert(id, access.tid);

        if let Err(error) = self.send_access(id, access) {
            debug!("a semaphore of {}: {error}", access.pid);
            self.finish_access(id, &[]);
        }
    }

    fn send_access(&self, id: u64, access: &SemaphoreAccess) -> io::Result<()> {
        // The semaphore's next holder must see what the guest did before.
        if self.tree.has_mappings() {
            self.fuse.flush_mappings(access.pid);
        }
        if self.tree.has_locks() {
            self.fuse.drain_requests()?;
        }

        let instruction = access.registers.instruction_pointer();
        let mut code = [0; 2 * REACH_BYTES as usize];
        let mut read = |start| memory::read_some(access.tid, start, &mut code).map(|length| (start, length));
        let (start, length) = read(instruction.saturating_sub(REACH_BYTES)).or_else(|_| read(instruction))?;

        let data = [access.registers.as_bytes(), &code[..length]].concat();
        Operation {
            offset: start as i64,
            argument: access.address & !(page_bytes() - 1),
            data: &data,
            ..Operation::for_call(HandleOp::Interpret, access.handle)
        }
        .send(&self.proxies, access.pid, id)
        .map_err(io::Error::from)
    }

    /// Passes the data of a reply to the tracer, if request `id` came from [`Self::forward_access`].
    pub(crate) fn finish_access(&self, id: u64, data: &[u8]) {
        if let Some(tid) = self.accesses.lock().remove(&id) {
            let registers = Registers::read_from_bytes(data).ok().map(Box::new);
            self.tracer.send(Order::Interpreted { tid, registers });
        }
    }
}

pub(super) fn futex(
    calls: &Calls,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let [address, command, value, timeout, _, bits] = call.arguments;
    let Some(handle) = semaphore_at(call.tid, address) else {
        return Ok(EXECUTE);
    };

    let (op, bits) = match command as i32 & !libc::FUTEX_CLOCK_REALTIME {
        libc::FUTEX_WAIT => (HandleOp::FutexWait, u64::MAX),
        libc::FUTEX_WAIT_BITSET => (HandleOp::FutexWait, bits),
        libc::FUTEX_WAKE => (HandleOp::FutexWake, u64::MAX),
        libc::FUTEX_WAKE_BITSET => (HandleOp::FutexWake, bits),
        _ => {
            forwarder.report(call.pid, call.number, Errno::ENOSYS);
            return Err(Errno::ENOSYS);
        }
    };
    let (restart, timeout_ns) = match (op, timeout) {
        (HandleOp::FutexWake, _) => (Restart::Always, -1),
        (_, 0) => (Restart::Restart, -1),
        _ => (
            Restart::NoHandler,
            remaining_ns(call.tid, command as i32, timeout)?,
        ),
    };

    let pending = call.pending((ReplyAction::Answer, Vec::new()), restart, None);
    let send = |id| {
        Operation {
            offset: timeout_ns,
            argument: bits << 32 | u64::from(value as u32),
            size: (address % BYTES) as usize,
            ..Operation::for_call(op, handle)
        }
        .send(&calls.proxies, call.pid, id)
    };
    later(calls.begin(pending, op == HandleOp::FutexWait, send))
}

/// Converts the timeout at `address` to a duration, because home's clocks differ from the guest's.
fn remaining_ns(tid: Pid, command: i32, address: u64) -> Result<i64, Errno> {
    let mut time = [0i64; 2];
    memory::read(tid, address, time.as_mut_bytes())?;
    let [seconds @ 0..=i64::MAX, nanoseconds @ 0..NS_PER_SECOND] = time else {
        return Err(Errno::EINVAL);
    };

    let now_ns = match command {
        libc::FUTEX_WAIT => 0,
        libc::FUTEX_WAIT_BITSET => Clocks::of(tid).0[0],
        _ => {
            let now = clock_gettime(ClockId::Realtime);
            now.tv_sec * NS_PER_SECOND + now.tv_nsec
        }
    };
    let end_ns = seconds.saturating_mul(NS_PER_SECOND).saturating_add(nanoseconds);
    Ok(end_ns.saturating_sub(now_ns).max(0))
}
