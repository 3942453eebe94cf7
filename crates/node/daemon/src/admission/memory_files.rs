//! Measures the guests' files in memory: open memfds, and the tmpfs mounts of contained jobs.
//!
//! A System V segment, or a memfd without a descriptor, counts only as far as it is mapped.

use std::collections::HashSet;
use std::io;
use std::os::fd::OwnedFd;

use afield_guests::Guests;
use afield_guests::contained::MountScope;
use afield_linux::proc::{Fields, MapsEntry};
use afield_linux::{Pid, proc};
use rustix::fs::{AtFlags, StatxFlags, makedev};

/// The kernel's memory for an empty file, as tmpfs estimates it.
const INODE_BYTES: u64 = 1024;

/// The files that one measurement has counted.
#[derive(Default)]
pub(super) struct MemoryFiles {
    /// Whole file systems.
    devices: HashSet<u64>,
    /// By device and inode.
    memfds: HashSet<(u64, u64)>,
}

impl MemoryFiles {
    /// Returns the size of those files of guest `pid` that have not been counted yet.
    pub fn count(&mut self, guests: &Guests, pid: Pid, processes: &[Pid]) -> u64 {
        let memfds: u64 = processes.iter().map(|process| self.count_memfds(*process)).sum();

        // When only the relay and init are left, the job's files are being copied to the session's mount.
        match processes.len() {
            ..=2 => memfds,
            _ => memfds + self.count_mounts(guests, pid, MountScope::Job),
        }
    }

    /// Likewise for the mounts of a contained job.
    pub fn count_mounts(&mut self, guests: &Guests, pid: Pid, scope: MountScope) -> u64 {
        let job = guests.job(pid);
        let mounts = job
            .iter()
            .flat_map(|job| &job.memory_mounts)
            .filter(|(of, _)| *of == scope);
        mounts
            .flat_map(|(_, root)| {
                self.count_mount(root)
                    .inspect_err(|error| tracing::debug!("a tmpfs of {pid}: {error}"))
            })
            .sum()
    }

    fn count_mount(&mut self, root: &OwnedFd) -> io::Result<u64> {
        if !self.devices.insert(rustix::fs::fstat(root)?.st_dev) {
            return Ok(0);
        }

        let it = rustix::fs::fstatvfs(root)?;
        Ok(it.f_blocks.saturating_sub(it.f_bfree) * it.f_frsize
            + it.f_files.saturating_sub(it.f_ffree) * INODE_BYTES)
    }

    /// The process may end, or reuse a descriptor for one of home's files, at any time.
    fn count_memfds(&mut self, process: Pid) -> u64 {
        let status = |(number, _)| {
            let (path, mask) = (format!("/proc/{process}/fd/{number}"), StatxFlags::BASIC_STATS);
            rustix::fs::statx(rustix::fs::CWD, path, AtFlags::STATX_DONT_SYNC, mask)
        };

        proc::links(process)
            .into_iter()
            .flatten()
            .filter(|(_, link)| link.starts_with(b"/memfd:"))
            .flat_map(status)
            .filter(|it| {
                it.stx_nlink == 0
                    && self
                        .memfds
                        .insert((makedev(it.stx_dev_major, it.stx_dev_minor), it.stx_ino))
            })
            .map(|it| it.stx_blocks * 512)
            .sum()
    }

    /// Returns a process's proportional share of the counted files that it maps.
    pub fn mapped_bytes(&self, process: Pid) -> u64 {
        if self.devices.is_empty() && self.memfds.is_empty() {
            return 0;
        }

        let list = proc::bytes(&format!("{process}/smaps")).unwrap_or_default();
        let (mut is_counted, mut share, mut total) = (false, 0, 0);
        for line in list.split(|byte| *byte == b'\n') {
            let size = |key| Fields::from(&*String::from_utf8_lossy(line)).total_bytes(&[key]);
            if let Some(entry) = MapsEntry::parse(line) {
                let device = makedev(entry.device.0, entry.device.1);
                is_counted = self.devices.contains(&device) || self.memfds.contains(&(device, entry.inode));
            } else if is_counted && line.starts_with(b"Pss:") {
                share = size("Pss");
            } else if is_counted && line.starts_with(b"Anonymous:") {
                // The modified pages of a private mapping are not the file's.
                total += share.saturating_sub(size("Anonymous"));
            }
        }
        total
    }
}
