//! Supports temporary files whose data is stored on the node. Until the node sends that data, home keeps a
//! sparse file of the same size.
//!
//! Such a file is either in a job's private `/tmp`, or is an unlinked file of tmpfs that no other process can
//! open any longer ([`offer`]).

use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_abi::fuse::{WRITE_BEHIND_ALLOWED, WriteReply, WriteRequest, write_flag};
use afield_link::post_op::RetainableFile;
use rustix::fs::{
    self, CWD, FallocateFlags, Mode, OFlags, SeekFrom, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT,
};
use rustix::io::Errno;

use super::decode::{Reply, RequestCursor};
use super::inodes::{Inode, stat_descriptor};
use super::open::OpenFile;
use super::{CachePolicy, OpenFiles, Outcome, Result, Tree, allows_write_behind, proc_path};
use crate::chain::File;
use crate::coherence;

/// The most that a write of one byte allocates on tmpfs: a huge page.
const ZEROS_BYTES_MAX: u64 = 2 << 20;

/// Allows the node to keep the data of a file that a guest has just unlinked, if it contains only zeros and only
/// its creator can reach it.
///
/// Programs create shared memory in this way. Files on disks do not qualify: they may be far larger, and a move
/// would have to copy them.
pub(super) fn offer(tree: &Tree, cache: &CachePolicy, inode: &Inode) -> Option<RetainableFile> {
    let file = inode.creator()?;
    if !file.writes()
        || inode.is_private()
        || file.handle.contents().is_some()
        || file.transferred.load(Ordering::Acquire)
        || fs::fstatfs(&file).ok()?.f_type as u32 != libc::TMPFS_MAGIC as u32
    {
        return None;
    }

    // Another node that has looked the file up can still open it.
    let peers = tree.inodes.chain.peers.all();
    let mut others = peers.iter().filter(|table| !Arc::ptr_eq(table, &tree.inodes));
    let is_unshared = stat_descriptor(&file).ok()?.stx_nlink == 0
        && others.all(|table| table.find(&inode.identity).is_none())
        && coherence::has_no_writers(cache.coherence(), file.as_fd(), true) == Ok(true);
    if !is_unshared || is_blank(&file) != Ok(true) {
        return None;
    }

    let size = stat_descriptor(&file).ok()?.stx_size;
    let is_mirrored = inode.is_mirrored.lock();
    if *is_mirrored {
        return None;
    }
    inode.is_retainable.store(true, Ordering::Release);
    Some(RetainableFile {
        inode: inode.id,
        size,
    })
}

/// Returns whether a file is a hole, except for at most [`ZEROS_BYTES_MAX`] zeros at its start.
fn is_blank(file: &OpenFile) -> Result<bool> {
    let end = match fs::seek(file, SeekFrom::Hole(0)) {
        Err(Errno::NXIO) => 0,
        end => end?,
    };
    if end > ZEROS_BYTES_MAX || fs::seek(file, SeekFrom::Data(end)) != Err(Errno::NXIO) {
        return Ok(false);
    }

    let mut start = vec![0; end as usize];
    let count = rustix::io::pread(file, &mut start[..], 0)?;
    Ok(count == start.len() && start.iter().all(|&byte| byte == 0))
}

fn modified_at(tv_sec: i64, tv_nsec: i64) -> Timestamps {
    Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec { tv_sec, tv_nsec },
    }
}

/// Updates a file's size and modification time for a write whose data is stored only on the node.
pub(super) fn write_retained(
    tree: &Tree,
    open_files: &OpenFiles,
    inode: u64,
    record: &WriteRequest,
    reply: &mut Reply<'_>,
) -> Result<Outcome> {
    let file = open_files.open_file(record.handle, inode)?;
    if !file.writes() || !file.inode.0.is_private() {
        return Err(Errno::BADF);
    }

    let has = |flag| record.write_flags & flag != 0;
    let end = record.offset.checked_add(record.size.into()).ok_or(Errno::FBIG)?;
    let _change = file
        .handle
        .changing(crate::chain::Extent::At(record.offset, record.size.into()));
    // A full file system must fail this write, and not the transfer of the data.
    let reserves = file.inode.0.is_retainable.load(Ordering::Acquire);
    if reserves && record.size > 0 {
        let reserve = || {
            fs::fallocate(
                &file,
                FallocateFlags::KEEP_SIZE,
                record.offset,
                record.size.into(),
            )
        };
        rustix::io::retry_on_intr(reserve)?;
    }
    if !has(write_flag::CACHE) && end > stat_descriptor(&file)?.stx_size {
        fs::ftruncate(&file, end)?;
    } else {
        tree.credentials
            .as_service(|| fs::futimens(&file, &modified_at(0, UTIME_NOW)))?;
    }

    if has(write_flag::BEHIND) && !has(write_flag::WANTS_REPLY) {
        return Ok(Outcome::NoReply);
    }
    reply.record(&WriteReply {
        size: record.size,
        padding: if has(write_flag::WANTS_REPLY) && (!reserves || allows_write_behind(&file)) {
            WRITE_BEHIND_ALLOWED
        } else {
            0
        },
    });
    Ok(Outcome::Reply)
}

/// Stores a chunk of a temporary file whose data was kept on the node. The node sends the data as a
/// series of FUSE writes. Only the final, empty write gets a reply, which reports any error in the
/// series.
pub(super) fn write_spilled(
    tree: &Tree,
    request: &mut RequestCursor<'_>,
    record: &WriteRequest,
) -> Result<Outcome> {
    let data = request.data(record.size)?;
    let inode = tree.inodes.get(request.header.inode);
    if data.is_empty() {
        let inode = inode?;
        let errno = inode.spill_error.swap(0, Ordering::AcqRel);
        inode.is_incomplete.store(errno != 0, Ordering::Release);
        return match errno {
            0 => Ok(Outcome::Reply),
            errno => Err(Errno::from_raw_os_error(errno)),
        };
    }

    if let Ok(inode) = inode
        && let Err(errno) = tree.descriptor(inode.id).and_then(|stored| {
            match stored.file.is_private() || inode.is_private() {
                true => fill(&stored.file, data, record.offset),
                false => Err(Errno::BADF),
            }
        })
    {
        inode.spill_error.store(errno.raw_os_error(), Ordering::Release);
    }
    Ok(Outcome::NoReply)
}

/// Writes `data` to a temporary file, preserving the file's size, mode and mtime. A guest wrote this data
/// earlier, but until now it was stored only on the node.
fn fill(file: &File, data: &[u8], offset: u64) -> Result<()> {
    let before = stat_descriptor(file)?;
    if u32::from(before.stx_mode) & libc::S_IFMT != libc::S_IFREG {
        return Err(Errno::BADF);
    }

    let (path, mode) = (proc_path(file), Mode::from_raw_mode(before.stx_mode.into()));
    let open = || fs::openat(CWD, &*path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
    let open = std::fs::File::from(match open() {
        // The guest has made the file read-only since it wrote the data.
        Err(Errno::ACCESS) => {
            fs::chmod(&*path, mode | Mode::WUSR)?;
            let opened = open();
            fs::chmod(&*path, mode)?;
            opened?
        }
        opened => opened?,
    });

    let length = data.len().min(before.stx_size.saturating_sub(offset) as usize);
    open.write_all_at(&data[..length], offset)
        .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))?;
    fs::futimens(
        &open,
        &modified_at(before.stx_mtime.tv_sec, before.stx_mtime.tv_nsec.into()),
    )
}
