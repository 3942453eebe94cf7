//! Decodes a member's `flock`, or its `fcntl` for a record lock.

use std::mem::offset_of;

use afield_abi::syscalls::nr;
use afield_linux::Pid;

use crate::sys::memory;

/// Linux keeps these two kinds of lock apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockKind {
    Flock,
    Record,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LockMode {
    Unlocked,
    Shared,
    Exclusive,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockAction {
    /// Only asks for a conflicting lock.
    Test,
    Try,
    Wait,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockRequest {
    pub kind: LockKind,
    pub mode: LockMode,
    pub action: LockAction,
}

impl LockMode {
    /// Converts the `l_type` of a `struct flock`.
    pub fn of_record(kind: i16) -> Option<Self> {
        match kind.into() {
            libc::F_UNLCK => Some(Self::Unlocked),
            libc::F_RDLCK => Some(Self::Shared),
            libc::F_WRLCK => Some(Self::Exclusive),
            _ => None,
        }
    }
}

impl LockRequest {
    /// Returns `None` for any other call, an invalid one, and a record lock that starts inside the file. That guards the file's own
    /// data, as SQLite's locks do.
    pub fn of(tid: Pid, number: u32, arguments: &[u64; 6]) -> Option<Self> {
        let command = arguments[1] as i32;
        match number {
            nr::FLOCK => Self::of_flock(command),
            nr::FCNTL => Self::of_fcntl(tid, command, arguments[2]),
            _ => None,
        }
    }

    fn of_flock(operation: i32) -> Option<Self> {
        let mode = match operation & !libc::LOCK_NB {
            libc::LOCK_UN => LockMode::Unlocked,
            libc::LOCK_SH => LockMode::Shared,
            libc::LOCK_EX => LockMode::Exclusive,
            _ => return None,
        };
        let action = match operation & libc::LOCK_NB {
            0 => LockAction::Wait,
            _ => LockAction::Try,
        };
        let kind = LockKind::Flock;
        Some(Self { kind, mode, action })
    }

    fn of_fcntl(tid: Pid, command: i32, address: u64) -> Option<Self> {
        let action = match command {
            libc::F_GETLK | libc::F_OFD_GETLK => LockAction::Test,
            libc::F_SETLK | libc::F_OFD_SETLK => LockAction::Try,
            libc::F_SETLKW | libc::F_OFD_SETLKW => LockAction::Wait,
            _ => return None,
        };

        let mut record = [0; size_of::<libc::flock>()];
        memory::read(tid, address, &mut record).ok()?;
        let start = i64::from_ne_bytes(*record[offset_of!(libc::flock, l_start)..].first_chunk()?);
        let mode = LockMode::of_record(i16::from_ne_bytes(*record.first_chunk()?))?;
        let kind = LockKind::Record;
        (start == 0).then_some(Self { kind, mode, action })
    }
}
