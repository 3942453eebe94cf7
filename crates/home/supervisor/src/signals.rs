//! Forwards signals to a job from its supervisor, the afield process that is the job's parent. Other
//! processes, such as the shell, take the supervisor's pid to be the job's.
//!
//! Signals sent to the whole process group, such as Ctrl-C, already reach the job. Only the others are
//! forwarded to the job's first process.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use afield_abi::siginfo::INFO_BYTES;
use afield_home_sys::witness::Witness;
use afield_home_sys::{process, signals};
use afield_linux::Pid;

/// Receives the signals sent to a job's parent process, and decides which to forward to the job. The parent
/// blocks all signals and reads them from a `signalfd`.
#[derive(Debug)]
pub struct SignalForwarder {
    descriptor: OwnedFd,
    witness: Witness,
}

/// The kind of a signal received by the afield process that manages a job. The kind determines whether the
/// signal is forwarded to the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// A child changed state (`SIGCHLD`).
    Child,
    /// The signal must be forwarded to the job's first process.
    ForJob(i32),
    /// The signal was sent to the whole process group. The job has received it too, so it is not forwarded.
    GroupDirected,
}

impl SignalForwarder {
    /// Starts receiving the calling process's signals through a `signalfd`. Also forks a helper that detects
    /// which signals were sent to the whole process group. The caller must be single-threaded and have all
    /// signals blocked.
    pub fn take() -> io::Result<Self> {
        Ok(Self {
            witness: Witness::start(|| process::end_with_parent(libc::SIGKILL), |socket| socket)?,
            descriptor: signals::descriptor(signals::ALL)?,
        })
    }

    /// Returns the `signalfd`, for polling.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }

    /// Returns the `signalfd` and the socket to the helper process that detects group-directed signals. Both
    /// must stay open.
    pub fn descriptors(&self) -> [RawFd; 2] {
        [self.descriptor.as_raw_fd(), self.witness.as_fd().as_raw_fd()]
    }

    /// Returns the pid of the helper process that detects group-directed signals.
    pub fn witness(&self) -> Pid {
        self.witness.pid()
    }

    /// Dequeues and classifies the next pending signal, if any.
    pub fn next(&mut self) -> Option<Signal> {
        let mut info = [0u8; INFO_BYTES];
        match rustix::io::read(&self.descriptor, &mut info) {
            Ok(INFO_BYTES) => {}
            _ => return None,
        }
        let signal = i32::from_ne_bytes([info[0], info[1], info[2], info[3]]);
        if signal == libc::SIGCHLD {
            return Some(Signal::Child);
        }
        if !self.witness.has(signal) {
            return Some(Signal::ForJob(signal));
        }
        // A witness that is slow or stopped catches up later.
        let _ = self.witness.discard(signal);
        Some(Signal::GroupDirected)
    }

    /// Kills and reaps the helper process that detects group-directed signals.
    pub fn shutdown(self) {
        self.witness.shutdown();
    }
}
