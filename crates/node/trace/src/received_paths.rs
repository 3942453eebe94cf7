//! Installs the `O_PATH` descriptors that a guest receives with `SCM_RIGHTS`.
//!
//! `SECCOMP_IOCTL_NOTIF_ADDFD` refuses such descriptors, so the guest first gets a temporary socket with the
//! descriptor queued in it. Before the guest's call returns, the node uses ptrace to make the guest replace
//! that socket with the queued descriptor.

use std::io;

use afield_guests::sys::memory;
use afield_guests::sys::ptrace::{self, Registers};
use afield_guests::sys::seccomp::Answer;
use tracing::debug;

use super::{CallAnswer, PendingOperation, Resume, Tracer, Watch};
use crate::signalfd::RED_ZONE_BYTES;

/// The work that the node must do through ptrace after a guest receives descriptors with `SCM_RIGHTS`. Any
/// `O_PATH` descriptors must be installed this way, because seccomp cannot install them. If the guest
/// received a seekable file held at home, the node must also start intercepting `lseek`.
#[derive(Debug)]
pub struct Received {
    /// Descriptor numbers of temporary sockets, each to be replaced by the `O_PATH` descriptor queued in it.
    pub sockets: Vec<u32>,
    /// Whether the received `O_PATH` descriptors are to be close-on-exec.
    pub cloexec: bool,
    /// True if the guest received a descriptor for a seekable file that is open at home. The node must then
    /// intercept the guest's `lseek` calls.
    pub seekable: bool,
}

impl Received {
    /// Returns true if the descriptors that a guest received with `SCM_RIGHTS` need no further setup.
    pub fn is_complete(&self) -> bool {
        self.sockets.is_empty() && !self.seekable
    }
}

/// State of a thread that is executing injected system calls to receive `O_PATH` descriptors.
///
/// Seccomp cannot install such a descriptor, so the guest first gets a placeholder: a socket with the
/// descriptor queued in it. The injected calls receive the descriptor and duplicate it over the placeholder.
#[derive(Debug)]
pub(super) struct Extraction {
    /// The registers with which the thread resumes after the injected calls.
    registers: Registers,
    blocked: u64,
    received: Received,
    step: Step,
    /// Whether the injected call has passed its syscall-entry stop.
    begun: bool,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Receive { socket: u32 },
    Place { socket: u32, spare: u32 },
    Close { spare: u32 },
}

/// Address of scratch space below a thread's stack, for a `struct msghdr` and its buffers.
#[derive(Debug, Clone, Copy)]
struct Scratch(u64);

impl Scratch {
    const VECTOR: u64 = 56;
    const BYTE: u64 = 72;
    const CONTROL: u64 = 80;
    const CONTROL_BYTES: u64 = 24;
    const BYTES: u64 = Self::CONTROL + Self::CONTROL_BYTES;

    fn of(registers: &Registers) -> Self {
        Self(registers.rsp.wrapping_sub(RED_ZONE_BYTES + Self::BYTES) & !15)
    }

    fn prepare(self, tid: i32) -> io::Result<()> {
        let words = [
            0,
            0,
            self.0 + Self::VECTOR,
            1,
            self.0 + Self::CONTROL,
            Self::CONTROL_BYTES,
            0,
            self.0 + Self::BYTE,
            1,
            0,
            0,
            0,
            0,
        ];
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        memory::write(tid, self.0, &bytes)
    }

    /// Returns the descriptor number that the injected `recvmsg` received.
    fn received(self, tid: i32) -> Option<u32> {
        // `msg_controllen` must cover a `struct cmsghdr` with one descriptor.
        let (mut length, mut number) = ([0; 8], [0; 4]);
        memory::read(tid, self.0 + 40, &mut length).ok()?;
        memory::read(tid, self.0 + Self::CONTROL + 16, &mut number).ok()?;
        (u64::from_ne_bytes(length) >= 20).then(|| u32::from_ne_bytes(number))
    }
}

impl Tracer {
    /// Completes a guest's receive call whose message carried descriptors.
    ///
    /// The node stops the guest's thread before the call returns, to install any `O_PATH` descriptors. If the
    /// message carried a seekable file held at home, the node also starts intercepting the guest's `lseek`
    /// calls.
    pub(super) fn answer_received(&mut self, received: Received, answer: &CallAnswer) {
        if received.seekable {
            self.watch(answer.tid, Watch::Seeks);
        }
        if let Some(thread) = self.threads.get_mut(&answer.tid) {
            if !received.sockets.is_empty() {
                thread.pending_descriptors = Some(received);
            }
            self.interrupt(answer.tid);
        }
        if let Err(error) = answer
            .listener
            .answer(answer.notification, Answer::Result(answer.result))
        {
            debug!("answering {}: {error}", answer.tid);
        }
    }

    /// Starts installing the `O_PATH` descriptors that were sent to the stopped thread `tid` with
    /// `SCM_RIGHTS`. Injects system calls that make the thread receive each descriptor from a temporary
    /// socket. Returns false if there are no such descriptors or the injection fails.
    pub(super) fn take_descriptors(&mut self, tid: i32) -> bool {
        let Some(mut received) = self
            .threads
            .get_mut(&tid)
            .and_then(|thread| thread.pending_descriptors.take())
        else {
            return false;
        };
        let Some(socket) = received.sockets.pop() else {
            return false;
        };
        let begun = ptrace::registers(tid).and_then(|registers| {
            let blocked = ptrace::blocked(tid)?;
            let taking = Extraction {
                registers,
                blocked,
                received,
                step: Step::Receive { socket },
                begun: false,
            };
            // No signal handler may run before the descriptors are in place.
            ptrace::set_blocked(tid, u64::MAX)?;
            self.inject_extraction_step(tid, taking)
                .inspect_err(|_| drop(ptrace::set_blocked(tid, blocked)))
        });
        if let Err(error) = &begun {
            debug!("descriptors for {tid}: {error}");
        }
        begun.is_ok()
    }

    /// Injects the next system call for installing an `O_PATH` descriptor in a guest. The descriptor is
    /// queued in a temporary socket. The thread receives it with `recvmsg`, duplicates it over the socket
    /// with `dup3`, and closes the extra copy.
    fn inject_extraction_step(&mut self, tid: i32, taking: Extraction) -> io::Result<()> {
        let scratch = Scratch::of(&taking.registers);
        let cloexec = if taking.received.cloexec {
            libc::O_CLOEXEC
        } else {
            0
        };
        let (number, arguments) = match taking.step {
            Step::Receive { socket } => {
                scratch.prepare(tid)?;
                let flags = libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC;
                (libc::SYS_recvmsg, [u64::from(socket), scratch.0, flags as u64])
            }
            Step::Place { socket, spare } => (
                libc::SYS_dup3,
                [u64::from(spare), u64::from(socket), cloexec as u64],
            ),
            Step::Close { spare } => (libc::SYS_close, [u64::from(spare), 0, 0]),
        };
        let mut registers = taking.registers;
        registers.rip -= 2;
        registers.rax = number as u64;
        registers.orig_rax = u64::MAX;
        [registers.rdi, registers.rsi, registers.rdx] = arguments;
        ptrace::set_registers(tid, &registers)?;
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.operation = Some(PendingOperation::Extracting(Box::new(Extraction {
                begun: false,
                ..taking
            })));
        }
        self.resume_or_park(tid, Resume::ToCallEnd);
        Ok(())
    }

    /// Handles the syscall-entry or syscall-exit stop of an injected `recvmsg`, `dup3` or `close`. These
    /// calls install an `O_PATH` descriptor that the guest was sent in a socket message.
    pub(super) fn extraction_call_stop(&mut self, tid: i32, mut taking: Box<Extraction>) {
        if !taking.begun {
            taking.begun = true;
            if let Some(thread) = self.threads.get_mut(&tid) {
                thread.operation = Some(PendingOperation::Extracting(taking));
            }
            return self.resume_or_park(tid, Resume::ToCallEnd);
        }
        let succeeded = ptrace::registers(tid).is_ok_and(|registers| registers.rax as i64 >= 0);
        let next = match taking.step {
            // If nothing was received (the descriptor table may be full), the carrier socket stays in place.
            Step::Receive { socket } => succeeded
                .then(|| Scratch::of(&taking.registers).received(tid))
                .flatten()
                .map(|spare| Step::Place { socket, spare }),
            // Close the temporary descriptor even if `dup3` failed.
            Step::Place { spare, .. } => Some(Step::Close { spare }),
            Step::Close { .. } => None,
        };
        let next = next.or_else(|| {
            let socket = taking.received.sockets.pop()?;
            Some(Step::Receive { socket })
        });
        let (registers, blocked) = (taking.registers, taking.blocked);
        if let Some(step) = next {
            taking.step = step;
            match self.inject_extraction_step(tid, *taking) {
                Ok(()) => return,
                Err(error) => debug!("descriptors for {tid}: {error}"),
            }
        }
        let restored =
            ptrace::set_blocked(tid, blocked).and_then(|()| ptrace::set_registers(tid, &registers));
        if let Err(error) = restored {
            debug!("registers of {tid}: {error}");
        }
        if !self.install_filter(tid) {
            self.resume_or_park(tid, Resume::Run(0));
        }
    }
}
