//! Recreates shared memory at the target of a migration, with one memfd for each memfd or shared anonymous
//! mapping of the source.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use afield_image::Image;
use afield_link::sharing::{Attributes, MemoryFile, ObjectId};
use afield_link::wire::{Descriptor, Inherited};
use afield_linux::{Pid, pidfd};
use rustix::fs::{MemfdFlags, Mode, OFlags, SealFlags, SeekFrom};

/// The memfds that replace shared memory on a migration's target machine. They are keyed by the original
/// memory's device and inode number.
#[derive(Debug, Default)]
pub struct MemoryFiles {
    created: HashMap<ObjectId, OwnedFd>,
    /// The memfds whose first open file description has been given to a descriptor.
    taken: HashSet<ObjectId>,
}

impl MemoryFiles {
    /// Opens the memfd that replaces the shared memory `file` after a migration.
    ///
    /// The memfd is created on first use, and each descriptor gets its own open file description. `proc` is the
    /// path of procfs, relative to `directory`.
    ///
    /// # Errors
    ///
    /// Fails if a system call fails.
    pub fn open(&mut self, file: &MemoryFile, directory: BorrowedFd<'_>, proc: &str) -> io::Result<OwnedFd> {
        let kept = OFlags::ACCMODE | OFlags::APPEND | OFlags::NONBLOCK | OFlags::PATH;
        let flags = OFlags::from_bits_retain(file.flags) & kept;
        let first = match (file.origin, self.created.entry(file.id)) {
            (_, Entry::Occupied(known)) => known.into_mut(),
            (Some((pid, number)), Entry::Vacant(new)) => {
                self.taken.insert(file.id);
                new.insert(borrow(pid, number)?)
            }
            (None, Entry::Vacant(new)) => {
                let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
                new.insert(rustix::fs::memfd_create(file.name.as_slice(), flags)?)
            }
        };

        // Reopening a memfd for writing makes `fexecve` fail with `ETXTBSY`, so avoid that where possible.
        let is_reusable = rustix::fs::fcntl_getfl(&first)? & kept == flags
            && (file.is_for_mapping() || self.taken.insert(file.id));
        let opened = match is_reusable {
            true => first.try_clone()?,
            false => {
                let path = format!("{proc}/thread-self/fd/{}", first.as_raw_fd());
                rustix::fs::openat(directory, path, flags | OFlags::CLOEXEC, Mode::empty())?
            }
        };

        if file.offset > 0 {
            rustix::fs::seek(&opened, SeekFrom::Start(file.offset))?;
        }
        Ok(opened)
    }
}

/// Duplicates a descriptor of another process.
///
/// # Errors
/// Fails if `pidfd_open` or `pidfd_getfd` fails.
pub fn borrow(pid: Pid, number: u32) -> io::Result<OwnedFd> {
    pidfd::descriptor_of(pid, number as i32)
}

/// Describes the memfd needed to restore a migrating process's shared memory.
///
/// `index` selects one of the mapped files in the checkpoint `image`. Returns `None` unless that file is a
/// memfd or anonymous memory.
pub fn mapped_memory(image: &Image, index: usize) -> Option<Inherited> {
    let file = image.files.get(index).filter(|file| file.memory)?;
    Some(Inherited::Memory(Box::new(MemoryFile::new(
        (file.device, file.inode),
        &file.path,
    ))))
}

/// Collects the size, mode and seals of each memfd in `descriptors`, with its descriptor number.
/// [`set_attributes`] applies them later in the restore.
pub fn pending_attributes(descriptors: &[Descriptor]) -> Vec<(u32, Attributes)> {
    let pending = |descriptor: &Descriptor| match &descriptor.object {
        Inherited::Memory(file) => Some((descriptor.number, file.attributes?)),
        _ => None,
    };
    descriptors.iter().filter_map(pending).collect()
}

/// Sets the size, mode and seals of a restored process's memfds. Seals can forbid mapping and writing, so the
/// memory of all processes that share them must be restored first.
///
/// # Errors
/// Fails if a system call fails.
pub fn set_attributes(tid: Pid, pending: &[(u32, Attributes)]) -> io::Result<()> {
    for &(number, Attributes { size, mode, seals }) in pending {
        let file = afield_image::open_memory_file(tid, number)?;
        file.set_len(size)?;
        // Before the seals: on an executable file `F_SEAL_EXEC` implies the write seals.
        if file.metadata()?.mode() & 0o777 != mode {
            rustix::fs::fchmod(&file, Mode::from_raw_mode(mode & 0o777))?;
        }
        let seals = SealFlags::from_bits_retain(seals);
        match rustix::fs::fcntl_add_seals(&file, seals) {
            // Linux before 6.3.
            Err(rustix::io::Errno::INVAL) => rustix::fs::fcntl_add_seals(&file, seals - SealFlags::EXEC)?,
            result => result?,
        }
    }
    Ok(())
}
