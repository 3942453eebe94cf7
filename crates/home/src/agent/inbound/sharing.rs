//! Open files that the agent creates for a group that comes home, because several deputies need the same one.

use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use afield_link::moving::MovedGuest;
use afield_link::wire::Inherited;
use afield_sharing::MemoryFiles;
use rustix::fs::{CWD, Mode, OFlags, SeekFrom};

use super::super::session::Session;

/// A member's pid and a descriptor number.
type Slot = (u32, u32);

pub(super) struct SharedFiles {
    memory: MemoryFiles,
    /// The descriptors that later members borrow.
    wanted: HashSet<Slot>,
    opened: HashMap<Slot, OwnedFd>,
}

impl SharedFiles {
    pub(super) fn new(guests: &[MovedGuest]) -> Self {
        let descriptors = guests.iter().flat_map(|guest| &guest.spawn.descriptors);
        let wanted = descriptors.filter_map(|descriptor| match descriptor.object {
            Inherited::Borrowed { pid, number } => Some((pid, number)),
            _ => None,
        });
        Self {
            memory: MemoryFiles::default(),
            wanted: wanted.collect(),
            opened: HashMap::new(),
        }
    }

    /// The open file for a descriptor; `None` if the deputy provides it.
    pub(super) fn open(
        &mut self,
        source: &Session,
        slot: Slot,
        object: &Inherited,
    ) -> io::Result<Option<OwnedFd>> {
        let is_wanted = self.wanted.contains(&slot);
        let file = match object {
            Inherited::Memory(file) if file.origin.is_none() => self.memory.open(file, (CWD, "/proc"))?,
            Inherited::Borrowed { pid, number } => self
                .opened
                .get(&(*pid, *number))
                .ok_or(io::ErrorKind::InvalidData)?
                .try_clone()?,
            Inherited::File {
                node, flags, offset, ..
            } if is_wanted => {
                let path = source
                    .files
                    .path_descriptor(*node)
                    .map_err(io::Error::from_raw_os_error)?;
                if rustix::fs::fstat(&path)?.st_mode & libc::S_IFMT != libc::S_IFREG {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                let kept = OFlags::ACCMODE | OFlags::APPEND | OFlags::NONBLOCK | OFlags::SYNC;
                let flags = OFlags::from_bits_retain(*flags) & kept | OFlags::CLOEXEC;
                let file = rustix::fs::open(
                    format!("/proc/thread-self/fd/{}", path.as_raw_fd()),
                    flags,
                    Mode::empty(),
                )?;
                rustix::fs::seek(&file, SeekFrom::Start(*offset as u64))?;
                file
            }
            _ => return Ok(None),
        };
        if is_wanted {
            self.opened.insert(slot, file.try_clone()?);
        }
        Ok(Some(file))
    }
}
