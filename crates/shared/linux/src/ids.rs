//! Pairs of numbers that would be easy to confuse.

use crate::Pid;

/// A descriptor in the table of a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ThreadFd {
    pub tid: Pid,
    pub number: u32,
}

impl ThreadFd {
    pub const fn new(tid: Pid, number: u32) -> Self {
        Self { tid, number }
    }
}

/// A user and a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserIds {
    pub uid: u32,
    pub gid: u32,
}
