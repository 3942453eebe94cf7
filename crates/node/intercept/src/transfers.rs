//! `splice`, `sendfile` and `copy_file_range`, which the node's kernel executes on proxy files.
//!
//! It would read the source through its page cache, at its own position and up to the size that it last saw. With
//! `O_DIRECT`, each read reaches home like a `read` call instead (`proxies::offsets`).
//!
//! That kernel does not take a proxy file for a pipe, so `tee` and `vmsplice` on one move the process home. A `splice` that
//! depends on one fails instead, if the program [`falls_back`].

use std::fs::File;
use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_guests::GuestThread;
use afield_guests::descriptors::{Descriptor, look_up};
use afield_guests::sys::memory;
use afield_link::wire::{CallHeader, HandleOp};
use afield_linux::proc::{self, Census, FileClass, Holders};
use afield_linux::{Errno, Pid};
use afield_proxies::{Proxies, Transfer};
use rustix::fs::{SealFlags, fcntl_get_seals};
use tracing::debug;
use zerocopy::IntoBytes;

use crate::forward::homecoming_header;
use crate::inquiries::Inquiry;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};
use crate::members::is_on_fuse;
use crate::{Calls, Descriptors};

/// Handles `splice` and `sendfile`.
pub(crate) fn splice(
    calls: &Arc<Calls>,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let [first, second, third, _, _, flags] = call.arguments.map(|argument| argument as u32);
    if call.number == nr::SPLICE
        && call.arguments[4] != 0
        && !is_pipe(call.tid, first)
        && !is_pipe(call.tid, third)
    {
        let handles = [first, third]
            .into_iter()
            .filter_map(|number| Some(descriptors.open_file(call.tid, number)?.0));
        let streams = Vec::from_iter(handles.filter(|&handle| !calls.proxies.handles().is_seekable(handle)));
        if !streams.is_empty() {
            if falls_back(calls, call) {
                return Err(Errno::EINVAL);
            }
            refer_pipes(
                Inquiry::new(calls, call),
                homecoming_header(call),
                streams,
                Err(Errno::EINVAL),
            );
            return Ok(Verdict::Later);
        }
    }

    let number = if call.number == nr::SPLICE { first } else { second };
    let waits =
        |number| look_up(call.tid, number).is_some_and(|file| file.flags & libc::O_NONBLOCK as u64 == 0);
    // Between two pipes, the kernel applies the target's `O_NONBLOCK` to the source too, and lets others read the target
    // while it waits. With a proxy file it does neither.
    let may_wait = call.number == nr::SPLICE && flags & libc::SPLICE_F_NONBLOCK == 0 && waits(number);

    let Some((handle, source)) = descriptors.open_file(call.tid, number) else {
        // A contained job has the node's own `/proc`.
        if is_synthetic(call.tid, number)
            && (!calls.context.guests.are_contained() || is_on_fuse(call.tid, number))
        {
            bypass_page_cache(
                calls,
                GuestThread {
                    tid: call.tid,
                    pid: call.pid,
                },
                number,
                false,
            )?;
        }
        let target = (may_wait && !waits(third)).then(|| descriptors.open_file(call.tid, third));
        return target
            .flatten()
            .map_or(Ok(EXECUTE), |(handle, _)| Ok(refer_pipe(calls, call, handle)));
    };

    let is_seekable = calls.proxies.handles().is_seekable(handle);
    if is_seekable && call.number == nr::SENDFILE {
        if call.arguments[2] == 0 {
            check_target(descriptors, call, handle, first)?;
        }
        let transfer =
            Transfer::new(call.pid, number, source, handle).with_visible_writes(is_on_fuse(call.tid, first));
        calls.proxies.begin_transfer(call.tid, transfer);
    }
    if source.flags & libc::O_DIRECT as u64 == 0 {
        bypass_page_cache(
            calls,
            GuestThread {
                tid: call.tid,
                pid: call.pid,
            },
            number,
            false,
        )?;
    }

    // A pipe is no valid source. Waiting for its proxy would lock the target against its reader.
    if !is_seekable && call.number == nr::SENDFILE && matches!(call.arguments, [_, _, 0, (1..), ..]) {
        return Ok(refuse_pipe(calls, call, handle));
    }

    match !is_seekable && may_wait && !(waits(third) && holds_reader(call.tid, third)) {
        true => Ok(refer_pipe(calls, call, handle)),
        false => Ok(EXECUTE),
    }
}

/// Handles `tee` and `vmsplice`, which only the kernel that has the pipe can execute.
pub(crate) fn use_pipe_buffers(
    calls: &Arc<Calls>,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Verdict {
    let numbers = &call.arguments[..if call.number == nr::TEE { 2 } else { 1 }];
    let handle = numbers
        .iter()
        .find_map(|&number| descriptors.home_handle(call.tid, number as u32));

    // With nothing to transfer they succeed on any file.
    handle
        .filter(|_| call.arguments[2] != 0)
        .map_or(EXECUTE, |handle| refer_pipe(calls, call, handle))
}

/// Handles `copy_file_range`, which is valid only for regular files.
pub(crate) fn copy_range(
    calls: &Arc<Calls>,
    descriptors: &Descriptors,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let (tid, [number, from, target, to, length, flags]) = (call.tid, call.arguments);
    if flags as u32 != 0 {
        // The kernel rejects them.
        return Ok(EXECUTE);
    }
    if descriptors.is_stream(tid, number) || descriptors.is_stream(tid, target) {
        return Err(Errno::EINVAL);
    }

    let (number, target) = (number as u32, target as u32);
    let (Some(source), Some(target)) = (
        End::of(descriptors, tid, number, from)?,
        End::of(descriptors, tid, target, to)?,
    ) else {
        return Ok(EXECUTE);
    };
    match (source.handle, target.handle) {
        (None, _) if is_synthetic(tid, number) => return Err(Errno::EXDEV),
        (None, None) => return Ok(EXECUTE),
        // The kernel would compare the wrong ranges to see whether they overlap.
        (one, other) if one == other && (from == 0 || to == 0) => return Err(Errno::EINVAL),
        _ => {}
    }

    let (proxies, copy) = (
        &calls.proxies,
        RangeCopy {
            source,
            target,
            length,
        },
    );
    if let Some(handle) = source.handle {
        proxies.settle_file(call.caller(), handle);
    }

    let inquiry = Inquiry::new(calls, call);
    match target.handle.filter(|_| target.inode(&calls.proxies).is_none()) {
        Some(handle) => inquiry.stat(handle, move |inquiry, _| copy.measure(inquiry)),
        None => copy.measure(inquiry),
    }
    Ok(Verdict::Later)
}

/// The source or target of a `copy_file_range`.
#[derive(Clone, Copy)]
struct End {
    number: u32,
    file: Descriptor,
    /// Set if the file is open at home.
    handle: Option<u64>,
    /// `None` for home's offset.
    start: Option<i64>,
}

impl End {
    /// `address` is that of an explicit offset, or 0. Returns `None` if the descriptor is not open.
    fn of(descriptors: &Descriptors, tid: Pid, number: u32, address: u64) -> Result<Option<Self>, Errno> {
        let Some(file) = look_up(tid, number) else {
            return Ok(None);
        };

        let handle = descriptors.open_file(tid, number).map(|(handle, _)| handle);
        let mut start = handle.is_none().then_some(file.offset);
        if address != 0 {
            memory::read(tid, address, start.insert(0).as_mut_bytes())?;
        }
        Ok(Some(Self {
            number,
            file,
            handle,
            start,
        }))
    }

    fn inode(&self, proxies: &Proxies) -> Option<u64> {
        self.handle.map_or(Some(self.file.inode), |handle| {
            proxies.handles().home_inode(handle)
        })
    }
}

/// A `copy_file_range` with at least one end that is open at home.
#[derive(Clone, Copy)]
struct RangeCopy {
    source: End,
    target: End,
    length: u64,
}

impl RangeCopy {
    /// Asks home for the source's size and offset.
    fn measure(self, inquiry: Inquiry) {
        let Some(handle) = self.source.handle else {
            let start = self.source.start.unwrap_or_default();
            return self.execute(inquiry, start, i64::MAX);
        };

        inquiry.stat(handle, move |inquiry, size| match self.source.start {
            Some(start) => self.execute(inquiry, start, size),
            None => inquiry.ask(
                HandleOp::Seek,
                handle,
                (0, libc::SEEK_CUR as u64),
                move |inquiry, reply| match reply.result {
                    start @ 0.. => self.execute(inquiry, start, size),
                    _ => inquiry.execute_unless(Err(Errno::EINVAL)),
                },
            ),
        });
    }

    fn execute(self, inquiry: Inquiry, start: i64, size: i64) {
        let Self {
            source,
            target,
            length,
        } = self;
        let Inquiry { calls, call } = &inquiry;

        // The node's kernel takes each open file at home for another inode, so it notices no overlap.
        let rest = size.saturating_sub(start).max(0);
        let distance = target.start.map_or(0, |other| other.abs_diff(start));
        if source.inode(&calls.proxies) == target.inode(&calls.proxies) && distance < length.min(rest as u64)
        {
            return inquiry.execute_unless(Err(Errno::EINVAL));
        }

        let prepared = source.handle.map_or(Ok(()), |handle| {
            let transfer = Transfer::new(call.pid, source.number, source.file, handle)
                .with_visible_writes(is_on_fuse(call.tid, target.number));
            let transfer = transfer.limited(source.start.unwrap_or(source.file.offset), rest);
            calls.proxies.begin_transfer(call.tid, transfer);
            bypass_page_cache(
                calls,
                GuestThread {
                    tid: call.tid,
                    pid: call.pid,
                },
                source.number,
                true,
            )
        });
        inquiry.execute_unless(prepared);
    }
}

/// Refuses a `sendfile` after which home's offset of `source` could be wrong.
fn check_target(
    descriptors: &Descriptors,
    call: &InterceptedCall,
    source: u64,
    target: u32,
) -> Result<(), Errno> {
    let is_refused = match descriptors.open_file(call.tid, target) {
        // Both the reads and the writes would advance the offset.
        Some((handle, _)) => handle == source,
        // These may take less than has been read, and nothing would report that. For a pipe, the kernel reads only what fits.
        None => {
            let link = proc::link(&format!("{}/fd/{target}", call.tid)).unwrap_or_default();
            let may_grow = |file| {
                fcntl_get_seals(file).is_ok_and(|seals| {
                    (SealFlags::SEAL | SealFlags::SHRINK | SealFlags::EXEC).contains(seals)
                })
            };
            let class = FileClass::of(&link);
            class.is_socket()
                || !is_on_fuse(call.tid, target) && may_fill_up(call, target)
                || class.is_anonymous_inode()
                || link == b"/dev/full"
                || class == FileClass::Memfd
                    && !File::open(format!("/proc/{}/fd/{target}", call.tid)).is_ok_and(may_grow)
        }
    };
    if is_refused { Err(Errno::EINVAL) } else { Ok(()) }
}

/// Returns whether a size limit or a full disk may cut short a `sendfile` to a file on the node.
fn may_fill_up(call: &InterceptedCall, target: u32) -> bool {
    // A memfd has no disk. Elsewhere, other writers and quotas make the free space meaningless.
    let path = format!("/proc/{}/fd/{target}", call.tid);
    match FileClass::of_descriptor(call.tid, target) {
        Ok(FileClass::Memfd) => {
            proc::soft_limit(call.tid, rustix::process::Resource::Fsize) != Some(u64::MAX)
        }
        _ => std::fs::metadata(path).is_ok_and(|file| file.is_file()),
    }
}

/// Prepares the source, or returns the error after which programs fall back to `read`.
fn bypass_page_cache(
    calls: &Calls,
    GuestThread { tid, pid }: GuestThread,
    number: u32,
    refreshes: bool,
) -> Result<(), Errno> {
    calls
        .installer
        .set_direct(
            calls.context.guests.process_in_sandbox(tid, pid),
            number,
            refreshes,
        )
        .map_err(|error| {
            debug!("descriptor {number} of {pid}: {error}");
            Errno::EINVAL
        })
}

/// Returns whether a descriptor refers to a file in home's `/proc` or `/sys`, whose size says nothing.
fn is_synthetic(tid: Pid, number: u32) -> bool {
    let name = proc::link(&format!("{tid}/fd/{number}")).unwrap_or_default();
    name.starts_with(b"/proc/") || name.starts_with(b"/sys/")
}

/// Returns whether a thread has the read end of the pipe `number`, as it does if that is only its buffer.
fn holds_reader(tid: Pid, number: u32) -> bool {
    let Some(pipe) = look_up(tid, number) else {
        return false;
    };
    let is_reader = |other| {
        look_up(tid, other).is_some_and(|other| {
            (other.mount, other.inode) == (pipe.mount, pipe.inode)
                && other.flags as i32 & libc::O_ACCMODE != libc::O_WRONLY
        })
    };
    is_reader(number.wrapping_sub(1))
        || matches!(
            Census::without_links(tid).find(|open| is_reader(open.number), |_| false),
            Holders::Some(_)
        )
}

/// Returns whether a descriptor refers to a pipe of the node's kernel.
fn is_pipe(tid: Pid, number: u32) -> bool {
    FileClass::of_descriptor(tid, number).is_ok_and(FileClass::is_pipe)
}

/// Returns whether the caller can be expected to use `read` and `write` if `call` fails. Programs do that only after their first `splice`.
///
/// Those calls are buffered, whereas a `splice` at home would take a round trip for each pipeful.
fn falls_back(calls: &Calls, call: &InterceptedCall) -> bool {
    let register = calls.context.guests.lock();
    call.number == nr::SPLICE
        && register
            .process(call.pid)
            .is_none_or(|process| !process.is_parted_from_pipes)
}

/// Lets the node's kernel execute a call, or fails it with `EINVAL` if `handle` is a pipe.
fn refuse_pipe(calls: &Arc<Calls>, call: &InterceptedCall, handle: u64) -> Verdict {
    Inquiry::new(calls, call).check_pipe(handle, |inquiry, is_pipe| {
        inquiry.execute_unless(if is_pipe { Err(Errno::EINVAL) } else { Ok(()) });
    });
    Verdict::Later
}

/// Lets the node's kernel execute a call, unless `handle` is a pipe. The caller then falls back or moves home.
fn refer_pipe(calls: &Arc<Calls>, call: &InterceptedCall, handle: u64) -> Verdict {
    if falls_back(calls, call) {
        return refuse_pipe(calls, call, handle);
    }

    refer_pipes(
        Inquiry::new(calls, call),
        homecoming_header(call),
        vec![handle],
        Ok(()),
    );
    Verdict::Later
}

/// Lets home fail the call or take the process back, if one of `handles` is a pipe. The outcome is `otherwise` if none is.
fn refer_pipes(inquiry: Inquiry, header: CallHeader, mut handles: Vec<u64>, otherwise: Result<(), Errno>) {
    let Some(handle) = handles.pop() else {
        return inquiry.execute_unless(otherwise);
    };

    inquiry.check_pipe(handle, move |inquiry, is_pipe| match is_pipe {
        true => inquiry.request_homecoming(&header),
        false => refer_pipes(inquiry, header, handles, otherwise),
    });
}
