//! Prepares the reads of `io_submit` on files that are open at home.
//!
//! The node's kernel ends such a read at the size that it last saw, without asking the FUSE server.

use std::collections::BTreeSet;
use std::sync::Arc;

use afield_guests::sys::memory;
use afield_linux::Pid;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

use crate::inquiries::Inquiry;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};
use crate::{Calls, Descriptors};

/// The default of `fs.aio-max-nr`.
const REQUESTS_MAX: u64 = 1 << 16;

/// `IOCB_CMD_PREAD` and `IOCB_CMD_PREADV`.
const READS: [u16; 2] = [0, 7];

/// The start of `struct iocb`.
#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct Request {
    unused: [u64; 2],
    opcode: u16,
    priority: u16,
    number: u32,
}

pub(crate) fn submit(calls: &Arc<Calls>, descriptors: &Descriptors, call: &InterceptedCall) -> Verdict {
    let [_, count, list, ..] = call.arguments;
    // The kernel also stops at the first request that it cannot read.
    let requests =
        (0..count.min(REQUESTS_MAX)).map_while(|index| request_at(call.tid, list.wrapping_add(8 * index)));
    let numbers = BTreeSet::from_iter(
        requests
            .filter(|it| READS.contains(&it.opcode))
            .map(|it| it.number),
    );

    let files = numbers
        .into_iter()
        .filter_map(|number| Some((number, descriptors.home_handle(call.tid, number)?)));
    let files = Vec::from_iter(files.filter(|&(number, _)| !descriptors.is_stream(call.tid, number.into())));
    if files.is_empty() {
        return EXECUTE;
    }

    refresh_sizes(Inquiry::new(calls, call), files);
    Verdict::Later
}

fn request_at(tid: Pid, pointer: u64) -> Option<Request> {
    let (mut address, mut request) = (0u64, Request::new_zeroed());
    memory::read(tid, pointer, address.as_mut_bytes()).ok()?;
    memory::read(tid, address, request.as_mut_bytes()).ok()?;
    Some(request)
}

/// Executes the call once the kernel has the size of each of `files`, given by descriptor and handle.
fn refresh_sizes(inquiry: Inquiry, mut files: Vec<(u32, u64)>) {
    let Some((number, handle)) = files.pop() else {
        return inquiry.execute_unless(Ok(()));
    };

    inquiry.stat(handle, move |inquiry, _| {
        inquiry.refresh_size(number);
        refresh_sizes(inquiry, files);
    });
}
