//! Describes pipes, eventfds, timerfds and signalfds for a promotion, a move or a checkpoint. No data is consumed, so the original
//! stays intact if that fails.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use afield_link::promotion::{CONTENTS_BYTES_MAX, Contents, Object, Timer};
use afield_linux::proc::{FdInfo, FileClass};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, SpliceFlags};

use crate::recreate::{errno, nanoseconds};

/// Describes the object whose open ends are `files`. Its holders must be stopped.
///
/// # Errors
/// Those of [`peek_pipe`], or `EOPNOTSUPP` for another class of object.
pub fn object(class: FileClass, files: [Option<BorrowedFd<'_>>; 2]) -> Result<Object, Errno> {
    let file = files[0].or(files[1]).ok_or(Errno::BADF)?;
    let mut ends = flags(files)?;
    let info = || FdInfo::own(file).map_err(errno);

    let contents = match class {
        FileClass::Pipe(_) => {
            let seen = peek_pipe(
                file,
                ends[1].is_some_and(|flags| flags & libc::O_DIRECT as u32 != 0),
            )?;
            Contents::Pipe {
                capacity: seen.capacity as u64,
                unread: seen.pieces,
            }
        }
        FileClass::Eventfd => {
            let info = info()?;
            let count = info.mask("eventfd-count").ok_or(Errno::BADF)?;
            let shown = info.number::<u32>("eventfd-semaphore");
            let mode = shown.map_or_else(|| is_semaphore(file, count).map(u32::from), Ok)?
                * libc::EFD_SEMAPHORE as u32;
            ends[0] = ends[0].map(|flags| flags & !(libc::O_ACCMODE as u32) | mode);
            Contents::Eventfd { count }
        }
        FileClass::Timerfd => Contents::Timerfd(timer(file)?),
        FileClass::Signalfd => Contents::Signalfd {
            mask: info()?.mask("sigmask").ok_or(Errno::BADF)?,
        },
        _ => return Err(Errno::OPNOTSUPP),
    };
    Ok(Object { ends, contents })
}

/// Returns the value for [`Object::ends`].
pub fn flags(files: [Option<BorrowedFd<'_>>; 2]) -> Result<[Option<u32>; 2], Errno> {
    let [one, other] = files.map(|file| file.map(rustix::fs::fcntl_getfl).transpose());
    Ok([one?, other?].map(|flags| Some(flags?.bits())))
}

fn timer(file: BorrowedFd<'_>) -> Result<Timer, Errno> {
    // This also brings the expiration count in `fdinfo` up to date.
    let setting = rustix::time::timerfd_gettime(file)?;
    let info = FdInfo::own(file).map_err(errno)?;
    Ok(Timer {
        clock: info.number("clockid").ok_or(Errno::OPNOTSUPP)?,
        expired: info.number("ticks").ok_or(Errno::OPNOTSUPP)?,
        next_ns: nanoseconds(setting.it_value),
        interval_ns: nanoseconds(setting.it_interval),
        cancel_on_set: info.octal("settime flags").ok_or(Errno::OPNOTSUPP)?
            & libc::TFD_TIMER_CANCEL_ON_SET as u32
            != 0,
    })
}

/// Returns whether an eventfd is in semaphore mode, which `fdinfo` does not show before Linux 6.5. The test
/// reads the eventfd and then restores its count, so all processes that use the eventfd must be stopped.
fn is_semaphore(file: BorrowedFd<'_>, count: u64) -> Result<bool, Errno> {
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

/// The contents of a pipe: a single chunk, or one chunk per packet in `O_DIRECT` mode.
#[derive(Debug, Default)]
pub struct PipeContents {
    pub capacity: usize,
    pub pieces: Vec<Vec<u8>>,
}

/// Copies a pipe's buffered data without consuming it.
///
/// If `end` is the write end, the pipe briefly gains a reader, so its writers must be stopped.
///
/// # Errors
/// `ENOBUFS` if the pipe holds too much, `EILSEQ` if it holds both stream data and `O_DIRECT` packets.
pub fn peek_pipe(end: BorrowedFd<'_>, packets: bool) -> Result<PipeContents, Errno> {
    let capacity = rustix::pipe::fcntl_getpipe_size(end)?;
    let waiting = rustix::io::ioctl_fionread(end)? as usize;
    let mut pieces = Vec::new();
    if waiting > CONTENTS_BYTES_MAX {
        return Err(Errno::NOBUFS);
    }
    if waiting == 0 {
        return Ok(PipeContents { capacity, pieces });
    }
    if rustix::fs::fcntl_getfl(end)? & OFlags::ACCMODE == OFlags::WRONLY {
        let path = format!("/proc/thread-self/fd/{}", end.as_raw_fd());
        let reader = rustix::fs::open(
            path,
            OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        return peek_pipe(reader.as_fd(), packets);
    }

    let (from, to) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    rustix::pipe::fcntl_setpipe_size(&to, capacity)?;
    let copied = rustix::pipe::tee(end, &to, waiting, SpliceFlags::NONBLOCK)?;
    if copied != waiting {
        return Err(Errno::NOBUFS);
    }
    drop(to);
    let mut left = waiting;
    while left > 0 {
        let mut piece = vec![0; left];
        let count = rustix::io::read(&from, &mut piece[..])?;
        piece.truncate(count);
        // A read stops at a packet boundary. Stream data and adjacent packets could not be told apart.
        let whole = if packets {
            count as u64 <= afield_linux::arch::page_bytes()
        } else {
            count == left
        };
        if count == 0 || !whole {
            return Err(Errno::ILSEQ);
        }
        left -= count;
        pieces.push(piece);
    }
    Ok(PipeContents { capacity, pieces })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peeking_preserves_pipe_contents() {
        let (from, to) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC).unwrap();
        let inspect = |packets| peek_pipe(from.as_fd(), packets).map(|seen| seen.pieces);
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
        let page = vec![7; afield_linux::arch::page_bytes() as usize];
        for packet in [&b"one"[..], b"another", &page[..]] {
            rustix::io::write(&to, packet).unwrap();
        }
        let seen = peek_pipe(from.as_fd(), true).unwrap();
        let lengths: Vec<_> = seen.pieces.iter().map(Vec::len).collect();
        assert_eq!(lengths, [3, 7, page.len()]);
        // A pipe that still holds packets after `O_DIRECT` was cleared.
        assert!(matches!(peek_pipe(from.as_fd(), false), Err(Errno::ILSEQ)));
    }

    #[test]
    fn eventfd_count_is_read() {
        use rustix::event::{EventfdFlags, eventfd};
        for semaphore in [false, true] {
            let flags = if semaphore {
                EventfdFlags::SEMAPHORE
            } else {
                EventfdFlags::empty()
            };
            for count in [0, 1, 2, 4_000_000_000] {
                let counter = eventfd(count, flags).unwrap();
                assert_eq!(is_semaphore(counter.as_fd(), count.into()), Ok(semaphore));
                let seen = object(FileClass::Eventfd, [Some(counter.as_fd()), None]).unwrap();
                assert_eq!(seen.ends, [Some(flags.bits()), None]);
                assert_eq!(seen.contents, Contents::Eventfd { count: count.into() });
            }
        }
    }
}
