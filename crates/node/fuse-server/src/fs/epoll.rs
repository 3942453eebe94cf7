//! Makes `epoll` refuse home's regular files in a contained job. The node's kernel accepts any FUSE file.
//!
//! Intercepting `epoll_ctl` would slow down every socket, and let a signal fail the call. But the kernel polls a file that it adds, and
//! the caller of that request is stopped to have its call undone. Under a debugger, the file stays registered and is always ready.

use afield_abi::fuse::{POLL_SCHEDULE_NOTIFY, PollReply, PollRequest};
use afield_guests::descriptors::current_call;
use afield_linux::arch::nr;
use afield_linux::proc::Status;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use crate::fs::{Request, data_reply};
use crate::session::{Correction, Shared, TracerCommand};

/// Handles member `tid`'s poll of a regular file if it comes from `epoll_ctl`, and returns whether it does.
pub(super) fn refuse(shared: &Shared, request: &Request<'_>, tid: Pid) -> Result<bool, Errno> {
    let may_wait = request.record::<PollRequest>()?.flags & POLL_SCHEDULE_NOTIFY != 0;
    let Some(correction) = may_wait.then(|| refusal(tid)).flatten() else {
        return Ok(false);
    };

    // Another thread must get no event in the meantime.
    shared.session.order(TracerCommand::Correct {
        tid,
        correction,
        reply: poll_reply(request, 0),
    });
    Ok(true)
}

pub(super) fn poll_reply(request: &Request<'_>, events: i16) -> Vec<u8> {
    data_reply(
        request.header.unique,
        &[PollReply {
            events: events as u32,
            padding: 0,
        }
        .as_bytes()],
    )
}

fn refusal(tid: Pid) -> Option<Correction> {
    let call = current_call(tid).filter(|call| call.number == nr::EPOLL_CTL)?;
    let [epoll, operation, file, ..] = call.arguments;

    let is_refused = operation as i32 == libc::EPOLL_CTL_ADD
        && !is_pollable_synthetic(tid, file as u32)
        && Status::of(tid).ok()?.number("TracerPid") == Some(0);
    is_refused.then_some(Correction::Unpollable { epoll, file })
}

/// Returns whether a descriptor refers to a synthetic file that reports changes through `poll`, such as
/// `/proc/mounts`.
pub fn is_pollable_synthetic(tid: Pid, number: u32) -> bool {
    let name = std::fs::read_link(format!("/proc/{tid}/fd/{number}")).unwrap_or_default();
    let tells = ["mounts", "mountinfo", "mountstats", "swaps", "mdstat"];
    name.starts_with("/sys")
        || name.starts_with("/proc/sys")
        || name.starts_with("/proc")
            && name
                .file_name()
                .is_some_and(|name| tells.iter().any(|candidate| name == *candidate))
}
