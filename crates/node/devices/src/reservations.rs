//! Tracks which of the node's devices are reserved for guests.
//!
//! Each device is represented by one byte of an empty memfd, which the node daemon's children share. A child
//! reserves a device for its guests by taking a POSIX record lock on that byte. The kernel releases the lock
//! however the child exits.
//!
//! Reservations thus cover all homes of one daemon. With a launcher such as `srun --gres=gpu:1`, each job has its own
//! allocation, and `--queue` has no effect.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;

use afield_link::devices::Occupancy;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::sys::record_lock;

static TABLE: OnceLock<OwnedFd> = OnceLock::new();

/// Creates the lock file used to reserve the node's devices. All processes forked after this call share it.
pub fn share_reservations() -> io::Result<()> {
    let table = memfd_create(c"afield-devices", MemfdFlags::CLOEXEC)?;
    TABLE.get_or_init(|| table);
    Ok(())
}

/// Runs an `fcntl` lock command for device `unit`, and returns the resulting lock type. Processes reserve a
/// device by locking one byte of a shared file.
fn control(unit: &str, command: i32, kind: i32) -> io::Result<i32> {
    let mut hasher = DefaultHasher::new();
    unit.hash(&mut hasher);
    TABLE.get().map_or(Ok(libc::F_UNLCK), |table| {
        record_lock(table, command, kind, (hasher.finish() >> 2) as i64)
    })
}

/// Returns whether the devices in `units` are free, in shared use, or reserved exclusively by other
/// processes. If the devices' states differ, returns the most restrictive state.
pub(crate) fn occupancy(units: &[String]) -> Occupancy {
    let of_unit = |unit: &String| match control(unit, libc::F_GETLK, libc::F_WRLCK) {
        Ok(libc::F_UNLCK) => Occupancy::Free,
        Ok(libc::F_RDLCK) => Occupancy::Shared,
        _ => Occupancy::Reserved,
    };
    units.iter().map(of_unit).max().unwrap_or_default()
}

/// Takes a shared or exclusive lock on each device in `units`. The locks last until the calling process
/// releases them or exits. Returns false if another process holds a conflicting lock.
pub(crate) fn claim(units: &[String], is_exclusive: bool) -> bool {
    let kind = if is_exclusive {
        libc::F_WRLCK
    } else {
        libc::F_RDLCK
    };
    units
        .iter()
        .all(|unit| control(unit, libc::F_SETLK, kind).is_ok())
}

/// Releases the calling process's reservations of the devices, such as GPUs, named in `units`.
pub(crate) fn release(units: &[String]) {
    for unit in units {
        // Removing a whole lock cannot fail.
        let _ = control(unit, libc::F_SETLK, libc::F_UNLCK);
    }
}
