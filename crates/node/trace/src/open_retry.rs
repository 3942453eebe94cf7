//! Makes `open` with `O_NOFOLLOW` work on the `/proc/PID` entries that afield implements as symlinks
//! (`fuse_server::proc`).
//!
//! Such an `open` fails on a symlink, so afield uses ptrace to repeat the call without `O_NOFOLLOW`. With
//! `O_PATH`, the first attempt opens the symlink itself, and afield closes that descriptor before retrying.

use std::io;

use afield_linux::arch::{Call, Registers, is_restart_code, nr};
use afield_linux::inject::Detour;
use afield_linux::{Errno, Pid};

use crate::injection::{Injection, Purpose, Script};

/// The errors that `open` with `O_NOFOLLOW` returns for a symlink.
const IS_LINK: [i64; 2] = [Errno::ELOOP.negated(), Errno::ENOTDIR.negated()];

/// An `open` that is retried without `O_NOFOLLOW`.
#[derive(Debug)]
pub(crate) struct OpenRetry {
    /// The registers at the exit of the first attempt.
    registers: Registers,
    /// The descriptor of the symlink, if the first attempt opened it.
    link: Option<u64>,
    /// The second attempt, until it starts.
    retry: Option<Call>,
}

impl OpenRetry {
    /// Plans a retry if the `open` that ended with `registers` has met a symlink.
    pub fn plan(tid: Pid, registers: Registers) -> Option<Box<Injection>> {
        let link = match registers.result() {
            number @ 0.. => Some(number as u64),
            error if IS_LINK.contains(&error) => None,
            _ => return None,
        };

        let mut retry = registers.call()?;
        match retry.number {
            nr::OPEN => retry.arguments[1] &= !(libc::O_NOFOLLOW as u64),
            nr::OPENAT => retry.arguments[2] &= !(libc::O_NOFOLLOW as u64),
            _ => {}
        }

        // If a signal cancels the retry, the first attempt restarts, unless that would leak its descriptor.
        let mut detour = Detour::after_call(tid, registers);
        if link.is_none() {
            detour.registers = registers.before_call();
        }
        Some(Injection::new(
            Purpose::Open,
            detour,
            Self {
                registers,
                link,
                retry: Some(retry),
            },
        ))
    }
}

impl Script for OpenRetry {
    fn next(&mut self, detour: &mut Detour, result: Option<i64>) -> io::Result<Option<Call>> {
        if let Some(link) = self.link.take() {
            return Ok(Some(Call::new(nr::CLOSE, [link])));
        }

        let is_final = |result| !is_restart_code(result) && result != Errno::EINTR.negated();
        detour.registers = match result {
            Some(result) if self.retry.is_none() && is_final(result) => self.registers.with_result(result),
            _ => self.registers.before_call(),
        };
        Ok(self.retry.take())
    }
}
