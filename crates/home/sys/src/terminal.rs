//! Identifies terminals.

use std::os::fd::BorrowedFd;

use rustix::fs::{fstat, major, minor};
use serde::{Deserialize, Serialize};

/// A terminal's file system and device number. Each instance of devpts has its own numbers.
pub type TerminalId = [u64; 2];

/// How a job has got an open file for a terminal that it has inherited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TerminalOrigin {
    Inherited,
    /// By the terminal's own name.
    Reopened,
    /// By `/dev/tty`, which the agent cannot reopen. It gets another open file of the terminal instead.
    Controlling,
}

/// The kind of an open terminal's device file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Device {
    /// The same terminal for every `open`.
    Fixed(TerminalId),
    /// `/dev/tty`.
    Controlling,
    /// `/dev/tty0` or `/dev/console`.
    Console,
    /// `/dev/ptmx`.
    Master,
}

impl Device {
    /// Returns `None` unless `file` is a terminal.
    pub fn of(file: BorrowedFd<'_>) -> Option<Self> {
        let status = fstat(file).ok().filter(|_| rustix::termios::isatty(file))?;
        Some(match (major(status.st_rdev), minor(status.st_rdev)) {
            (5, 0) => Self::Controlling,
            (4, 0) | (5, 1) => Self::Console,
            (5, 2) => Self::Master,
            _ => Self::Fixed([status.st_dev, status.st_rdev]),
        })
    }
}
