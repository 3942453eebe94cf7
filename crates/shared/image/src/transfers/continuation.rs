//! Makes a thread complete a transfer by itself, so that it needs no tracer and can move or be saved meanwhile.
//!
//! A *continuation* is a small mapping in the process. Its code transfers the remainder in one call, adds the count to the
//! earlier one, and returns to the program. It cannot unmap itself, but serves each later call with the same stack pointer, which proves
//! that the earlier call has ended.
//!
//! The code first asks for the descriptor's socket type, which a node does not know. It does not wait in `poll`, which would let every
//! signal handler end the call: another thread might reuse the descriptor's number meanwhile.
//!
//! # Differences from Linux
//!
//! A socket's timeout starts over, and a backtrace ends at the continuation. Until more data has passed, a handler with `SA_RESTART` does not
//! end the call. Until then, a connection's error (numbers from 100, such as `ECONNRESET`) also replaces the count, because the kernel
//! reports it only once.

use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::os::unix::fs::FileExt;

use afield_abi::state::process::USER_DISPATCH;
use afield_linux::arch::{CALL_BYTES, Call, RESTART_NO_HANDLER, Registers, nr, page_bytes};
use afield_linux::inject::{Injection, Injector, succeeded};
use afield_linux::proc::Maps;
use afield_linux::{Pid, memory, ptrace};
use zerocopy::{Immutable, IntoBytes};

use super::{Remainder, STEP, Transfer};
use crate::arch::continuation::{CODE, saved_state};
use crate::error::{Error, Refusal, Step};

const CODE_BYTES: u64 = CODE.len() as u64;
const CODE_PROTECTION: u32 = (libc::PROT_READ | libc::PROT_EXEC) as u32;

/// The data is a [`Header`], up to 1,024 `iovec`s, and the program's [`saved_state`].
const DATA_BYTES: u64 = 24 << 10;
const SAVED_OFFSET: u64 = 18 << 10;

/// The start of the data, which is page-aligned. The code knows the offsets of the fields up to `on_socket`.
#[derive(IntoBytes, Immutable)]
#[repr(C)]
struct Header {
    socket_type: u32,
    socket_type_bytes: u32,
    saved_address: u64,
    /// Each call is a number and three arguments.
    on_other: [u64; 4],
    on_socket: [u64; 4],
    stack_pointer: u64,
    msghdr: [u64; 7],
}

impl Remainder {
    /// Sends the stopped thread `tid` to a continuation. The caller must have checked its seccomp filters. `first` is the process's
    /// main thread, if that is stopped too, or else any stopped one.
    pub fn leave_to_thread(&self, first: Pid, tid: Pid, injection: Injection) -> Result<(), Error> {
        if ptrace::has_user_dispatch(tid) {
            return Err(Refusal::state(USER_DISPATCH, ""));
        }

        let mut injector = Injector::with(first, injection)?;
        // This leaves the thread in an interrupt stop, which `PTRACE_LISTEN` needs.
        injector.avoid_traps();
        let blocked = ptrace::blocked(tid).step(STEP)?;
        let caller = injector.prepare(tid)?;

        let placed = self.place(tid, &caller.registers, |call| Ok(injector.call(&caller, call)?));
        ptrace::set_registers(tid, placed.as_ref().unwrap_or(&caller.registers)).step(STEP)?;
        ptrace::set_blocked(tid, blocked).and(placed).map(drop).step(STEP)
    }

    /// Prepares a continuation of the call that ended with `registers`, and returns the registers that enter it.
    pub(crate) fn place(
        &self,
        tid: Pid,
        registers: &Registers,
        inject: impl FnMut(Call) -> io::Result<i64>,
    ) -> io::Result<Registers> {
        let data = match find(tid, registers.stack_pointer())? {
            Some(data) => data,
            None => map(tid, inject)?,
        };

        let (code, saved) = (data - CODE_BYTES, data + SAVED_OFFSET);
        let state = match (code..data).contains(&registers.instruction_pointer()) {
            // The continuation's own call has been cut short.
            true => vec![memory::read_word(tid, saved)?.wrapping_add_signed(registers.result())],
            false => saved_state(registers),
        };
        let (header, (front, back)) = (self.header(data, registers), self.buffers.as_slices());
        memory::write(
            tid,
            data,
            &[header.as_bytes(), front.as_bytes(), back.as_bytes()].concat(),
        )?;
        memory::write(tid, saved, state.as_bytes())?;

        // The first call counts as interrupted, so that a signal from the time of the stop ends the transfer.
        let length = data + offset_of!(Header, socket_type_bytes) as u64;
        let query = [
            self.descriptor.into(),
            libc::SOL_SOCKET as u64,
            libc::SO_TYPE as u64,
            data,
            length,
        ];
        Ok(registers
            .before(nr::GETSOCKOPT)
            .with_call(Call::new(nr::GETSOCKOPT, query))
            .with_result(RESTART_NO_HANDLER)
            .at(code + CALL_BYTES))
    }

    fn header(&self, data: u64, registers: &Registers) -> Header {
        let (iovecs, count) = (data + size_of::<Header>() as u64, self.buffers.len() as u64);
        let vectored = |number: u32| [number.into(), self.descriptor.into(), iovecs, count];
        let message = |number: u32, flags| {
            [
                number.into(),
                self.descriptor.into(),
                data + offset_of!(Header, msghdr) as u64,
                flags,
            ]
        };
        let [address, length] = self.buffers.front().copied().unwrap_or_default();

        let [on_other, on_socket] = match self.transfer {
            Transfer::Write => [
                vectored(nr::WRITEV),
                message(nr::SENDMSG, libc::MSG_NOSIGNAL as u64),
            ],
            Transfer::Send(flags) => [message(nr::SENDMSG, flags); 2],
            Transfer::Receive(flags) => [message(nr::RECVMSG, flags); 2],
            Transfer::Read => [vectored(nr::READV); 2],
            Transfer::Random(flags) => [[nr::GETRANDOM.into(), address, length, flags]; 2],
        };

        Header {
            socket_type: 0,
            socket_type_bytes: 4,
            saved_address: data + SAVED_OFFSET,
            on_other,
            on_socket,
            stack_pointer: registers.stack_pointer(),
            msghdr: [0, 0, iovecs, count, 0, 0, 0],
        }
    }
}

/// Returns the data address of the continuation that has served a call with this stack pointer.
fn find(tid: Pid, stack_pointer: u64) -> io::Result<Option<u64>> {
    let is_it = |&data: &u64| {
        let mut code = [0; CODE.len()];
        memory::read(tid, data - CODE_BYTES, &mut code).is_ok()
            && code == CODE
            && memory::read_word(tid, data + offset_of!(Header, stack_pointer) as u64)
                .is_ok_and(|served| served == stack_pointer)
    };

    Ok(Maps::of(tid)?
        .iter()
        .filter(|entry| entry.protection == CODE_PROTECTION && entry.name.is_empty())
        .map(|entry| entry.range.end)
        .find(is_it))
}

/// Maps a new continuation, and returns the address of its data.
fn map(tid: Pid, mut inject: impl FnMut(Call) -> io::Result<i64>) -> io::Result<u64> {
    let mut call = |call| succeeded(inject(call)?);
    let protect = |address, length, protection| Call::new(nr::MPROTECT, [address, length, protection]);
    let writable = (libc::PROT_READ | libc::PROT_WRITE) as u64;

    let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
    let start = call(Call::new(
        nr::MMAP,
        [
            0,
            page_bytes() + DATA_BYTES,
            CODE_PROTECTION.into(),
            kind,
            u64::MAX,
            0,
        ],
    ))?;
    let data = start + page_bytes();
    call(protect(data, DATA_BYTES, writable))?;

    // A kernel can forbid either way of writing code. Both flush the instruction cache.
    let file = File::options().write(true).open(format!("/proc/{tid}/mem"));
    if file
        .and_then(|file| file.write_all_at(&CODE, data - CODE_BYTES))
        .is_err()
    {
        call(protect(start, page_bytes(), writable))?;
        memory::write(tid, data - CODE_BYTES, &CODE)?;
        call(protect(start, page_bytes(), CODE_PROTECTION.into()))?;
    }
    Ok(data)
}
