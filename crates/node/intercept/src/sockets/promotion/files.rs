//! Lets guests share an open file description with processes at home. The file is opened at home, so that
//! home's kernel keeps the one offset that they all use.

use std::collections::BTreeSet;
use std::sync::Arc;

use afield_guests::descriptors::{Descriptor, look_up};
use afield_link::wire::{HandleOp, Variant};
use afield_linux::{Errno, Pid, ThreadFd};
use afield_proxies::ObjectKind;
use afield_proxies::{Operation, Proxies};
use afield_trace::{Handle, Order, Task, Watch};
use afield_tree::Tree;

use super::survey::{DescriptorRef, Object};
use super::{OnPromoted, Passed, Promotion, Promotions, Refusal, ask, enter};
use crate::Calls;
use crate::forwarded::{Call, Reply};
use crate::installer::Installer;
use crate::sockets::send::REOPEN_FLAGS;

/// An open file that a guest passes to a process at home with `SCM_RIGHTS`. The sender and receiver must
/// share the file offset.
///
/// `index` is the descriptor's position in the message, and `number` is its number in the sender. `inode` is
/// the file's FUSE inode id.
#[derive(Debug, Clone, Copy)]
pub(in crate::sockets) struct SharedFile {
    pub(in crate::sockets) index: usize,
    pub(in crate::sockets) number: u32,
    pub(in crate::sockets) inode: u64,
}

/// Returns home's file handle for descriptor `number` of guest `pid`. Returns `None` unless the open file
/// holds a lock. The lock belongs to that handle, so reopening the file would not share the lock.
///
/// Blocks while the sandbox's init process probes the descriptor.
pub fn locked_file(
    tree: &Tree,
    installer: &Installer,
    pid: Pid,
    number: u32,
) -> std::io::Result<Option<u64>> {
    if !tree.cached().locks.has_handles() {
        return Ok(None);
    }

    let probe = tree.client().locks.new_probe();
    match installer.identify_file(pid, number, probe) {
        // A closed or `O_PATH` descriptor holds no lock.
        Err(error) if error.raw_os_error() == Some(libc::EBADF) => return Ok(None),
        probed => probed?,
    }
    let mut client = tree.client();
    Ok(client
        .locks
        .take_probed(probe)
        .and_then(|handle| client.locked_handle(handle)))
}

/// Returns the handle of the open file behind a guest's descriptor, given the `handle` that its inode names.
///
/// They differ if the file was reopened, as through `/dev/stdin`. In that case this blocks while the sandbox's
/// init probes the descriptor.
pub fn own_handle(
    tree: &Tree,
    proxies: &Proxies,
    installer: &Installer,
    ThreadFd { tid: pid, number }: ThreadFd,
    handle: u64,
    file: &Descriptor,
) -> Result<u64, Errno> {
    let is_reopened = proxies.handles().is_reopened(handle) || proxies.is_special_reopened(file.inode);
    if !is_reopened || file.flags & libc::O_PATH as u64 != 0 {
        return Ok(handle);
    }

    let question = tree.client().locks.new_probe();
    let probed = installer.identify_file(pid, number, question);
    probed?;
    tree.client().locks.take_probed(question).ok_or(Errno::EBADF)
}

/// Like [`own_handle`], for a descriptor that leaves the node. Sends home the offset of a reopened file.
pub fn outgoing_handle(
    tree: &Tree,
    proxies: &Proxies,
    installer: &Installer,
    ThreadFd { tid: pid, number }: ThreadFd,
    handle: u64,
    file: &Descriptor,
) -> Result<u64, Errno> {
    let own = own_handle(tree, proxies, installer, ThreadFd::new(pid, number), handle, file)?;
    proxies.handles().set_local_flags(own, false);
    if own != handle {
        proxies.send_offset(pid, own, file.offset)?;
    }
    Ok(own)
}

/// Starts moving the open file descriptions of `files` to home. A guest is passing these files to a process
/// there with `SCM_RIGHTS`. Both sides must share one file offset.
pub(in crate::sockets) fn begin_files(
    calls: &Calls,
    promotions: &Arc<Promotions>,
    call: Call,
    files: &[SharedFile],
    then: OnPromoted,
) {
    let things = files.iter().map(|file| Object::File(file.number, file.inode));
    let passed = files.iter().map(|file| (file.index, file.number));
    let what = Passed {
        things: things.collect(),
        passed: passed.collect(),
        ..Passed::default()
    };

    enter(calls, promotions, call, what, then);
}

/// Asks the node's ptrace thread to intercept `lseek` in the guest thread that made `call`. Interception
/// starts when `call` returns. `then` runs once the ptrace thread has processed this command and all earlier
/// ones.
pub(super) fn when_watched(
    calls: &Arc<Calls>,
    call: Call,
    then: impl FnOnce(&Arc<Calls>, Call) + Send + 'static,
) {
    let (tid, own) = (call.tid, Arc::clone(calls));
    let go_on = move || own.with_memory(Box::new(move |calls| then(calls, call)));
    calls.tracer.send(Order::Watch {
        tid,
        watch: Watch::Seeks,
        then: Task(Box::new(go_on)),
    });
}

impl Promotion {
    /// Asks home to open the file behind the guest's descriptor `number`, with the same flags and offset. The
    /// guest can then share the open file description with processes at home.
    pub(super) fn open_file(mut self, calls: &Arc<Calls>, call: Call, thing: usize, number: u32, node: u64) {
        let Some((descriptor, flags)) =
            look_up(call.tid, number).zip(self.first(thing, 0).map(|holding| holding.flags))
        else {
            return self.fail(calls, call, Refusal::Failed(Errno::EBADF));
        };
        // `O_TMPFILE` includes `O_DIRECTORY`, with which the file could not be opened again.
        const TMPFILE: u32 = libc::O_TMPFILE as u32;
        let flags = if flags & TMPFILE == TMPFILE {
            flags & !TMPFILE
        } else {
            flags
        };
        let locked = match locked_file(&calls.tree, &calls.installer, call.pid, number) {
            Ok(locked) => locked.map(u64::to_le_bytes),
            Err(error) => {
                return self.fail(calls, call, Refusal::Failed(Errno::from(&error)));
            }
        };

        let offset = descriptor.offset;
        let then = move |calls: &Arc<Calls>, call: Call, result: Result<Reply, Refusal>| {
            /// The byte with which home reports that the file it opened is a regular file.
            const REGULAR: u8 = 2;
            let reply = match result {
                Ok(reply) => reply,
                Err(refusal) => return self.fail(calls, call, refusal),
            };
            let handle = reply.result as u64;
            calls.proxies.handles().add(handle, ObjectKind::File, offset);
            if reply.data.first() != Some(&REGULAR) {
                self.turn.made.push(handle);
                return self.fail(calls, call, Refusal::Directory(node));
            }

            // `mmap` does not ask for the size, and an access beyond it raises `SIGBUS`.
            let size = reply
                .data
                .last_chunk()
                .map_or(0, |size| u64::from_le_bytes(*size));
            calls.proxies.handles().set_size(handle, size);
            self.made_file(calls, call, thing, handle, flags, offset);
        };
        let how = u64::from(flags & REOPEN_FLAGS);
        let (variant, locked) = locked.as_ref().map_or((Variant::Replacement, &[][..]), |locked| {
            (Variant::LockedFile, locked)
        });
        let open = Operation {
            offset,
            argument: how,
            data: locked,
            ..Operation::for_call((HandleOp::Open, variant), node)
        };
        ask(calls, call, open, Box::new(then));
    }

    /// Returns one thread of each guest that holds a file whose offset home has taken over.
    pub(super) fn seeking_threads(&self, call: &Call) -> BTreeSet<Pid> {
        let thread = |holding: &DescriptorRef| match holding.pid == call.pid {
            true => call.tid,
            false => holding.leader,
        };
        let files = self.ends.iter().filter(|end| end.offset.is_some());
        files.flat_map(|end| self.holdings_of(end)).map(thread).collect()
    }
}

/// Starts intercepting `lseek` in the guests of `threads`. This must be a promotion's last step, because a thread that
/// awaits a filter takes no other injected calls.
pub(super) fn watch_seeks(tracer: &Handle, threads: BTreeSet<Pid>) {
    for tid in threads {
        tracer.send(Order::Watch {
            tid,
            watch: Watch::Seeks,
            then: Task(Box::new(|| ())),
        });
    }
}
