//! Detects threads that are running a signal handler.
//!
//! The frame on the handler's stack holds the interrupted registers in the layout of the CPU on which the
//! signal was delivered. A kernel with another layout would restore them incompletely.

use crate::image::{Disposition, Thread};
use crate::sys::memory::{self, Span};

/// How far above the stack pointer to search for a signal frame.
const SEARCH_BYTES: u64 = 32 << 10;
/// Offset of the saved instruction pointer in `struct rt_sigframe`, counted from the signal handler's return
/// address.
const INSTRUCTION_POINTER: usize = 176;
const STATE_POINTER: usize = 232;
const SIGNAL_MASK: usize = 304;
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

/// The thread's innermost signal frame, if it is in a handler.
pub fn signal_frame(tid: i32, thread: &Thread, handlers: &[Disposition]) -> Option<SignalFrame> {
    if thread.blocked == 0 {
        return None;
    }
    // The return address has already been popped just before `rt_sigreturn`.
    let start = thread.registers.rsp.checked_sub(8)? & !7;
    let span = Span {
        start,
        end: start.checked_add(SEARCH_BYTES)?,
    };
    let mut stack = vec![0; SEARCH_BYTES as usize];
    let length = memory::read_spans(tid, &[span], &mut stack).ok()?;
    let word = |offset: usize| Some(u64::from_le_bytes(*stack.get(offset..length)?.first_chunk()?));
    (0..length).step_by(8).find_map(|frame| {
        let state = word(frame + STATE_POINTER)?
            .checked_sub(start)
            .filter(|&offset| offset < SEARCH_BYTES)? as usize;
        let (restorer, mask) = (word(frame)?, word(frame + SIGNAL_MASK)?);
        // A frame left by a handler that has returned does not explain the thread's current signal mask.
        let is_running = |handler: &Disposition| {
            let signal = 1 << (handler.signal - 1);
            let unblockable = 1 << (libc::SIGKILL - 1) | 1 << (libc::SIGSTOP - 1);
            handler.restorer == restorer
                && mask & signal == 0
                && (mask | handler.mask | signal) & !unblockable == thread.blocked
        };
        let is_frame = word(state + MAGIC)? as u32 == MAGIC_VALUE && handlers.iter().any(is_running);
        is_frame.then_some(SignalFrame {
            state_bytes: word(state + STATE_BYTES)? as u32,
            interrupted_at: word(frame + INSTRUCTION_POINTER)?,
        })
    })
}
