//! Handlers for reading and changing file attributes, and for file system statistics.

use std::os::fd::AsFd;

use afield_abi::fuse::{
    Attributes, AttributesReply, FileSystemReply, GET_HANDLE, GetAttributesRequest, SetAttributesRequest,
    StatxReply, StatxRequest, StatxTime, device_number, set_flag,
};
use afield_link::identity::NumberSpace;
use rustix::fs::{
    AtFlags, Gid, Mode, OFlags, Statx, StatxFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, Uid,
};
use rustix::io::Errno;

use super::cache_policy::{Cacheability, cache_timeout};
use super::decode::{Reply, RequestCursor};
use super::{CachePolicy, OpenFiles, Outcome, Result, Tree};
use crate::chain::Attribute;

/// The `statx` flags that a request may pass through: the `AT_STATX_*` synchronization mode.
const STATX_SYNC_FLAGS: u32 = 0x6000;

/// The `STATX_*` bits of the attributes that home can return in a FUSE `STATX` reply.
const STATX_MASK: u32 = StatxFlags::BASIC_STATS.union(StatxFlags::BTIME).bits();

/// `STATX_ATTR_AUTOMOUNT` and `STATX_ATTR_MOUNT_ROOT`, which describe home's mounts and are masked out.
const STATX_MOUNT_ATTRIBUTES: u64 = 0x3000;

/// Converts `statx` output to FUSE attributes. `inode` is the inode number shown to guests.
pub(super) fn attributes(stat: &Statx, inode: u64, space: NumberSpace) -> Attributes {
    Attributes {
        inode,
        size: stat.stx_size,
        blocks: stat.stx_blocks,
        atime: stat.stx_atime.tv_sec as u64,
        mtime: stat.stx_mtime.tv_sec as u64,
        ctime: stat.stx_ctime.tv_sec as u64,
        atime_nanoseconds: stat.stx_atime.tv_nsec,
        mtime_nanoseconds: stat.stx_mtime.tv_nsec,
        ctime_nanoseconds: stat.stx_ctime.tv_nsec,
        mode: u32::from(stat.stx_mode),
        links: stat.stx_nlink,
        uid: stat.stx_uid,
        gid: stat.stx_gid,
        device: device_number(stat.stx_rdev_major, stat.stx_rdev_minor),
        block_size: stat.stx_blksize,
        flags: space.to_flags(),
    }
}

/// Builds the FUSE `STATFS` reply for the file system that contains `file`.
pub fn file_system_of(file: impl std::os::fd::AsFd) -> rustix::io::Result<FileSystemReply> {
    let figures = rustix::fs::fstatfs(file)?;
    Ok(FileSystemReply {
        blocks: figures.f_blocks,
        blocks_free: figures.f_bfree,
        blocks_available: figures.f_bavail,
        files: figures.f_files,
        files_free: figures.f_ffree,
        block_size: figures.f_bsize as u32,
        name_length: figures.f_namelen as u32,
        fragment_size: figures.f_frsize as u32,
        padding: 0,
        kind: figures.f_type as u32,
        mount_flags: figures.f_flags as u32,
        spare: [0; 4],
    })
}

/// The `st_blksize` of procfs, which saves other files a `statfs`.
const PROC_BLOCK_BYTES: u32 = 1024;

fn attributes_reply(cache: &CachePolicy, stat: &Statx, cacheability: Cacheability, reply: &mut Reply<'_>) {
    reply.record(&AttributesReply {
        valid: cache_timeout(cacheability.is_cacheable()),
        valid_nanoseconds: 0,
        padding: 0,
        attributes: cache.attributes(stat),
    });
}

/// Stats an inode, through the open file `handle` if one is given.
fn stat_for(tree: &Tree, open_files: &OpenFiles, inode: u64, handle: Option<u64>) -> Result<Statx> {
    if let Some(handle) = handle {
        let open = open_files.open_any(handle, inode)?;
        if !tree.inodes.chain.redirects() {
            return super::inodes::stat_descriptor(open);
        }
    }
    tree.stat(&tree.inodes.get(inode)?)
}

pub(super) fn get_attributes(
    tree: &Tree,
    cache: &CachePolicy,
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let record: GetAttributesRequest = request.record()?;
    let handle = (record.flags & GET_HANDLE != 0).then_some(record.handle);
    let cacheability = cache.cacheability_by_id(request.header.inode);
    let stat = stat_for(tree, open_files, request.header.inode, handle)?;
    // A file of `/proc` bypasses the page cache, so only `SEEK_END` asks for its size with a handle. Most refuse that.
    if let Some(handle) = handle.filter(|_| stat.stx_blksize == PROC_BLOCK_BYTES)
        && let Ok(file) = open_files.open_file(handle, request.header.inode)
        && rustix::fs::fstatfs(&file)?.f_type == rustix::fs::PROC_SUPER_MAGIC
    {
        rustix::fs::seek(&file, rustix::fs::SeekFrom::End(0))?;
    }
    attributes_reply(cache, &stat, cacheability, reply);
    Ok(())
}

pub(super) fn statx(
    tree: &Tree,
    cache: &CachePolicy,
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let record: StatxRequest = request.record()?;
    let flags = AtFlags::EMPTY_PATH | AtFlags::from_bits_retain(record.statx_flags & STATX_SYNC_FLAGS);
    let mask = StatxFlags::from_bits_retain(record.mask & STATX_MASK);

    let cacheability = cache.cacheability_by_id(request.header.inode);
    let stat = if tree.inodes.chain.redirects() {
        stat_for(tree, open_files, request.header.inode, None)?
    } else if record.flags & GET_HANDLE != 0 {
        let open = open_files.open_any(record.handle, request.header.inode)?;
        rustix::fs::statx(open.as_fd(), c"", flags, mask)?
    } else {
        let descriptor = tree.descriptor(request.header.inode)?;
        rustix::fs::statx(&*descriptor, c"", flags, mask)?
    };

    let time = |time: &rustix::fs::StatxTimestamp| StatxTime {
        seconds: time.tv_sec,
        nanoseconds: time.tv_nsec,
        reserved: 0,
    };
    reply.record(&StatxReply {
        valid: cache_timeout(cacheability.is_cacheable()),
        valid_nanoseconds: 0,
        flags: 0,
        spare: [0; 2],
        statx: afield_abi::fuse::Statx {
            mask: stat.stx_mask & STATX_MASK,
            block_size: stat.stx_blksize,
            attributes: stat.stx_attributes.bits() & !STATX_MOUNT_ATTRIBUTES,
            links: stat.stx_nlink,
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            mode: stat.stx_mode,
            spare0: tree.devices.number_space(&stat).to_byte().into(),
            inode: tree.shown_inode(&stat),
            size: stat.stx_size,
            blocks: stat.stx_blocks,
            attributes_mask: stat.stx_attributes_mask.bits() & !STATX_MOUNT_ATTRIBUTES,
            atime: time(&stat.stx_atime),
            btime: time(&stat.stx_btime),
            ctime: time(&stat.stx_ctime),
            mtime: time(&stat.stx_mtime),
            device_major: stat.stx_rdev_major,
            device_minor: stat.stx_rdev_minor,
            file_system_major: 0,
            file_system_minor: 0,
            spare2: [0; 14],
        },
    });
    Ok(())
}

/// Handles `SETATTR`. It runs with the caller's credentials, so home's kernel clears set-id bits as
/// needed.
pub(super) fn set_attributes(
    tree: &Tree,
    cache: &CachePolicy,
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
) -> Result<Outcome> {
    let record: SetAttributesRequest = request.record()?;
    let inode = request.header.inode;
    let has = |flag| record.valid & flag != 0;
    let descriptor = tree.descriptor(inode)?;
    let layers = tree.layers_for(request.header.pid);
    let set = |attribute: Attribute<'_>| layers.set_attribute(&descriptor.file, attribute);

    if has(set_flag::SIZE) {
        if has(set_flag::HANDLE) {
            let open = open_files.open_file(record.handle, inode)?;
            let _change = open.handle.changing(crate::chain::Extent::From(record.size));
            match open.translated(true)? {
                Some(contents) => contents.set_size(record.size)?,
                None => rustix::fs::ftruncate(open.as_fd(), record.size)?,
            }
        } else {
            set(Attribute::Size(record.size))?;
            open_files.note_own_write(&tree.inodes.get(inode)?);
        }
    }

    if has(set_flag::UID) || has(set_flag::GID) {
        // -1 means "unchanged" to `chown` and is not a valid ID.
        if (has(set_flag::UID) && record.uid == u32::MAX) || (has(set_flag::GID) && record.gid == u32::MAX) {
            return Err(Errno::INVAL);
        }
        let owner = has(set_flag::UID).then(|| Uid::from_raw(record.uid));
        let group = has(set_flag::GID).then(|| Gid::from_raw(record.gid));
        set(Attribute::Owner(owner, group))?;
    }
    if has(set_flag::MODE) {
        let mode = Mode::from_raw_mode(record.mode & 0o7777);
        set(Attribute::Mode(mode))?;
    }

    let times =
        set_flag::ACCESS_TIME | set_flag::MODIFY_TIME | set_flag::ACCESS_TIME_NOW | set_flag::MODIFY_TIME_NOW;
    if has(times) {
        let time = |now, set, seconds: u64, nanoseconds: u32| {
            let (tv_sec, tv_nsec) = match (now, set) {
                (true, _) => (0, UTIME_NOW),
                (false, true) if nanoseconds < 1_000_000_000 => (seconds as i64, nanoseconds.into()),
                (false, true) => return Err(Errno::INVAL),
                (false, false) => (0, UTIME_OMIT),
            };
            Ok(Timespec { tv_sec, tv_nsec })
        };
        let times = Timestamps {
            last_access: time(
                has(set_flag::ACCESS_TIME_NOW),
                has(set_flag::ACCESS_TIME),
                record.atime,
                record.atime_nanoseconds,
            )?,
            last_modification: time(
                has(set_flag::MODIFY_TIME_NOW),
                has(set_flag::MODIFY_TIME),
                record.mtime,
                record.mtime_nanoseconds,
            )?,
        };
        set(Attribute::Times(&times))?;
    }

    cache.notify_peers(inode, None);
    if has(set_flag::BEHIND) {
        return Ok(Outcome::NoReply);
    }
    let cacheability = cache.cacheability_by_id(inode);
    let stat = layers.stat(&descriptor.file)?;
    attributes_reply(cache, &stat, cacheability, reply);
    Ok(Outcome::Reply)
}

pub(super) fn file_system(tree: &Tree, request: &RequestCursor<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let descriptor = tree.descriptor(request.header.inode)?;
    reply.record(&file_system_of(&*descriptor)?);
    Ok(())
}

/// Syncs the file system that contains the request's inode.
pub(super) fn sync_file_system(tree: &Tree, request: &RequestCursor<'_>) -> Result<()> {
    let descriptor = tree.descriptor(request.header.inode)?;
    let (layers, flags) = (tree.layers(), OFlags::NONBLOCK);
    match tree.inodes.get(request.header.inode)?.identity.kind {
        libc::S_IFREG => rustix::fs::syncfs(layers.open(&descriptor.file, flags)?),
        libc::S_IFDIR => rustix::fs::syncfs(layers.open_directory(&descriptor.file, flags)?),
        _ => Err(Errno::INVAL),
    }
}
