//! Reads from files, pipes, sockets and terminals.

use std::sync::Arc;

use afield_home_sys::interrupt::Flag;
use afield_home_sys::object;
use afield_home_sys::stream::ready_for;
use afield_link::sys::RawSliceMut;
use rustix::event::PollFlags;

use super::{Operation, Outcome, is_nonblocking};
use crate::Deputy;
use crate::handles::FileKind;

impl Deputy {
    /// Serves a guest's read from a pipe or socket, placing the data in memory shared with the node. This is
    /// possible only if the node and home are the same machine. A read that has to block runs on a worker
    /// thread.
    fn begin_shared_read(self: &Arc<Self>, operation: Operation) {
        let counted = |result: Result<usize, i32>| Outcome::plain(result.map(|count| count as i64));
        let read = |operation: &Operation, flag: Option<&Flag>| {
            let buffer = operation
                .shared_buffer()
                .unwrap_or_else(|| RawSliceMut::from(&mut [][..]));
            match flag {
                None => object::read_now(operation.file(), &buffer, None),
                Some(flag) => object::read(flag, operation.file(), &buffer, None),
            }
        };
        let outcome = match read(&operation, None) {
            Err(libc::EOPNOTSUPP) if operation.nonblocking && is_nonblocking(operation.file()) => {
                counted(read(&operation, Some(&Flag::default())))
            }
            Err(libc::EAGAIN | libc::EOPNOTSUPP) => {
                if !operation.nonblocking || !ready_for(operation.file(), PollFlags::IN).is_empty() {
                    return self.in_worker(operation, move |_, worker, operation| {
                        counted(worker.wait(|flag| read(operation, Some(flag))))
                    });
                }
                Outcome::error(libc::EAGAIN)
            }
            result => counted(result),
        };
        self.reply_with_readiness(&operation, outcome);
    }

    pub(super) fn begin_read(self: &Arc<Self>, operation: Operation) {
        if operation.handle.kind == FileKind::Terminal {
            return self.read_terminal(operation);
        }
        if operation.is_shared() {
            return self.begin_shared_read(operation);
        }
        let mut bytes = vec![0u8; operation.size];
        let mut done = 0;
        match object::read_now(
            operation.file(),
            &RawSliceMut::from(&mut bytes[..]),
            operation.position(),
        ) {
            // On a regular file, a short read may cover only the part in the page cache.
            Ok(count) if operation.handle.kind != FileKind::Regular || count == bytes.len() => {
                bytes.truncate(count);
                return self.reply_with_readiness(&operation, Outcome::read(bytes));
            }
            Ok(count) => done = count,
            Err(libc::EOPNOTSUPP) if operation.nonblocking && is_nonblocking(operation.file()) => {
                // A FIFO opened with `O_NONBLOCK`. Only a real read can tell whether it is at end of file.
                let outcome = match rustix::io::read(operation.file(), &mut bytes[..]) {
                    Ok(count) => {
                        bytes.truncate(count);
                        Outcome::read(bytes)
                    }
                    Err(errno) => Outcome::error(errno.raw_os_error()),
                };
                return self.reply_with_readiness(&operation, outcome);
            }
            Err(libc::EAGAIN | libc::EOPNOTSUPP) => {
                if operation.nonblocking
                    && operation.handle.kind != FileKind::Regular
                    && ready_for(operation.file(), PollFlags::IN).is_empty()
                {
                    return self.reply_with_readiness(&operation, Outcome::error(libc::EAGAIN));
                }
            }
            Err(errno) => return self.reply_with_readiness(&operation, Outcome::error(errno)),
        }
        // Keep the bytes already read: they have advanced the shared file position.
        bytes.truncate(done);
        bytes.shrink_to_fit();
        self.in_worker(operation, move |_, worker, operation| {
            // Freshly allocated pages stay untouched until the kernel fills them.
            let kept = &bytes;
            let mut bytes = vec![0u8; operation.size];
            bytes[..done].copy_from_slice(kept);
            let position = operation.position().map(|offset| offset + done as i64);
            let result = operation.transfer(worker, |flag| {
                object::read(
                    flag,
                    operation.file(),
                    &RawSliceMut::from(&mut bytes[done..]),
                    position,
                )
            });
            match result {
                Ok(count) => {
                    bytes.truncate(done + count);
                    Outcome::read(bytes)
                }
                Err(_) if done > 0 => {
                    bytes.truncate(done);
                    Outcome::read(bytes)
                }
                Err(errno) => Outcome::error(errno),
            }
        });
    }

    /// Executes a guest's read from a terminal. The read runs on a worker thread, because it may block.
    fn read_terminal(self: &Arc<Self>, operation: Operation) {
        self.in_worker(operation, move |deputy, worker, operation| {
            if operation.nonblocking
                && !is_nonblocking(operation.file())
                && ready_for(operation.file(), PollFlags::IN).is_empty()
            {
                return Outcome::error(libc::EAGAIN);
            }
            let mut bytes = match operation.is_shared() {
                true => Vec::new(),
                false => vec![0u8; operation.size],
            };
            let result = deputy.with_terminal(operation, || {
                worker.wait(|flag| {
                    let buffer = operation
                        .shared_buffer()
                        .unwrap_or_else(|| RawSliceMut::from(&mut bytes[..]));
                    object::read(flag, operation.file(), &buffer, operation.position())
                })
            });
            match result {
                Ok(count) if operation.is_shared() => Outcome::plain(Ok(count as i64)),
                Ok(count) => {
                    bytes.truncate(count);
                    Outcome::read(bytes)
                }
                Err(errno) => Outcome::error(errno),
            }
        });
    }
}
