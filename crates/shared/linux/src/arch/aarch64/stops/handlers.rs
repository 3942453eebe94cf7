//! Tells a thread that has just finished a call from one that a signal handler has just returned to the same place.
//!
//! Their registers are equal, but the second one's `orig_x0` is that of `rt_sigreturn`. Its call must not be repeated.

use std::collections::VecDeque;

use crate::arch::Registers;
use crate::{Errno, Pid, proc};

/// How many interrupted calls of a thread are remembered. Handlers do not nest this deeply.
const CALLS_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CallSite {
    /// The instruction pointer and stack pointer.
    frame: [u64; 2],
    first_argument: u64,
}

impl CallSite {
    fn of(registers: &Registers) -> Self {
        Self {
            frame: [registers.pc, registers.sp],
            first_argument: registers.first_argument,
        }
    }

    fn of_blocked(tid: Pid) -> Option<Self> {
        let text = proc::read(&format!("{tid}/syscall")).ok()?;
        let words = text
            .trim_end()
            .split(" 0x")
            .skip(1)
            .map(|word| u64::from_str_radix(word, 16).ok());
        match words.collect::<Option<Vec<_>>>()?[..] {
            [first_argument, .., sp, pc] => Some(Self {
                frame: [pc, sp],
                first_argument,
            }),
            _ => None,
        }
    }
}

/// The calls to which a thread's handlers may return.
#[derive(Debug, Default)]
pub(super) struct Handlers {
    /// Whether a handler may have begun unobserved.
    pub are_unknown: bool,
    calls: VecDeque<CallSite>,
    /// The call in which the thread was blocked when it was last interrupted.
    blocked: Option<CallSite>,
}

impl Handlers {
    /// Records that a signal is delivered to a thread with these registers.
    pub fn enter(&mut self, registers: &Registers) {
        let site = CallSite::of(registers);
        self.blocked = None;

        if registers.system_call().is_some() {
            self.calls.retain(|other| other.frame != site.frame);
            self.calls.push_front(site);
            self.calls.truncate(CALLS_MAX);
        }
    }

    /// Looks at a thread that is about to be interrupted.
    pub fn sample(&mut self, tid: Pid) {
        if (self.are_unknown || !self.calls.is_empty())
            && let Some(site) = CallSite::of_blocked(tid)
        {
            self.calls.retain(|other| other.frame != site.frame);
            self.blocked = Some(site);
        }
    }

    /// Returns whether the call that seems to have ended with these registers may be an earlier one, which a signal cut short.
    pub fn may_have_returned(&self, registers: &Registers) -> bool {
        let site = CallSite::of(registers);
        let has_failed = registers.result() == Errno::EINTR.negated();
        let is_recorded = self
            .calls
            .iter()
            .any(|other| other.frame == site.frame && *other != site);

        self.blocked != Some(site)
            && (has_failed && self.are_unknown || (has_failed || registers.result() > 0) && is_recorded)
    }
}
