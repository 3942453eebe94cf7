//! Answers `statx` from cached attributes and birth times. The kernel requests the birth time once per file
//! even if it has valid attributes, and some programs query it for every file.

use afield_abi::fuse::{Attributes, Statx, StatxReply, StatxRequest, StatxTime};
use afield_fuse_device::tables::HashMap;
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::post_op::{HAS_BIRTH_TIME, PostOpAttributes};
use afield_linux::Limit;

use super::eviction::make_room;
use crate::request::Request;

/// Maximum number of cached birth times.
const INODES_MAX: Limit = Limit::new(1 << 18, 2);

/// `STATX_BASIC_STATS`: the `statx` mask for the attributes that `stat` also returns.
const BASIC: u32 = 0x7ff;
const BIRTH: u32 = 0x800;

/// `AT_STATX_FORCE_SYNC`.
const FORCED: u32 = 0x2000;

/// Cached birth times by inode. They never change.
#[derive(Debug, Default)]
pub struct BirthTimes {
    of: HashMap<u64, StatxTime>,
}

impl BirthTimes {
    /// Caches a file's birth time, if it is among the attributes that home attached to a FUSE reply.
    pub fn learn_after(&mut self, after: &PostOpAttributes) {
        if after.flags & HAS_BIRTH_TIME != 0 {
            let time = StatxTime {
                seconds: after.birth,
                nanoseconds: after.birth_nanoseconds,
                reserved: 0,
            };
            self.insert(after.inode, time);
        }
    }

    /// Caches the birth time in a `statx` reply, if present.
    pub fn learn(&mut self, inode: u64, reply: &StatxReply) {
        if reply.statx.mask & BIRTH != 0 {
            self.insert(inode, reply.statx.btime);
        }
    }

    fn insert(&mut self, inode: u64, time: StatxTime) {
        make_room(&mut self.of, inode, INODES_MAX.get());
        self.of.insert(inode, time);
    }

    /// Drops the birth time of an inode that the kernel has forgotten.
    pub fn forget(&mut self, inode: u64) {
        self.of.remove(&inode);
    }

    /// Builds a `statx` reply from `attributes`, if the inode's birth time is cached.
    pub fn reply(&self, inode: u64, attributes: &Attributes) -> Option<StatxReply> {
        let btime = *self.of.get(&inode)?;
        Some(StatxReply {
            valid: FOREVER_SECONDS,
            statx: Statx {
                mask: BASIC | BIRTH,
                btime,
                ..basic_status(attributes)
            },
            ..StatxReply::default()
        })
    }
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
        let mut births = BirthTimes::default();
        let attributes = Attributes {
            size: 7,
            mode: libc::S_IFREG | 0o600,
            ..Attributes::default()
        };
        assert!(births.reply(5, &attributes).is_none());
        births.learn_after(&PostOpAttributes {
            inode: 5,
            ..PostOpAttributes::default()
        });
        assert!(births.reply(5, &attributes).is_none());
        births.learn_after(&PostOpAttributes {
            inode: 5,
            flags: HAS_BIRTH_TIME,
            birth: -3,
            birth_nanoseconds: 4,
            ..PostOpAttributes::default()
        });
        let reply = births.reply(5, &attributes).unwrap();
        let Statx {
            size, mask, btime, ..
        } = reply.statx;
        assert_eq!((size, mask, btime.seconds, btime.nanoseconds), (7, 0xfff, -3, 4));
        births.learn(6, &reply);
        assert!(births.reply(6, &attributes).is_some());
        births.forget(6);
        assert!(births.reply(6, &attributes).is_none());
    }
}
