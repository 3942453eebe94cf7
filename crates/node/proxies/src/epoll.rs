//! Makes `epoll` refuse home's regular files in a contained job. The node's kernel accepts any FUSE file.
//!
//! Intercepting `epoll_ctl` would slow down every socket, and let a signal fail the call. But the kernel polls a file that it adds, and
//! the caller of that request is stopped to have its call undone. Under a debugger, the file stays registered and is always ready.

use afield_abi::fuse::{POLL_SCHEDULE_NOTIFY, PollReply, PollRequest};
use afield_context::tracer::{Correction, TracerCommand};
use afield_file_client::request::{Request, data_reply};
use afield_guests::calls::is_pollable_synthetic;
use afield_guests::descriptors::current_call;
use afield_linux::arch::nr;
use afield_linux::proc::Status;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use crate::Proxies;

pub fn poll_reply(request: &Request<'_>, events: i16) -> Vec<u8> {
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

impl Proxies {
    /// Handles member `tid`'s poll of a regular file if it comes from `epoll_ctl`, and returns whether it does.
    pub fn refuse_epoll(&self, request: &Request<'_>, tid: Pid) -> Result<bool, Errno> {
        let may_wait = request.record::<PollRequest>()?.flags & POLL_SCHEDULE_NOTIFY != 0;
        let Some(correction) = may_wait.then(|| refusal(tid)).flatten() else {
            return Ok(false);
        };

        // Another thread must get no event in the meantime.
        self.queues.tracer.order(TracerCommand::Correct {
            tid,
            correction,
            reply: poll_reply(request, 0),
        });
        Ok(true)
    }
}
