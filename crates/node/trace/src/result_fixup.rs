//! Corrects system call results before the guest sees them. Most corrections are to `stat`, because the
//! node's kernel cannot describe every file as home's kernel would.

use std::os::unix::fs::MetadataExt;

use afield_abi::syscalls::READLINK_AT_HOME;
use afield_guests::sys::memory;
use afield_guests::sys::ptrace::{self, Registers};
use afield_link::identity::{STAT_MOUNT, merged_inode};
use afield_mount::fs::OWN_DEVICES;
use afield_mount::session::{Correction, STAT_BYTES};
use tracing::debug;

use super::Tracer;
use super::watches::link_at_home;

const STATX_BYTES: usize = 256;

/// The major number of `/dev/null` and the other devices that the node provides itself.
const MEMORY_DEVICES: u32 = 1;

/// Offsets in `struct stat`.
mod stat {
    pub const DEVICE: usize = 0;
    pub const INODE: usize = 8;
    pub const LINKS: usize = 16;
    pub const MODE: usize = 24;
    pub const UID: usize = 28;
    pub const GID: usize = 32;
    pub const RDEV: usize = 40;
    pub const SIZE: usize = 48;
    pub const BLOCK_BYTES: usize = 56;
    pub const BLOCKS: usize = 64;
    pub const ACCESS: usize = 72;
    pub const MODIFY: usize = 88;
    pub const CHANGE: usize = 104;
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

/// Returns the result address of a `stat`-family call, and whether the result is a `struct statx`.
fn result_place(registers: &Registers) -> Option<(u64, bool)> {
    match registers.orig_rax as i64 {
        libc::SYS_stat | libc::SYS_lstat | libc::SYS_fstat => Some((registers.rsi, false)),
        libc::SYS_newfstatat => Some((registers.rdx, false)),
        libc::SYS_statx => Some((registers.r8, true)),
        _ => None,
    }
}

impl Tracer {
    /// Applies any pending fix-ups to the result of a stopped thread's system call. A fix-up may make an
    /// interrupted call restartable, or rewrite output such as a `struct stat`.
    pub(super) fn correct_result(&mut self, tid: i32) {
        self.restart_if_interrupted(tid);
        let Some(correction) = self
            .threads
            .get_mut(&tid)
            .and_then(|thread| thread.correction.take())
        else {
            return;
        };
        if let Err(error) = self.apply(tid, &correction) {
            debug!("correcting a result of {tid}: {error}");
        }
    }

    fn apply(&mut self, tid: i32, correction: &Correction) -> std::io::Result<()> {
        let registers = ptrace::registers(tid)?;
        if let Correction::Link { former } = correction {
            return read_at_home(tid, registers, former);
        }
        if let Correction::Usage(earlier) = correction {
            return super::usage::add_to_result(tid, &registers, earlier);
        }
        if let Correction::ExecuteAtHome = correction {
            return self.repeat_exec_at_home(tid, registers);
        }
        if let Correction::Opening = correction {
            self.note_opening(tid, registers);
            return Ok(());
        }
        if let Correction::FileSystem { kind, flags } = *correction {
            return show_file_system(tid, &registers, kind, flags);
        }
        let Some((place, extended)) = result_place(&registers) else {
            return Ok(());
        };
        if registers.rax != 0 {
            return Ok(());
        }
        let mut shown = vec![0; if extended { STATX_BYTES } else { STAT_BYTES }];
        memory::read(tid, place, &mut shown)?;
        let places = &self.mount.files.mount_points;
        if let Some(device) = places
            .home_device(device_in(&shown, extended))
            .and_then(|home| self.device_for(tid, home))
        {
            set_device(&mut shown, extended, device);
        }
        // The result begins with its mask.
        if extended && registers.r10 as u32 & half(&shown, 0) & libc::STATX_MNT_ID != 0 {
            let id = match correction {
                Correction::Status(truth) => places.mount_of(word(&truth[..], stat::DEVICE)),
                _ => self.home_mount(tid, word(&shown, statx::MOUNT)),
            };
            if let Some(id) = id {
                shown[statx::MOUNT..statx::MOUNT + 8].copy_from_slice(&u64::from(id).to_ne_bytes());
            }
        }
        match correction {
            Correction::Status(truth) => {
                let mut truth = **truth;
                let (device, inode) = self.identity_by_name(tid, &truth);
                set_device(&mut truth, false, device.unwrap_or(device_in(&shown, extended)));
                truth[stat::INODE..][..8].copy_from_slice(&inode.to_ne_bytes());
                truth[STAT_MOUNT..].fill(0);
                show(&mut shown, extended, &truth);
            }
            Correction::Owners => {
                let inode = word(&shown, if extended { statx::INODE } else { stat::INODE });
                let Some((uid, gid)) = self.mount.files.home.owners().and_then(|owners| owners.of(inode))
                else {
                    return memory::write(tid, place, &shown);
                };
                let (uid_at, gid_at) = if extended {
                    (statx::UID, statx::GID)
                } else {
                    (stat::UID, stat::GID)
                };
                shown[uid_at..uid_at + 4].copy_from_slice(&uid.to_ne_bytes());
                shown[gid_at..gid_at + 4].copy_from_slice(&gid.to_ne_bytes());
            }
            Correction::Link { .. }
            | Correction::Opening
            | Correction::ExecuteAtHome
            | Correction::FileSystem { .. }
            | Correction::Usage(_) => {}
        }
        memory::write(tid, place, &shown)
    }

    /// Returns the device and inode number that thread `tid` gets if it looks up a file by name. `truth` is
    /// home's `struct stat` of the open file. The device is `None` if the file's mount is unknown.
    fn identity_by_name(&self, tid: i32, truth: &[u8]) -> (Option<u64>, u64) {
        let (home, inode) = (word(truth, stat::DEVICE), word(truth, stat::INODE));
        let (kind, rdev) = (half(truth, stat::MODE) & libc::S_IFMT, word(truth, stat::RDEV));
        let is_device = matches!(kind, libc::S_IFCHR | libc::S_IFBLK);

        if kind == libc::S_IFCHR && libc::major(rdev) == MEMORY_DEVICES {
            let mut own = OWN_DEVICES
                .iter()
                .flat_map(|name| std::fs::metadata(format!("/dev/{name}")));
            if let Some(own) = own.find(|own| own.rdev() == rdev) {
                return (Some(own.dev()), own.ino());
            }
        }

        let places = &self.mount.files.mount_points;
        let shown = |home| self.device_for(tid, home).or_else(|| places.device(home));
        if places.device(home).is_some() {
            return (shown(home), inode);
        }
        if let Some(around) = places.serving_device(word(truth, STAT_MOUNT)) {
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
            (is_device || matches!(kind, libc::S_IFREG | libc::S_IFDIR)) && word(truth, stat::LINKS) > 0;
        ((!has_name).then_some(home), inode)
    }
}

/// Overwrites the file system type and flags in a `statfs` or `fstatfs` result.
fn show_file_system(tid: i32, registers: &Registers, kind: u32, flags: u32) -> std::io::Result<()> {
    /// Offset of `f_flags` in `struct statfs`, which begins with `f_type`.
    const FLAGS: u64 = 80;
    let is_asked = matches!(registers.orig_rax as i64, libc::SYS_statfs | libc::SYS_fstatfs);
    if !is_asked || registers.rax != 0 {
        return Ok(());
    }
    memory::write(tid, registers.rsi, &u64::from(kind).to_ne_bytes())?;
    memory::write(tid, registers.rsi + FLAGS, &u64::from(flags).to_ne_bytes())
}

/// Rewinds a guest thread so that it repeats its `readlink`. The node's kernel answered the first attempt;
/// the second uses a fake system call number so that afield answers instead.
///
/// `former` holds the output buffer's original contents, which are written back first.
fn read_at_home(tid: i32, registers: Registers, former: &[u8]) -> std::io::Result<()> {
    let Some(number) = link_at_home(registers.orig_rax) else {
        return Ok(());
    };
    let Some(former) = usize::try_from(registers.rax as i64)
        .ok()
        .map(|length| &former[..length.min(former.len())])
    else {
        return Ok(());
    };
    let buffer = match number {
        READLINK_AT_HOME => registers.rsi,
        _ => registers.rdx,
    };
    memory::write(tid, buffer, former)?;
    ptrace::set_registers(
        tid,
        &Registers {
            rip: registers.rip - 2,
            rax: u64::from(number),
            orig_rax: u64::MAX,
            ..registers
        },
    )
}

/// Overwrites a guest's `stat` result with the attributes that home reported. `truth` is home's `struct
/// stat`. `shown` is the guest's result: a `struct statx` if `extended` is true, otherwise a `struct stat`.
fn show(shown: &mut [u8], extended: bool, truth: &[u8]) {
    if !extended {
        return shown.copy_from_slice(truth);
    }

    set_device(shown, true, word(truth, stat::DEVICE));
    let mut put32 = |at: usize, value: u32| shown[at..at + 4].copy_from_slice(&value.to_ne_bytes());
    put32(statx::BLOCK_BYTES, word(truth, stat::BLOCK_BYTES) as u32);
    put32(statx::LINKS, word(truth, stat::LINKS) as u32);
    put32(statx::UID, half(truth, stat::UID));
    put32(statx::GID, half(truth, stat::GID));
    let rdev = word(truth, stat::RDEV);
    put32(statx::RDEV, libc::major(rdev));
    put32(statx::RDEV + 4, libc::minor(rdev));
    for (from, to) in [
        (stat::ACCESS, statx::ACCESS),
        (stat::CHANGE, statx::CHANGE),
        (stat::MODIFY, statx::MODIFY),
    ] {
        put32(to + 8, word(truth, from + 8) as u32);
    }
    let mut put64 = |at: usize, value: u64| shown[at..at + 8].copy_from_slice(&value.to_ne_bytes());
    put64(statx::INODE, word(truth, stat::INODE));
    put64(statx::SIZE, word(truth, stat::SIZE));
    put64(statx::BLOCKS, word(truth, stat::BLOCKS));
    for (from, to) in [
        (stat::ACCESS, statx::ACCESS),
        (stat::CHANGE, statx::CHANGE),
        (stat::MODIFY, statx::MODIFY),
    ] {
        put64(to, word(truth, from));
    }
    shown[statx::MODE..statx::MODE + 2].copy_from_slice(&(half(truth, stat::MODE) as u16).to_ne_bytes());
}
