//! Cache invalidations for files that changed at home: the payload of
//! [`Kind::Invalidate`](crate::frame::Kind::Invalidate). The node applies them to all its caches before it
//! handles any later frame.
//!
//! The payload is a list of entries, each a tag and an inode id (8 bytes, little-endian). [`Change::Name`]
//! adds a length (2 bytes) and a name; [`FreshAttributes`] adds attributes in FUSE format, and a recall a
//! [`DelegationRecord`]. Inode ids are those that home uses in its FUSE replies to this node.
//! A [`Stamp`] has its position in place of the id, and adds its time (8 bytes).

use afield_abi::fuse::Attributes;
use zerocopy::little_endian::{U16, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::deferred::{Delegation, DelegationRecord};
use crate::wire::WireError;

/// The number of a guest's ancestors for which a node also caches what the guest has inherited from them.
pub const ANCESTORS_MAX: usize = 8;

/// Maximum payload size of a cache invalidation frame. If the invalidations do not fit, home sends
/// [`Change::Everything`] instead.
pub const BYTES_MAX: usize = 256 << 10;

/// Maximum file name length on Linux.
const NAME_BYTES_MAX: usize = 255;

/// The FUSE cache timeout that means "valid until invalidated". Home uses it for files that it watches for
/// changes. Replies with a zero timeout must not be cached.
pub const FOREVER_SECONDS: u64 = 1 << 32;

/// A change at home that invalidates part or all of a node's file cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change<'a> {
    /// Invalidates everything that the node has cached about home's files.
    Everything,
    /// Invalidates one directory entry (possibly negative) and the directory's listing and attributes, but
    /// not its other entries.
    Name {
        /// The directory's inode id.
        directory: u64,
        /// The name of the entry.
        name: &'a [u8],
    },
    /// Invalidates an inode's cached attributes and permission checks. For a directory, this includes search
    /// permission.
    Attributes {
        /// The inode id.
        inode: u64,
    },
    /// Invalidates a file's contents or a directory's whole listing, along with the attributes.
    Contents {
        /// The inode id.
        inode: u64,
    },
}

/// The new attributes of a file that changed at home. Home sends them to the node in the same frame as the
/// file's cache invalidation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreshAttributes {
    /// The file's inode id.
    pub inode: u64,
    /// The file's attributes after it was changed at home.
    pub attributes: Attributes,
}

/// The place of a frame's changes in home's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    /// The position after the last.
    pub position: u64,
    /// When home noticed the first, by its wall clock.
    pub time_ms: u64,
}

/// The decoded payload of a cache invalidation frame, which home sends to a node.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Invalidations<'a> {
    /// The file changes at home that invalidate the node's cache, in the order sent.
    pub changes: Vec<Change<'a>>,
    /// Fresh attributes for some of the invalidated files.
    pub fresh_attributes: Vec<FreshAttributes>,
    /// Whether the node must discard the parent pids, resource limits and host name that it has cached from
    /// home.
    pub process_info_stale: bool,
    /// The delegations that the node must return.
    pub recalls: Vec<Delegation>,
    /// Set unless the frame only repeats changes.
    pub stamp: Option<Stamp>,
}

/// Wire tag of a [`FreshAttributes`] entry.
const TAG_FRESH_ATTRIBUTES: u8 = 4;

/// Wire tag that invalidates a node's cached parent pids, resource limits and host name. It is decoded as
/// [`Invalidations::process_info_stale`].
const TAG_PROCESS_INFO: u8 = 5;

/// Wire tag of an entry in [`Invalidations::recalls`].
const TAG_RECALL: u8 = 6;

const TAG_STAMP: u8 = 7;

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Head {
    tag: u8,
    inode: U64,
}

/// Appends `change` to the payload of a cache invalidation frame.
///
/// # Errors
///
/// The payload would become too long, or the file name in `change` is too long. The payload is left
/// unchanged.
pub fn append(payload: &mut Vec<u8>, change: Change<'_>) -> Result<(), WireError> {
    let (tag, node, name) = match change {
        Change::Everything => (0, 0, None),
        Change::Name { directory, name } => (1, directory, Some(name)),
        Change::Attributes { inode: node } => (2, node, None),
        Change::Contents { inode: node } => (3, node, None),
    };
    let length = size_of::<Head>() + name.map_or(0, |name| size_of::<U16>() + name.len());
    if payload.len() + length > BYTES_MAX || name.is_some_and(|name| name.len() > NAME_BYTES_MAX) {
        return Err(WireError::Malformed("list of changes"));
    }
    let node = U64::new(node);
    payload.extend_from_slice(Head { tag, inode: node }.as_bytes());
    if let Some(name) = name {
        payload.extend_from_slice(U16::new(name.len() as u16).as_bytes());
        payload.extend_from_slice(name);
    }
    Ok(())
}

/// Appends a changed file's new attributes to the payload of a cache invalidation frame.
///
/// # Errors
///
/// The payload would be too long; it is left unchanged.
pub fn append_fresh_attributes(payload: &mut Vec<u8>, now: &FreshAttributes) -> Result<(), WireError> {
    if payload.len() + size_of::<Head>() + size_of::<Attributes>() > BYTES_MAX {
        return Err(WireError::Malformed("list of changes"));
    }
    let node = U64::new(now.inode);
    payload.extend_from_slice(
        Head {
            tag: TAG_FRESH_ATTRIBUTES,
            inode: node,
        }
        .as_bytes(),
    );
    payload.extend_from_slice(now.attributes.as_bytes());
    Ok(())
}

/// Adds a "process information is stale" entry to an invalidation frame's payload. The entry makes the node
/// discard its cached parent pids, resource limits and host name.
///
/// # Errors
///
/// The payload would be too long; it is left unchanged.
pub fn append_process_info_stale(payload: &mut Vec<u8>) -> Result<(), WireError> {
    if payload.len() + size_of::<Head>() > BYTES_MAX {
        return Err(WireError::Malformed("list of changes"));
    }
    let node = U64::new(0);
    payload.extend_from_slice(
        Head {
            tag: TAG_PROCESS_INFO,
            inode: node,
        }
        .as_bytes(),
    );
    Ok(())
}

/// Appends the recall of a delegation to the payload of a cache invalidation frame.
///
/// # Errors
///
/// The payload would be too long; it is left unchanged.
pub fn append_recall(payload: &mut Vec<u8>, delegation: Delegation) -> Result<(), WireError> {
    if payload.len() + size_of::<Head>() + size_of::<DelegationRecord>() > BYTES_MAX {
        return Err(WireError::Malformed("list of changes"));
    }
    let (tag, inode) = (TAG_RECALL, U64::ZERO);
    payload.extend_from_slice(Head { tag, inode }.as_bytes());
    payload.extend_from_slice(delegation.to_wire().as_bytes());
    Ok(())
}

/// Appends a stamp to a payload that has no changes yet.
pub fn append_stamp(payload: &mut Vec<u8>, stamp: Stamp) {
    let (tag, inode) = (TAG_STAMP, U64::new(stamp.position));
    payload.extend_from_slice(Head { tag, inode }.as_bytes());
    payload.extend_from_slice(&stamp.time_ms.to_le_bytes());
}

/// Decodes an invalidation payload.
///
/// # Errors
/// The payload is malformed or too long.
pub fn decode(payload: &[u8]) -> Result<Invalidations<'_>, WireError> {
    let malformed = || WireError::Malformed("list of changes");
    if payload.len() > BYTES_MAX {
        return Err(malformed());
    }
    let mut news = Invalidations::default();
    let mut rest = payload;
    while !rest.is_empty() {
        let (head, after) = Head::read_from_prefix(rest).map_err(|_| malformed())?;
        rest = after;
        let node = head.inode.get();
        news.changes.push(match head.tag {
            0 => Change::Everything,
            1 => {
                let (length, after) = U16::read_from_prefix(rest).map_err(|_| malformed())?;
                let (name, after) = after
                    .split_at_checked(usize::from(length.get()))
                    .ok_or_else(malformed)?;
                if name.is_empty()
                    || name.len() > NAME_BYTES_MAX
                    || name.iter().any(|byte| matches!(byte, 0 | b'/'))
                {
                    return Err(malformed());
                }
                rest = after;
                let directory = node;
                Change::Name { directory, name }
            }
            2 => Change::Attributes { inode: node },
            3 => Change::Contents { inode: node },
            TAG_FRESH_ATTRIBUTES => {
                let (attributes, after) = Attributes::read_from_prefix(rest).map_err(|_| malformed())?;
                rest = after;
                news.fresh_attributes.push(FreshAttributes {
                    inode: node,
                    attributes,
                });
                continue;
            }
            TAG_RECALL => {
                let (record, after) = DelegationRecord::read_from_prefix(rest).map_err(|_| malformed())?;
                rest = after;
                news.recalls
                    .push(Delegation::from_wire(record).ok_or_else(malformed)?);
                continue;
            }
            TAG_STAMP => {
                let (time_ms, after) = U64::read_from_prefix(rest).map_err(|_| malformed())?;
                rest = after;
                news.stamp = Some(Stamp {
                    position: node,
                    time_ms: time_ms.get(),
                });
                continue;
            }
            TAG_PROCESS_INFO => {
                news.process_info_stale = true;
                continue;
            }
            _ => return Err(malformed()),
        });
    }
    Ok(news)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_round_trips() {
        let changes = [
            Change::Name {
                directory: 1,
                name: b"n",
            },
            Change::Attributes { inode: u64::MAX },
            Change::Contents { inode: 7 },
            Change::Everything,
        ];
        let mut payload = Vec::new();
        let stamp = Stamp {
            position: 9,
            time_ms: 8,
        };
        append_stamp(&mut payload, stamp);
        for change in changes {
            append(&mut payload, change).unwrap();
        }
        let now = FreshAttributes {
            inode: 7,
            attributes: Attributes {
                size: 5,
                ..Attributes::default()
            },
        };
        append_fresh_attributes(&mut payload, &now).unwrap();
        assert!(!decode(&payload).unwrap().process_info_stale);
        append_process_info_stale(&mut payload).unwrap();
        let news = decode(&payload).unwrap();
        assert!(news.process_info_stale);
        assert_eq!(news.stamp, Some(stamp));
        assert_eq!(
            (&news.changes[..], &news.fresh_attributes[..]),
            (&changes[..], &[now][..])
        );
        for length in 0..payload.len() {
            // A truncated payload is rejected or decodes to a shorter list.
            let _ = decode(&payload[..length]);
        }
    }

    #[test]
    fn malformed_input_is_rejected() {
        let name = |name: &'static [u8]| {
            let mut payload = Vec::new();
            append(&mut payload, Change::Name { directory: 1, name }).unwrap();
            payload
        };
        for payload in [
            name(b""),
            name(b"a/b"),
            name(b"a\0b"),
            vec![4; 9],
            vec![6; 9],
            vec![7; 9],
            vec![0; BYTES_MAX + 1],
            vec![1; 9],
        ] {
            assert!(decode(&payload).is_err());
        }
    }

    #[test]
    fn a_payload_is_bounded() {
        let mut payload = Vec::new();
        while append(&mut payload, Change::Attributes { inode: 1 }).is_ok() {}
        assert!(payload.len() <= BYTES_MAX && payload.len() > BYTES_MAX - 9);
        let now = FreshAttributes {
            inode: 1,
            attributes: Attributes::default(),
        };
        assert!(append_fresh_attributes(&mut payload, &now).is_err());
        assert!(
            append(
                &mut Vec::new(),
                Change::Name {
                    directory: 1,
                    name: &[b'x'; 256]
                }
            )
            .is_err()
        );
    }
}
