//! Memory files (`memfd_create`): home gets a copy.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_link::promotion::{Kind, Making};
use afield_link::wire::HandleOp;
use zerocopy::IntoBytes;

use super::contents::{self, Memory};
use super::{Refusal, ask};
use crate::Doors;
use crate::descriptors::{Descriptor, look_up};
use crate::forwarded::Call;
use crate::sys::seccomp::descriptor_of;

/// Most bytes that are sent at a time.
const PIECE_BYTES: usize = 1 << 20;

/// A memory file on its way home.
struct Copying {
    memory: Memory,
    /// As the sender has it open.
    descriptor: Descriptor,
    handle: u64,
    /// Bytes that have gone.
    done: u64,
    then: OnCopied,
}

/// What home has made.
#[derive(Debug, Clone, Copy)]
pub(super) struct Copied {
    pub(super) handle: u64,
    pub(super) size: u64,
    pub(super) offset: i64,
}

/// What is done with it.
pub(super) type OnCopied = Box<dyn FnOnce(&Arc<Doors>, Call, Result<Copied, Refusal>) + Send>;

/// The sender's descriptor of a memory file.
pub(super) fn open(doors: &Doors, call: &Call, number: u32) -> Result<OwnedFd, Refusal> {
    // The kernel copies descriptors of processes, not of threads.
    let register = doors.mount.guests.lock();
    let leader = register.process(call.pid).map(|process| process.leader);
    drop(register);
    descriptor_of(leader.unwrap_or(call.tid), number as i32)
        .map_err(|error| Refusal::Failed(crate::sys::errno(&error)))
}

/// Has home make a memory file as the sender has it under a number.
pub(super) fn copy(doors: &Arc<Doors>, call: Call, (number, link): (u32, &[u8]), then: OnCopied) {
    let memory = open(doors, &call, number).and_then(|file| contents::of_memory(file, link));
    let (memory, descriptor) = match (memory, look_up(call.tid, number)) {
        (Ok(memory), Some(descriptor)) => (memory, descriptor),
        (Err(refusal), _) => return then(doors, call, Err(refusal)),
        (_, None) => return then(doors, call, Err(Refusal::Failed(libc::EBADF))),
    };
    let handle = doors.installer.new_handles(1);
    let making = Making {
        kind: (Kind::Memory as u32).into(),
        flags: [0.into(); 2],
        padding: 0.into(),
        ends: [handle.into(), 0.into()],
        value: 0.into(),
    };
    let mut request = making.as_bytes().to_vec();
    request.extend_from_slice(&memory.name);
    let copying = Copying {
        memory,
        descriptor,
        handle,
        done: 0,
        then,
    };
    ask(
        doors,
        call,
        (HandleOp::Make, handle, (0, 0, 0)),
        (&request, 0),
        Box::new(move |doors, call, result| match result {
            Ok(_) => copying.go_on(doors, call),
            Err(refusal) => (copying.then)(doors, call, Err(refusal)),
        }),
    );
}

impl Copying {
    /// Sends the next piece, or seals what has gone.
    fn go_on(mut self, doors: &Arc<Doors>, call: Call) {
        let mut piece = Vec::new();
        let count = loop {
            let length = PIECE_BYTES.min((self.memory.size - self.done) as usize);
            if length == 0 {
                return self.seal(doors, call);
            }
            piece.resize(length, 0);
            let count = match rustix::io::pread(&self.memory.file, &mut piece[..], self.done) {
                Ok(count) if count > 0 => count,
                Ok(_) => return self.fail(doors, call, Refusal::Failed(libc::EIO)),
                Err(errno) => return self.fail(doors, call, Refusal::Failed(errno.raw_os_error())),
            };
            piece.truncate(count);
            // What has never been stored to is not sent; the last byte says how long the file is.
            let is_last = self.done + count as u64 == self.memory.size;
            if is_last || piece.iter().any(|&byte| byte != 0) {
                break count;
            }
            self.done += count as u64;
        };
        let (handle, offset) = (self.handle, self.done as i64);
        ask(
            doors,
            call,
            (HandleOp::Write, handle, (offset, 0, 0)),
            (&piece, 0),
            Box::new(move |doors, call, result| match result {
                // No less, unless home has no room.
                Ok(reply) if reply.result == count as i64 => {
                    self.done += count as u64;
                    self.go_on(doors, call);
                }
                Ok(_) => self.fail(doors, call, Refusal::Failed(libc::ENOSPC)),
                Err(refusal) => self.fail(doors, call, refusal),
            }),
        );
    }

    fn seal(self, doors: &Arc<Doors>, call: Call) {
        let argument = u64::from(self.memory.mode) << 32 | u64::from(self.memory.seals);
        let flags = self.descriptor.flags as u32 & !(libc::O_CLOEXEC as u32);
        let handle = self.handle;
        ask(
            doors,
            call,
            (HandleOp::Seal, handle, (self.descriptor.offset, argument, 0)),
            (&[], flags),
            Box::new(move |doors, call, result| match result {
                Ok(_) => {
                    let copied = Copied {
                        handle,
                        size: self.memory.size,
                        offset: self.descriptor.offset,
                    };
                    (self.then)(doors, call, Ok(copied));
                }
                Err(refusal) => self.fail(doors, call, refusal),
            }),
        );
    }

    fn fail(self, doors: &Arc<Doors>, call: Call, refusal: Refusal) {
        doors.close_object(call.pid, self.handle);
        (self.then)(doors, call, Err(refusal));
    }
}
