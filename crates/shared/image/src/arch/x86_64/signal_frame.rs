//! Detects threads that are running a signal handler, and so may be unsafe to migrate.
//!
//! The signal frame on such a thread's stack holds the interrupted registers in a CPU-specific layout. A
//! machine with another layout would restore them incompletely when the handler returns.
//!
//! Linux does not record which handlers are running, and a finished handler's frame may survive in an
//! uninitialized buffer. Every frame is therefore treated in a way that is correct in both cases.

use std::io;

use afield_abi::arch::native::cpu::Cpu;

use crate::image::Thread;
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
const SIGNAL_MASK: usize = 304;
/// Bytes from the start of a signal frame to its FPU state: the size of `struct rt_sigframe`, plus alignment.
const STATE_DISTANCE: std::ops::Range<u64> = 440..512;
/// Offset of the `magic1` field in the FPU state saved in a signal frame.
const MAGIC: usize = 464;
const STATE_BYTES: usize = 480;
/// `FP_XSTATE_MAGIC1`, which the kernel writes into a signal frame's saved FPU state. Used to recognize
/// frames on a stack.
const MAGIC_VALUE: u32 = 0x4650_5853;

/// `FP_XSTATE_MAGIC2`, which follows the FPU state. Without it, the kernel restores only the x87 and SSE
/// registers, whose layout is the same on all CPUs.
const END_MARKER: u32 = 0x4650_5845;

/// A signal frame that holds registers in a CPU-specific layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SignalFrame {
    /// Size in bytes of the XSAVE area in the signal frame.
    state_bytes: u32,
    /// Address of the frame's [`END_MARKER`], if the interrupted code needs only x87 and SSE registers.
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
                memory::write(tid, address, &[0; 4])
            }
            _ => Ok(()),
        }
    }
}

/// A signal frame found on a stack. Its handler may have returned long ago.
struct FoundFrame {
    state_bytes: u32,
    /// Address of the [`END_MARKER`], unless it has been overwritten.
    marker: Option<u64>,
    interrupted_at: u64,
    interrupted_syscall: bool,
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
        self.0.iter().map(|found| found.interrupted_at)
    }

    /// Returns the frames that hold registers in a CPU-specific layout. `has_keys` says whether the process
    /// uses protection keys, whose access rights are among those registers.
    pub(crate) fn cpu_specific(&self, thread: &Thread, has_keys: bool) -> impl Iterator<Item = SignalFrame> {
        self.0.iter().filter_map(move |found| {
            // Code that calls a system call wrapper cannot keep data in vector registers. Inline system
            // calls could, so wait anyway if a newly blocked signal shows that the handler is running.
            let is_optional =
                found.interrupted_syscall && !has_keys && thread.blocked & !found.saved_mask == 0;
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
        let has_marker = stack.get(end..end + 4) == Some(&END_MARKER.to_le_bytes());
        let interrupted_at = word(frame + INSTRUCTION_POINTER)?;
        (word(state + MAGIC)? as u32 == MAGIC_VALUE).then_some(FoundFrame {
            state_bytes,
            marker: has_marker.then(|| start + end as u64),
            interrupted_at,
            // A call that will be restarted resumes at the `syscall` instruction itself.
            interrupted_syscall: matches!(word(frame + SYSCALL_RETURN)?.wrapping_sub(interrupted_at), 0 | 2),
            saved_mask: word(frame + SIGNAL_MASK)?,
            saved_stack_pointer: word(frame + STACK_POINTER)?,
        })
    });
    Some(frames.collect())
}
