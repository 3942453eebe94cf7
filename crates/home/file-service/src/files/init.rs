//! The FUSE `INIT` settings that home's file server expects a node to negotiate.

use afield_abi::fuse::init_flag;

/// `INIT` flags required for correctness.
pub const FLAGS_NEEDED: u64 = init_flag::INIT_EXTENDED
    | init_flag::ATOMIC_O_TRUNC
    | init_flag::BIG_WRITES
    // The service applies the umask, since it depends on the directory's access control list.
    | init_flag::DONT_MASK
    | init_flag::POSIX_LOCKS
    | init_flag::FLOCK_LOCKS
    | init_flag::HAS_IOCTL_DIRECTORY
    // Drop cached pages when a file is found to have changed.
    | init_flag::AUTO_INVALIDATE_DATA
    | init_flag::MAX_PAGES
    // Home's kernel removes set-id bits by itself.
    | init_flag::HANDLE_KILLPRIV_V2
    // Use the extended `SETXATTR` record.
    | init_flag::SETXATTR_EXTENDED;

/// FUSE `INIT` flags that must never be negotiated. They would hide writes from home or let the node decide
/// permissions.
///
/// `CACHE_SYMLINKS` is allowed, but the node must not enable it on a mount whose link targets change, such as
/// `/proc`.
pub const FLAGS_EXCLUDED: u64 = init_flag::WRITEBACK_CACHE
    | init_flag::POSIX_ACL
    | init_flag::EXPLICIT_INVALIDATE_DATA
    | init_flag::SUBMOUNTS;

const _: () = assert!(FLAGS_NEEDED & FLAGS_EXCLUDED == 0);
