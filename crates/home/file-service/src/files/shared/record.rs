//! The record of one cached inode of a shared file system, and the limits of its validity.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::Statx;

use super::TIMESTAMP_RESOLUTION;
use crate::files::inodes::InodeIdentity;

/// On a loose file system, every open reloads a file up to this size. That takes no round trip if its hashes are the same.
const RELOAD_BYTES_MAX: u64 = 256 << 10;

/// How long unchanged attributes vouch for the contents of a larger file there.
const CONTENTS_LIFETIME: Duration = Duration::from_secs(30);

/// The attributes that reveal a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Version {
    /// The ctime and the mtime.
    times: [(i64, u32); 2],
    size: u64,
    /// Some FUSE servers have no ctime.
    access: (u16, u32, u32),
    links: u32,
    /// A symbolic link's target, if another link could take its place with the same attributes.
    target: Option<CString>,
}

impl Version {
    pub(super) fn of(stat: &Statx, target: Option<CString>) -> Self {
        Self {
            times: [stat.stx_ctime, stat.stx_mtime].map(|time| (time.tv_sec, time.tv_nsec)),
            size: stat.stx_size,
            access: (stat.stx_mode, stat.stx_uid, stat.stx_gid),
            links: stat.stx_nlink,
            target,
        }
    }

    /// Returns whether, by home's clock, a further change could leave the timestamps as they are.
    fn is_young(&self) -> bool {
        let changed = Duration::from_secs(self.times[0].0.try_into().unwrap_or(0));
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.saturating_sub(changed) <= TIMESTAMP_RESOLUTION
    }
}

/// The result of a lookup that the node may have cached.
#[derive(Debug, Clone, Copy)]
pub(super) struct Name {
    pub found: Option<InodeIdentity>,
    /// The number of rounds for locks since the node last asked.
    pub idle_rounds: u32,
}

/// The version of an inode that a node may have cached. Nothing that it caches is older.
#[derive(Debug)]
pub(super) struct Record {
    pub version: Version,
    pub checked: Instant,
    /// When the version was first seen.
    pub seen: Instant,
    /// Whether the version may have hidden a change since it was last checked.
    pub is_young: bool,
    /// When an open last made the node drop the contents.
    reloaded: Option<Instant>,
    /// The number of rounds for locks since the node last asked.
    pub idle_rounds: u32,
    /// Used only for the directories of a loose file system.
    pub names: BTreeMap<CString, Name>,
}

impl Record {
    /// Records a `version` that was read after `checked`.
    pub(super) fn new(version: Version, checked: Instant) -> Self {
        Self {
            is_young: version.is_young(),
            version,
            checked,
            seen: Instant::now(),
            reloaded: None,
            idle_rounds: 0,
            names: BTreeMap::new(),
        }
    }

    /// Records that the same version was read after `checked`.
    pub(super) fn confirm(&mut self, checked: Instant) {
        // The server's clock may be ahead, so a version also ages by home's.
        self.is_young &= self.version.is_young() && checked < self.seen + TIMESTAMP_RESOLUTION;
    }

    /// Returns whether an open on a loose file system may use the contents from earlier ones. Whatever the server's
    /// clock shows, it has ticked once a version has been known for [`TIMESTAMP_RESOLUTION`].
    pub(super) fn keeps_contents(&mut self, now: Instant, is_prefetch: bool) -> bool {
        let is_valid =
            |reloaded| reloaded >= self.seen + TIMESTAMP_RESOLUTION && now < reloaded + CONTENTS_LIFETIME;
        let keeps = self.version.size > RELOAD_BYTES_MAX && self.reloaded.is_some_and(is_valid);
        // A prefetched open may never be used.
        if !keeps && !is_prefetch {
            self.reloaded = Some(now);
        }
        keeps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(age_seconds: i64, size: u64) -> Record {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
        let version = Version {
            times: [(now - age_seconds, 0); 2],
            size,
            access: (0, 0, 0),
            links: 1,
            target: None,
        };
        Record::new(version, Instant::now())
    }

    #[test]
    fn a_young_version_is_distrusted_until_it_has_aged() {
        assert!(!record(10, 1).is_young);

        let mut ahead = record(-3600, 1);
        ahead.confirm(ahead.seen + TIMESTAMP_RESOLUTION / 2);
        assert!(ahead.is_young);
        ahead.confirm(ahead.seen + TIMESTAMP_RESOLUTION);
        assert!(!ahead.is_young);
    }

    #[test]
    fn contents_are_kept_between_a_tick_of_the_server_and_their_expiry() {
        let opens = |size, is_prefetch| {
            let mut behind = record(3600, size);
            [0, 1, 5, 6, 40]
                .map(|second| behind.keeps_contents(behind.seen + Duration::from_secs(second), is_prefetch))
        };
        assert_eq!(opens(1 << 20, false), [false, false, false, true, false]);
        assert_eq!(opens(1 << 20, true), [false; 5]);
        assert_eq!(opens(1, false), [false; 5]);
    }
}
