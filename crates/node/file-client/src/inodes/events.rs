//! The events that change a [record](super::Record).

use std::collections::BTreeMap;
use std::time::Instant;

use afield_abi::fuse::{Attributes, StatxTime};
use afield_linux::{Errno, Pid};

use super::Validity;
use super::answers::InodeQuery;
use super::holding::{Holding, HoldingEvent};
use super::listing::Listed;

#[derive(Debug, Clone)]
pub enum InodeEvent<'a> {
    /// Home has sent attributes, and will report changes to them. If they may predate a guest's read, the flag is set, and only the size is used.
    Replied(&'a Attributes, bool, Instant),
    /// Home has sent attributes that must not be cached, and that may be newer than the record's.
    Outdated,
    /// The node has answered a change itself, which will leave these attributes.
    Assumed(&'a Attributes, Validity, Instant),
    /// The [holes](super::Record::holes) that go with those.
    Holes(u64),
    /// Home has reported the inode number of a new file.
    Identified(u64),
    /// A guest's read is sent to home, or answered by it. That may change the access time.
    Read,
    /// A guest waits for home's attributes, which no prediction may contradict afterwards.
    Awaited,
    Born(StatxTime),
    Target(&'a [u8]),
    Answered(InodeQuery, Errno),
    /// This job has seen the predicted attributes.
    Shown(Pid),
    /// Jobs may see another ctime from now on, because a guest's change has succeeded or they have ended.
    Restamped,
    /// A holding begins. The attributes are used if the record has none.
    Held(Box<Holding>, &'a Attributes),
    Holding(HoldingEvent<'a>),
    /// The holding ends.
    Released,
    /// A guest begins to list these entries of a held directory.
    Listed(BTreeMap<Box<[u8]>, Listed>),
    /// Home has opened this as a cached file of `/sys` or `/proc`.
    Generated,
    /// A guest's request makes the file at least this long.
    Extended(u64),
    /// A guest's request truncates the file to this size, or with 0, home has executed all that have extended it.
    Resized(u64),
    /// The table is full.
    Evicted,
    Invalidated(Cause<'a>),
}

/// A reason why cached state is stale. A guest's request is one both when it is sent and when home replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause<'a> {
    /// A guest changes this name in the directory.
    Entry(&'a [u8]),
    /// A guest gives the file another name.
    Linked,
    /// A guest removes, replaces or renames one of its names.
    Unlinked,
    /// A guest's write ends at this offset.
    Written(u64),
    /// A guest opens the file for writing, or changes its data in another way.
    Modified,
    SetAttributes,
    SetXattr,
    /// A guest's request may change any inode.
    Unknown,
    /// A guest's change has failed at home, wholly or in part.
    Failed,
    /// Another process has changed this name in the directory.
    ForeignEntry(&'a [u8]),
    /// Another process has changed the attributes or the contents.
    Foreign,
    /// Home cannot tell what other processes have changed.
    Everything,
    /// The kernel has forgotten the inode.
    Forgotten,
}
