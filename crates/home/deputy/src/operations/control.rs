//! `ioctl`, polling, locks and attribute changes on open files.

use afield_abi::fuse::{LOCK_FLOCK, LockRequest, SetAttributesRequest, set_flag};
use afield_file_service::files::locks;
use afield_home_sys::object::{self, Operand};
use afield_link::wire::Variant;
use afield_linux::Errno;
use afield_proto::messages::FromDeputy;
use rustix::event::{PollFlags, Timespec};
use rustix::fs::{Gid, Mode, Timestamps, UTIME_NOW, UTIME_OMIT, Uid};
use zerocopy::{FromBytes, IntoBytes};

use super::{Operation, Outcome};
use crate::workers::Worker;
use crate::{relayed_keys, relayed_terminal};

pub(super) fn control(worker: &mut Worker<'_>, operation: &Operation) -> Outcome {
    let command = operation.argument as u32;
    if command == libc::TIOCSIG as u32
        && relayed_terminal::is_taken()
        && afield_home_sys::process::is_controlling_terminal(operation.file())
    {
        return Outcome::plain(
            relayed_keys::answer(worker, &operation.channel, operation.offset).map(|()| 0),
        );
    }

    let mut memory = operation.data().to_vec();
    match object::operand(command) {
        None => operation
            .channel
            .log(format!("ioctl {command:#x} is not one that home executes")),
        Some(Operand::Memory(bytes)) if memory.len() < bytes => memory.resize(bytes, 0),
        Some(_) => {}
    }

    let result = operation.with_terminal(|| {
        worker.wait(|flag| {
            object::control(
                flag,
                operation.file(),
                command,
                operation.offset as u64,
                &mut memory,
            )
        })
    });

    memory.resize(operation.size, 0);
    Outcome {
        result,
        data: memory,
        notes: 0,
    }
}

pub(super) fn set_flags(operation: &Operation) -> Result<i64, Errno> {
    let others = match operation.data().first_chunk() {
        Some(mask) => object::flags(operation.file())? as u64 & !u64::from_le_bytes(*mask),
        None => 0,
    };
    object::set_flags(operation.file(), operation.argument | others)
}

pub(super) fn poll(operation: &Operation) {
    let events = PollFlags::from_bits_truncate(operation.argument as u16);
    let (notify, edge) = (
        operation.variant != Variant::Plain,
        operation.variant == Variant::NotifyEdges,
    );
    match operation.open_files.readiness.init_epoll() {
        Ok(Some(epoll)) => operation
            .channel
            .send_message_with_fd(0, &FromDeputy::EpollCreated, Some(epoll)),
        Ok(None) => {}
        Err(error) => operation
            .channel
            .log(format!("cannot watch descriptors: {error}")),
    }
    let (found, known) =
        operation
            .open_files
            .readiness
            .poll(operation.number, operation.file(), events, notify, edge);
    let found = found & (events | PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL);
    operation
        .channel
        .answer_operation_with(operation.id, Ok(i64::from(found.bits())), &[], known);
}

/// Tests, acquires or releases a file lock for the guest. The deputy makes the call because a POSIX record
/// lock belongs to the process that takes it.
pub(super) fn lock_object(worker: &mut Worker<'_>, operation: &Operation) -> Outcome {
    let Ok((request, _)) = LockRequest::read_from_prefix(operation.data()) else {
        return Outcome::error(Errno::EINVAL);
    };
    let (test, wait) = (
        operation.variant == Variant::TestLock,
        operation.variant == Variant::AwaitLock,
    );

    if request.flags & LOCK_FLOCK != 0 {
        let result = worker.wait(|flag| object::flock(flag, operation.file(), request.lock.kind, wait));
        return Outcome::plain(result);
    }

    let mut record = match locks::to_home(&request.lock) {
        Ok(record) => record,
        Err(errno) => return Outcome::error(Errno::from(errno)),
    };
    if let whence @ (libc::SEEK_CUR | libc::SEEK_END) = operation.argument as i32 {
        (record.l_whence, record.l_start) = (whence as i16, operation.offset);
    }
    let command = match (request.flags & locks::LOCK_OFD != 0, test, wait) {
        (false, true, _) => libc::F_GETLK,
        (false, false, true) => libc::F_SETLKW,
        (false, false, false) => libc::F_SETLK,
        (true, true, _) => libc::F_OFD_GETLK,
        (true, false, true) => libc::F_OFD_SETLKW,
        (true, false, false) => libc::F_OFD_SETLK,
    };

    let result = worker.wait(|flag| object::record_lock(flag, operation.file(), command, &mut record));
    if record.l_type == libc::F_UNLCK as i16 {
        // The kernel has left the range as it was, possibly relative.
        (record.l_start, record.l_len) = (0, 0);
    }
    Outcome {
        result,
        data: if test {
            locks::from_home(&record).as_bytes().to_vec()
        } else {
            Vec::new()
        },
        notes: 0,
    }
}

pub(super) fn set_attributes(operation: &Operation) -> Result<(), rustix::io::Errno> {
    // The data may be unaligned.
    let (request, _) =
        SetAttributesRequest::read_from_prefix(operation.data()).map_err(|_| rustix::io::Errno::INVAL)?;
    let file = operation.file();
    let has = |flag: u32| request.valid & flag != 0;

    if has(set_flag::SIZE) {
        rustix::fs::ftruncate(file, request.size)?;
    }
    if has(set_flag::UID | set_flag::GID) {
        let uid = has(set_flag::UID).then(|| Uid::from_raw(request.uid));
        let gid = has(set_flag::GID).then(|| Gid::from_raw(request.gid));
        rustix::fs::fchown(file, uid, gid)?;
    }

    if has(set_flag::MODE) {
        rustix::fs::fchmod(file, Mode::from_raw_mode(request.mode & 0o7777))?;
    }

    let time = |set: u32, now: u32, seconds: u64, nanoseconds: u32| Timespec {
        tv_sec: seconds as i64,
        tv_nsec: match (has(set), has(now)) {
            (_, true) => UTIME_NOW,
            (true, false) => i64::from(nanoseconds),
            (false, false) => UTIME_OMIT,
        },
    };
    let times = [
        set_flag::ACCESS_TIME,
        set_flag::ACCESS_TIME_NOW,
        set_flag::MODIFY_TIME,
        set_flag::MODIFY_TIME_NOW,
    ];

    if times.iter().any(|&flag| has(flag)) {
        let stamps = Timestamps {
            last_access: time(
                set_flag::ACCESS_TIME,
                set_flag::ACCESS_TIME_NOW,
                request.atime,
                request.atime_nanoseconds,
            ),
            last_modification: time(
                set_flag::MODIFY_TIME,
                set_flag::MODIFY_TIME_NOW,
                request.mtime,
                request.mtime_nanoseconds,
            ),
        };
        rustix::fs::futimens(file, &stamps)?;
    }
    Ok(())
}
