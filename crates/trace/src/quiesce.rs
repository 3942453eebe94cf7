//! Quiesces guests while their descriptors are replaced, and has their threads make calls meanwhile.
//!
//! The kernel puts a descriptor only into a process of which a thread waits in a notified call. So one thread of each makes a call
//! for that (`TAKE_DESCRIPTORS`), which is answered when the descriptors are there, and goes on as it was.
//!
//! The program must not notice the stop. The kernel restarts most calls by itself; those that end with `EINTR` after any stop are restarted
//! here, and what is missing of a write is written (see [`super::partial_writes`]).

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use afield_abi::syscalls::{TAKE_DESCRIPTORS, ends_when_stopped};
use tracing::{debug, warn};

use super::descriptors::RED_ZONE_BYTES;
use super::forced::OnForced;
use super::limits::is_free;
use super::moving::Journey;
use super::{Process, Resume, Thread, Tracer, Within, fork, resume};
use crate::sys::ptrace::{self, Registers};
use crate::sys::signals::State;
use crate::sys::{memory, process};

/// How often is looked whether threads that guests are waited for wait at home: nobody tells of that.
pub(super) const STILL_LOOK: Duration = Duration::from_millis(2);

/// What is done when guests are still, by the memory thread; false: the thread for which they were to be is gone.
pub type OnStill = Box<dyn FnOnce(bool) + Send>;

/// Guests that are to be still, and not all are yet.
pub(super) struct Stilling {
    /// A thread of theirs that waits for that.
    sender: Option<i32>,
    /// Not before that.
    from: Option<Instant>,
    then: OnStill,
}

/// A call that a thread is to make.
#[derive(Debug)]
pub struct ForcedCall {
    number: u64,
    arguments: [u64; 6],
    /// What the fourth argument is to be the address of.
    data: Option<[u8; DATA_BYTES]>,
}

/// Bytes that a call can be given in memory: a `struct epoll_event`.
const DATA_BYTES: usize = 12;

impl ForcedCall {
    /// Waits to be given descriptors.
    pub fn take() -> Self {
        Self {
            number: TAKE_DESCRIPTORS.into(),
            arguments: [0; 6],
            data: None,
        }
    }

    /// Has an epoll instance watch something.
    pub fn watch(epoll: u32, number: u32, events: u32, data: u64) -> Self {
        let mut event = [0; DATA_BYTES];
        event[..4].copy_from_slice(&events.to_ne_bytes());
        event[4..].copy_from_slice(&data.to_ne_bytes());
        Self {
            number: libc::SYS_epoll_ctl as u64,
            arguments: [epoll.into(), libc::EPOLL_CTL_ADD as u64, number.into(), 0, 0, 0],
            data: Some(event),
        }
    }

    /// Maps a file, from an offset on, in common with others in place of what is there.
    pub fn map((start, length): (u64, u64), protection: u32, (number, offset): (u32, u64)) -> Self {
        let flags = (libc::MAP_SHARED | libc::MAP_FIXED) as u64;
        Self {
            number: libc::SYS_mmap as u64,
            arguments: [start, length, protection.into(), flags, number.into(), offset],
            data: None,
        }
    }
}

/// A thread that makes calls for the tracer.
#[derive(Debug)]
pub(super) struct Forced {
    /// What it goes on with.
    registers: Registers,
    blocked: u64,
    /// Where there is an instruction that makes a system call.
    instruction: u64,
    /// Where data can be, and what is there otherwise.
    place: u64,
    below: Option<[u8; DATA_BYTES]>,
    calls: VecDeque<ForcedCall>,
    /// The call has begun.
    begun: bool,
}

/// The calls on sockets that do so if the socket has a time limit.
const TIMED: [i64; 12] = [
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_recvmmsg,
    libc::SYS_sendto,
    libc::SYS_sendmsg,
    libc::SYS_sendmmsg,
    libc::SYS_accept,
    libc::SYS_accept4,
];

impl Tracer {
    /// Has guests be still, all but a thread that waits for that; `later`: they are already, but not where they can be used.
    pub(super) fn keep_still(&mut self, pids: &[u32], (sender, later): (Option<i32>, bool), then: OnStill) {
        for &pid in pids {
            if self.processes.contains_key(&pid) && self.still.insert(pid) {
                self.stop(pid, sender);
                self.resume_parked(Some(pid));
            }
        }
        let from = later.then(|| Instant::now() + STILL_LOOK);
        self.stilling = Some(Stilling { sender, from, then });
    }

    /// Has a guest's threads stop on their way back to its program, all but one.
    fn stop(&mut self, pid: u32, but: Option<i32>) {
        let threads = self.threads.iter_mut();
        let stopped: Vec<i32> = threads
            .filter(|(tid, thread)| thread.pid == pid && Some(**tid) != but && thread.can_be_stopped())
            .map(|(tid, thread)| {
                thread.disturbed = true;
                *tid
            })
            .collect();
        for tid in stopped {
            self.interrupt(tid);
        }
    }

    /// Whether a guest's threads stay where they stop.
    pub(super) fn is_to_be_still(&self, pid: u32) -> bool {
        self.still.contains(&pid)
    }

    /// Whether a thread stays where it stops.
    pub(super) fn stays(&self, tid: i32) -> bool {
        self.threads.get(&tid).is_some_and(|thread| {
            let is_wanted = thread.attached.is_some()
                || thread.dying
                || matches!(thread.cpu_request, crate::cpu::CpuRequest::Pending(_))
                || self.is_to_be_still(thread.pid);
            is_wanted && !self.has_borrowed(thread.pid)
        })
    }

    /// Goes on with what was to be done when guests are still, if they are.
    pub(super) fn check_still(&mut self) {
        let Some(stilling) = &self.stilling else {
            return;
        };
        if stilling.from.is_some_and(|from| Instant::now() < from) {
            return;
        }
        let there = stilling
            .sender
            .is_none_or(|sender| self.threads.contains_key(&sender));
        let sender = stilling.sender.and_then(|sender| self.threads.get(&sender));
        let sender = sender.map(|thread| thread.pid);
        let waits_for_sender = |fork: &fork::Fork| sender.is_some_and(|pid| fork.waits_for(pid));
        let waits = |tid: i32, thread: &Thread| {
            thread.parked.is_some()
                || thread.fork.as_ref().is_some_and(waits_for_sender)
                || self.session.waits(tid)
                || has_ended(tid)
        };
        let mut threads = self.threads.iter();
        if there && !threads.all(|(&tid, thread)| !self.still.contains(&thread.pid) || waits(tid, thread)) {
            return;
        }
        if let Some(stilling) = self.stilling.take() {
            let then = stilling.then;
            self.mount.with_memory(Box::new(move |_| then(there)));
        }
    }

    /// Whether a guest has its parent's memory, and the parent waits until it executes a program or ends. It does so soon, unless it is to go on with a copy.
    pub(super) fn has_borrowed(&self, pid: u32) -> bool {
        let register = self.mount.guests.lock();
        if register.process(pid).is_some_and(|process| process.takes_copy) {
            return false;
        }
        drop(register);
        let mut forks = self.threads.values().filter_map(|thread| thread.fork.as_ref());
        forks.any(|fork| fork.waits_for(pid))
    }

    /// A thread stops at its next return to its program, for no reason of its own.
    pub(super) fn disturb(&mut self, tid: i32) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.disturbed = true;
        }
        self.interrupt(tid);
    }

    pub(super) fn park(&mut self, tid: i32, how: Resume) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.parked = Some(how);
        }
    }

    /// Whether somebody waits for guests to be still: their calls at home are not told of.
    pub(super) fn awaits_stillness(&self) -> bool {
        self.stilling.is_some()
    }

    /// They need not be still any longer.
    pub(super) fn end_stillness(&mut self) {
        self.stilling = None;
        self.still.clear();
        self.resume_parked(None);
    }

    /// Has a thread of each of these, which are still, make calls.
    pub(super) fn force(&mut self, calls: Vec<(u32, Vec<ForcedCall>)>, then: OnForced) {
        let chosen: Vec<(i32, Vec<ForcedCall>)> = calls
            .into_iter()
            .filter_map(|(pid, calls)| Some((self.choose(pid)?, calls)))
            .collect();
        let tids: Vec<i32> = chosen.iter().map(|(tid, _)| *tid).collect();
        self.handle.expect(&tids, then);
        for (tid, calls) in chosen {
            if let Err(error) = self.begin_forced(tid, calls) {
                debug!("a call of {tid}: {error}");
                self.handle.lost(tid);
            }
        }
    }

    /// A thread that can make a call: it was stopped between two instructions of its own.
    fn choose(&self, pid: u32) -> Option<i32> {
        let process = self
            .processes
            .get(&pid)
            .filter(|process| process.journey == Journey::None);
        let own = process.map(Process::own_filters)?;
        let in_call = |tid: i32| ptrace::registers(tid).is_ok_and(|registers| registers.orig_rax as i64 >= 0);
        let free = self
            .threads
            .iter()
            .filter(|(_, thread)| thread.pid == pid && thread.is_calm())
            .map(|(tid, _)| *tid)
            .filter(|&tid| is_free(tid, own));
        // Those that were in a call are in no restartable sequence.
        let mut free: Vec<_> = free.collect();
        free.sort_by_key(|&tid| !in_call(tid));
        free.first().copied()
    }

    fn begin_forced(&mut self, tid: i32, calls: Vec<ForcedCall>) -> io::Result<()> {
        let mut registers = ptrace::registers(tid)?;
        if (registers.orig_rax as i64) < 0 {
            leave_sequence(tid, &mut registers)?;
        }
        let blocked = ptrace::blocked(tid)?;
        let instruction = system_call_instruction(tid)?;
        let place = registers.rsp.wrapping_sub(RED_ZONE_BYTES + DATA_BYTES as u64) & !15;
        let mut below = [0; DATA_BYTES];
        let below = memory::read(tid, place, &mut below).is_ok().then_some(below);
        ptrace::set_blocked(tid, u64::MAX)?;
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.parked = None;
        }
        self.make_forced(
            tid,
            Box::new(Forced {
                registers,
                blocked,
                instruction,
                place,
                below,
                calls: calls.into(),
                begun: false,
            }),
        );
        Ok(())
    }

    /// Has a thread make its next call, or go on as it was.
    fn make_forced(&mut self, tid: i32, mut forced: Box<Forced>) {
        let Some(call) = forced.calls.pop_front() else {
            return self.end_forced(tid, &forced);
        };
        let [rdi, rsi, rdx, mut r10, r8, r9] = call.arguments;
        let made = match &call.data {
            Some(data) => {
                r10 = forced.place;
                memory::write(tid, forced.place, data)
            }
            None => Ok(()),
        };
        let registers = Registers {
            rip: forced.instruction,
            rax: call.number,
            orig_rax: u64::MAX,
            rdi,
            rsi,
            rdx,
            r10,
            r8,
            r9,
            ..forced.registers
        };
        if let Err(error) = made.and_then(|()| ptrace::set_registers(tid, &registers)) {
            debug!("a call of {tid}: {error}");
            return self.end_forced(tid, &forced);
        }
        forced.begun = false;
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.within = Some(Within::Forced(forced));
        }
        // Whatever else keeps it from running.
        resume(tid, Resume::ToCallEnd);
    }

    /// The call begins or has ended.
    pub(super) fn forced(&mut self, tid: i32, mut forced: Box<Forced>) {
        if !forced.begun {
            forced.begun = true;
            if let Some(thread) = self.threads.get_mut(&tid) {
                thread.within = Some(Within::Forced(forced));
            }
            return resume(tid, Resume::ToCallEnd);
        }
        let result = ptrace::registers(tid).map_or(-1, |registers| registers.rax as i64);
        if ptrace::is_made_again(result) {
            // Somebody has stopped the thread meanwhile. The kernel makes the call again on the way out of a stop.
            forced.begun = false;
            if let Some(thread) = self.threads.get_mut(&tid) {
                thread.within = Some(Within::Forced(forced));
            }
            self.interrupt(tid);
            return resume(tid, Resume::ToCallEnd);
        }
        if result < 0 {
            warn!("a call injected into {tid}: errno {}", -result);
        }
        self.make_forced(tid, forced);
    }

    fn end_forced(&mut self, tid: i32, forced: &Forced) {
        let below = forced
            .below
            .map_or(Ok(()), |below| memory::write(tid, forced.place, &below));
        let restored = below
            .and_then(|()| ptrace::set_blocked(tid, forced.blocked))
            .and_then(|()| ptrace::set_registers(tid, &forced.registers));
        if let Err(error) = restored {
            debug!("registers of {tid}: {error}");
        }
        self.handle.lost(tid);
        // The kernel looks whether the former call is to be made again on the way out of a stop.
        self.interrupt(tid);
        resume(tid, Resume::Run(0));
    }

    /// A thread was stopped for no reason of its own: what it was in the middle of goes on.
    pub(super) fn calm(&mut self, tid: i32) {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        if !std::mem::take(&mut thread.disturbed) {
            return;
        }
        let calmed = ptrace::registers(tid).and_then(|registers| {
            let call = registers.orig_rax as i64;
            if call < 0 || State::of(tid).is_ok_and(|state| state.interrupting(state.pending) != 0) {
                return Ok(());
            }
            let interrupted = registers.rax as i64 == -i64::from(libc::EINTR);
            if interrupted && (ends_when_stopped(call) || TIMED.contains(&call)) {
                return ptrace::set_registers(tid, &ptrace::before_call(&registers));
            }
            self.note_rest(tid, &registers);
            Ok(())
        });
        if let Err(error) = calmed {
            debug!("registers of {tid}: {error}");
        }
    }
}

impl Thread {
    /// Whether it can be interrupted.
    pub(super) fn can_be_stopped(&self) -> bool {
        !self.makes_call() && self.parked.is_none()
    }

    /// Whether it makes a call for the tracer, which has to end before it is anywhere in its program.
    pub(super) fn makes_call(&self) -> bool {
        matches!(
            self.within,
            Some(
                Within::Installing(_)
                    | Within::HandingOver(_)
                    | Within::Limiting(_)
                    | Within::Taking(_)
                    | Within::Forced(_)
            )
        )
    }

    pub(super) fn is_calm(&self) -> bool {
        self.calm
            && matches!(self.parked, Some(Resume::Run(0)))
            && self.within.is_none()
            && self.fork.is_none()
            && self.first.is_none()
            && self.installs.is_none()
            && self.takes.is_none()
    }
}

/// Whether a thread has ended before others of its process.
pub(super) fn has_ended(tid: i32) -> bool {
    process::state(tid) == Some(b'Z')
}

/// Where a process has an instruction that makes a system call: the kernel maps some code into each.
pub(super) fn system_call_instruction(tid: i32) -> io::Result<u64> {
    const INSTRUCTION: [u8; 2] = [0x0f, 0x05];
    let maps = std::fs::read_to_string(format!("/proc/{tid}/maps"))?;
    let range = maps.lines().find(|line| line.ends_with("[vdso]"));
    let (start, end) = range
        .and_then(|line| line.split(' ').next()?.split_once('-'))
        .and_then(|(start, end)| {
            let number = |text| u64::from_str_radix(text, 16).ok();
            number(start).zip(number(end))
        })
        .ok_or(io::ErrorKind::NotFound)?;
    let mut code = vec![0; end.saturating_sub(start).min(VDSO_BYTES_MAX) as usize];
    memory::read(tid, start, &mut code)?;
    let place = code.windows(2).position(|bytes| bytes == INSTRUCTION);
    place
        .map(|place| start + place as u64)
        .ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Most of it that is looked through.
const VDSO_BYTES_MAX: u64 = 64 << 10;

/// If a thread was stopped in a restartable sequence (rseq), it goes on where that is aborted: it has been preempted. The kernel would
/// not see that later, since the thread is elsewhere meanwhile.
pub(super) fn leave_sequence(tid: i32, registers: &mut Registers) -> io::Result<()> {
    let Some(area) = ptrace::sequence_area(tid) else {
        return Ok(());
    };
    let mut place = [0; 8];
    memory::read(tid, area + 8, &mut place)?;
    if place == [0; 8] {
        return Ok(());
    }
    // `struct rseq_cs`: version and flags, start, length, where it is aborted.
    let mut sequence = [0; 32];
    memory::read(tid, u64::from_ne_bytes(place), &mut sequence)?;
    let word = |at: usize| {
        sequence[at..at + 8]
            .iter()
            .rev()
            .fold(0, |word, byte| word << 8 | u64::from(*byte))
    };
    let (start, length, abort) = (word(8), word(16), word(24));
    if registers.rip.wrapping_sub(start) < length {
        registers.rip = abort;
    }
    memory::write(tid, area + 8, &[0; 8])
}
