//! Rewrites the results of `stat` and `statfs`. The node's kernel cannot describe every file as home's would.

use std::io;
use std::os::unix::fs::MetadataExt;

use afield_abi::fuse::Statx;
use afield_context::Context;
use afield_fuse_device::OWN_DEVICES;
use afield_guests::GuestThread;
use afield_guests::sys::memory;
use afield_link::identity::{STAT_BYTES, STAT_MOUNT, merged_inode};
use afield_linux::Pid;
use afield_linux::arch::{Registers, nr};
use afield_tree::Tree;
use zerocopy::IntoBytes;

use crate::identities;

const STATX_BYTES: usize = 256;

/// The `statx` attributes that the kernel supports for every file: `AUTOMOUNT`, `MOUNT_ROOT` and `DAX`.
const KERNEL_ATTRIBUTES: u64 = 0x20_3000;

/// The major number of `/dev/null` and the other devices that the node provides itself.
const MEMORY_DEVICES: u32 = 1;

/// Offsets in `struct stat`.
mod stat {
    pub const DEVICE: usize = std::mem::offset_of!(libc::stat, st_dev);
    pub const INODE: usize = std::mem::offset_of!(libc::stat, st_ino);
    pub const LINKS: usize = std::mem::offset_of!(libc::stat, st_nlink);
    pub const MODE: usize = std::mem::offset_of!(libc::stat, st_mode);
    pub const UID: usize = std::mem::offset_of!(libc::stat, st_uid);
    pub const GID: usize = std::mem::offset_of!(libc::stat, st_gid);
    pub const RDEV: usize = std::mem::offset_of!(libc::stat, st_rdev);
    pub const SIZE: usize = std::mem::offset_of!(libc::stat, st_size);
    pub const BLOCK_BYTES: usize = std::mem::offset_of!(libc::stat, st_blksize);
    pub const BLOCKS: usize = std::mem::offset_of!(libc::stat, st_blocks);
    pub const ACCESS: usize = std::mem::offset_of!(libc::stat, st_atime);
    pub const MODIFY: usize = std::mem::offset_of!(libc::stat, st_mtime);
    pub const CHANGE: usize = std::mem::offset_of!(libc::stat, st_ctime);
}

/// Offsets in `struct statx`.
mod statx {
    pub const BLOCK_BYTES: usize = 4;
    pub const LINKS: usize = 16;
    pub const UID: usize = 20;
    pub const GID: usize = 24;
    pub const MODE: usize = 28;
    pub const INODE: usize = 32;
    pub const SIZE: usize = 40;
    pub const BLOCKS: usize = 48;
    pub const ATTRIBUTES_MASK: usize = 56;
    pub const ACCESS: usize = 64;
    pub const CHANGE: usize = 96;
    pub const MODIFY: usize = 112;
    pub const RDEV: usize = 128;
    pub const DEVICE: usize = 136;
    pub const MOUNT: usize = 144;
}

fn word(bytes: &[u8], at: usize) -> u64 {
    let mut word = [0; 8];
    word.copy_from_slice(&bytes[at..at + 8]);
    u64::from_ne_bytes(word)
}

fn half(bytes: &[u8], at: usize) -> u32 {
    let mut half = [0; 4];
    half.copy_from_slice(&bytes[at..at + 4]);
    u32::from_ne_bytes(half)
}

fn device_in(status: &[u8], extended: bool) -> u64 {
    match extended {
        true => libc::makedev(half(status, statx::DEVICE), half(status, statx::DEVICE + 4)),
        false => word(status, stat::DEVICE),
    }
}

fn set_device(status: &mut [u8], extended: bool, device: u64) {
    let parts = [libc::major(device), libc::minor(device)].map(u32::to_ne_bytes);
    match extended {
        true => status[statx::DEVICE..statx::DEVICE + 8].copy_from_slice(parts.as_flattened()),
        false => status[stat::DEVICE..stat::DEVICE + 8].copy_from_slice(&device.to_ne_bytes()),
    }
}

/// Translates one of the node's device numbers into the one that guest `pid` must see.
fn shown_device(context: &Context, tree: &Tree, pid: Pid, device: u64) -> u64 {
    if context
        .guests
        .lock()
        .process(pid)
        .is_none_or(|process| process.devices.is_none())
    {
        return device;
    }

    let home = tree.mounts.home_device(device);
    home.and_then(|home| identities::device_for(context, pid, home))
        .unwrap_or(device)
}

/// Builds the `struct stat`, or the `struct statx` if `extended` is true, that guest `pid` gets for a regular file,
/// directory or symbolic link on the node's `device`.
pub fn encode_status(
    context: &Context,
    tree: &Tree,
    pid: Pid,
    (file, device): (Statx, u64),
    extended: bool,
) -> Vec<u8> {
    let mut shown = file.as_bytes().to_vec();
    if extended {
        shown[statx::ATTRIBUTES_MASK..][..8].copy_from_slice(&KERNEL_ATTRIBUTES.to_ne_bytes());
    } else {
        shown = vec![0; STAT_BYTES];
        let mut put = |at: usize, bytes: &[u8]| shown[at..][..bytes.len()].copy_from_slice(bytes);
        put(stat::INODE, file.inode.as_bytes());
        put(stat::LINKS, file.links.as_bytes());
        put(stat::MODE, file.mode.as_bytes());
        put(stat::UID, file.uid.as_bytes());
        put(stat::GID, file.gid.as_bytes());
        put(stat::SIZE, file.size.as_bytes());
        put(stat::BLOCK_BYTES, file.block_size.as_bytes());
        put(stat::BLOCKS, file.blocks.as_bytes());
        put(stat::ACCESS, file.atime.as_bytes());
        put(stat::MODIFY, file.mtime.as_bytes());
        put(stat::CHANGE, file.ctime.as_bytes());
    }

    set_device(&mut shown, extended, shown_device(context, tree, pid, device));
    shown
}

/// Corrects the result of a `stat`-family call that has ended with `registers`. `at_home` is home's `struct stat`
/// if the file is open at home. Without it, only the device, mount and owners are translated.
pub(crate) fn correct(
    context: &Context,
    tree: &Tree,
    GuestThread { tid, pid }: GuestThread,
    registers: &Registers,
    at_home: Option<[u8; STAT_BYTES]>,
) -> io::Result<()> {
    let arguments = registers.arguments();
    let (address, extended) = match registers.system_call() {
        _ if registers.result() != 0 => return Ok(()),
        Some(nr::STAT | nr::LSTAT | nr::FSTAT) => (arguments[1], false),
        Some(nr::NEWFSTATAT) => (arguments[2], false),
        Some(nr::STATX) => (arguments[4], true),
        _ => return Ok(()),
    };
    let mut shown = vec![0; if extended { STATX_BYTES } else { STAT_BYTES }];
    memory::read(tid, address, &mut shown)?;

    let mount_points = &tree.mounts;
    let connection = mount_points.connection_of(device_in(&shown, extended));
    let device = shown_device(context, tree, pid, device_in(&shown, extended));
    set_device(&mut shown, extended, device);

    // The result begins with its mask.
    if extended && arguments[3] as u32 & half(&shown, 0) & libc::STATX_MNT_ID != 0 {
        let id = match &at_home {
            Some(at_home) => mount_points.mount_of(word(at_home, stat::DEVICE)),
            None => identities::home_mount(tree, tid, word(&shown, statx::MOUNT)),
        };
        if let Some(id) = id {
            shown[statx::MOUNT..][..8].copy_from_slice(&u64::from(id).to_ne_bytes());
        }
    }

    let (inode_at, uid_at, gid_at) = match extended {
        true => (statx::INODE, statx::UID, statx::GID),
        false => (stat::INODE, stat::UID, stat::GID),
    };
    if let Some(mut at_home) = at_home {
        let (device, inode) = identity_by_name(context, tree, pid, &at_home);
        set_device(&mut at_home, false, device.unwrap_or(device_in(&shown, extended)));
        at_home[stat::INODE..][..8].copy_from_slice(&inode.to_ne_bytes());
        at_home[STAT_MOUNT..].fill(0);
        show(&mut shown, extended, &at_home);
    } else if let Some(real) =
        connection.and_then(|connection| tree.cached().real_owner(connection, word(&shown, inode_at)))
    {
        let (uid, gid) = match context.owners() {
            Some(ids) if context.guests.has_nested_user_namespace(pid, tid)? => {
                ids.nested_owner(real, (half(&shown, uid_at), half(&shown, gid_at)))
            }
            _ => real,
        };
        shown[uid_at..][..4].copy_from_slice(&uid.to_ne_bytes());
        shown[gid_at..][..4].copy_from_slice(&gid.to_ne_bytes());
    }

    memory::write(tid, address, &shown)
}

/// Returns the device and inode number that guest `pid` gets if it looks up a file by name. `at_home` is
/// home's `struct stat` of the open file. The device is `None` if the file's mount is unknown.
fn identity_by_name(context: &Context, tree: &Tree, pid: Pid, at_home: &[u8]) -> (Option<u64>, u64) {
    let (home, inode) = (word(at_home, stat::DEVICE), word(at_home, stat::INODE));
    let (kind, rdev) = (
        half(at_home, stat::MODE) & libc::S_IFMT,
        word(at_home, stat::RDEV),
    );
    let is_device = matches!(kind, libc::S_IFCHR | libc::S_IFBLK);

    if kind == libc::S_IFCHR && libc::major(rdev) == MEMORY_DEVICES {
        let mut own = OWN_DEVICES
            .iter()
            .flat_map(|name| std::fs::metadata(format!("/dev/{name}")));
        if let Some(own) = own.find(|own| own.rdev() == rdev) {
            return (Some(own.dev()), own.ino());
        }
    }

    let mount_points = &tree.mounts;
    let shown = |home| identities::device_for(context, pid, home).or_else(|| mount_points.device(home));
    if mount_points.device(home).is_some() {
        return (shown(home), inode);
    }
    if let Some(around) = mount_points.serving_device(word(at_home, STAT_MOUNT)) {
        return (
            shown(around),
            if is_device {
                inode
            } else {
                merged_inode(home, inode)
            },
        );
    }

    // Pipes, sockets and memfds have no name to agree with.
    let has_name =
        (is_device || matches!(kind, libc::S_IFREG | libc::S_IFDIR)) && half(at_home, stat::LINKS) > 0;
    ((!has_name).then_some(home), inode)
}

/// Overwrites the file system type and flags in a `statfs` or `fstatfs` result.
pub(crate) fn correct_file_system(tid: Pid, registers: &Registers, kind: u32, flags: u32) -> io::Result<()> {
    /// Offset of `f_flags` in `struct statfs`, which begins with `f_type`.
    const FLAGS: u64 = 80;
    let is_asked = matches!(registers.system_call(), Some(nr::STATFS | nr::FSTATFS));
    if !is_asked || registers.result() != 0 {
        return Ok(());
    }

    let address = registers.arguments()[1];
    memory::write(tid, address, &u64::from(kind).to_ne_bytes())?;
    memory::write(tid, address + FLAGS, &u64::from(flags).to_ne_bytes())
}

/// Overwrites a guest's `stat` result with the attributes that home reported. `at_home` is home's `struct
/// stat`. `shown` is the guest's result: a `struct statx` if `extended` is true, otherwise a `struct stat`.
fn show(shown: &mut [u8], extended: bool, at_home: &[u8]) {
    if !extended {
        return shown.copy_from_slice(at_home);
    }

    set_device(shown, true, word(at_home, stat::DEVICE));
    let mut put32 = |at: usize, value: u32| shown[at..at + 4].copy_from_slice(&value.to_ne_bytes());
    put32(statx::BLOCK_BYTES, half(at_home, stat::BLOCK_BYTES));
    put32(statx::LINKS, half(at_home, stat::LINKS));
    put32(statx::UID, half(at_home, stat::UID));
    put32(statx::GID, half(at_home, stat::GID));
    let rdev = word(at_home, stat::RDEV);
    put32(statx::RDEV, libc::major(rdev));
    put32(statx::RDEV + 4, libc::minor(rdev));

    let mut put64 = |at: usize, value: u64| shown[at..at + 8].copy_from_slice(&value.to_ne_bytes());
    put64(statx::INODE, word(at_home, stat::INODE));
    put64(statx::SIZE, word(at_home, stat::SIZE));
    put64(statx::BLOCKS, word(at_home, stat::BLOCKS));

    // Seconds and the lower half of the nanoseconds have the same layout in both.
    for (from, to) in [
        (stat::ACCESS, statx::ACCESS),
        (stat::CHANGE, statx::CHANGE),
        (stat::MODIFY, statx::MODIFY),
    ] {
        shown[to..][..12].copy_from_slice(&at_home[from..][..12]);
    }
    shown[statx::MODE..statx::MODE + 2].copy_from_slice(&(half(at_home, stat::MODE) as u16).to_ne_bytes());
}
