//! Recreates shared open file descriptions for processes that migrate home together.
//!
//! The agent opens the files, because several deputies need the same description.

use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use afield_descriptors::recreate;
use afield_link::migration::MovedGuest;
use afield_link::sharing::Attributes;
use afield_link::wire::Inherited;
use afield_linux::Pid;
use afield_sharing::MemoryFiles;
use rustix::fs::{CWD, Mode, OFlags, SeekFrom};

use crate::session::export::Export;

/// The pid of a migrating process and one of its descriptor numbers.
type Slot = (Pid, u32);

#[derive(Default)]
pub(super) struct SharedFiles {
    memory: MemoryFiles,
    /// The descriptors whose open file description is shared with another migrating process. Each entry is a
    /// pid and a descriptor number. Processes restored later get a duplicate, which preserves the sharing.
    wanted: HashSet<Slot>,
    opened: HashMap<Slot, OwnedFd>,
    attributes: HashMap<Pid, Vec<(u32, Attributes)>>,
}

impl SharedFiles {
    /// Records the memfd attributes and shared open files of a process migrating home. Call this for all
    /// migrating processes before opening any of their files.
    pub(super) fn announce(&mut self, MovedGuest { spawn, .. }: &MovedGuest) {
        self.attributes
            .insert(spawn.pid, afield_sharing::pending_attributes(&spawn.descriptors));
        for descriptor in &spawn.descriptors {
            if let Inherited::Borrowed { pid, number } = descriptor.object {
                self.wanted.insert((pid, number));
            }
        }
    }

    /// Restores the original size and `F_SEAL_*` seals of the memfds of processes that have migrated home.
    /// `restored` lists the pids of those processes.
    pub(super) fn seal(self, restored: &[Pid]) {
        for (pid, attributes) in self.attributes.iter().filter(|(pid, _)| restored.contains(pid)) {
            if let Err(error) = afield_sharing::set_attributes(*pid, attributes) {
                tracing::warn!(%pid, "sealing a memfd: {error}");
            }
        }
    }

    /// Opens a file that is shared among processes migrating home together. The first process that needs the
    /// file gets a new descriptor, and later ones get duplicates. Returns `None` if `object` is one that the
    /// process's deputy provides itself.
    pub(super) fn open(
        &mut self,
        export: &Export,
        slot: Slot,
        object: &Inherited,
    ) -> io::Result<Option<OwnedFd>> {
        let is_wanted = self.wanted.contains(&slot);
        let file = match object {
            Inherited::Memory(file) if file.origin.is_none() => self.memory.open(file, CWD, "/proc")?,
            Inherited::Borrowed { pid, number } => self
                .opened
                .get(&(*pid, *number))
                .ok_or(io::ErrorKind::InvalidData)?
                .try_clone()?,
            Inherited::File {
                node, flags, offset, ..
            } if is_wanted => {
                let path = export
                    .files()
                    .tree
                    .path_descriptor(*node)
                    .map_err(io::Error::from)?;
                if !matches!(
                    rustix::fs::fstat(&path)?.st_mode & libc::S_IFMT,
                    libc::S_IFREG | libc::S_IFDIR
                ) {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                let kept =
                    OFlags::ACCMODE | OFlags::APPEND | OFlags::NONBLOCK | OFlags::SYNC | OFlags::DIRECTORY;
                let flags = OFlags::from_bits_retain(*flags) & kept | OFlags::CLOEXEC;
                let file = rustix::fs::open(
                    format!("/proc/thread-self/fd/{}", path.as_raw_fd()),
                    flags,
                    Mode::empty(),
                )?;
                rustix::fs::seek(&file, SeekFrom::Start(*offset as u64))?;
                file
            }
            Inherited::Epoll { flags, .. } if is_wanted => recreate::epoll(*flags)?,
            Inherited::NodeLocal {
                spec: Some(signalfd), ..
            } if is_wanted => {
                let [file, _] = recreate::make(signalfd)?;
                file.ok_or(io::ErrorKind::InvalidData)?
            }
            _ => return Ok(None),
        };

        if is_wanted {
            self.opened.insert(slot, file.try_clone()?);
        }
        Ok(Some(file))
    }
}
