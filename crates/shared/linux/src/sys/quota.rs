//! Disk quotas.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// `Q_GETQUOTA`, shifted so that the quota type can be ORed in.
const GET: u32 = 0x0080_0007 << 8;

/// `struct if_dqblk`. Each pair has the hard and the soft limit, where 0 means none.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Quota {
    pub limits_kib: [u64; 2],
    pub used_bytes: u64,
    pub inode_limits: [u64; 2],
    pub used_inodes: u64,
    pub grace_times: [u64; 2],
    pub valid: u32,
}

/// Returns the quotas of a user and of a group on the file system of `file`. Needs Linux 5.14.
pub fn of(file: BorrowedFd<'_>, (uid, gid): (u32, u32)) -> [io::Result<Quota>; 2] {
    [(0, uid), (1, gid)].map(|(kind, id)| {
        let (mut quota, file) = (Quota::default(), file.as_raw_fd());
        // SAFETY: the command fills one `struct if_dqblk`, which `quota` is.
        super::check(unsafe { libc::syscall(libc::SYS_quotactl_fd, file, GET | kind, id, &raw mut quota) })?;
        Ok(quota)
    })
}
