//! Decodes a guest's request on an open file and starts the operation.

use std::os::fd::AsRawFd;
use std::sync::Arc;

use afield_file_service::files::file_system_of;
use afield_home_sys::signals::{self, Set};
use afield_home_sys::{message, object, proc};
use afield_link::frame::PAYLOAD_BYTES_MAX;
use afield_link::wire::{self, HandleHeader, HandleOp, Variant, WireError};
use afield_linux::Errno;
use afield_proto::messages::FromDeputy;
use rustix::fs::{OFlags, fcntl_getfl, fstat};
use rustix::net::AddressFamily;
use rustix::net::sockopt::socket_domain;
use zerocopy::IntoBytes;

use super::control::{lock_object, set_attributes};
use super::{Operation, Outcome, control, read, write};
use crate::rerun::effects;
use crate::{Deputy, promotion, semaphores, sockets};

/// Maximum size of one read: the data must fit in a frame together with the reply header.
const READ_BYTES_MAX: usize = PAYLOAD_BYTES_MAX - 64;

impl Deputy {
    /// Starts a guest's operation, such as a read or write, on a file that the deputy holds open. The
    /// operation may finish on a worker thread. The node gets a reply to every operation except `Close`.
    pub(crate) fn begin_operation(&self, id: u64, payload: Vec<u8>) -> Result<(), WireError> {
        let (header, _) = wire::split::<HandleHeader>(&payload, "operation")?;
        let header = *header;
        let number = header.handle.get();
        let Some(op) = HandleOp::from_wire(header.op.get()) else {
            self.channel.answer_operation(id, Err(Errno::EINVAL), &[]);
            return Ok(());
        };

        if op == HandleOp::Close {
            if let Some(handle) = self.open_files.close(number) {
                self.retained.retain(number, &handle.file);
                let is_exiting = header.argument.get() != 0;
                self.user.keep_if_stderr(number, &handle.file, is_exiting);
                super::close::close(&self.workers, handle);
            }
            return Ok(());
        }
        if op == HandleOp::Make {
            let made = promotion::create_object(&self.open_files, &payload)?;
            self.channel.answer_operation(id, made, &[]);
            return Ok(());
        }

        let Some(handle) = self.open_files.get(number) else {
            self.channel.answer_operation(id, Err(Errno::EBADF), &[]);
            return Ok(());
        };

        let moves = matches!(
            op,
            HandleOp::Read | HandleOp::Write | HandleOp::Send | HandleOp::Receive
        );
        if moves && let Some(errno) = handle.take_error() {
            self.channel.answer_operation(id, Err(errno), &[]);
            return Ok(());
        }

        let mut operation = Operation {
            id,
            op,
            variant: header.variant()?,
            delivered: 0,
            number,
            handle,
            offset: header.offset.get(),
            argument: header.argument.get(),
            size: (header.size.get() as usize).min(READ_BYTES_MAX),
            nonblocking: header.flags.get() & libc::O_NONBLOCK as u32 != 0,
            tty_signals: deliverable_tty_signals(header.flags.get()),
            payload,
            channel: Arc::clone(&self.channel),
            open_files: Arc::clone(&self.open_files),
            signals: Arc::clone(&self.signals),
        };
        operation.nonblocking |= is_nonblocking_splice(&operation);
        if let Some(replayed) = effects::before(&mut operation) {
            self.answer_replayed(&operation, &replayed);
            return Ok(());
        }

        let flags = OFlags::from_bits_retain(header.flags.get());
        match op {
            _ if !crate::confinement::is_within_mode(op, &operation) => {
                operation.answer(Err(Errno::EACCES), &[])
            }
            HandleOp::Read if is_unsupported_splice(&operation, flags) => {
                operation.answer(Err(Errno::EINVAL), &[])
            }
            HandleOp::Write if has_lost_offset(&operation, flags) => {
                operation.answer(Err(Errno::ESPIPE), &[])
            }
            HandleOp::Read => read::begin_read(&self.workers, operation),
            HandleOp::Write => write::begin_write(&self.workers, operation),
            HandleOp::Poll => control::poll(&operation),
            HandleOp::Ioctl if operation.argument == libc::SIOCGIFCONF => {
                match object::interfaces(operation.file(), operation.size) {
                    Ok((length, list)) => operation.answer(Ok(length), &list),
                    Err(errno) => operation.answer(Err(errno), &[]),
                }
            }
            HandleOp::Ioctl => operation.in_worker(&self.workers, control::control),
            HandleOp::Sync => operation.in_worker(&self.workers, |worker, operation| {
                let data_only = operation.variant == Variant::DataOnly;
                Outcome::plain(
                    operation.transfer(worker, |flag| object::sync(flag, operation.file(), data_only)),
                )
            }),
            HandleOp::Allocate => operation.in_worker(&self.workers, |worker, operation| {
                let length = operation.data().first_chunk::<8>();
                let result = length.ok_or(Errno::EINVAL).and_then(|length| {
                    let length = i64::from_le_bytes(*length);
                    worker.wait(|flag| {
                        object::allocate(
                            flag,
                            operation.file(),
                            operation.argument,
                            operation.offset,
                            length,
                        )
                    })
                });
                result.map_or_else(
                    |errno| Outcome::write_error(operation.file(), errno),
                    |done| Outcome::plain(Ok(done)),
                )
            }),
            HandleOp::Seek => operation.answer(effects::seek(&operation), &[]),
            HandleOp::Stat => match object::status(operation.file()) {
                Ok(status) => operation.answer(Ok(0), &status),
                Err(errno) => operation.answer(Err(errno), &[]),
            },
            HandleOp::FileSystem => match file_system_of(operation.file()) {
                Ok(figures) => operation.answer(Ok(0), figures.as_bytes()),
                Err(errno) => operation.answer(Err(Errno::from(errno)), &[]),
            },
            HandleOp::Access => {
                operation.answer(object::access(operation.file(), operation.argument as u32), &[])
            }
            HandleOp::ListAttributes => {
                let mut list = vec![0u8; operation.size];
                let length = match operation.size {
                    0 => rustix::fs::flistxattr_query(operation.file()),
                    _ => rustix::fs::flistxattr(operation.file(), &mut list[..]),
                };
                match length {
                    Ok(length) => operation.answer(Ok(length as i64), &list[..length.min(list.len())]),
                    Err(errno) => operation.answer(Err(Errno::from(errno)), &[]),
                }
            }
            HandleOp::SetFlags => {
                let result = control::set_flags(&operation);
                if result.is_ok() && operation.argument & libc::O_ASYNC as u64 != 0 {
                    self.signals
                        .register_async_fd(operation.file(), operation.offset as i32);
                }
                operation.answer(result, &[]);
            }
            HandleOp::GetFlags => operation.answer(object::flags(operation.file()), &[]),
            HandleOp::SetAttributes => {
                let outcome = match set_attributes(&operation) {
                    Ok(()) => Outcome::plain(Ok(0)),
                    Err(errno) => Outcome::write_error(operation.file(), Errno::from(errno)),
                };
                operation.finish(outcome);
            }
            HandleOp::Name if operation.variant == Variant::Details => super::details::answer(&operation),
            HandleOp::Name => match proc::link(&format!("self/fd/{}", operation.file().as_raw_fd())) {
                Ok(name) => {
                    operation.answer(Ok(name.len() as i64), &name);
                }
                Err(error) => {
                    operation.answer(Err(Errno::from(&error)), &[]);
                }
            },
            HandleOp::Lock => operation.in_worker(&self.workers, lock_object),
            HandleOp::Send => sockets::begin_send(&self.workers, operation)?,
            HandleOp::Receive => sockets::begin_receive(&self.workers, operation)?,
            HandleOp::Interpret | HandleOp::FutexWait | HandleOp::FutexWake => {
                semaphores::begin_semaphore_operation(&self.workers, operation)
            }
            HandleOp::Filter => sockets::filter(&operation),
            HandleOp::PeerProcess => {
                let result = if self.open_files.is_valid_new_handle(operation.argument) {
                    object::peer_process(operation.file()).map(|process| {
                        self.open_files.lock().insert(operation.argument, process);
                        0
                    })
                } else {
                    Err(Errno::EINVAL)
                };
                operation.answer(result, &[]);
            }
            HandleOp::Reopen => {
                let result = if self.open_files.is_valid_new_handle(operation.argument) {
                    object::open_again(operation.file(), operation.offset as u32).map(|file| {
                        self.open_files.lock().insert(operation.argument, file);
                        0
                    })
                } else {
                    Err(Errno::EINVAL)
                };
                operation.answer(result, &[]);
            }
            HandleOp::Control => {
                let mut memory = [0; 8];
                if let Some(data) = operation.data().first_chunk::<8>() {
                    memory = *data;
                }
                let result = message::control(
                    operation.file(),
                    operation.argument as i32,
                    operation.offset,
                    &mut memory,
                );
                operation.answer(result, &memory[..operation.size.min(8)]);
            }
            HandleOp::Seal => {
                let result = promotion::seal(&operation, header.flags.get());
                operation.answer(result, &[]);
            }
            // These are either translated into separate messages by the agent or already handled.
            HandleOp::Open
            | HandleOp::Share
            | HandleOp::Close
            | HandleOp::Consume
            | HandleOp::Append
            | HandleOp::Make => operation.answer(Err(Errno::EINVAL), &[]),
        }
        Ok(())
    }

    /// Answers a restarted program's read or write with the `outcome` recorded in its earlier run.
    ///
    /// The agent must not read ahead from a pipe while recorded input remains to be replayed. After the last
    /// recorded input, this function lets the agent read ahead again, unless child processes may share the
    /// pipe.
    fn answer_replayed(&self, operation: &Operation, outcome: &Outcome) {
        if operation.op == HandleOp::Read
            && self.user.root().is_some()
            && self.children.pids().is_empty()
            && !effects::needs_deputy(operation.file())
            && operation.handle.is_streamable()
        {
            self.channel.send_message(
                0,
                &FromDeputy::Inherited {
                    handle: operation.number(),
                },
            );
        }
        operation.answer(outcome.result, &outcome.data);
    }
}

/// Returns whether the guest splices from an anonymous inode, such as an eventfd. The node marks a splice with `O_DIRECT`.
fn is_unsupported_splice(operation: &Operation, flags: OFlags) -> bool {
    flags.contains(OFlags::DIRECT)
        && fstat(operation.file()).is_ok_and(|status| status.st_mode & libc::S_IFMT == 0)
}

/// Returns whether the node's kernel has discarded the offset of a `pwrite`, because its `flags` still have the `O_APPEND`
/// that another holder of the file has cleared.
fn has_lost_offset(operation: &Operation, flags: OFlags) -> bool {
    flags.contains(OFlags::APPEND)
        && operation.variant == Variant::Plain
        && operation.position().is_some()
        && operation.argument as i32 & (libc::RWF_APPEND | libc::RWF_NOAPPEND) == 0
        && fcntl_getfl(operation.file()).is_ok_and(|own| !own.contains(OFlags::APPEND))
}

/// Returns whether the guest has given `SPLICE_F_NONBLOCK`, and the kernel would apply that to this file.
fn is_nonblocking_splice(operation: &Operation) -> bool {
    let is_pipe = || rustix::pipe::fcntl_getpipe_size(operation.file()).is_ok();
    match operation.variant {
        Variant::SpliceRead => is_pipe() || socket_domain(operation.file()) == Ok(AddressFamily::UNIX),
        Variant::SpliceWrite => is_pipe(),
        _ => false,
    }
}

/// Returns which of `SIGTTIN` and `SIGTTOU` the guest's thread neither blocks nor ignores, according to the
/// `flags` that the node sent with its I/O request.
fn deliverable_tty_signals(flags: u32) -> Set {
    let mut set = 0;
    for (signal, deaf) in [
        (libc::SIGTTIN, wire::tty_signals::SIGTTIN_MASKED),
        (libc::SIGTTOU, wire::tty_signals::SIGTTOU_MASKED),
    ] {
        if flags & deaf == 0 {
            set |= signals::only(signal);
        }
    }
    set
}
