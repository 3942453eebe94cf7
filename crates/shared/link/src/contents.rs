//! File content descriptions that home appends to an open reply, for nodes that cache contents across
//! sessions.
//!
//! A file is split into chunks of [`CHUNK_BYTES`], the last of which may be shorter, each identified by its
//! BLAKE3 hash. A node need not request a chunk that it has cached, and discards a cached chunk whose data
//! does not match its hash. A description is valid until home sends an [`invalidation`](crate::invalidation)
//! for the contents.
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 0..8 | size | file size in bytes |
//! | 8 | form | data after the path. 0: none; 1: one hash per chunk; 2: the contents, at most [`INLINE_BYTES_MAX`] |
//! | 9..11 | path | length of the path that follows, where the node may have its own copy of the file; 0: no such path |

use zerocopy::little_endian::{U16, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::wire::WireError;

/// Size in bytes of the chunks in which file contents are hashed and cached.
pub const CHUNK_BYTES: usize = 64 << 10;

/// Maximum size of a file for which home sends chunk hashes. Even at this size, the hashes fit easily in one
/// reply.
pub const FILE_BYTES_MAX: u64 = 256 << 20;

/// Maximum size of file contents sent inline with an open reply.
pub const INLINE_BYTES_MAX: usize = 32 << 10;

const PATH_BYTES_MAX: usize = 4096;

/// BLAKE3 hash of a file chunk.
pub type Hash = [u8; 32];

/// Computes the hash of a file chunk.
pub fn hash(piece: &[u8]) -> Hash {
    *blake3::hash(piece).as_bytes()
}

/// Returns the number of chunks in a file of `size` bytes.
pub fn chunk_count(size: u64) -> u64 {
    size.div_ceil(CHUNK_BYTES as u64)
}

/// The information about a file's contents that home includes in a FUSE open reply: none, chunk hashes, or
/// the data itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContentInfo<'a> {
    /// Home sends neither the file's data nor its hashes with the FUSE open reply. Either home has none to
    /// send, or the node already has them.
    Nothing,
    /// The BLAKE3 hash of each fixed-size chunk of the file.
    Hashes(&'a [Hash]),
    /// The complete file contents.
    Inline(&'a [u8]),
}

/// A file's size and, optionally, its chunk hashes or data. Home appends these to its FUSE open reply, for
/// the node's cache of file contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contents<'a> {
    /// File size in bytes.
    pub size: u64,
    /// A path at which the node may have its own copy of this file. Empty if there is none.
    pub path: &'a [u8],
    /// The file's data or the hashes of its chunks, if home sent either.
    pub info: ContentInfo<'a>,
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Head {
    size: U64,
    form: u8,
    path: U16,
}

/// Appends a file's size, path, and any chunk hashes or inline data to home's reply to a FUSE open request.
pub fn append(reply: &mut Vec<u8>, contents: &Contents<'_>) {
    let (form, info) = match contents.info {
        ContentInfo::Nothing => (0, &[][..]),
        ContentInfo::Hashes(hashes) => (1, hashes.as_flattened()),
        ContentInfo::Inline(data) => (2, data),
    };
    // Omit an overlong path: it cannot exist on the node.
    let path = match contents.path.len() <= PATH_BYTES_MAX {
        true => contents.path,
        false => &[],
    };
    let head = Head {
        size: U64::new(contents.size),
        form,
        path: U16::new(path.len() as u16),
    };
    reply.extend_from_slice(head.as_bytes());
    reply.extend_from_slice(path);
    reply.extend_from_slice(info);
}

/// Decodes the file size, path, and any chunk hashes or inline data that home appends to a FUSE open reply.
///
/// # Errors
///
/// `bytes` is malformed or has trailing data.
pub fn decode(bytes: &[u8]) -> Result<Contents<'_>, WireError> {
    let malformed = || WireError::Malformed("contents of a file");
    let (head, rest) = Head::ref_from_prefix(bytes).map_err(|_| malformed())?;
    let (path, rest) = rest
        .split_at_checked(usize::from(head.path.get()))
        .ok_or_else(malformed)?;
    let size = head.size.get();
    let is_path = path.is_empty() || path[0] == b'/' && path.len() <= PATH_BYTES_MAX && !path.contains(&0);
    if !is_path || size > FILE_BYTES_MAX {
        return Err(malformed());
    }
    let content_info = match head.form {
        0 if rest.is_empty() => ContentInfo::Nothing,
        1 => {
            let hashes = <[Hash]>::ref_from_bytes(rest).map_err(|_| malformed())?;
            if hashes.len() as u64 != chunk_count(size) {
                return Err(malformed());
            }
            ContentInfo::Hashes(hashes)
        }
        2 if rest.len() as u64 == size && rest.len() <= INLINE_BYTES_MAX => ContentInfo::Inline(rest),
        _ => return Err(malformed()),
    };
    Ok(Contents {
        size,
        path,
        info: content_info,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_round_trips() {
        let hashes = [hash(b"a"), hash(b"b")];
        for contents in [
            Contents {
                size: CHUNK_BYTES as u64 + 1,
                path: b"/usr/lib/x",
                info: ContentInfo::Hashes(&hashes),
            },
            Contents {
                size: 3,
                path: b"",
                info: ContentInfo::Inline(b"abc"),
            },
            Contents {
                size: 0,
                path: b"",
                info: ContentInfo::Hashes(&[]),
            },
            Contents {
                size: FILE_BYTES_MAX,
                path: b"/x",
                info: ContentInfo::Nothing,
            },
        ] {
            let mut reply = Vec::new();
            append(&mut reply, &contents);
            assert_eq!(decode(&reply).unwrap(), contents);
            for length in 0..reply.len() {
                let cut = decode(&reply[..length]);
                assert!(cut.is_err(), "{length}: {cut:?}");
            }
            reply.push(0);
            assert!(decode(&reply).is_err());
        }
    }

    #[test]
    fn malformed_input_is_rejected() {
        let is_rejected = |contents: Contents<'_>| {
            let mut reply = Vec::new();
            append(&mut reply, &contents);
            decode(&reply).is_err()
        };
        let content_info = ContentInfo::Nothing;
        for path in [&b"x"[..], b"/x\0"] {
            assert!(is_rejected(Contents {
                size: 1,
                path,
                info: content_info
            }));
        }
        let path = b"";
        assert!(is_rejected(Contents {
            size: FILE_BYTES_MAX + 1,
            path,
            info: content_info
        }));
        // The hash count differs from the chunk count.
        let hashes = [hash(b"")];
        for size in [0, CHUNK_BYTES as u64 + 1] {
            let content_info = ContentInfo::Hashes(&hashes);
            assert!(is_rejected(Contents {
                size,
                path,
                info: content_info
            }));
        }
        let long = vec![7; INLINE_BYTES_MAX + 1];
        let size = long.len() as u64;
        assert!(is_rejected(Contents {
            size,
            path,
            info: ContentInfo::Inline(&long)
        }));
        assert!(is_rejected(Contents {
            size: 2,
            path,
            info: ContentInfo::Inline(b"abc")
        }));
    }

    #[test]
    fn pieces_cover_a_file() {
        let piece = CHUNK_BYTES as u64;
        assert_eq!(
            [0, 1, piece, piece + 1, FILE_BYTES_MAX].map(chunk_count),
            [0, 1, 1, 2, 4096]
        );
    }
}
