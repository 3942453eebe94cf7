//! Logs the changes that deputies make to the files that they hold: inherited, shared and locked ones.
//!
//! The agent relays each such operation and its reply. It holds only `O_PATH` descriptors, because a duplicate
//! would prolong the job's locks, and reads file positions from `/proc`.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use afield_abi::fuse::{SetAttributesRequest, set_flag};
use afield_file_service::chain::Extent;
use afield_home_sys::proc;
use afield_link::wire::{HandleHeader, HandleOp, Variant};
use afield_link::write_ranges;
use afield_linux::Pid;
use afield_linux::proc::{Census, FdInfo};
use afield_sync::{Mutex, rank};
use rustix::fs::{self, FallocateFlags, Mode, OFlags};
use zerocopy::FromBytes;

use super::location::proc_path;
use super::record::Changing;
use super::{ChangeRecorder, Status};

type Changes = Vec<Changing<Arc<OwnedFd>>>;

/// The regular files that a job's deputies hold.
#[derive(Debug, Default)]
pub struct DeputyFiles {
    pub recorder: Arc<ChangeRecorder>,
    by_handle: Mutex<HashMap<u64, Arc<OwnedFd>>>,
    /// The unanswered operations, by pid and request id.
    pending: Mutex<HashMap<(Pid, u64), Changes>, rank::PendingChanges>,
}

impl DeputyFiles {
    /// Notes which file a handle refers to.
    pub fn insert(&self, handle: u64, file: impl AsFd) -> io::Result<()> {
        if Status::of(&file)?.kind().is_file() {
            let pinned = fs::open(proc_path(&file), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            self.by_handle.lock().insert(handle, Arc::new(pinned));
        }
        Ok(())
    }

    /// Forgets all other handles, and the operations of deputies that have died. The job must be stopped.
    pub fn retain(&self, handles: &[u64]) {
        self.by_handle.lock().retain(|handle, _| handles.contains(handle));
        self.pending
            .lock()
            .drain()
            .flat_map(|(_, changes)| changes)
            .for_each(Changing::abandon);
    }

    /// Logs what an operation will replace. Call before passing it to the deputy.
    pub fn begin(&self, id: u64, header: &HandleHeader, data: &[u8]) {
        let Some(file) = self.by_handle.lock().get(&header.handle.get()).cloned() else {
            return;
        };
        let extents = self
            .recorder
            .write(&mut self.recorder.lock(), |_| extents(&file, header, data));
        for extent in extents.into_iter().flatten() {
            let change = self.recorder.changing(Arc::clone(&file), extent);
            self.pending
                .lock()
                .entry((header.pid.get(), id))
                .or_default()
                .push(change);
        }
    }

    /// Logs the result of an operation that the deputy has answered.
    pub fn end(&self, pid: Pid, id: u64) {
        self.pending.lock().remove(&(pid, id));
    }
}

impl Drop for DeputyFiles {
    fn drop(&mut self) {
        self.retain(&[]);
    }
}

/// Returns the parts of `file` that an operation may change. The deputy rejects malformed operations.
fn extents(file: &OwnedFd, header: &HandleHeader, data: &[u8]) -> io::Result<Vec<Extent>> {
    let extent = match HandleOp::from_wire(header.op.get()) {
        Some(HandleOp::Write) if matches!(header.variant(), Ok(Variant::WriteBack)) => {
            let ranges = write_ranges::decode_at(header.offset.get() as u64, data).unwrap_or_default();
            let (offset, length) = write_ranges::span(&ranges);
            Some(Extent::At(offset, length))
        }
        Some(HandleOp::Write) => {
            let length = data.len() as u64;
            let has = |flag: i32| header.argument.get() & flag as u64 != 0;
            let appends = |flags| {
                has(libc::RWF_APPEND) || flags & libc::O_APPEND as u64 != 0 && !has(libc::RWF_NOAPPEND)
            };
            let extent = |(position, flags): (u64, u64)| match appends(flags) {
                false => Extent::At(header.offset.get().try_into().unwrap_or(position), length),
                true => Extent::End(length),
            };
            return Ok(writers(header.pid.get(), file)?.into_iter().map(extent).collect());
        }
        Some(HandleOp::Allocate) => data.first_chunk().map(|length| {
            let mode = FallocateFlags::from_bits_retain(header.argument.get() as u32);
            Extent::of_allocation(mode, header.offset.get() as u64, u64::from_le_bytes(*length))
        }),
        Some(HandleOp::SetAttributes) => Some(match SetAttributesRequest::read_from_prefix(data) {
            Ok((request, _)) if request.valid & set_flag::SIZE != 0 => Extent::From(request.size),
            _ => Extent::Attributes,
        }),
        _ => None,
    };
    Ok(Vec::from_iter(extent))
}

/// Returns the position and flags of each descriptor through which process `pid` can write to `file`.
fn writers(pid: Pid, file: &OwnedFd) -> io::Result<Vec<(u64, u64)>> {
    let (wanted, mut found) = (fs::fstat(file)?, Vec::new());
    let census = Census::without_links(pid);
    // A deputy that is being killed has no memory map, and writes nothing.
    if let Some(doubt) = census.doubt(|_| true)
        && !proc::empty_if_gone(proc::bytes(&format!("{pid}/cmdline")))?.is_empty()
    {
        return Err(io::Error::other(doubt));
    }

    for number in census.references.iter().map(|open| open.number) {
        // Other descriptors may be closed meanwhile.
        if let Ok(open) = fs::stat(format!("/proc/{pid}/fd/{number}"))
            && (open.st_dev, open.st_ino) == (wanted.st_dev, wanted.st_ino)
            && let Some(info) = proc::empty_if_gone(FdInfo::of(pid, number).map(Some))?
        {
            let position = info.number("pos").ok_or(io::ErrorKind::InvalidData)?;
            found.push((position, u64::from(info.flags())));
        }
    }

    found.retain(|(_, flags)| flags & libc::O_ACCMODE as u64 != 0);
    found.dedup();
    Ok(found)
}
