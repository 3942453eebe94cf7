//! `CAP_IPC_OWNER`: the node's kernel has the System V objects, and checks who may use them. When a process loses the capability at home,
//! by another user or by `capset`, its thread here loses it as well.

use afield_image::{Call, Caller, Injector};
use tracing::debug;
use zerocopy::IntoBytes;

use super::Tracer;
use super::descriptors::RED_ZONE_BYTES;
use crate::sys::credentials::{CAPABILITY_HEADER_BYTES, without_ipc};
use crate::sys::{memory, ptrace};

impl Tracer {
    /// A thread waits in a call by which it loses the capability, if the call succeeds.
    pub fn gives_up_ownership(&mut self, tid: i32) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.gives_up_ownership = true;
        }
        self.disturb(tid);
    }

    /// Takes the capability from a thread that has stopped at the end of such a call.
    pub(super) fn take_ownership(&mut self, tid: i32) {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        if !std::mem::take(&mut thread.gives_up_ownership) {
            return;
        }
        let pid = thread.pid;
        // One that is restarted is notified again.
        if ptrace::registers(tid).is_ok_and(|registers| registers.rax == 0)
            && let Err(error) = self.mount.guests.inject(pid, || give_up(tid))
        {
            debug!("capabilities of {tid}: {error}");
        }
    }
}

/// Has a stopped thread lose the capability, and leaves it as it was otherwise.
fn give_up(tid: i32) -> Result<(), afield_image::Error> {
    let failed = |error| afield_image::Error::Kernel {
        step: "capset".to_owned(),
        source: error,
    };
    let Some(sets) = without_ipc(tid) else {
        return Ok(());
    };
    let before = ptrace::registers(tid).map_err(failed)?;
    let blocked = ptrace::blocked(tid).map_err(failed)?;
    let place = before
        .rsp
        .wrapping_sub(RED_ZONE_BYTES + size_of_val(&sets) as u64)
        & !15;
    memory::write(tid, place, sets.as_bytes()).map_err(failed)?;
    let call = Call::new(libc::SYS_capset, [place, place + CAPABILITY_HEADER_BYTES]);
    let given_up = Caller::prepare(tid).and_then(|caller| Injector::new(tid)?.must(&caller, "capset", call));
    ptrace::set_registers(tid, &before).map_err(failed)?;
    ptrace::set_blocked(tid, blocked).map_err(failed)?;
    given_up.map(drop)
}
