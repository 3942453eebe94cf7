//! Handlers for file data: reading, writing, allocation and `ioctl`.

use std::os::fd::AsFd;
use std::sync::atomic::Ordering;

use afield_abi::fuse::{
    AllocateRequest, CopyRange64Reply, CopyRangeRequest, FileIoctl, IoctlReply, IoctlRequest, PollReply,
    PollRequest, READ_HASHES, READ_LOCK_OWNER, ReadRequest, SYNC_DATA_ONLY, SeekReply, SeekRequest,
    SyncRequest, WRITE_BEHIND_ALLOWED, WRITE_LACKS_ROOM, WriteReply, WriteRequest, write_flag,
};
use afield_link::write_ranges;
use afield_linux::Pid;
use afield_linux::arch::page_bytes;
use afield_linux::scatter;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{AtFlags, FallocateFlags, OFlags, SeekFrom, StatxFlags};
use rustix::io::{Errno, IoSlice, ReadWriteFlags};

use super::decode::{Reply, RequestCursor};
use super::inodes::stat_descriptor;
use super::open::OpenFile;
use super::{
    COPY_BYTES_MAX, CachePolicy, DATA_BYTES_MAX, OpenFiles, Outcome, Result, Tree, quiet, retained, sys,
    write_behind,
};
use crate::chain::{Contents, Extent, Intent, Next, host_file};

/// `RWF_NOAPPEND`: write at the offset although the file was opened to append.
const NO_APPEND: ReadWriteFlags = ReadWriteFlags::from_bits_retain(0x20);

pub(super) fn read(
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let record: ReadRequest = request.record()?;
    let file = open_files.open_file(record.handle, request.header.inode)?;
    // The read that finds the end follows a short one, so its offset need not be aligned.
    if let Err(errno) = check_alignment(&file, record.flags, record.offset | u64::from(record.size))
        && record.offset < size_of_contents(&file)?
    {
        return Err(errno);
    }
    file.inode.0.check_complete()?;
    if record.read_flags & READ_HASHES != 0 {
        open_files.contents.append_segment(&file, record.offset, reply);
        return Ok(());
    }

    let is_guess = request.header.pid == Pid::NONE && file.inode.0.is_guessed.load(Ordering::Acquire);
    let quiet = is_guess.then(|| quiet::reopen(file.as_fd())).flatten();
    let source = quiet.as_ref().map_or(file.as_fd(), AsFd::as_fd);
    let translated = file.translated(false)?;
    let bytes = read_all(&record, |left, offset| {
        let Some(contents) = translated else {
            return sys::read_append(source, reply.buffer(), left, offset);
        };
        let data = read_translated(contents, left, offset)?;
        reply.bytes(&data);
        Ok(data.len())
    })?;
    (open_files.contents.options).note_upload(request.header.inode, bytes);
    Ok(())
}

pub(super) fn write(
    tree: &Tree,
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<Outcome> {
    let record: WriteRequest = request.record()?;
    if record.write_flags & write_flag::RETAINED != 0 {
        return retained::write_retained(tree, open_files, request.header.inode, &record, reply);
    }
    if record.write_flags & write_flag::SPILL != 0 {
        return retained::write_spilled(tree, request, &record);
    }

    let data = request.data(record.size)?;
    let file = open_files.open_file(record.handle, request.header.inode)?;
    let is_behind = record.write_flags & write_flag::BEHIND != 0;
    let asks = record.write_flags & write_flag::WANTS_REPLY != 0;
    let began = (asks || is_behind).then(write_behind::WriteTimer::now);

    let mut size = record.size;
    if record.write_flags & write_flag::CACHE != 0 {
        // Frozen guests store nothing, but the node's kernel marks the mutexes of a killed one in outdated pages.
        if file
            .description()
            .is_none_or(|it| it.tenure() != super::lock_memory::Tenure::Yielded)
        {
            write_back(&file, &record, data)?;
        }
    } else if record.write_flags & write_flag::ANSWERED == 0 {
        check_alignment(&file, record.flags, record.offset | u64::from(record.size))?;
        // With write-behind, the caller cannot retry a short write.
        match is_behind || data.is_empty() {
            true => write_all_at(&file, data, record.offset, record.flags)?,
            false => size = write_at(&file, data, record.offset, record.flags)? as u32,
        }
    }

    let is_slow = began.is_some_and(|began| began.was_slow());
    if is_behind && !asks && !is_slow {
        return Ok(Outcome::NoReply);
    }
    let padding = match asks {
        true if !write_behind::allows_write_behind(&file) => WRITE_LACKS_ROOM,
        true if !is_slow => WRITE_BEHIND_ALLOWED,
        _ => 0,
    };
    reply.record(&WriteReply { size, padding });
    Ok(Outcome::Reply)
}

pub(super) fn allocate(open_files: &OpenFiles, request: &mut RequestCursor<'_>) -> Result<()> {
    let record: AllocateRequest = request.record()?;
    let file = open_files.open_file(record.handle, request.header.inode)?;
    let mode = FallocateFlags::from_bits_retain(record.mode);
    let _change = file
        .handle
        .changing(Extent::of_allocation(mode, record.offset, record.length));
    match file.translated(true)? {
        Some(contents) => contents.allocate(mode, record.offset, record.length),
        None => rustix::fs::fallocate(file.as_fd(), mode, record.offset, record.length),
    }
}

pub(super) fn seek(
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let record: SeekRequest = request.record()?;
    let file = open_files.open_file(record.handle, request.header.inode)?;
    // The node's kernel tracks the file position; the position at home is unused.
    let from = match record.whence as i32 {
        libc::SEEK_DATA => SeekFrom::Data(record.offset),
        libc::SEEK_HOLE => SeekFrom::Hole(record.offset),
        libc::SEEK_END => SeekFrom::End(record.offset as i64),
        _ => return Err(Errno::INVAL),
    };
    let offset = match file.handle.contents() {
        Some(contents) => seek_without_holes(contents.size()?, from)?,
        None => rustix::fs::seek(file.as_fd(), from)?,
    };
    reply.record(&SeekReply { offset });
    Ok(())
}

/// Handles `copy_file_range` entirely at home, so that the data never crosses the link. `wide` selects
/// the reply format with a 64-bit byte count.
pub(super) fn copy_range(
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
    wide: bool,
) -> Result<()> {
    let record: CopyRangeRequest = request.record()?;
    if record.flags != 0 {
        return Err(Errno::INVAL);
    }
    let from = open_files.open_file(record.handle_in, request.header.inode)?;
    let to = open_files.open_file(record.handle_out, record.inode_out)?;
    let count = copy_in_kernel(&from, &to, record)?;
    if wide {
        reply.record(&CopyRange64Reply { bytes: count as u64 });
    } else {
        reply.record(&WriteReply {
            size: count as u32,
            padding: 0,
        });
    }
    Ok(())
}

pub(super) fn sync(open_files: &OpenFiles, request: &mut RequestCursor<'_>) -> Result<()> {
    let record: SyncRequest = request.record()?;
    let open = open_files.open_any(record.handle, request.header.inode)?;
    if record.flags & SYNC_DATA_ONLY != 0 {
        rustix::fs::fdatasync(open.as_fd())
    } else {
        rustix::fs::fsync(open.as_fd())
    }
}

pub(super) fn ioctl(
    tree: &Tree,
    cache: &CachePolicy,
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let record: IoctlRequest = request.record()?;
    let open = open_files.open_any(record.handle, request.header.inode)?;
    let FileIoctl { command, bytes, sets } = FileIoctl::from_request(&record).ok_or(Errno::NOTTY)?;
    let input = request.data(record.in_size)?;

    let mut memory = [0; 32];
    if sets {
        memory[..bytes].copy_from_slice(input.get(..bytes).ok_or(Errno::INVAL)?);
    }
    let result = if sets && !tree.inodes.chain.is_transparent() {
        // Inode flags can be set through a read-only descriptor, for which no layer has allowed changes.
        let file = open_files.expose(request.header.pid, request.header.inode, Intent::Change);
        let file = host_file(file.map_err(Errno::from)?);
        sys::ioctl(Next::HOST.open(&file, OFlags::RDONLY)?, command, &mut memory)?
    } else {
        sys::ioctl(open.as_fd(), command, &mut memory)?
    };
    if sets {
        cache.changed_silently(request.header.inode);
    }

    reply.record(&IoctlReply {
        result,
        ..IoctlReply::default()
    });
    if !sets {
        reply.bytes(&memory[..bytes.min(record.out_size as usize)]);
    }
    Ok(())
}

pub(super) fn poll(
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let record: PollRequest = request.record()?;
    let open = open_files.open_any(record.handle, request.header.inode)?;
    let events = PollFlags::from_bits_truncate(record.events as u16);
    let mut polled = [PollFd::new(&open, events)];
    let at_once = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    rustix::event::poll(&mut polled, Some(&at_once))?;
    reply.record(&PollReply {
        events: polled[0].revents().bits().into(),
        padding: 0,
    });
    Ok(())
}

/// Fails with `EINVAL` if a guest's `O_DIRECT` read or write is misaligned. Home's kernel does not check
/// this, because the file server uses buffered I/O. `both` is the bitwise OR of offset and length.
fn check_alignment(file: &OpenFile, flags: u32, both: u64) -> Result<()> {
    if !OFlags::from_bits_retain(flags).contains(OFlags::DIRECT) {
        return Ok(());
    }
    let stat = rustix::fs::statx(file.as_fd(), c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)?;
    let bytes = u64::from(stat.stx_dio_offset_align);
    match stat.stx_mask & StatxFlags::DIOALIGN.bits() != 0 && bytes != 0 && !both.is_multiple_of(bytes) {
        true => Err(Errno::INVAL),
        false => Ok(()),
    }
}

fn size_of_contents(file: &OpenFile) -> Result<u64> {
    Ok(match file.handle.contents() {
        Some(contents) => contents.size()?,
        None => stat_descriptor(file)?.stx_size,
    })
}

/// Writes mapped pages back. That must never extend the file, even if it has been truncated.
fn write_back(file: &OpenFile, record: &WriteRequest, data: &[u8]) -> Result<()> {
    let ranges = write_ranges::decode(record, data).map_err(|_| Errno::IO)?;
    let (offset, length) = write_ranges::span(&ranges);
    if let Some(contents) = file.translated(true)? {
        return contents.patch((offset, length), &ranges);
    }

    let mut remaining = &ranges[..];
    if ranges.len() >= scatter::RANGES_MIN {
        let _change = file.handle.changing(Extent::At(offset, length));
        remaining = scatter::store(file.as_fd(), &ranges);
    }

    let (mut page, mut end) = (None, 0);
    for &(offset, data) in remaining {
        // Another process may truncate the file meanwhile.
        if page.replace(offset / page_bytes()) != page {
            end = size_of_contents(file)?;
        }

        let length = end.saturating_sub(offset).min(data.len() as u64);
        write_all_at(file, &data[..length as usize], offset, record.flags)?;
    }
    Ok(())
}

fn write_all_at(file: &OpenFile, data: &[u8], offset: u64, flags: u32) -> Result<()> {
    let mut count = 0;
    while count < data.len() {
        count += match write_at(file, &data[count..], offset.saturating_add(count as u64), flags)? {
            0 => return Err(Errno::IO),
            more => more,
        };
    }
    Ok(())
}

/// Reads until the requested size or end of file, because the node's kernel treats a short read as end of file.
/// `read` receives the remaining length and the offset.
fn read_all(request: &ReadRequest, mut read: impl FnMut(usize, u64) -> Result<usize>) -> Result<usize> {
    let size = (request.size as usize).min(DATA_BYTES_MAX);
    let fills_cache = request.read_flags & READ_LOCK_OWNER == 0;

    let mut done = 0;
    while done < size {
        let offset = request.offset.checked_add(done as u64).ok_or(Errno::INVAL)?;
        match read(size - done, offset) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(Errno::INTR) => {}
            // A short read would make the unreadable part look like the end of the file.
            Err(errno) if done == 0 || fills_cache || errno == Errno::IO => return Err(errno),
            Err(_) => break,
        }
    }
    Ok(done)
}

/// Writes with the append and sync modes in `flags`. These may differ from the flags at open time, because of
/// `fcntl` or per-call flags on the node.
fn write_at(file: &OpenFile, data: &[u8], offset: u64, flags: u32) -> Result<usize> {
    let asked = OFlags::from_bits_retain(flags);
    if let Some(contents) = file.translated(true)? {
        let count = contents.write(data, (!asked.contains(OFlags::APPEND)).then_some(offset))?;
        if asked.intersects(OFlags::SYNC | OFlags::DSYNC) {
            rustix::fs::fsync(file)?;
        }
        return Ok(count);
    }

    // A deputy that shares the open file may have changed its flags.
    let appends = match file.transferred.load(Ordering::Acquire) {
        true => rustix::fs::fcntl_getfl(file)?.contains(OFlags::APPEND),
        false => file.appends,
    };
    let mut how = match (asked.contains(OFlags::APPEND), appends) {
        (true, true) | (false, false) => ReadWriteFlags::empty(),
        (true, false) => ReadWriteFlags::APPEND,
        (false, true) => NO_APPEND,
    };
    if asked.contains(OFlags::SYNC) {
        how |= ReadWriteFlags::SYNC;
    } else if asked.contains(OFlags::DSYNC) {
        how |= ReadWriteFlags::DSYNC;
    }

    let _change = file.handle.changing(match asked.contains(OFlags::APPEND) {
        true => Extent::End(data.len() as u64),
        false => Extent::At(offset, data.len() as u64),
    });
    rustix::io::retry_on_intr(|| match how.is_empty() {
        true => rustix::io::pwrite(file, data, offset),
        false => rustix::io::pwritev2(file, &[IoSlice::new(data)], offset, how),
    })
}

/// Calls `copy_file_range`. After `EOPNOTSUPP` or `EXDEV`, the node's kernel falls back to reading and writing.
fn copy_in_kernel(from: &OpenFile, to: &OpenFile, range: CopyRangeRequest) -> Result<usize> {
    // The guest must have cleared `O_APPEND`, which only a write can override here.
    if to.appends || from.handle.contents().is_some() || to.handle.contents().is_some() {
        return Err(Errno::OPNOTSUPP);
    }
    let (mut offset_in, mut offset_out) = (range.offset_in, range.offset_out);
    let length = range.length.min(COPY_BYTES_MAX) as usize;
    let _change = to.handle.changing(Extent::At(offset_out, length as u64));
    rustix::fs::copy_file_range(from, Some(&mut offset_in), to, Some(&mut offset_out), length)
}

fn read_translated(contents: &dyn Contents, size: usize, offset: u64) -> Result<Vec<u8>> {
    let mut data = vec![0; size];
    let count = contents.read(&mut data, offset)?;
    data.truncate(count);
    Ok(data)
}

/// Computes the result of `lseek` in a file of `size` bytes that has no holes.
fn seek_without_holes(size: u64, from: SeekFrom) -> Result<u64> {
    match from {
        SeekFrom::Data(offset) if offset < size => Ok(offset),
        SeekFrom::Hole(offset) if offset < size => Ok(size),
        SeekFrom::End(offset) => size.checked_add_signed(offset).ok_or(Errno::INVAL),
        _ => Err(Errno::NXIO),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_does_not_truncate_cached_data() {
        let read = |read_flags| {
            let request = ReadRequest {
                size: 8192,
                read_flags,
                ..ReadRequest::default()
            };
            read_all(
                &request,
                |_, offset| if offset == 0 { Ok(4096) } else { Err(Errno::NOMEM) },
            )
        };
        assert_eq!(read(0), Err(Errno::NOMEM));
        assert_eq!(read(READ_LOCK_OWNER), Ok(4096));
    }
}
