//! Writes to files, pipes, sockets and terminals, and writes back shared mappings.

use std::sync::Arc;

use afield_home_sys::interrupt::Flag;
use afield_home_sys::stream::ready_for;
use afield_home_sys::{object, proc, signals};
use afield_link::wire::Variant;
use afield_link::{wire, write_ranges};
use afield_linux::{Errno, scatter};
use afield_proto::messages::FromDeputy;
use rustix::event::PollFlags;
use rustix::fs::OFlags;

use super::{Operation, Outcome};
use crate::handles::FileKind;
use crate::workers::{Worker, Workers};

pub(super) fn begin_write(workers: &Arc<Workers>, operation: Operation) {
    if operation.variant == Variant::WriteBack {
        // Write inline, so that the data is in the file before any later message takes effect.
        let outcome = write_back_mapped(&operation);
        if let Err(errno) = outcome.result {
            let (path, error) = (proc::shown_path(operation.file()), std::io::Error::from(errno));
            operation.channel.send_message(
                0,
                &FromDeputy::StoresLost(format!("cannot write {path:?}: {error}")),
            );
        }
        return operation.finish(outcome);
    }
    if operation.variant == Variant::SpliceWrite
        && operation.handle.kind == FileKind::Regular
        && rustix::fs::fcntl_getfl(operation.file()).is_ok_and(|flags| flags.contains(OFlags::APPEND))
    {
        return operation.finish(Outcome::error(Errno::EINVAL));
    }

    // The vectored call below would not send an empty datagram.
    let delivered = operation.delivered;
    if operation.data().is_empty()
        || operation.handle.kind == FileKind::Terminal
        || delivered > 0
        || call_flags(&operation) != 0
    {
        return write_in_worker(workers, operation, delivered);
    }

    let data = operation.data();
    let length = data.len();
    let mut done = 0;
    match object::write_now(operation.file(), data, operation.position()) {
        Ok(count)
            if count == length || operation.nonblocking && operation.handle.kind != FileKind::Regular =>
        {
            return operation.finish(Outcome::plain(Ok(count as i64)));
        }
        Ok(count) => done = count,
        // A FIFO that polls as full may still have room in its last page.
        Err(Errno::EOPNOTSUPP)
            if rustix::fs::fcntl_getfl(operation.file())
                .is_ok_and(|flags| flags.contains(OFlags::NONBLOCK)) => {}
        Err(Errno::EAGAIN | Errno::EOPNOTSUPP) => {
            if operation.nonblocking
                && operation.handle.kind != FileKind::Regular
                && ready_for(operation.file(), PollFlags::OUT).is_empty()
            {
                return operation.finish(Outcome::error(Errno::EAGAIN));
            }
        }
        Err(errno) => {
            return operation.finish(Outcome::write_error(operation.file(), errno));
        }
    }

    write_in_worker(workers, operation, done);
}

/// Returns the flags of the guest's `pwritev2` that affect the result.
fn call_flags(operation: &Operation) -> i32 {
    const FLAGS: i32 = libc::RWF_APPEND | libc::RWF_NOAPPEND | libc::RWF_DSYNC | libc::RWF_SYNC;
    match operation.handle.kind {
        FileKind::Regular => operation.argument as i32 & FLAGS,
        _ => 0,
    }
}

fn write_in_worker(workers: &Arc<Workers>, operation: Operation, done: usize) {
    operation.submit(workers, move |worker, operation| {
        write_all(worker, operation, done)
    });
}

/// Writes all data like a blocking `write`, stopping early only on an error or interruption.
fn write_all(worker: &mut Worker<'_>, operation: &Operation, mut done: usize) -> Outcome {
    let data = operation.data();
    loop {
        let catches = signals::caught_count();
        let position = operation.position().map(|offset| offset + done as i64);
        let result = operation.with_terminal(|| {
            operation.transfer(worker, |flag| {
                let write = |flag: &Flag| match call_flags(operation) {
                    0 => object::write(flag, operation.file(), &data[done..], position),
                    flags => object::write_with(operation.file(), &data[done..], position, flags),
                };
                match write(flag) {
                    // A signal only interrupts a write that waits. ZeroMQ aborts if one to an eventfd fails.
                    Err(Errno::EINTR)
                        if operation.handle.kind != FileKind::Terminal
                            && data.len() <= libc::PIPE_BUF
                            && !ready_for(operation.file(), PollFlags::OUT).is_empty() =>
                    {
                        write(&Flag::default())
                    }
                    result => result,
                }
            })
        });

        match result {
            Ok(count) => {
                done += count;
                // A short write means the file is full or at a limit, which the guest's next write will
                // report.
                let whole = done == data.len() || count == 0;
                if whole || operation.nonblocking || worker.cancelled() {
                    return Outcome::plain(Ok(done as i64));
                }
            }
            Err(Errno::EINTR) if !worker.cancelled() && signals::caught_count() == catches => {}
            Err(errno) if done > 0 => {
                operation.save_error(errno);
                // Only a pipe raises its signal together with a count. Other files do so at the next write.
                let notes = Outcome::write_error(operation.file(), errno).notes;
                return Outcome {
                    notes: if notes == wire::reply_flags::PIPE_SIGNAL {
                        notes
                    } else {
                        0
                    },
                    ..Outcome::plain(Ok(done as i64))
                };
            }
            Err(Errno::EINTR) if !worker.cancelled() => {
                return Outcome::error(Errno::from_raw(wire::RESTART));
            }
            Err(errno) => return Outcome::write_error(operation.file(), errno),
        }
    }
}

/// Writes back data from a shared mapping. Never extends the file, which may have been truncated since.
fn write_back_mapped(operation: &Operation) -> Outcome {
    let data = operation.data();
    let length = data.len();
    let flags = rustix::fs::fcntl_getfl(operation.file()).unwrap_or(OFlags::APPEND);
    let flags = if flags.contains(OFlags::APPEND) {
        libc::RWF_NOAPPEND
    } else {
        0
    };
    let decode = |position| write_ranges::decode_at(position as u64, data);
    let Some(Ok(ranges)) = operation.position().map(decode) else {
        return Outcome::error(Errno::EIO);
    };

    let remaining = scatter::store(operation.file(), &ranges);
    let size = match rustix::fs::fstat(operation.file()) {
        Ok(status) => status.st_size as u64,
        Err(errno) => return Outcome::error(Errno::from(errno)),
    };
    for &(mut position, bytes) in remaining {
        let mut rest = &bytes[..bytes.len().min(size.saturating_sub(position) as usize)];
        while !rest.is_empty() {
            match object::write_with(operation.file(), rest, Some(position as i64), flags) {
                Ok(count) => {
                    rest = &rest[count..];
                    position += count as u64;
                }
                Err(errno) => return Outcome::write_error(operation.file(), errno),
            }
        }
    }
    Outcome::plain(Ok(length as i64))
}
