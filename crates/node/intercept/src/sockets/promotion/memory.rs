//! Copies memfds to home.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_context::Context;
use afield_guests::descriptors::{Descriptor, look_up};
use afield_link::promotion::{Contents, MakeRequest, Object};
use afield_link::wire::{self, HandleOp};
use afield_linux::Errno;
use afield_linux::pidfd::descriptor_of;
use afield_proxies::Operation;

use super::contents::{self, Memory};
use super::{Refusal, ask};
use crate::Calls;
use crate::forwarded::Call;

/// Maximum number of bytes per write request when copying a memfd to home.
const PIECE_BYTES: usize = 1 << 20;

/// State of a memfd copy to home that is in progress.
struct Copying {
    memory: Memory,
    /// The open flags and file offset of the memfd in the guest that is passing it.
    descriptor: Descriptor,
    handle: u64,
    /// Number of bytes copied so far.
    done: u64,
    then: OnCopied,
}

/// The handle, size and offset of the copy that home has made of a guest's memfd.
#[derive(Debug, Clone, Copy)]
pub(super) struct Copied {
    pub(super) handle: u64,
    pub(super) size: u64,
    pub(super) offset: i64,
}

/// Callback that receives the result of copying a guest's memfd to home.
pub(super) type OnCopied = Box<dyn FnOnce(&Arc<Calls>, Call, Result<Copied, Refusal>) + Send>;

/// Returns a duplicate of a guest's descriptor `number`, obtained with `pidfd_getfd`. `call` identifies the
/// guest.
pub(super) fn open(context: &Context, call: &Call, number: u32) -> Result<OwnedFd, Refusal> {
    // `pidfd_getfd` takes a process, not a thread.
    let register = context.guests.lock();
    let leader = register.process(call.pid).map(|process| process.leader);
    drop(register);
    descriptor_of(leader.unwrap_or(call.tid), number as i32)
        .map_err(|error| Refusal::Failed(Errno::from(&error)))
}

/// Copies a guest's memfd to home. `number` is the guest's descriptor for the memfd.
pub(super) fn copy(calls: &Arc<Calls>, call: Call, number: u32, link: &[u8], then: OnCopied) {
    let memory = open(&calls.context, &call, number).and_then(|file| contents::of_memory(file, link));
    let (memory, descriptor) = match (memory, look_up(call.tid, number)) {
        (Ok(memory), Some(descriptor)) => (memory, descriptor),
        (Err(refusal), _) => return then(calls, call, Err(refusal)),
        (_, None) => return then(calls, call, Err(Refusal::Failed(Errno::EBADF))),
    };
    let handle = calls.proxies.handles().allocate(1);
    let object = Object {
        ends: [Some(0), None],
        contents: Contents::Memfd {
            name: memory.name.clone(),
        },
    };
    let Ok(request) = wire::encode(&MakeRequest {
        handles: [handle, 0],
        object,
    }) else {
        return then(calls, call, Err(Refusal::TooLarge));
    };
    let copying = Copying {
        memory,
        descriptor,
        handle,
        done: 0,
        then,
    };
    ask(
        calls,
        call,
        Operation {
            data: &request,
            ..Operation::for_call(HandleOp::Make, handle)
        },
        Box::new(move |calls, call, result| match result {
            Ok(_) => copying.send_next_chunk(calls, call),
            Err(refusal) => (copying.then)(calls, call, Err(refusal)),
        }),
    );
}

impl Copying {
    /// Sends home the next chunk of a memfd's contents. After the last chunk, applies the memfd's seals to
    /// home's copy.
    fn send_next_chunk(mut self, calls: &Arc<Calls>, call: Call) {
        let mut piece = Vec::new();
        let count = loop {
            let length = PIECE_BYTES.min((self.memory.size - self.done) as usize);
            if length == 0 {
                return self.seal(calls, call);
            }
            piece.resize(length, 0);
            let count = match rustix::io::pread(&self.memory.file, &mut piece[..], self.done) {
                Ok(count) if count > 0 => count,
                Ok(_) => return self.fail(calls, call, Refusal::Failed(Errno::EIO)),
                Err(errno) => return self.fail(calls, call, Refusal::Failed(Errno::from(errno))),
            };
            piece.truncate(count);
            // Skip all-zero chunks except the last, which sets the file size.
            let is_last = self.done + count as u64 == self.memory.size;
            if is_last || piece.iter().any(|&byte| byte != 0) {
                break count;
            }
            self.done += count as u64;
        };
        let (handle, offset) = (self.handle, self.done as i64);
        ask(
            calls,
            call,
            Operation {
                offset,
                data: &piece,
                ..Operation::for_call(HandleOp::Write, handle)
            },
            Box::new(move |calls, call, result| match result {
                // A short write means that home is out of space.
                Ok(reply) if reply.result == count as i64 => {
                    self.done += count as u64;
                    self.send_next_chunk(calls, call);
                }
                Ok(_) => self.fail(calls, call, Refusal::Failed(Errno::ENOSPC)),
                Err(refusal) => self.fail(calls, call, refusal),
            }),
        );
    }

    fn seal(self, calls: &Arc<Calls>, call: Call) {
        let argument = u64::from(self.memory.mode) << 32 | u64::from(self.memory.seals);
        let flags = self.descriptor.flags as u32 & !(libc::O_CLOEXEC as u32);
        let handle = self.handle;
        ask(
            calls,
            call,
            Operation {
                offset: self.descriptor.offset,
                argument,
                flags,
                ..Operation::for_call(HandleOp::Seal, handle)
            },
            Box::new(move |calls, call, result| match result {
                Ok(_) => {
                    let copied = Copied {
                        handle,
                        size: self.memory.size,
                        offset: self.descriptor.offset,
                    };
                    (self.then)(calls, call, Ok(copied));
                }
                Err(refusal) => self.fail(calls, call, refusal),
            }),
        );
    }

    fn fail(self, calls: &Arc<Calls>, call: Call, refusal: Refusal) {
        calls.close_object(call.pid, self.handle);
        (self.then)(calls, call, Err(refusal));
    }
}
