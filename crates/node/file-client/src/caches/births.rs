//! Builds the replies to `statx` from cached attributes and birth times.

use afield_abi::fuse::{Attributes, Statx, StatxReply, StatxRequest, StatxTime};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::post_op::{HAS_BIRTH_TIME, PostOpAttributes};

use crate::request::Request;

/// `STATX_BASIC_STATS`: the `statx` mask for the attributes that `stat` also returns.
const BASIC: u32 = 0x7ff;
const BIRTH: u32 = 0x800;

/// `AT_STATX_FORCE_SYNC`.
const FORCED: u32 = 0x2000;

/// Returns a file's birth time, if it is among the attributes that home attached to a FUSE reply.
pub fn in_post_op(after: &PostOpAttributes) -> Option<StatxTime> {
    (after.flags & HAS_BIRTH_TIME != 0).then_some(StatxTime {
        seconds: after.birth,
        nanoseconds: after.birth_nanoseconds,
        reserved: 0,
    })
}

pub fn in_status(status: &Statx) -> Option<StatxTime> {
    (status.mask & BIRTH != 0).then_some(status.btime)
}

/// Builds a `statx` reply from `attributes`, if the birth time is known.
pub fn reply(attributes: &Attributes, birth: Option<StatxTime>) -> Option<StatxReply> {
    Some(StatxReply {
        valid: FOREVER_SECONDS,
        statx: Statx {
            mask: BASIC | BIRTH,
            btime: birth?,
            ..basic_status(attributes)
        },
        ..StatxReply::default()
    })
}

/// Converts the attributes of a file that is not a device into a `statx` record without a birth time.
pub fn basic_status(attributes: &Attributes) -> Statx {
    let time = |seconds: u64, nanoseconds: u32| StatxTime {
        seconds: seconds as i64,
        nanoseconds,
        reserved: 0,
    };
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

/// Returns whether a `statx` request can be served from the cache: it wants only basic attributes and the
/// birth time, and does not force a sync.
pub fn is_plain(request: &Request<'_>) -> bool {
    request
        .record::<StatxRequest>()
        .is_ok_and(|record| record.mask & !(BASIC | BIRTH) == 0 && record.statx_flags & FORCED == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_birth_time_completes_statx() {
        let attributes = Attributes {
            size: 7,
            mode: libc::S_IFREG | 0o600,
            ..Attributes::default()
        };
        let mut after = PostOpAttributes::default();
        assert!(reply(&attributes, in_post_op(&after)).is_none());
        (after.flags, after.birth, after.birth_nanoseconds) = (HAS_BIRTH_TIME, -3, 4);
        let status = reply(&attributes, in_post_op(&after)).unwrap().statx;
        let time = in_status(&status).unwrap();
        assert_eq!(
            (status.size, status.mask, time.seconds, time.nanoseconds),
            (7, 0xfff, -3, 4)
        );
    }
}
