//! The one answer to `stat`, however the question arrives.

use std::time::Instant;

use afield_abi::fuse::{Attributes, Opcode, Statx, StatxReply, StatxRequest, StatxTime};
use afield_link::deferred::ASSIGNED;
use afield_link::post_op::{HAS_BIRTH_TIME, PostOpAttributes};
use afield_linux::Pid;
use zerocopy::IntoBytes;

use super::holding::Holder;
use super::{Inodes, Validity};
use crate::request::{Request, basic_reply, data_reply};

/// `STATX_BASIC_STATS`: the `statx` mask for the attributes that `stat` also returns.
const BASIC: u32 = 0x7ff;
const BIRTH: u32 = 0x800;

/// `AT_STATX_FORCE_SYNC`.
const FORCED: u32 = 0x2000;

/// The part of the status that a caller needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    Size,
    Attributes,
    /// The birth time too.
    Birth,
}

impl Wanted {
    /// Returns `None` unless `request` asks for attributes, and a cache may answer it.
    pub fn by(request: &Request<'_>) -> Option<Self> {
        match request.opcode {
            // The kernel passes a file handle only when it validates its pages or needs the size.
            Opcode::GetAttributes => Some(request.handle().map_or(Self::Attributes, |_| Self::Size)),
            Opcode::Statx => {
                let StatxRequest {
                    mask, statx_flags, ..
                } = request.record().ok()?;
                (mask & !(BASIC | BIRTH) == 0 && statx_flags & FORCED == 0).then_some(Self::Birth)
            }
            _ => None,
        }
    }
}

/// The source of an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Basis {
    /// Home's attributes. Only these are the same for every caller, so that the kernel may cache them.
    Home,
    /// The size is right, and no more was wanted.
    Size,
    /// Home's attributes or the size, of an inode of which a job has seen a prediction.
    Shown,
    Predicted,
    /// The attributes of the spare inode from which the file was just made. The times are lower bounds, and the first write replaces
    /// them anyway. So this needs no [dates](crate::dates), which not every job and file system can have.
    Spare,
}

#[derive(Debug, Clone, Copy)]
pub struct Description {
    pub attributes: Attributes,
    /// Set if it was wanted.
    birth: Option<StatxTime>,
    pub basis: Basis,
}

impl Description {
    pub fn status(&self) -> Statx {
        let mut status = basic_status(&self.attributes);
        if let Some(birth) = self.birth {
            (status.mask, status.btime) = (BASIC | BIRTH, birth);
        }
        status
    }

    /// Builds the reply to the request `unique`, which the kernel may cache for `valid` seconds.
    pub fn to_reply(self, unique: u64, valid: u64) -> Vec<u8> {
        if self.birth.is_some() {
            let mut reply = StatxReply::default();
            (reply.valid, reply.statx) = (valid, self.status());
            return data_reply(unique, &[reply.as_bytes()]);
        }
        basic_reply(unique, self.attributes, valid)
    }
}

impl Inodes {
    /// Returns what `job` sees of `inode`, or `None` if only home can tell. `is_open` is true while its creator has it open.
    pub fn describe(
        &self,
        inode: u64,
        wanted: Wanted,
        (job, is_open): (Pid, bool),
        now: Instant,
    ) -> Option<Description> {
        let (record, now) = (self.get(inode), (!self.is_ageless).then_some(now));
        let mut attributes = record.attributes(Validity::Size, now)?;
        let is_holder = || {
            record
                .held()
                .is_some_and(|it| it.holder == Some(Holder::Job(job)))
        };
        let basis = match (record.validity(now), wanted, record.shown()) {
            (_, Wanted::Size, Some(_)) => Basis::Shown,
            (Validity::UntilRead | Validity::UntilInvalidated, _, Some(_)) => Basis::Shown,
            (Validity::UntilRead | Validity::UntilInvalidated, _, None) => Basis::Home,
            (Validity::Provisional, ..) if is_open => Basis::Spare,
            (_, Wanted::Size, None) => Basis::Size,
            (Validity::Predicted, ..) if attributes.inode & ASSIGNED == 0 && is_holder() => Basis::Predicted,
            _ => return None,
        };

        if let Some(shown) = record.shown().filter(|_| wanted != Wanted::Size) {
            shown.uphold(job, &mut attributes);
        }
        let birth = if wanted == Wanted::Birth {
            Some(record.birth()?)
        } else {
            None
        };
        Some(Description {
            attributes,
            birth,
            basis,
        })
    }
}

/// Returns a file's birth time, if it is among the attributes that home attached to a FUSE reply.
pub fn birth_after(after: &PostOpAttributes) -> Option<StatxTime> {
    (after.flags & HAS_BIRTH_TIME != 0).then(|| time(after.birth as u64, after.birth_nanoseconds))
}

pub fn birth_in(status: &Statx) -> Option<StatxTime> {
    (status.mask & BIRTH != 0).then_some(status.btime)
}

fn time(seconds: u64, nanoseconds: u32) -> StatxTime {
    StatxTime {
        seconds: seconds as i64,
        nanoseconds,
        reserved: 0,
    }
}

/// Converts the attributes of a file that is not a device into a `statx` record without a birth time.
pub fn basic_status(attributes: &Attributes) -> Statx {
    Statx {
        mask: BASIC,
        block_size: attributes.block_size,
        links: attributes.links,
        uid: attributes.uid,
        gid: attributes.gid,
        mode: attributes.mode as u16,
        inode: attributes.inode,
        size: attributes.size,
        blocks: attributes.blocks,
        atime: time(attributes.atime, attributes.atime_nanoseconds),
        ctime: time(attributes.ctime, attributes.ctime_nanoseconds),
        mtime: time(attributes.mtime, attributes.mtime_nanoseconds),
        ..Statx::default()
    }
}
