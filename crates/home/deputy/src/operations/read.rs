//! Reads from files, pipes, sockets and terminals.

use std::sync::Arc;

use afield_home_sys::object;
use afield_home_sys::stream::ready_for;
use afield_link::wire::{Variant, reply_flags};
use afield_linux::Errno;
use rustix::event::PollFlags;
use rustix::fs::{Stat, fstat, makedev};
use rustix::termios::{LocalModes, tcgetattr};

use super::{Operation, Outcome, is_nonblocking};
use crate::handles::FileKind;
use crate::relayed_keys::Keyboard;
use crate::relayed_terminal::{self, Modes};
use crate::workers::{Worker, Workers};

pub(super) fn begin_read(workers: &Arc<Workers>, operation: Operation) {
    if operation.variant == Variant::NextKey {
        return operation.in_worker(workers, |worker, operation| {
            read_key(worker, operation).unwrap_or_else(Outcome::error)
        });
    }
    if operation.handle.kind == FileKind::Terminal {
        return read_terminal(workers, operation);
    }

    let mut bytes = vec![0u8; operation.size];
    let mut done = 0;
    match object::read_now(operation.file(), &mut bytes[..], operation.position()) {
        Ok(count) if count == bytes.len() || !may_stop_early(&operation) => {
            bytes.truncate(count);
            return operation.finish(Outcome::read(bytes));
        }
        Ok(count) => done = count,
        Err(Errno::EOPNOTSUPP)
            if operation.handle.kind != FileKind::Regular
                && operation.nonblocking
                && is_nonblocking(operation.file()) =>
        {
            // A FIFO opened with `O_NONBLOCK`. Only a real read can tell whether it is at end of file.
            let outcome = match rustix::io::read(operation.file(), &mut bytes[..]) {
                Ok(count) => {
                    bytes.truncate(count);
                    Outcome::read(bytes)
                }
                Err(errno) => Outcome::error(Errno::from(errno)),
            };
            return operation.finish(outcome);
        }
        Err(Errno::EAGAIN | Errno::EOPNOTSUPP) => {
            if operation.nonblocking
                && operation.handle.kind != FileKind::Regular
                && ready_for(operation.file(), PollFlags::IN).is_empty()
            {
                return operation.finish(Outcome::error(Errno::EAGAIN));
            }
        }
        Err(errno) => return operation.finish(Outcome::error(errno)),
    }

    // Keep the bytes already read: they have advanced the shared file position.
    bytes.truncate(done);
    bytes.shrink_to_fit();
    operation.in_worker(workers, move |worker, operation| {
        // Freshly allocated pages stay untouched until the kernel fills them.
        let kept = &bytes;
        let mut bytes = vec![0u8; operation.size];
        bytes[..done].copy_from_slice(kept);
        let position = operation.position().map(|offset| offset + done as i64);
        let result = operation.transfer(worker, |flag| {
            object::read(flag, operation.file(), &mut bytes[done..], position)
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

/// Returns whether a read that must not wait can be shorter than a normal one. It covers only the cached part of a
/// regular file, and ends on `/dev/zero` and `/dev/full` when another thread needs the CPU.
fn may_stop_early(operation: &Operation) -> bool {
    let gives_zeros = |status: Stat| [makedev(1, 5), makedev(1, 7)].contains(&status.st_rdev);
    match operation.handle.kind {
        FileKind::Other => fstat(operation.file()).is_ok_and(gives_zeros),
        kind => kind == FileKind::Regular,
    }
}

/// Executes a guest's read from a terminal. The read runs on a worker thread, because it may block.
fn read_terminal(workers: &Arc<Workers>, operation: Operation) {
    let keyboard =
        Keyboard::open().filter(|_| afield_home_sys::process::is_controlling_terminal(operation.file()));
    // A request from the node also shows that the link works.
    if !keyboard.as_ref().is_some_and(Keyboard::is_lent) {
        relayed_terminal::set(Modes::Raw);
    }

    operation.in_worker(workers, move |worker, operation| {
        if operation.nonblocking
            && !is_nonblocking(operation.file())
            && ready_for(operation.file(), PollFlags::IN).is_empty()
        {
            return Outcome::error(Errno::EAGAIN);
        }
        let mut bytes = vec![0u8; operation.size];
        let result = operation.with_terminal(|| match &keyboard {
            Some(keyboard) => keyboard.read(worker, &mut bytes),
            None => {
                worker.wait(|flag| object::read(flag, operation.file(), &mut bytes, operation.position()))
            }
        });
        match result {
            Ok(count) => {
                bytes.truncate(count);
                Outcome::read(bytes)
            }
            Err(errno) => Outcome::error(errno),
        }
    });
}

/// Executes [`Variant::NextKey`].
fn read_key(worker: &mut Worker<'_>, operation: &Operation) -> Result<Outcome, Errno> {
    let (terminal, mut key) = (operation.file(), [0]);
    worker.wait(|flag| object::await_input(flag, terminal))?;
    // The read could consume an end of file.
    if tcgetattr(terminal)?.local_modes.contains(LocalModes::ICANON) {
        return Err(Errno::EINVAL);
    }

    let count =
        operation.with_terminal(|| worker.wait(|flag| object::read(flag, terminal, &mut key, None)))?;
    let has_more = !ready_for(terminal, PollFlags::IN).is_empty();
    Ok(Outcome {
        notes: if has_more { reply_flags::MORE_INPUT } else { 0 },
        ..Outcome::read(key[..count].to_vec())
    })
}
