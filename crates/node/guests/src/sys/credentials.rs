//! A guest's user and group IDs, capabilities and resource limits.

use std::io;

use afield_linux::Pid;
use afield_linux::proc::Status;

/// `SECBIT_NOROOT | SECBIT_NO_SETUID_FIXUP`. The node's kernel then gives uid 0 no
/// privileges, and changing IDs does not affect capabilities. Home checks permissions.
const SECURE_BITS: libc::c_ulong = 0b0101;
const SECURE_LOCKS: libc::c_ulong = SECURE_BITS << 1;

const CAP_CHOWN: u32 = 0;
const CAP_DAC_OVERRIDE: u32 = 1;
const CAP_DAC_READ_SEARCH: u32 = 2;
const CAP_FOWNER: u32 = 3;
const CAP_FSETID: u32 = 4;
const CAP_KILL: u32 = 5;
const CAP_SETGID: u32 = 6;
const CAP_SETUID: u32 = 7;
const CAP_NET_BIND_SERVICE: u32 = 10;
const CAP_IPC_OWNER: u32 = 15;
const CAP_SYS_CHROOT: u32 = 18;
const CAP_SYS_ADMIN: u32 = 21;
const CAP_CHECKPOINT_RESTORE: u32 = 40;
const CAP_LAST: u32 = 63;

/// Capabilities that guests retain in their user namespace. They allow choosing children's pids, and bypass
/// the node kernel's permission checks on file operations and `chroot`, which are left to home.
const GUEST_CAPABILITIES: u64 = 1 << CAP_CHOWN
    | 1 << CAP_DAC_OVERRIDE
    | 1 << CAP_DAC_READ_SEARCH
    | 1 << CAP_FOWNER
    | 1 << CAP_FSETID
    | 1 << CAP_SETGID
    | 1 << CAP_SETUID
    | 1 << CAP_SYS_CHROOT
    | 1 << CAP_CHECKPOINT_RESTORE;

/// Sets the calling thread's fsuid and fsgid to those of a guest. Accessing guest memory may fault in a file
/// page, and FUSE rejects requests from IDs that are not mapped in the sandbox, such as those of a node
/// daemon running as root.
pub fn assume_fs_ids(guest: Pid) -> io::Result<()> {
    let status = Status::of(guest)?;
    for (name, call) in [("Gid", libc::SYS_setfsgid), ("Uid", libc::SYS_setfsuid)] {
        let id = status
            .numbers::<u32>(name)
            .pop()
            .ok_or(io::ErrorKind::InvalidData)?;
        // SAFETY: integers only. The call returns the previous ID and affects only this thread.
        unsafe { libc::syscall(call, id) };
    }
    Ok(())
}

/// Restores the fsuid and fsgid after [`assume_fs_ids`].
pub fn restore_fs_ids() {
    // SAFETY: integers only, and only this thread is affected. The effective IDs are always permitted.
    unsafe {
        libc::syscall(libc::SYS_setfsuid, libc::geteuid());
        libc::syscall(libc::SYS_setfsgid, libc::getegid());
    }
}

/// Sets the caller's securebits, so that its user ID does not affect its capabilities.
pub fn detach_ids_from_capabilities() -> io::Result<()> {
    set_secure_bits(SECURE_BITS)
}

fn set_secure_bits(bits: libc::c_ulong) -> io::Result<()> {
    // SAFETY: integers only.
    super::check(unsafe { libc::prctl(libc::PR_SET_SECUREBITS, bits) }.into()).map(drop)
}

/// Builds `capset` arguments for the calling thread: a two-word header, the low halves of the effective,
/// permitted and inheritable sets, then their high halves.
fn capability_sets(sets: [u64; 3]) -> [u32; 8] {
    const VERSION: u32 = 0x2008_0522;
    let [effective, permitted, inheritable] = sets;
    let half = |shift: u32| [effective, permitted, inheritable].map(|set| (set >> shift) as u32);
    let ([a, b, c], [d, e, f]) = (half(0), half(32));
    [VERSION, 0, a, b, c, d, e, f]
}

/// Effective, permitted and inheritable capabilities of a thread.
fn capabilities_of(tid: Pid) -> Option<[u64; 3]> {
    let status = Status::of(tid).ok()?;
    Some([
        status.mask("CapEff")?,
        status.mask("CapPrm")?,
        status.mask("CapInh")?,
    ])
}

/// Returns whether a thread has `CAP_IPC_OWNER`, which bypasses permission checks on the sandbox's System V
/// objects.
pub fn owns_ipc(tid: Pid) -> bool {
    capabilities_of(tid).is_some_and(|[effective, ..]| effective & 1 << CAP_IPC_OWNER != 0)
}

/// Builds the `capset` arguments that drop a thread's `CAP_IPC_OWNER`. The first [`CAPABILITY_HEADER_BYTES`]
/// bytes are the header, and the capability sets follow.
pub fn without_ipc(tid: Pid) -> Option<[u32; 8]> {
    let sets = capabilities_of(tid)?;
    Some(capability_sets(sets.map(|set| set & !(1 << CAP_IPC_OWNER))))
}

/// Returns true if `CAP_IPC_OWNER` is set in `effective`, the low 32 bits of the effective capability set
/// passed to `capset`.
pub fn keeps_ipc(effective: u32) -> bool {
    effective & 1 << CAP_IPC_OWNER != 0
}

/// Size of the `capset` header in bytes.
pub const CAPABILITY_HEADER_BYTES: u64 = 8;

/// Sets up the caller's capabilities so that it has exactly `GUEST_CAPABILITIES` after every future `execve`.
/// `ipc_owner` adds `CAP_IPC_OWNER`, for a process that has it at home.
///
/// Until its next `execve` the caller also retains `CAP_SYS_ADMIN`, to install a seccomp filter without
/// `no_new_privs`.
///
/// A guest that `obeys_modes` lacks the capabilities with which it would act as root in the node's own directories.
pub fn keep_guest_capabilities(ipc_owner: bool, obeys_modes: bool) -> io::Result<()> {
    let mut kept = GUEST_CAPABILITIES | u64::from(ipc_owner) << CAP_IPC_OWNER;
    if obeys_modes {
        kept &= !(1 << CAP_CHOWN | 1 << CAP_DAC_OVERRIDE | 1 << CAP_DAC_READ_SEARCH);
    }

    set_secure_bits(SECURE_BITS | SECURE_LOCKS)?;
    keep_capabilities(kept, kept)
}

/// Like [`keep_guest_capabilities`] for a process of a contained job, which sees its capabilities and chooses no pids. No
/// deputy follows its IDs, so the node's kernel applies the usual rules: root loses its capabilities with its user ID.
pub fn keep_member_capabilities(is_root: bool) -> io::Result<()> {
    let of_root = GUEST_CAPABILITIES & !(1 << CAP_CHECKPOINT_RESTORE)
        | 1 << CAP_KILL
        | 1 << CAP_NET_BIND_SERVICE
        | 1 << CAP_IPC_OWNER;

    set_secure_bits(0)?;
    keep_capabilities(if is_root { of_root } else { 0 }, 0)
}

fn keep_capabilities(kept: u64, ambient: u64) -> io::Result<()> {
    for capability in (0..=CAP_LAST).filter(|bit| kept & (1 << bit) == 0) {
        // Numbers above the kernel's last capability fail; there is nothing to drop then.
        // SAFETY: integers only.
        unsafe { libc::prctl(libc::PR_CAPBSET_DROP, capability as libc::c_ulong, 0, 0, 0) };
    }
    let own = kept | 1 << CAP_SYS_ADMIN;
    let sets = capability_sets([own, own, ambient]);
    // SAFETY: a header and two data elements, as this ABI version requires.
    super::check(unsafe { libc::syscall(libc::SYS_capset, sets.as_ptr(), sets[2..].as_ptr()) })?;
    for capability in (0..=CAP_LAST).filter(|bit| ambient & (1 << bit) != 0) {
        // SAFETY: integers only.
        let result = unsafe {
            libc::prctl(
                libc::PR_CAP_AMBIENT,
                libc::PR_CAP_AMBIENT_RAISE as libc::c_ulong,
                capability as libc::c_ulong,
                0,
                0,
            )
        };
        super::check(result.into())?;
    }
    Ok(())
}

/// Sets the real, effective and saved user and group IDs. Group IDs are set first, while that is still
/// permitted.
pub fn set_ids(ids: [u32; 6]) -> io::Result<()> {
    // SAFETY: integers only; raw calls, since the caller has one thread.
    unsafe {
        super::check(libc::syscall(libc::SYS_setresgid, ids[3], ids[4], ids[5]))?;
        super::check(libc::syscall(libc::SYS_setresuid, ids[0], ids[1], ids[2]))?;
    }
    Ok(())
}

/// Calls [`set_ids`] unless the caller already has the user and group IDs in `ids`. In a sandbox that maps
/// only one user and group, no other IDs can be set.
pub fn set_ids_if_changed(ids: [u32; 6]) -> io::Result<()> {
    let mut own = [0u32; 6];
    let [
        real_user,
        effective_user,
        saved_user,
        real_group,
        effective_group,
        saved_group,
    ] = &mut own;
    // SAFETY: six live integers.
    unsafe {
        super::check(libc::getresuid(real_user, effective_user, saved_user).into())?;
        super::check(libc::getresgid(real_group, effective_group, saved_group).into())?;
    }
    if own == ids { Ok(()) } else { set_ids(ids) }
}

/// Sets `no_new_privs`, so that more seccomp filters can be added later.
///
/// Guests do not notice the flag: the sandbox's mounts are already `nosuid`, and `PR_GET_NO_NEW_PRIVS` is
/// forwarded to the deputy.
pub fn set_no_new_privs() -> io::Result<()> {
    // SAFETY: integers only.
    super::check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) }.into()).map(drop)
}

/// Removes all of the calling thread's supplementary groups.
pub fn clear_groups() -> io::Result<()> {
    // SAFETY: a count of zero reads no memory.
    super::check(unsafe { libc::syscall(libc::SYS_setgroups, 0, 0) }).map(drop)
}

/// Sets a resource limit, clamped to the node's hard limit if that cannot be raised.
pub fn set_limit(resource: u32, soft: u64, hard: u64) -> io::Result<()> {
    let set = |soft, hard| {
        let limit = libc::rlimit {
            rlim_cur: soft,
            rlim_max: hard,
        };
        // SAFETY: a live structure.
        super::check(unsafe { libc::setrlimit(resource as _, &limit) }.into())
    };
    match set(soft, hard) {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
            let mut own = libc::rlimit {
                rlim_cur: 0,
                rlim_max: 0,
            };
            // SAFETY: a live structure.
            super::check(unsafe { libc::getrlimit(resource as _, &mut own) }.into())?;
            set(soft.min(own.rlim_max), hard.min(own.rlim_max)).map(drop)
        }
        other => other.map(drop),
    }
}

/// Removes the `RLIMIT_MEMLOCK` limit of a thread's process. Requires root.
pub fn lift_memlock_limit(tid: Pid) -> io::Result<()> {
    let none = libc::rlimit64 {
        rlim_cur: UNLIMITED,
        rlim_max: UNLIMITED,
    };
    // SAFETY: a live structure, and nothing is written.
    let result = unsafe {
        libc::prlimit64(
            tid.as_raw(),
            libc::RLIMIT_MEMLOCK,
            &raw const none,
            std::ptr::null_mut(),
        )
    };
    super::check(result.into()).map(drop)
}

/// The value of an unlimited resource limit.
pub const UNLIMITED: u64 = libc::RLIM_INFINITY;

fn exchange_file_limit(tid: Pid, new: Option<libc::rlimit64>) -> io::Result<libc::rlimit64> {
    let mut old = libc::rlimit64 {
        rlim_cur: 0,
        rlim_max: 0,
    };
    let new = new.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: `old` is a live structure, and `new` is one or null.
    let result = unsafe { libc::prlimit64(tid.as_raw(), libc::RLIMIT_FSIZE, new, &raw mut old) };
    super::check(result.into())?;
    Ok(old)
}

/// Returns the soft `RLIMIT_FSIZE` of a thread's process, or of the caller if `tid` is 0.
pub fn file_limit(tid: Pid) -> io::Result<u64> {
    Ok(exchange_file_limit(tid, None)?.rlim_cur)
}

/// Sets the soft `RLIMIT_FSIZE` of a thread's process, clamped to the hard limit, which is unchanged.
pub fn set_file_limit(tid: Pid, soft: u64) -> io::Result<()> {
    let old = exchange_file_limit(tid, None)?;
    exchange_file_limit(
        tid,
        Some(libc::rlimit64 {
            rlim_cur: soft.min(old.rlim_max),
            ..old
        }),
    )
    .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_are_laid_out_as_capset_reads_them() {
        let [version, pid, data @ ..] = capability_sets([1 << 32 | 2, 3 << 32 | 4, 5 << 32 | 6]);
        assert_eq!((version, pid), (0x2008_0522, 0));
        assert_eq!(data, [2, 4, 6, 1, 3, 5]);
        let own = Pid::current_thread();
        let [_, _, effective, ..] = without_ipc(own).unwrap();
        assert!(!keeps_ipc(effective));
    }
}
