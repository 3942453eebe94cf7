//! Completes [transfers that a ptrace stop has cut short](afield_image::transfers), in a guest that stays on the node.
//!
//! The tracer injects calls for the remainder. That needs no memory in the guest, so it works under the guest's own seccomp filters.
//!
//! A move cannot do the same, because no tracer follows the thread. It leaves code in the process instead. That code cannot replace this module:
//! any ignored signal stops a guest, and the code would bring its differences from Linux, such as `pthread_cancel` skipping destructors,
//! to jobs that never move. Both take the remainder from [`Remainder`].

use std::io;
use std::sync::Arc;

use afield_context::Context;
use afield_guests::GuestThread;
use afield_guests::descriptors::{DescriptorKind, descriptor_kind, has_queued_descriptors};
use afield_guests::sys::memory;
use afield_image::transfers::{Remainder, Transfer};
use afield_linux::arch::{Call, Registers, is_restart_code, nr};
use afield_linux::inject::Detour;
use afield_linux::pidfd::descriptor_of;
use afield_linux::{Errno, Pid};
use afield_proxies::Proxies;

use crate::filters::Filters;
use crate::injection::{Injection, Purpose, Script};
use crate::restarts;

/// Returns what a stop has cut from a guest's call that ended with `registers`, if anything.
pub(crate) fn remainder(tid: Pid, registers: &Registers) -> io::Result<Option<Remainder>> {
    let is_stream = |number| {
        Ok(!matches!(
            descriptor_kind(tid, number),
            None | Some(DescriptorKind::File)
        ))
    };
    Remainder::of(tid, registers, memory::read, is_stream)
}

/// The calls that transfer a remainder, one buffer at a time.
#[derive(Debug)]
pub(crate) struct PartialWrite {
    proxies: Arc<Proxies>,
    rest: Remainder,
    /// Whether a `write` continues with `sendto`, which can suppress `SIGPIPE`.
    tries_send: bool,
}

impl PartialWrite {
    /// Plans the completion of the call that ended with `registers`, if it has a remainder. `filters` are those of guest `pid`.
    pub fn plan(
        context: &Context,
        proxies: &Arc<Proxies>,
        GuestThread { tid, pid }: GuestThread,
        filters: Filters,
        registers: Registers,
    ) -> io::Result<Option<Box<Injection>>> {
        let leader = context.guests.leader_of(pid).unwrap_or(tid);
        let is_due = |rest: &Remainder| {
            !matches!(rest.transfer, Transfer::Receive(_)) || is_local_stream(leader, rest.descriptor)
        };
        let Some(rest) = remainder(tid, &registers)?.filter(is_due) else {
            return Ok(None);
        };

        let script = Self {
            proxies: Arc::clone(proxies),
            // The guest's own seccomp filters may forbid `sendto`.
            tries_send: rest.transfer == Transfer::Write && filters.are_all_of(tid),
            rest,
        };
        let detour = Detour::after_call(tid, registers);
        Ok(Some(Injection::new(Purpose::Write, detour, script)))
    }

    fn call(&self, [address, length]: [u64; 2]) -> Call {
        let (number, flags) = match self.rest.transfer {
            Transfer::Write if self.tries_send => (nr::SENDTO, libc::MSG_NOSIGNAL as u64),
            Transfer::Write => (nr::WRITE, 0),
            Transfer::Send(flags) => (nr::SENDTO, flags),
            Transfer::Receive(flags) => (nr::RECVFROM, flags),
            Transfer::Read => (nr::READ, 0),
            Transfer::Random(flags) => return Call::new(nr::GETRANDOM, [address, length, flags]),
        };
        Call::new(number, [self.rest.descriptor.into(), address, length, flags])
    }
}

impl Script for PartialWrite {
    fn next(&mut self, detour: &mut Detour, result: Option<i64>) -> io::Result<Option<Call>> {
        match result {
            None => {}
            Some(count @ 0..) => {
                detour.registers = detour.registers.with_result(detour.registers.result() + count);
                self.rest.skip(count as u64);
                if count == 0 || restarts::has_interrupting_signal(detour.tid) {
                    return Ok(None);
                }
            }
            Some(error) if error == Errno::ENOTSOCK.negated() && self.tries_send => self.tries_send = false,
            // The thread was stopped again. FUSE reports that as `EINTR`, perhaps only after the pause has ended.
            Some(error)
                if (is_restart_code(error) || error == Errno::EINTR.negated())
                    && !restarts::has_interrupting_signal(detour.tid) => {}
            // Save the error for the next call.
            Some(error) => {
                if let Some(DescriptorKind::Handle(handle)) =
                    descriptor_kind(detour.tid, self.rest.descriptor)
                {
                    let streams = self.proxies.streams();
                    streams.keep_failure(handle, Errno::from_raw(-error as i32));
                }
                return Ok(None);
            }
        }

        Ok(self.rest.buffers.front().map(|&buffer| self.call(buffer)))
    }
}

/// Returns whether a descriptor is a stream socket of the node. Queued `SCM_RIGHTS` descriptors rule it out, because they can cut
/// a receive short natively too.
fn is_local_stream(leader: Pid, descriptor: u32) -> bool {
    let is_stream = || {
        let socket = descriptor_of(leader, descriptor as i32).ok()?;
        let kind = rustix::net::sockopt::socket_type(&socket).ok()?;
        Some(kind == rustix::net::SocketType::STREAM)
    };
    matches!(descriptor_kind(leader, descriptor), Some(DescriptorKind::Private))
        && is_stream() == Some(true)
        && !has_queued_descriptors(leader, descriptor)
}
