//! Preserves SVE registers during injected calls. Any call truncates them, and ends streaming mode.

use std::io;

use super::super::registers::BEFORE_INJECTION;
use crate::arch::{CALL_BYTES, NOTIFY_ADDRESS, Registers};
use crate::{Pid, ptrace};

/// `NT_ARM_SSVE` and `NT_ARM_SVE`.
const SETS: [u64; 2] = [0x40b, 0x405];

/// The offset of `flags` in `struct user_sve_header`. Its lowest bit is set if SVE registers follow.
const FLAGS_OFFSET: usize = 12;

/// The registers of a thread that has left its program between two calls of its own.
#[derive(Debug)]
pub(super) struct SavedVectors {
    kind: u64,
    set: Vec<u8>,
    resumes_at: u64,
    injected_at: u64,
}

impl SavedVectors {
    /// Returns `None` if the thread has no such registers in use.
    pub fn save(tid: Pid, resumes_at: u64) -> io::Result<Option<Self>> {
        for kind in SETS {
            match ptrace::register_set(tid, kind) {
                Ok(set) if set.get(FLAGS_OFFSET).is_some_and(|flags| flags & 1 != 0) => {
                    return Ok(Some(Self {
                        kind,
                        set,
                        resumes_at,
                        injected_at: 0,
                    }));
                }
                // The CPU or the kernel lacks the extension.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                other => drop(other?),
            }
        }
        Ok(None)
    }

    /// Restores the registers if `new` returns the thread to its program. Returns them while the injection lasts.
    pub fn follow(self, tid: Pid, new: &Registers) -> io::Result<Option<Self>> {
        if new.number == BEFORE_INJECTION {
            return Ok(Some(Self {
                injected_at: new.pc,
                ..self
            }));
        }
        if new.pc == self.resumes_at {
            return ptrace::write_set(tid, self.kind, &self.set).map(|()| None);
        }

        let is_in_injection = new.pc >= NOTIFY_ADDRESS || new.pc.abs_diff(self.injected_at) <= CALL_BYTES;
        Ok(is_in_injection.then_some(self))
    }
}
