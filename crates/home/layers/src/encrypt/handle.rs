//! Open files in an encrypted tree.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use afield_file_service::chain::{Contents, Handle, Intent, Next, Result};
use afield_gocryptfs::contents::{Plaintext, Storage, stored_range};
use rustix::fs::{Access, FallocateFlags, OFlags};
use rustix::io::{Errno, pread, pwrite, retry_on_intr};

use super::Inode;
use super::directory::as_owner;

/// Converts a guest's `open` flags into those for the ciphertext file. `O_WRONLY` becomes `O_RDWR`, because
/// writing part of a block requires reading it. `O_APPEND` and `O_DIRECT` are dropped, because encryption
/// changes offsets and alignment.
pub(super) fn stored_flags(flags: OFlags) -> OFlags {
    let flags = flags - OFlags::APPEND - OFlags::DIRECT;
    match flags.contains(OFlags::WRONLY) {
        true => (flags - OFlags::WRONLY) | OFlags::RDWR,
        false => flags,
    }
}

/// An open file that holds encrypted data.
pub(super) struct Ciphertext<'a>(pub BorrowedFd<'a>);

impl Storage for Ciphertext<'_> {
    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        let mut done = 0;
        while done < buffer.len() {
            match retry_on_intr(|| pread(self.0, &mut buffer[done..], offset + done as u64))? {
                0 => break,
                count => done += count,
            }
        }
        Ok(done)
    }

    fn write(&self, data: &[u8], offset: u64) -> Result<()> {
        let mut done = 0;
        while done < data.len() {
            match retry_on_intr(|| pwrite(self.0, &data[done..], offset + done as u64))? {
                0 => return Err(Errno::IO),
                count => done += count,
            }
        }
        Ok(())
    }

    fn size(&self) -> Result<u64> {
        Ok(rustix::fs::fstat(self.0)?.st_size as u64)
    }

    fn set_size(&self, size: u64) -> Result<()> {
        rustix::fs::ftruncate(self.0, size)
    }
}

/// An open encrypted file, whose plaintext guests read and write.
#[derive(Debug)]
pub(super) struct OpenFile {
    pub inode: Arc<Inode>,
    pub stored: Box<dyn Handle>,
}

impl OpenFile {
    pub fn open(next: Next<'_>, inode: Arc<Inode>, flags: OFlags) -> Result<Self> {
        // Such an open may truncate the file, or make a lower layer copy it.
        let changes = Intent::of_open(flags) == Intent::Change;
        let held = changes.then(|| inode.locks.contents(inode.number)).transpose()?;
        let open = || next.open(&inode.stored, stored_flags(flags));
        let stored = match open() {
            Err(Errno::ACCESS) if flags & OFlags::RWMODE == OFlags::WRONLY => {
                next.access(&inode.stored, Access::WRITE_OK)?;
                as_owner(next, &inode.stored, open)?
            }
            stored => stored?,
        };
        drop(held);
        Ok(Self { inode, stored })
    }

    fn unlocked<T>(&self, work: impl FnOnce(Plaintext<'_>) -> T) -> T {
        let (cipher, storage) = (&self.inode.cipher, &Ciphertext(self.as_fd()));
        work(Plaintext { cipher, storage })
    }

    fn locked<T>(&self, work: impl FnOnce(Plaintext<'_>) -> Result<T>) -> Result<T> {
        let _held = self.inode.locks.contents(self.inode.number)?;
        self.unlocked(work)
    }
}

impl AsFd for OpenFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stored.as_fd()
    }
}

impl Handle for OpenFile {
    fn contents(&self) -> Option<&dyn Contents> {
        Some(self)
    }

    fn lockable(&self) -> Result<BorrowedFd<'_>> {
        self.stored.lockable()
    }
}

impl Contents for OpenFile {
    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        match self.unlocked(|file| file.read(buffer, offset)) {
            // A block that is being written fails authentication.
            Err(Errno::IO) => self.locked(|file| file.read(buffer, offset)),
            result => result,
        }
    }

    fn write(&self, data: &[u8], offset: Option<u64>) -> Result<usize> {
        self.locked(|file| file.write(data, offset.map_or_else(|| file.size(), Ok)?))?;
        Ok(data.len())
    }

    /// Every writer takes the lock, so the bytes between the ranges cannot change meanwhile.
    fn patch(&self, (start, length): (u64, u64), ranges: &[(u64, &[u8])]) -> Result<()> {
        self.locked(|file| {
            let mut data = vec![0; length as usize];
            let count = file.read(&mut data, start)?;
            for (offset, bytes) in ranges {
                data[(offset - start) as usize..][..bytes.len()].copy_from_slice(bytes);
            }
            file.write(&data[..count], start)
        })
    }

    fn size(&self) -> Result<u64> {
        self.locked(|file| file.size())
    }

    fn set_size(&self, size: u64) -> Result<()> {
        self.locked(|file| file.set_size(size))
    }

    /// Preallocates disk space for a range of the encrypted file. Like gocryptfs, rejects other `fallocate`
    /// modes, such as hole punching.
    fn allocate(&self, mode: FallocateFlags, offset: u64, length: u64) -> Result<()> {
        if !FallocateFlags::KEEP_SIZE.contains(mode) {
            return Err(Errno::OPNOTSUPP);
        }
        let end = offset.checked_add(length).ok_or(Errno::FBIG)?;
        let stored = stored_range(offset..end)?;
        rustix::fs::fallocate(
            self,
            FallocateFlags::KEEP_SIZE,
            stored.start,
            stored.end - stored.start,
        )?;
        self.locked(|file| match mode.is_empty() && file.size()? < end {
            true => file.set_size(end),
            false => Ok(()),
        })
    }
}
