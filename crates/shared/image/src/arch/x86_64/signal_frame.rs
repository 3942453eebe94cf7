//! Detects threads that are running a signal handler, and so may be unsafe to migrate.
//!
//! The signal frame on such a thread's stack holds the interrupted registers in a CPU-specific layout. A
//! machine with another layout would restore them incompletely when the handler returns.
//!
//! Linux does not record which handlers are running, and a finished handler's frame may survive in an
//! uninitialized buffer. Waiting for such a frame could take forever, so where possible a frame is reduced
//! to the registers that all CPUs save alike.

use std::io;

use afield_abi::arch::native::cpu::Cpu;

use crate::image::{Disposition, Thread};
use crate::maps::Mapping;
use crate::sys::memory::{self, Span};

/// How far above the stack pointer to search for a signal frame.
const SEARCH_BYTES: u64 = 256 << 10;
/// Offset of the saved instruction pointer in `struct rt_sigframe`, counted from the signal handler's return
/// address.
const INSTRUCTION_POINTER: usize = 176;
const STACK_POINTER: usize = 168;
/// Offset of the saved `rcx`, in which `syscall` leaves the address of the next instruction.
const SYSCALL_RETURN: usize = 160;
const STATE_POINTER: usize = 232;
/// Offsets of the base and size of the alternate signal stack at the time of the signal.
const ALTERNATE_STACK: (usize, usize) = (24, 40);
const SIGNAL_MASK: usize = 304;
/// Bytes from the start of a signal frame to its FPU state: the size of `struct rt_sigframe`, plus alignment.
const STATE_DISTANCE: std::ops::Range<u64> = 440..512;
/// Offset of the `magic1` field in the FPU state saved in a signal frame.
const MAGIC: usize = 464;
const STATE_BYTES: usize = 480;
/// `FP_XSTATE_MAGIC1`, which the kernel writes into a signal frame's saved FPU state. Used to recognize
/// frames on a stack.
const MAGIC_VALUE: u32 = 0x4650_5853;

/// Replacement for [`MAGIC_VALUE`]. It makes the kernel restore only the x87 and SSE registers, whose layout
/// is the same on all CPUs.
const PORTABLE_MAGIC: u32 = 0x4600_5853;
/// The bit of the AVX registers in `XSTATE_BV`, and their place in the FPU state.
const AVX: (u64, std::ops::Range<usize>) = (4, 576..832);
/// `FP_XSTATE_MAGIC2`, which follows the FPU state.
const END_MARKER: u32 = 0x4650_5845;

/// A signal frame that holds registers in a CPU-specific layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SignalFrame {
    /// Size in bytes of the XSAVE area in the signal frame.
    state_bytes: u32,
    /// Address of the frame's [`MAGIC_VALUE`], if the interrupted code needs only x87 and SSE registers.
    #[serde(default)]
    optional_marker: Option<u64>,
}

impl SignalFrame {
    /// Returns whether the handler can return on `target`, after [`SignalFrame::adapt`].
    pub(crate) fn suits(&self, target: &Cpu) -> bool {
        self.state_bytes == target.signal_state_bytes || self.optional_marker.is_some()
    }

    /// Keeps this machine's kernel from misreading the frame in the restored process `tid`.
    pub(crate) fn adapt(&self, tid: i32) -> io::Result<()> {
        match self.optional_marker {
            Some(address) if self.state_bytes != super::local_cpu().signal_state_bytes => {
                memory::write(tid, address, &PORTABLE_MAGIC.to_le_bytes())
            }
            _ => Ok(()),
        }
    }
}

/// A signal frame found on a stack. Its handler may have returned long ago.
struct FoundFrame {
    state_bytes: u32,
    /// Address of the [`MAGIC_VALUE`]; `None` if the frame is already portable or partly overwritten.
    marker: Option<u64>,
    has_avx_data: bool,
    is_on_alternate_stack: bool,
    interrupted_at: u64,
    interrupted_syscall: bool,
    saved_mask: u64,
    saved_stack_pointer: u64,
}

/// The signal frames above a thread's stack pointer, innermost first.
pub(crate) struct SignalFrames {
    frames: Vec<FoundFrame>,
    /// The thread's current signal mask.
    blocked: u64,
    /// Whether an `SA_NODEFER` handler, which need not change the mask, can run on the thread's normal stack.
    has_unmasked_handler: bool,
}

impl SignalFrames {
    /// Finds the signal frames on a stopped thread's stack. If the thread is on its alternate signal stack,
    /// also searches the stack of the interrupted code.
    pub(crate) fn find(tid: i32, thread: &Thread, mappings: &[Mapping], handlers: &[Disposition]) -> Self {
        let mut frames = search(tid, thread.registers.rsp, mappings).unwrap_or_default();
        let (base, _, size) = thread.alternate_stack;
        let is_alternate = |address: u64| address.wrapping_sub(base) < size;
        let mut interrupted = frames.iter().map(|found| found.saved_stack_pointer);
        if is_alternate(thread.registers.rsp)
            && let Some(address) = interrupted.find(|&address| !is_alternate(address))
        {
            frames.extend(search(tid, address, mappings).unwrap_or_default());
        }
        let has_unmasked_handler = handlers.iter().any(|handler| {
            handler.flags & libc::SA_NODEFER as u64 != 0
                && (size == 0 || handler.flags & libc::SA_ONSTACK as u64 == 0)
        });
        Self {
            frames,
            blocked: thread.blocked,
            has_unmasked_handler,
        }
    }

    /// Returns whether the thread blocks a signal that a return from the frame's handler would unblock.
    fn blocks_more_than(&self, found: &FoundFrame) -> bool {
        self.blocked & !found.saved_mask != 0
    }

    fn appears_finished(&self, found: &FoundFrame) -> bool {
        !(self.blocks_more_than(found) || found.is_on_alternate_stack || self.has_unmasked_handler)
    }

    /// Returns every address at which the thread may resume when a signal handler returns.
    pub(crate) fn return_addresses(&self) -> impl Iterator<Item = u64> {
        self.frames.iter().map(|found| found.interrupted_at)
    }

    /// Like [`Self::return_addresses`], but omits handlers that appear to have returned already.
    pub(crate) fn likely_return_addresses(&self) -> impl Iterator<Item = u64> {
        self.frames
            .iter()
            .filter(|found| !self.appears_finished(found))
            .map(|found| found.interrupted_at)
    }

    /// Returns the frames that hold registers in a CPU-specific layout. `has_keys` says whether the process
    /// uses protection keys, whose access rights are among those registers.
    pub(crate) fn cpu_specific(&self, has_keys: bool) -> impl Iterator<Item = SignalFrame> {
        self.frames.iter().filter_map(move |found| {
            // Code that calls a system call wrapper cannot keep data in vector registers. Inline system
            // calls could, so wait anyway if the signal mask shows that the handler is running.
            let is_plain_call = found.interrupted_syscall && !has_keys && !self.blocks_more_than(found);
            let is_optional = !found.has_avx_data && (is_plain_call || self.appears_finished(found));
            Some(SignalFrame {
                state_bytes: found.state_bytes,
                optional_marker: is_optional.then_some(found.marker?),
            })
        })
    }
}

/// Returns the signal frames above `stack_pointer`, or `None` if that memory is unreadable.
fn search(tid: i32, stack_pointer: u64, mappings: &[Mapping]) -> Option<Vec<FoundFrame>> {
    // The return address has already been popped just before `rt_sigreturn`.
    let start = stack_pointer.checked_sub(8)? & !7;
    let limit = start.checked_add(SEARCH_BYTES)?;
    let mut span = Span {
        start,
        end: stack_pointer,
    };
    // `mlock` or `madvise` may have split the stack into several mappings.
    for mapping in &mappings[mappings.partition_point(|mapping| mapping.span.end <= stack_pointer)..] {
        if mapping.span.start > span.end || mapping.protection & libc::PROT_WRITE as u32 == 0 {
            break;
        }
        span.end = mapping.span.end.min(limit);
    }
    let mut stack = vec![0; span.length() as usize];
    let length = memory::read_spans(tid, &[span], &mut stack).ok()?;
    let word = |offset: usize| Some(u64::from_le_bytes(*stack.get(offset..length)?.first_chunk()?));
    let frames = (0..length).step_by(8).filter_map(|frame| {
        // The kernel puts the FPU state directly above the frame.
        let distance = word(frame + STATE_POINTER)?.checked_sub(start + frame as u64)?;
        let state = frame + STATE_DISTANCE.contains(&distance).then_some(distance as usize)?;
        let state_bytes = word(state + STATE_BYTES)? as u32;
        let end = state + state_bytes as usize;
        let is_intact = stack
            .get(end..end + 4)
            .is_none_or(|bytes| bytes == END_MARKER.to_le_bytes());
        let magic = word(state + MAGIC)? as u32;
        let (base, size) = (word(frame + ALTERNATE_STACK.0)?, word(frame + ALTERNATE_STACK.1)?);
        let is_on_alternate_stack = (start + frame as u64).wrapping_sub(base) < size;
        // The search can run into an idle alternate stack. Go allocates them among its other stacks.
        let is_foreign = is_on_alternate_stack && stack_pointer < base;
        if is_foreign || ![MAGIC_VALUE, PORTABLE_MAGIC].contains(&magic) {
            return None;
        }
        let interrupted_at = word(frame + INSTRUCTION_POINTER)?;
        Some(FoundFrame {
            state_bytes,
            marker: (is_intact && magic == MAGIC_VALUE).then(|| start + (state + MAGIC) as u64),
            has_avx_data: word(state + super::state::IN_USE.start)? & AVX.0 != 0
                && AVX.1.step_by(8).any(|at| word(state + at) != Some(0)),
            is_on_alternate_stack,
            interrupted_at,
            // A call that will be restarted resumes at the `syscall` instruction itself.
            interrupted_syscall: matches!(word(frame + SYSCALL_RETURN)?.wrapping_sub(interrupted_at), 0 | 2),
            saved_mask: word(frame + SIGNAL_MASK)?,
            saved_stack_pointer: word(frame + STACK_POINTER)?,
        })
    });
    Some(frames.collect())
}
