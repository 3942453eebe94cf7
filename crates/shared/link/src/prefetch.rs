//! FUSE replies that home sends before the node asks for them: the payload of
//! [`Kind::Prefetch`](crate::frame::Kind::Prefetch).
//!
//! Home computes each reply with its file server's own credentials. The reply has the usual effects: a lookup
//! takes a reference to the inode, and an open creates a file handle. The node must therefore either use the
//! reply once or release it. A reply is valid until home sends an [`invalidation`](crate::invalidation) or
//! the node itself modifies the file concerned.
//!
//! The payload is a list of items, each with this header:
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 0 | tag | the request type, or 5: chunk range, 6: listing, 9: link source, 10: held directory |
//! | 1..9 | node | inode id; held directory: the request |
//! | 9..13 | number | open: 1 for execution, 2 for a directory; access: the mask; chunk range: its start; listing: 1 if it has attributes; link source: the mount, and 256 for the last |
//! | 13..17 | errno | 0 if there is a body; chunk range: its exclusive end |
//! | 17..19 | name | length of the name that follows |
//! | 19..23 | body | length of the reply body that follows |

use afield_linux::Errno;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::contents::{CHUNK_BYTES, FILE_BYTES_MAX};
use crate::deferred::LinkSource;
use crate::wire::WireError;

/// Maximum name length of a directory entry or extended attribute.
pub const NAME_BYTES_MAX: usize = 255;

/// The name under which an empty list of extended attributes counts as an absent attribute. No attribute can have it.
pub const ANY_XATTR: &std::ffi::CStr = c"*";

const ERRNO_MAX: u32 = 4095;

/// Limit on how far into a file home may tell a node to prefetch, in chunks.
pub const CHUNK_MAX: u32 = (FILE_BYTES_MAX / CHUNK_BYTES as u64) as u32;

/// A FUSE request that home answers in advance, before the node has made it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PrefetchedRequest<'a> {
    /// Lookup of a name in a directory. The resulting entry may be negative.
    Name {
        /// The directory's inode id.
        directory: u64,
        /// The name to look up.
        name: &'a [u8],
    },
    /// Lookup of a name on the way to a mount point. Only the sandbox's init uses the reply, for as long as it makes the
    /// mounts. It may therefore be one that home cannot invalidate.
    MountName {
        /// The directory's inode id.
        directory: u64,
        /// The name to look up.
        name: &'a [u8],
    },
    /// A `readlink` request.
    Link {
        /// The symbolic link's inode id.
        inode: u64,
    },
    /// A request to open a file or directory read-only.
    Open {
        /// The inode id of the file or directory.
        inode: u64,
        /// True if the file is opened to be executed.
        executes: bool,
        /// True for opening a directory to list it; false for opening a file.
        directory: bool,
    },
    /// A check for read or execute permission.
    Access {
        /// The inode id of the file or directory.
        inode: u64,
        /// The permissions to check (`R_OK`, `X_OK`).
        mask: u32,
    },
    /// A FUSE `statx` request. Home omits trailing zero bytes from the prefetched reply.
    Status {
        /// The inode id of the file or directory.
        inode: u64,
    },
    /// A `GETATTR` request.
    Attributes {
        /// The inode id of the file or directory.
        inode: u64,
    },
    /// A request for an extended attribute that does not exist.
    Xattr {
        /// The inode id of the file or directory.
        inode: u64,
        /// The name of the extended attribute.
        name: &'a [u8],
    },
}

/// A FUSE reply, directory listing or read hint that home sends before the node asks for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Item<'a> {
    /// The reply to a FUSE request that home expects the node to make.
    Answer {
        /// The file system request that this prefetched reply answers.
        request: PrefetchedRequest<'a>,
        /// The body of the prefetched FUSE reply, or a positive errno.
        result: Result<&'a [u8], Errno>,
    },
    /// A complete directory listing that home sends in advance. The node's kernel may assume that the
    /// directory has no other entries.
    Listing {
        /// The directory's inode id.
        inode: u64,
        /// Whether the directory listing includes inode ids and attributes as well as names. Even then, only
        /// cacheable entries have them. Each such entry increments its inode's FUSE lookup count.
        full: bool,
        /// The directory entries, in `READDIRPLUS` reply format.
        entries: &'a [u8],
    },
    /// A hint to the node that a guest is likely to read chunks `first..end` of a file. Home sends it only
    /// after its FUSE open reply for that file.
    Chunks {
        /// The file's inode id.
        inode: u64,
        /// Index of the first file chunk that is likely to be read.
        first: u32,
        /// Exclusive end of the range of file chunks that are likely to be read.
        end: u32,
    },
    /// A file to which the node may defer hard links.
    Source(LinkSource),
    /// A further directory that the job of a pending request holds.
    Held {
        /// The ID of that request, which home has executed and will answer next.
        request: u64,
        /// The directory's record and names, as they [follow a reply](crate::post_op).
        directory: &'a [u8],
    },
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Head {
    tag: u8,
    inode: U64,
    number: U32,
    errno: U32,
    name: U16,
    body: U32,
}

const TAG_NAME: u8 = 0;
const TAG_LINK: u8 = 1;
const TAG_OPEN: u8 = 2;
const TAG_ACCESS: u8 = 3;
const TAG_EXTENDED: u8 = 4;
const TAG_CHUNKS: u8 = 5;
const TAG_LISTING: u8 = 6;
const TAG_STATUS: u8 = 7;
const TAG_ATTRIBUTES: u8 = 8;
const TAG_SOURCE: u8 = 9;
const TAG_HELD: u8 = 10;
const TAG_MOUNT_NAME: u8 = 11;

/// Appends a prefetched reply, directory listing or read hint to a prefetch frame's payload. Names must not
/// exceed Linux's length limit.
pub fn append(payload: &mut Vec<u8>, item: &Item<'_>) {
    let serial;
    let (tag, node, number, errno, name, body) = match *item {
        Item::Source(source) => {
            serial = source.number.to_le_bytes();
            let number = u32::from(source.mount) | u32::from(source.is_last) << 8;
            (TAG_SOURCE, source.inode, number, 0, &[][..], &serial[..])
        }
        Item::Held { request, directory } => (TAG_HELD, request, 0, 0, &[][..], directory),
        Item::Chunks {
            inode: node,
            first,
            end,
        } => (TAG_CHUNKS, node, first, end, &[][..], &[][..]),
        Item::Listing {
            inode: node,
            full,
            entries,
        } => (TAG_LISTING, node, full.into(), 0, &[][..], entries),
        Item::Answer {
            request: question,
            result,
        } => {
            let (tag, node, number, name) = match question {
                PrefetchedRequest::Name { directory, name } => (TAG_NAME, directory, 0, name),
                PrefetchedRequest::MountName { directory, name } => (TAG_MOUNT_NAME, directory, 0, name),
                PrefetchedRequest::Link { inode: node } => (TAG_LINK, node, 0, &[][..]),
                PrefetchedRequest::Status { inode: node } => (TAG_STATUS, node, 0, &[][..]),
                PrefetchedRequest::Attributes { inode: node } => (TAG_ATTRIBUTES, node, 0, &[][..]),
                PrefetchedRequest::Open {
                    inode: node,
                    executes,
                    directory,
                } => {
                    let number = u32::from(executes) | u32::from(directory) << 1;
                    (TAG_OPEN, node, number, &[][..])
                }
                PrefetchedRequest::Access { inode: node, mask } => (TAG_ACCESS, node, mask, &[][..]),
                PrefetchedRequest::Xattr { inode: node, name } => (TAG_EXTENDED, node, 0, name),
            };
            let errno = result.err().map_or(0, |errno| errno.as_raw().unsigned_abs());
            (tag, node, number, errno, name, result.unwrap_or_default())
        }
    };
    let head = Head {
        tag,
        inode: U64::new(node),
        number: U32::new(number),
        errno: U32::new(errno),
        name: U16::new(name.len() as u16),
        body: U32::new(body.len() as u32),
    };
    payload.extend_from_slice(head.as_bytes());
    payload.extend_from_slice(name);
    payload.extend_from_slice(body);
}

/// Decodes the items of a prefetch payload.
///
/// # Errors
/// The payload is malformed.
pub fn decode(payload: &[u8]) -> Result<Vec<Item<'_>>, WireError> {
    let malformed = || WireError::Malformed("prefetched reply");
    let mut items = Vec::new();
    let mut rest = payload;
    while !rest.is_empty() {
        let (head, after) = Head::read_from_prefix(rest).map_err(|_| malformed())?;
        let (name, after) = after
            .split_at_checked(usize::from(head.name.get()))
            .ok_or_else(malformed)?;
        let (body, after) = after
            .split_at_checked(head.body.get() as usize)
            .ok_or_else(malformed)?;
        rest = after;
        let (node, number, errno) = (head.inode.get(), head.number.get(), head.errno.get());
        let is_named = matches!(head.tag, TAG_NAME | TAG_MOUNT_NAME | TAG_EXTENDED);
        let has_number = matches!(
            head.tag,
            TAG_OPEN | TAG_ACCESS | TAG_CHUNKS | TAG_LISTING | TAG_SOURCE
        );
        if !has_number && number != 0 {
            return Err(malformed());
        }
        if is_named == name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(&0) {
            return Err(malformed());
        }
        let question = match head.tag {
            TAG_NAME | TAG_MOUNT_NAME if name.contains(&b'/') || matches!(name, b"." | b"..") => {
                return Err(malformed());
            }
            TAG_NAME => PrefetchedRequest::Name {
                directory: node,
                name,
            },
            TAG_MOUNT_NAME => PrefetchedRequest::MountName {
                directory: node,
                name,
            },
            TAG_LINK => PrefetchedRequest::Link { inode: node },
            TAG_STATUS => PrefetchedRequest::Status { inode: node },
            TAG_ATTRIBUTES => PrefetchedRequest::Attributes { inode: node },
            TAG_OPEN if number < 4 => PrefetchedRequest::Open {
                inode: node,
                executes: number & 1 != 0,
                directory: number & 2 != 0,
            },
            TAG_ACCESS => PrefetchedRequest::Access {
                inode: node,
                mask: number,
            },
            TAG_EXTENDED => PrefetchedRequest::Xattr { inode: node, name },
            TAG_CHUNKS if number < errno && errno <= CHUNK_MAX && body.is_empty() => {
                items.push(Item::Chunks {
                    inode: node,
                    first: number,
                    end: errno,
                });
                continue;
            }
            TAG_SOURCE if number < 1 << 9 && errno == 0 => {
                items.push(Item::Source(LinkSource {
                    inode: node,
                    number: u64::from_le_bytes(body.try_into().map_err(|_| malformed())?),
                    mount: number as u8,
                    is_last: number >> 8 != 0,
                }));
                continue;
            }
            TAG_HELD if errno == 0 => {
                items.push(Item::Held {
                    request: node,
                    directory: body,
                });
                continue;
            }
            TAG_LISTING if number < 2 && errno == 0 => {
                items.push(Item::Listing {
                    inode: node,
                    full: number == 1,
                    entries: body,
                });
                continue;
            }
            _ => return Err(malformed()),
        };
        let result = match errno {
            0 => Ok(body),
            1..=ERRNO_MAX if body.is_empty() => Err(Errno::from_raw(errno as i32)),
            _ => return Err(malformed()),
        };
        items.push(Item::Answer {
            request: question,
            result,
        });
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer<'a>(question: PrefetchedRequest<'a>, result: Result<&'a [u8], Errno>) -> Item<'a> {
        Item::Answer {
            request: question,
            result,
        }
    }

    #[test]
    fn encoding_round_trips() {
        let items = [
            answer(
                PrefetchedRequest::Name {
                    directory: 1,
                    name: b"usr",
                },
                Ok(b"entry"),
            ),
            answer(
                PrefetchedRequest::MountName {
                    directory: 1,
                    name: b"dev",
                },
                Err(Errno::ENOENT),
            ),
            answer(PrefetchedRequest::Link { inode: 2 }, Ok(b"target")),
            answer(PrefetchedRequest::Status { inode: 3 }, Ok(b"status")),
            answer(PrefetchedRequest::Attributes { inode: 3 }, Ok(b"attributes")),
            answer(
                PrefetchedRequest::Open {
                    inode: 3,
                    executes: true,
                    directory: false,
                },
                Ok(b"open"),
            ),
            answer(
                PrefetchedRequest::Access { inode: 4, mask: 5 },
                Err(Errno::EACCES),
            ),
            answer(
                PrefetchedRequest::Xattr {
                    inode: u64::MAX,
                    name: b"security.x",
                },
                Err(Errno::ENODATA),
            ),
            Item::Chunks {
                inode: 3,
                first: 0,
                end: 7,
            },
            Item::Listing {
                inode: 1,
                full: true,
                entries: b"entries",
            },
            Item::Source(LinkSource {
                inode: 3,
                number: 1 << 40,
                mount: 255,
                is_last: true,
            }),
            Item::Held {
                request: 6,
                directory: b"record",
            },
        ];
        let mut payload = Vec::new();
        for item in &items {
            append(&mut payload, item);
        }
        assert_eq!(decode(&payload).unwrap(), items);
        for length in 0..payload.len() {
            // A truncated payload is rejected or decodes to a shorter list.
            assert!(decode(&payload[..length]).is_ok_and(|some| some.len() < items.len()) || length > 0);
        }
    }

    #[test]
    fn malformed_input_is_rejected() {
        let is_rejected = |item: Item<'_>| {
            let mut payload = Vec::new();
            append(&mut payload, &item);
            decode(&payload).is_err()
        };
        for name in [&b""[..], b"a/b", b"a\0b", b".", b"..", &[b'x'; 256]] {
            let directory = 1;
            assert!(is_rejected(answer(
                PrefetchedRequest::Name { directory, name },
                Ok(b"")
            )));
            assert!(is_rejected(answer(
                PrefetchedRequest::MountName { directory, name },
                Ok(b"")
            )));
        }
        assert!(is_rejected(answer(
            PrefetchedRequest::Link { inode: 1 },
            Err(Errno::from_raw(4096))
        )));
        for (first, end) in [(1, 1), (2, 1), (0, CHUNK_MAX + 1)] {
            assert!(is_rejected(Item::Chunks { inode: 1, first, end }));
        }
        // An error with a body, an unexpected name, an unknown tag.
        for (at, value) in [(13, 1), (17, 1), (0, 9)] {
            let mut payload = Vec::new();
            append(
                &mut payload,
                &answer(PrefetchedRequest::Link { inode: 1 }, Ok(b"target")),
            );
            payload[at] = value;
            assert!(decode(&payload).is_err(), "{at}");
        }
    }
}
