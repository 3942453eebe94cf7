//! Reads the contents of guests' pipes, eventfds and memfds in order to recreate them at home. No data is
//! consumed, so the originals stay intact if that fails.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

pub(super) use afield_descriptors::recreate::PipeContents;
use afield_descriptors::recreate::peek_pipe;
use afield_linux::pidfd::descriptor_of;
use afield_linux::proc::FdInfo;
use afield_linux::{Errno, Pid};
use rustix::fs::{OFlags, SealFlags};

use super::Refusal;

/// Copies the contents of a pipe through either end.
pub(super) fn of_pipe(end: BorrowedFd<'_>, packets: bool) -> Result<PipeContents, Refusal> {
    peek_pipe(end, packets).map_err(|errno| match errno {
        rustix::io::Errno::NOBUFS => Refusal::TooLarge,
        rustix::io::Errno::ILSEQ => Refusal::Mixed,
        errno => refused(errno),
    })
}

fn refused(errno: rustix::io::Errno) -> Refusal {
    Refusal::Failed(Errno::from(errno))
}

/// Returns an eventfd's count and whether it is in semaphore mode.
pub(super) fn of_counter(leader: Pid, number: u32) -> Result<(u64, bool), Refusal> {
    let failed = |error| Refusal::Failed(Errno::from(&error));
    let info = FdInfo::of(leader, number).map_err(failed)?;
    let count = info.mask("eventfd-count").ok_or(Refusal::Failed(Errno::EBADF))?;
    let semaphore = match info.number::<u64>("eventfd-semaphore") {
        Some(semaphore) => semaphore != 0,
        None => {
            is_semaphore(&descriptor_of(leader, number as i32).map_err(failed)?, count).map_err(refused)?
        }
    };
    Ok((count, semaphore))
}

/// Returns whether an eventfd is in semaphore mode, which `fdinfo` does not show before Linux 6.5. The test
/// reads the eventfd and then restores its count, so all processes that use the eventfd must be stopped.
fn is_semaphore(file: &OwnedFd, count: u64) -> Result<bool, rustix::io::Errno> {
    let add = |value: u64| rustix::io::write(file, &value.to_ne_bytes());
    let take = || {
        let mut value = [0; 8];
        rustix::io::read(file, &mut value).map(|_| u64::from_ne_bytes(value))
    };
    // The modes differ only from a count of 2.
    let raised = count.max(2);
    add(raised - count)?;
    let taken = take()?;
    match count.checked_sub(raised.saturating_sub(taken)) {
        Some(missing) => add(missing).map(drop)?,
        None => take().map(drop)?,
    }
    Ok(taken == 1)
}

/// A memfd and the metadata needed to recreate it.
pub(super) struct Memory {
    /// A readable descriptor for the memfd. Read it with `pread`, because its file offset may be shared with
    /// the guest.
    pub(super) file: OwnedFd,
    pub(super) name: Vec<u8>,
    pub(super) size: u64,
    pub(super) mode: u32,
    pub(super) seals: u32,
}

/// Maximum size of a memfd that can be copied to home.
pub(super) const MEMORY_BYTES_MAX: u64 = 256 << 20;

/// Returns whether a memfd is sealed against writing, shrinking and growing.
pub(super) fn is_sealed(file: &OwnedFd) -> Result<bool, Refusal> {
    let seals = rustix::fs::fcntl_get_seals(file).map_err(refused)?;
    Ok(seals.contains(SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW))
}

/// Collects a memfd's name, size, mode and seals.
pub(super) fn of_memory(file: OwnedFd, link: &[u8]) -> Result<Memory, Refusal> {
    const HUGE_PAGES: u64 = libc::HUGETLBFS_MAGIC as u64;
    let name = link
        .strip_prefix(b"/memfd:")
        .map(|name| name.strip_suffix(b" (deleted)").unwrap_or(name));
    let name = name.ok_or(Refusal::Failed(Errno::EINVAL))?.to_vec();
    let seals = rustix::fs::fcntl_get_seals(&file).map_err(refused)?.bits();
    let status = rustix::fs::fstat(&file).map_err(refused)?;
    let system = rustix::fs::fstatfs(&file).map_err(refused)?;
    if system.f_type as u64 == HUGE_PAGES || status.st_size as u64 > MEMORY_BYTES_MAX {
        return Err(Refusal::LargeMemory);
    }
    let flags = rustix::fs::fcntl_getfl(&file).map_err(refused)?;
    let file = match flags.bits() as i32 & libc::O_ACCMODE {
        libc::O_WRONLY => {
            let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
            let flags = OFlags::RDONLY | OFlags::CLOEXEC;
            rustix::fs::open(path, flags, rustix::fs::Mode::empty()).map_err(refused)?
        }
        _ => file,
    };
    Ok(Memory {
        file,
        name,
        size: status.st_size as u64,
        mode: status.st_mode & 0o7777,
        seals,
    })
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use rustix::pipe::PipeFlags;

    use super::*;

    #[test]
    fn peeking_preserves_pipe_contents() {
        let (from, to) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC).unwrap();
        let inspect = |packets| of_pipe(from.as_fd(), packets).map(|seen| seen.pieces);
        assert!(inspect(false).unwrap().is_empty());
        rustix::pipe::fcntl_setpipe_size(&to, 1 << 20).unwrap();
        let much: Vec<u8> = (0..700_000u32).map(|n| (n / 3) as u8).collect();
        rustix::io::write(&to, &much).unwrap();
        for _ in 0..2 {
            assert_eq!(inspect(false).unwrap(), std::slice::from_ref(&much));
        }
        let mut seen = vec![0; much.len()];
        assert_eq!(rustix::io::read(&from, &mut seen[..]).unwrap(), much.len());
        assert_eq!(seen, much);
    }

    #[test]
    fn packet_boundaries_are_preserved() {
        let (from, to) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC | PipeFlags::DIRECT).unwrap();
        for packet in [&b"one"[..], b"another", &[7; libc::PIPE_BUF]] {
            rustix::io::write(&to, packet).unwrap();
        }
        let seen = of_pipe(from.as_fd(), true).unwrap();
        let lengths: Vec<_> = seen.pieces.iter().map(Vec::len).collect();
        assert_eq!(lengths, [3, 7, libc::PIPE_BUF]);
        // A pipe that still holds packets after `O_DIRECT` was cleared.
        assert!(matches!(of_pipe(from.as_fd(), false), Err(Refusal::Mixed)));
    }

    #[test]
    fn sealed_files_can_be_copied() {
        use rustix::fs::MemfdFlags;
        let made = rustix::fs::memfd_create("name", MemfdFlags::ALLOW_SEALING).unwrap();
        rustix::io::write(&made, b"contents").unwrap();
        rustix::fs::fcntl_add_seals(&made, SealFlags::SHRINK | SealFlags::GROW).unwrap();
        assert_eq!(is_sealed(&made), Ok(false));
        rustix::fs::fcntl_add_seals(&made, SealFlags::WRITE).unwrap();
        assert_eq!(is_sealed(&made), Ok(true));
        let sealed = of_memory(made, b"/memfd:name (deleted)").unwrap();
        assert_eq!(
            (sealed.name, sealed.size, sealed.seals),
            (b"name".to_vec(), 8, 0xe)
        );
    }

    #[test]
    fn eventfd_count_is_read() {
        use rustix::event::{EventfdFlags, eventfd};
        let own = Pid::current();
        for semaphore in [false, true] {
            let flags = if semaphore {
                EventfdFlags::SEMAPHORE
            } else {
                EventfdFlags::empty()
            };
            for count in [0, 1, 2, 4_000_000_000] {
                let counter = eventfd(count, flags).unwrap();
                assert_eq!(is_semaphore(&counter, count.into()), Ok(semaphore));
                let seen = of_counter(own, counter.as_raw_fd() as u32).unwrap();
                assert_eq!(seen, (count.into(), semaphore));
            }
        }
    }
}
