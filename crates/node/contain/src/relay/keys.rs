//! Finds the keys whose signals are also meant for the job's caller, such as a script.
//!
//! Home's terminal is raw, so only the job's knows what a key means. The deputy expects an answer for each key that it would take for a signal.
//!
//! The caller is spared if the job has turned those keys off, or runs another foreground group. Ctrl-C and Ctrl-Z act
//! at home instead while the link is down, and as the first key after a notice about the link or about speed.

use std::io;
use std::os::fd::OwnedFd;

use rustix::process::Pid;
use rustix::termios::{LocalModes, SpecialCodeIndex, tcgetattr, tcgetpgrp};

/// The value of a special character that is turned off.
const DISABLED: u8 = 0;

#[derive(Debug)]
pub(super) struct Keys {
    /// The job's process group, which stands for the caller's.
    group: Pid,
    /// The keys that raise signals at home.
    usual: [u8; 2],
    /// Whether the last key was Ctrl-V.
    is_quoting: bool,
}

impl Keys {
    /// The job must not have started yet.
    pub fn new(master: &OwnedFd) -> io::Result<Self> {
        let codes = tcgetattr(master)?.special_codes;
        Ok(Self {
            usual: [codes[SpecialCodeIndex::VINTR], codes[SpecialCodeIndex::VQUIT]],
            group: tcgetpgrp(master)?,
            is_quoting: false,
        })
    }

    /// Returns the signals that the job's group will get when `keys` are written to `master`, or 0 for one that it will not.
    pub fn signals(&mut self, master: &OwnedFd, keys: &[u8]) -> io::Result<Vec<i32>> {
        let modes = tcgetattr(master)?;
        let is = |key, index, needed| {
            key != DISABLED && key == modes.special_codes[index] && modes.local_modes.contains(needed)
        };

        let mut signals = Vec::new();
        for &key in keys {
            match std::mem::take(&mut self.is_quoting) {
                true => {}
                false if is(key, SpecialCodeIndex::VINTR, LocalModes::ISIG) => signals.push(libc::SIGINT),
                false if is(key, SpecialCodeIndex::VQUIT, LocalModes::ISIG) => signals.push(libc::SIGQUIT),
                false => {
                    self.is_quoting = is(
                        key,
                        SpecialCodeIndex::VLNEXT,
                        LocalModes::ICANON | LocalModes::IEXTEN,
                    )
                }
            }
        }

        signals.dedup();
        signals.retain(|_| tcgetpgrp(master) == Ok(self.group));
        if signals.is_empty() && self.usual.iter().any(|key| keys.contains(key)) {
            signals.push(0);
        }
        Ok(signals)
    }
}
