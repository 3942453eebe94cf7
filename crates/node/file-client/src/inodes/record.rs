//! The record of one inode, and the effect of each event on it.
//!
//! The kernel requests attributes more often than they change, for example after every read. When a guest changes an inode, home's
//! reply carries the new ones ([`afield_link::post_op`]).

use std::time::{Duration, Instant};

use afield_abi::fuse::{ATTRIBUTES_ATIME_STABLE, Attributes, StatxTime};
use afield_link::deferred::ASSIGNED;
use afield_linux::{Errno, Limit};

use super::answers::InodeQuery;
use super::holding::{Held, Holding};
use super::listing::OwnListing;
use super::shown::Shown;
use super::{Cause, InodeEvent};
use crate::basic_status;

/// How long the node caches a file's attributes. This bounds how late guests see the daily update of
/// an access time under `relatime`, which home does not report.
pub const LIFETIME: Duration = Duration::from_secs(50 * 60);

/// Maximum number of access check and extended attribute results cached per inode.
pub const ANSWERS_MAX: Limit = Limit::new(8, 1);

/// How much of an inode's attributes is accurate, from least to most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Validity {
    /// Nothing, or for a [held](Held) inode its number, type, permissions and owner.
    #[default]
    Stale,
    /// The times may differ, for example after a guest's write. The kernel needs only the size to validate its page cache.
    Size,
    /// The file is new and empty, and only its times are estimates.
    Provisional,
    /// The node has applied [dated](crate::dates) changes itself. Only their job may see the result, until a read is sent to home.
    Predicted,
    /// They are home's, until a read is sent there.
    UntilRead,
    /// They also survive reads, which will not change the access time ([`ATTRIBUTES_ATIME_STABLE`]).
    UntilInvalidated,
}

/// The amounts that count against the limits.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// The records with anything to evict.
    pub cached: usize,
    pub target_bytes: usize,
    /// The holdings, and the names in them.
    pub held: usize,
    /// The entries in the node's own listings.
    pub listed: usize,
}

impl Usage {
    pub(super) fn replace(&mut self, old: Self, new: Self) {
        self.cached = self.cached + new.cached - old.cached;
        self.target_bytes = self.target_bytes + new.target_bytes - old.target_bytes;
        self.held = self.held + new.held - old.held;
        self.listed = self.listed + new.listed - old.listed;
    }
}

#[derive(Debug, Default)]
pub struct Record {
    attributes: Attributes,
    validity: Validity,
    expires_at: Option<Instant>,
    holes: u64,
    /// The kernel requests this once per file even if it has valid attributes, and some programs query it for every file.
    birth: Option<StatxTime>,
    target: Option<Box<[u8]>>,
    answers: Vec<(InodeQuery, Errno)>,
    shown: Option<Box<Shown>>,
    holding: Option<Box<Holding>>,
    listing: Option<Box<OwnListing>>,
    is_generated: bool,
    own_size: u64,
}

impl Record {
    /// Returns the attributes if they have the `least` validity or a higher one, and have not expired by `now`.
    pub fn attributes(&self, least: Validity, now: Option<Instant>) -> Option<Attributes> {
        (self.validity(now) >= least).then_some(self.attributes)
    }

    pub fn validity(&self, now: Option<Instant>) -> Validity {
        if now < self.expires_at {
            self.validity
        } else {
            Validity::Stale
        }
    }

    /// Returns a bit for each of a predicted file's first blocks that writes have skipped. Only writes preserve that.
    pub fn holes(&self) -> u64 {
        self.holes
    }

    pub fn birth(&self) -> Option<StatxTime> {
        self.birth
    }

    /// Returns the target of a symbolic link.
    pub fn target(&self) -> Option<&[u8]> {
        self.target.as_deref()
    }

    /// Returns the result of an access check or extended attribute lookup: an errno, or zero for success.
    pub fn answer(&self, query: &InodeQuery) -> Option<Errno> {
        self.answers.iter().find(|it| it.0 == *query).map(|it| it.1)
    }

    pub fn shown(&self) -> Option<&Shown> {
        self.shown.as_deref()
    }

    pub fn held(&self) -> Option<Held<'_>> {
        Some(Held::new(self.holding.as_deref()?, &self.attributes))
    }

    pub fn listing(&self) -> Option<&OwnListing> {
        self.listing.as_deref()
    }

    /// Returns whether this is a cached file of `/sys` or `/proc`. Its size is meaningless, so reads must bypass the page cache.
    pub fn is_generated(&self) -> bool {
        self.is_generated
    }

    /// Returns how far guests have [extended](crate::own_sizes) the file with requests that home may not have executed yet.
    pub fn own_size(&self) -> u64 {
        self.own_size
    }

    pub(super) fn usage(&self) -> Usage {
        let is_cached = self.validity != Validity::Stale || self.birth.is_some() || !self.answers.is_empty();
        Usage {
            cached: is_cached.into(),
            target_bytes: self.target().map_or(0, <[u8]>::len),
            held: self.holding.as_ref().map_or(0, |it| 1 + it.name_count()),
            listed: self.listing().map_or(0, OwnListing::len),
        }
    }

    pub(super) fn is_vacant(&self) -> bool {
        #[rustfmt::skip]
        let Self {
            attributes: _, validity: _, expires_at: _, holes: _, birth: _, answers: _,
            target, shown, holding, listing, is_generated, own_size,
        } = self;
        self.usage().cached == 0
            && target.is_none()
            && shown.is_none()
            && holding.is_none()
            && listing.is_none()
            && !is_generated
            && *own_size == 0
    }

    #[deny(clippy::wildcard_enum_match_arm)]
    pub(super) fn apply(&mut self, event: InodeEvent<'_>) {
        match event {
            InodeEvent::Replied(attributes, is_read, now) => {
                let validity = match attributes.flags & ATTRIBUTES_ATIME_STABLE {
                    _ if is_read => Validity::Size,
                    0 => Validity::UntilRead,
                    _ => Validity::UntilInvalidated,
                };
                self.set_attributes(attributes, validity, now);
                self.review_shown();
            }
            InodeEvent::Outdated => self.validity = Validity::Stale,
            InodeEvent::Assumed(attributes, validity, now) => self.set_attributes(attributes, validity, now),
            InodeEvent::Holes(holes) => self.holes = holes,
            InodeEvent::Identified(number) => {
                let before = std::mem::replace(&mut self.attributes.inode, number);
                // Home has opened another process's file instead.
                if before != number && before & ASSIGNED == 0 {
                    self.validity = self.validity.min(Validity::Size);
                }
            }
            InodeEvent::Read if self.validity == Validity::UntilRead => self.validity = Validity::Stale,
            InodeEvent::Read | InodeEvent::Awaited => {
                if self.validity == Validity::Predicted {
                    self.validity = Validity::Size;
                }
            }
            InodeEvent::Born(time) => self.birth = Some(time),
            InodeEvent::Target(target) => self.target = Some(target.into()),
            InodeEvent::Answered(query, errno) => {
                if query.is_cacheable_result(errno) {
                    self.answers.retain(|(known, _)| *known != query);
                    self.answers.push((query, errno));
                    self.answers.truncate(ANSWERS_MAX.get());
                }
            }
            InodeEvent::Shown(job) => {
                self.review_shown();
                if self.shown().is_none_or(|shown| shown.job != job) {
                    self.shown = Some(Box::new(Shown::new(job, basic_status(&self.attributes))));
                }
            }
            InodeEvent::Restamped => self.shown = None,
            InodeEvent::Held(holding, attributes) => {
                self.holding = Some(holding);
                if self.validity == Validity::Stale {
                    self.attributes = *attributes;
                }
            }
            InodeEvent::Holding(event) => _ = self.holding.take_if(|holding| !holding.apply(event)),
            InodeEvent::Released => self.holding = None,
            InodeEvent::Listed(entries) => self.listing.get_or_insert_default().begin(entries),
            InodeEvent::Generated => self.is_generated = true,
            InodeEvent::Extended(size) => self.own_size = self.own_size.max(size),
            InodeEvent::Resized(size) => self.own_size = size,
            InodeEvent::Evicted => (self.validity, self.birth, self.answers) = Default::default(),
            InodeEvent::Invalidated(cause) => self.invalidate(cause),
        }
    }

    fn set_attributes(&mut self, attributes: &Attributes, validity: Validity, now: Instant) {
        self.attributes = *attributes;
        self.attributes.flags &= !ATTRIBUTES_ATIME_STABLE;
        (self.validity, self.expires_at, self.holes) = (validity, Some(now + LIFETIME), 0);
    }

    /// Drops what a job has seen if the attributes differ from that by a change.
    fn review_shown(&mut self) {
        self.shown
            .take_if(|shown| !shown.review(&basic_status(&self.attributes)));
    }

    /// Neither the pattern nor the table has a wildcard, so a new field or cause does not compile until it has a place here.
    #[deny(clippy::wildcard_enum_match_arm)]
    fn invalidate(&mut self, cause: Cause<'_>) {
        use Cause::*;
        use Validity::{Size, Stale};
        const KEEP: bool = false;
        const DROP: bool = true;

        let Self {
            attributes,
            validity,
            target,
            answers,
            shown,
            holding,
            // These go with the validity.
            expires_at: _,
            holes: _,
            // No change makes these wrong.
            birth: _,
            listing: _,
            is_generated: _,
            own_size: _,
        } = self;
        // If the real ctime is unknown, a later one could pass for it.
        let if_unreal = shown.as_ref().is_some_and(|shown| !shown.has_real_ctime());
        // In any other directory, home checks each name when it creates it, so a busy one keeps its lease.
        let if_held = holding.as_ref().is_some_and(|it| it.holder.is_some());

        // The highest validity that remains, and what is dropped.
        #[rustfmt::skip]
        let (most, of_target, of_access, of_xattrs, of_shown, of_holding) = match cause {
            Written(_) =>                   (Size,  KEEP, KEEP, KEEP, KEEP,      KEEP),
            Entry(_) | Linked | Unlinked => (Stale, KEEP, KEEP, KEEP, KEEP,      KEEP),
            Modified | Unknown | Failed =>  (Stale, KEEP, KEEP, KEEP, KEEP,      KEEP),
            SetAttributes =>                (Stale, KEEP, DROP, KEEP, KEEP,      KEEP),
            SetXattr =>                     (Stale, KEEP, DROP, DROP, KEEP,      KEEP),
            ForeignEntry(_) =>              (Stale, KEEP, KEEP, KEEP, KEEP,      if_held),
            Foreign =>                      (Stale, DROP, DROP, DROP, if_unreal, DROP),
            Everything =>                   (Stale, DROP, DROP, DROP, KEEP,      DROP),
            Forgotten => return *self = Self::default(),
        };

        *validity = most.min(*validity);
        if let Written(end) = cause {
            attributes.size = attributes.size.max(end);
        }
        target.take_if(|_| of_target);
        answers.retain(|(query, _)| match query {
            InodeQuery::Access(_) | InodeQuery::BytecodeCache => !of_access,
            InodeQuery::Extended(_) => !of_xattrs,
        });
        shown.take_if(|_| of_shown);
        holding.take_if(|_| of_holding);
    }
}
