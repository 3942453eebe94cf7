//! Detects threads that are running a signal handler, and so may be unsafe to migrate.
//!
//! The signal frame on such a thread's stack holds the interrupted registers in a CPU-specific layout. A
//! machine with another layout would restore them incompletely when the handler returns.

use crate::image::{Disposition, Thread};
use crate::maps::Mapping;
use crate::sys::memory::{self, Span};

/// How far above the stack pointer to search for a signal frame.
const SEARCH_BYTES: u64 = 256 << 10;
/// Offset of the saved instruction pointer in `struct rt_sigframe`, counted from the signal handler's return
/// address.
const INSTRUCTION_POINTER: usize = 176;
const STACK_POINTER: usize = 168;
const STATE_POINTER: usize = 232;
const SIGNAL_MASK: usize = 304;
/// Bytes from the start of a signal frame to its FPU state: the size of `struct rt_sigframe`, plus alignment.
const STATE_DISTANCE: std::ops::Range<u64> = 440..512;
/// Offset of the `magic1` field in the FPU state saved in a signal frame.
const MAGIC: usize = 464;
const STATE_BYTES: usize = 480;
/// `FP_XSTATE_MAGIC1`, which the kernel writes into a signal frame's saved FPU state. Used to recognize
/// frames on a stack.
const MAGIC_VALUE: u32 = 0x4650_5853;

/// The frame of a signal handler that is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SignalFrame {
    /// Size in bytes of the XSAVE area in the signal frame.
    pub(crate) state_bytes: u32,
    /// Address at which the thread resumes after the handler.
    pub(crate) interrupted_at: u64,
}

/// A signal frame found on a stack. Its handler may have returned long ago.
struct FoundFrame {
    frame: SignalFrame,
    restorer: u64,
    saved_mask: u64,
    saved_stack_pointer: u64,
}

/// The signal frames above a thread's stack pointer, innermost first.
pub(crate) struct SignalFrames(Vec<FoundFrame>);

impl SignalFrames {
    /// Finds the signal frames on a stopped thread's stack. If the thread is on its alternate signal stack,
    /// also searches the stack of the interrupted code.
    pub(crate) fn find(tid: i32, thread: &Thread, mappings: &[Mapping]) -> Self {
        let mut frames = search(tid, thread.registers.rsp, mappings).unwrap_or_default();
        let (base, _, size) = thread.alternate_stack;
        let is_alternate = |address: u64| address.wrapping_sub(base) < size;
        let mut interrupted = frames.iter().map(|found| found.saved_stack_pointer);
        if is_alternate(thread.registers.rsp)
            && let Some(address) = interrupted.find(|&address| !is_alternate(address))
        {
            frames.extend(search(tid, address, mappings).unwrap_or_default());
        }
        Self(frames)
    }

    /// Returns every address at which the thread may resume when a signal handler returns.
    pub(crate) fn return_addresses(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|found| found.frame.interrupted_at)
    }

    /// Returns the innermost signal frame whose handler `thread` is still running. A handler counts as
    /// running if entering it with the frame's saved signal mask would produce the thread's current mask.
    pub(crate) fn running(&self, thread: &Thread, handlers: &[Disposition]) -> Option<SignalFrame> {
        let is_running = |found: &&FoundFrame| {
            handlers.iter().any(|handler| {
                let signal = 1 << (handler.signal - 1);
                let unblockable = 1 << (libc::SIGKILL - 1) | 1 << (libc::SIGSTOP - 1);
                handler.restorer == found.restorer
                    && found.saved_mask & signal == 0
                    && (found.saved_mask | handler.mask | signal) & !unblockable == thread.blocked
            })
        };
        self.0.iter().find(is_running).map(|found| found.frame)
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
        (word(state + MAGIC)? as u32 == MAGIC_VALUE).then_some(FoundFrame {
            frame: SignalFrame {
                state_bytes: word(state + STATE_BYTES)? as u32,
                interrupted_at: word(frame + INSTRUCTION_POINTER)?,
            },
            restorer: word(frame)?,
            saved_mask: word(frame + SIGNAL_MASK)?,
            saved_stack_pointer: word(frame + STACK_POINTER)?,
        })
    });
    Some(frames.collect())
}
