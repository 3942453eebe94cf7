//! Detects threads that are running a signal handler, and so may be unsafe to migrate.
//!
//! The signal frame on such a thread's stack holds the interrupted registers in a CPU-specific layout. A
//! machine with another layout would restore them incompletely when the handler returns.
//!
//! Linux does not record which handlers are running, and a finished handler's frame may survive in an
//! uninitialized buffer. Waiting for such a frame could take forever, so the call stack is unwound to
//! recognize it. The signal mask proves nothing, because a handler can change it.

use std::io;
use std::ops::Range;

use afield_linux::Pid;
use afield_linux::arch::cpu::Cpu;
use afield_linux::memory::{self, Span};

use super::unwind;
use crate::arch::stacks::search_end;
use crate::image::{Image, Thread};

/// Limits per process, which bound the work for forged stacks.
const UNWIND_STEPS_MAX: usize = 1 << 16;
const FRAMES_MAX: usize = 1 << 18;
/// Offset of the saved instruction pointer in `struct rt_sigframe`, counted from the signal handler's return
/// address.
const INSTRUCTION_POINTER: usize = 176;
const STACK_POINTER: usize = 168;
const STATE_POINTER: usize = 232;
/// Offsets of the base and size of the alternate signal stack at the time of the signal.
const ALTERNATE_STACK: (usize, usize) = (24, 40);
/// Bytes from the start of a signal frame to its FPU state: the size of `struct rt_sigframe`, plus alignment.
const STATE_DISTANCE: Range<u64> = 440..512;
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
const AVX: (u64, Range<usize>) = (4, 576..832);
/// The bits in `XSTATE_BV` other than x87, SSE, AVX and the protection key rights.
const OTHER_COMPONENTS: u64 = !0x207;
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
    pub(crate) fn adapt(&self, tid: Pid) -> io::Result<()> {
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
    /// The stack pointer after the handler's return.
    return_stack_pointer: u64,
    state_bytes: u32,
    /// Address of the [`MAGIC_VALUE`]; `None` if the frame is already portable.
    marker: Option<u64>,
    /// Whether the interrupted code may need registers other than x87 and SSE.
    has_extended_data: bool,
    interrupted_at: u64,
    /// The interrupted code's stack pointer, if the signal switched to the alternate stack.
    previous_stack: Option<u64>,
}

/// The frames of a process's signal handlers that may be running.
pub(crate) struct SignalFrames(Vec<FoundFrame>);

impl SignalFrames {
    /// Finds the signal frames on the stacks of a stopped process. For a thread on its alternate signal stack,
    /// also searches the stack of the interrupted code.
    pub(crate) fn find(tid: Pid, image: &Image, vdso: &Range<u64>) -> Self {
        let may_delay = |found: &FoundFrame| found.has_extended_data || vdso.contains(&found.interrupted_at);
        let mut steps = 0..UNWIND_STEPS_MAX;

        let frames = image.threads.iter().flat_map(|thread| {
            let search = |stack_pointer| search(tid, image, thread, stack_pointer).unwrap_or_default();
            let mut frames = search(thread.registers.rsp);
            // Unwinding may have to read files, so skip it unless a frame could delay the move.
            if frames.iter().any(may_delay) {
                let callers = unwind::stack_pointers(tid, image, &thread.registers);
                drop_finished(&mut frames, callers.take_while(|_| steps.next().is_some()));
            }
            // The frame that switched stacks is the outermost one on the alternate stack.
            if let Some(stack_pointer) = frames.iter().rev().find_map(|found| found.previous_stack) {
                frames.extend(search(stack_pointer));
            }
            frames
        });
        Self(frames.take(FRAMES_MAX).collect())
    }

    /// Returns every address at which a thread may resume when a signal handler returns.
    pub(crate) fn return_addresses(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|found| found.interrupted_at)
    }

    /// Returns the frames that hold registers in a CPU-specific layout.
    pub(crate) fn cpu_specific(&self) -> impl Iterator<Item = SignalFrame> {
        self.0.iter().filter_map(|found| {
            Some(SignalFrame {
                state_bytes: found.state_bytes,
                optional_marker: (!found.has_extended_data).then_some(found.marker?),
            })
        })
    }
}

/// Removes the innermost frames that start among a function's local variables: their handlers have finished.
/// `stack_pointers` are the boundaries between the thread's function calls, in ascending order.
fn drop_finished(frames: &mut Vec<FoundFrame>, stack_pointers: impl Iterator<Item = u64>) {
    let mut boundaries = stack_pointers.peekable();
    let finished = frames.iter().take_while(|found| {
        while boundaries
            .next_if(|&at| at < found.return_stack_pointer)
            .is_some()
        {}
        boundaries
            .peek()
            .is_some_and(|&at| at > found.return_stack_pointer)
    });
    frames.drain(..finished.count());
}

/// Returns the signal frames above `stack_pointer`, or `None` if that memory is unreadable.
fn search(tid: Pid, image: &Image, thread: &Thread, stack_pointer: u64) -> Option<Vec<FoundFrame>> {
    // The return address has already been popped just before `rt_sigreturn`.
    let start = stack_pointer.checked_sub(8)? & !7;
    let end = search_end(&image.mappings, thread, stack_pointer);
    let span = Span { start, end };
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
        if is_foreign || !is_intact || ![MAGIC_VALUE, PORTABLE_MAGIC].contains(&magic) {
            return None;
        }
        let in_use = word(state + super::state::IN_USE.start)?;
        let has_avx_data = in_use & AVX.0 != 0 && AVX.1.step_by(8).any(|at| word(state + at) != Some(0));
        let uses_keys = image.keys > 1;
        Some(FoundFrame {
            return_stack_pointer: start + frame as u64 + 8,
            state_bytes,
            marker: (magic == MAGIC_VALUE).then(|| start + (state + MAGIC) as u64),
            has_extended_data: has_avx_data || uses_keys || in_use & OTHER_COMPONENTS != 0,
            interrupted_at: word(frame + INSTRUCTION_POINTER)?,
            previous_stack: word(frame + STACK_POINTER)
                .filter(|saved| is_on_alternate_stack && saved.wrapping_sub(base) >= size),
        })
    });
    Some(frames.collect())
}
