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
//! | 8 | form | data after the path. 0: none; 1: one hash per chunk; 2: the contents, at most [`INLINE_BYTES_MAX`]; 3: a [`Version`] |
//! | 9 | private | 1 if the node must keep the data off its disk |
//! | 10..12 | path | length of the path that follows, where the node may have its own copy of the file; 0: no such path |
//!
//! If the reply has no hashes, the node asks for those of each [`Segment`] that it reads.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use zerocopy::little_endian::{I64, U16, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::wire::WireError;

/// Size in bytes of the chunks in which file contents are hashed and cached.
pub const CHUNK_BYTES: usize = 64 << 10;

/// Number of chunks whose hashes home computes, remembers and sends together. Hashing them takes a few milliseconds.
pub const SEGMENT_CHUNKS: u64 = 64;
pub const SEGMENT_BYTES: u64 = SEGMENT_CHUNKS * CHUNK_BYTES as u64;

/// Maximum size of a program or library whose hashes go with the open reply. They then fill half a frame.
pub const FILE_BYTES_MAX: u64 = 8 << 30;

/// The same for any other file. Programs often read only parts of a larger one.
pub const DATA_BYTES_MAX: u64 = 256 << 20;

/// Maximum size of file contents sent inline with an open reply.
pub const INLINE_BYTES_MAX: usize = 32 << 10;

/// Maximum size of a file that stays out of a node's disk cache because only its owner may read it. Keys and tokens are far smaller.
/// Larger private files are mostly the data and programs of a user whose umask is 077.
pub const PRIVATE_BYTES_MAX: u64 = 256 << 10;

/// Returns whether only its owner may read a file with this mode.
pub fn is_private_mode(mode: u32) -> bool {
    mode & 0o044 == 0
}

const PATH_BYTES_MAX: usize = 4096;

/// Number of bytes at each end of a file that its [`Version`] covers.
const SAMPLE_BYTES: u64 = 4096;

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

/// Identifies a file and its state to all clients of a shared file system. Their device numbers differ, so a sample of
/// the data tells file systems apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Version {
    inode: U64,
    size: U64,
    /// The seconds and nanoseconds of the ctime and of the mtime.
    times: [I64; 4],
    sample: Hash,
}

impl Version {
    /// Reads the version of an open file.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the file shrinks meanwhile.
    pub fn of(file: &File) -> io::Result<Self> {
        let status = file.metadata()?;
        let bytes = status.len().min(SAMPLE_BYTES);
        let mut sample = vec![0; 2 * bytes as usize];
        let (head, tail) = sample.split_at_mut(bytes as usize);
        file.read_exact_at(head, 0)?;
        file.read_exact_at(tail, status.len() - bytes)?;

        Ok(Self {
            inode: status.ino().into(),
            size: status.len().into(),
            times: [
                status.ctime(),
                status.ctime_nsec(),
                status.mtime(),
                status.mtime_nsec(),
            ]
            .map(I64::new),
            sample: hash(&sample),
        })
    }

    /// Returns the file's size in bytes.
    pub fn size(&self) -> u64 {
        self.size.get()
    }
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
    /// The node may read its own file at the path, if that has this version. The file may have any size.
    Direct(&'a Version),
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
    /// Whether the node must keep the data off its disk.
    pub is_private: bool,
}

impl Contents<'_> {
    /// Returns this description without the hashes or data, for a node that has stored them.
    #[must_use]
    pub fn without_data(self) -> Self {
        let info = match self.info {
            ContentInfo::Direct(_) => self.info,
            ContentInfo::Nothing | ContentInfo::Hashes(_) | ContentInfo::Inline(_) => ContentInfo::Nothing,
        };
        Self { info, ..self }
    }
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Head {
    size: U64,
    form: u8,
    is_private: u8,
    path: U16,
}

/// Appends a file's size, path, and any chunk hashes or inline data to home's reply to a FUSE open request.
pub fn append(reply: &mut Vec<u8>, contents: &Contents<'_>) {
    let (form, info) = match contents.info {
        ContentInfo::Nothing => (0, &[][..]),
        ContentInfo::Hashes(hashes) => (1, hashes.as_flattened()),
        ContentInfo::Inline(data) => (2, data),
        ContentInfo::Direct(version) => (3, version.as_bytes()),
    };
    // Omit an overlong path: it cannot exist on the node.
    let path = match contents.path.len() <= PATH_BYTES_MAX {
        true => contents.path,
        false => &[],
    };
    let head = Head {
        size: U64::new(contents.size),
        form,
        is_private: contents.is_private.into(),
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
    if !is_path || i64::try_from(size).is_err() || head.is_private > 1 {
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
        3 => match Version::ref_from_bytes(rest) {
            Ok(version) if version.size() == size => ContentInfo::Direct(version),
            _ => return Err(malformed()),
        },
        _ => return Err(malformed()),
    };
    Ok(Contents {
        size,
        path,
        info: content_info,
        is_private: head.is_private != 0,
    })
}

/// The reply to a read with [`READ_HASHES`](afield_abi::fuse::READ_HASHES). It is empty if home provides no hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment<'a> {
    /// The size of the whole file.
    pub size: u64,
    pub hashes: &'a [Hash],
}

impl<'a> Segment<'a> {
    /// Returns the chunks of segment `index` in a file of `size` bytes.
    pub fn chunks(size: u64, index: u64) -> std::ops::Range<u64> {
        let (first, count) = (index.saturating_mul(SEGMENT_CHUNKS), chunk_count(size));
        first.min(count)..first.saturating_add(SEGMENT_CHUNKS).min(count)
    }

    pub fn append(&self, reply: &mut Vec<u8>) {
        reply.extend_from_slice(&self.size.to_le_bytes());
        reply.extend_from_slice(self.hashes.as_flattened());
    }

    /// Returns `None` unless `reply` describes segment `index`.
    pub fn decode(reply: &'a [u8], index: u64) -> Option<Self> {
        let (size, rest) = reply.split_first_chunk()?;
        let (size, hashes) = (u64::from_le_bytes(*size), <[Hash]>::ref_from_bytes(rest).ok()?);
        (hashes.len() == Self::chunks(size, index).count()).then_some(Self { size, hashes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_round_trips() {
        let hashes = [hash(b"a"), hash(b"b")];
        let version = Version::read_from_bytes(&[7; size_of::<Version>()]).unwrap();
        for contents in [
            Contents {
                size: version.size(),
                path: b"/scratch/x",
                info: ContentInfo::Direct(&version),
                is_private: false,
            },
            Contents {
                size: CHUNK_BYTES as u64 + 1,
                path: b"/usr/lib/x",
                info: ContentInfo::Hashes(&hashes),
                is_private: false,
            },
            Contents {
                size: 3,
                path: b"",
                info: ContentInfo::Inline(b"abc"),
                is_private: true,
            },
            Contents {
                size: 0,
                path: b"",
                info: ContentInfo::Hashes(&[]),
                is_private: false,
            },
            Contents {
                size: FILE_BYTES_MAX,
                path: b"/x",
                info: ContentInfo::Nothing,
                is_private: false,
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
                info: content_info,
                is_private: false,
            }));
        }
        let path = b"";
        assert!(is_rejected(Contents {
            size: u64::MAX,
            path,
            info: content_info,
            is_private: false,
        }));
        // The hash count differs from the chunk count.
        let hashes = [hash(b"")];
        for size in [0, CHUNK_BYTES as u64 + 1] {
            let content_info = ContentInfo::Hashes(&hashes);
            assert!(is_rejected(Contents {
                size,
                path,
                info: content_info,
                is_private: false,
            }));
        }
        let long = vec![7; INLINE_BYTES_MAX + 1];
        let size = long.len() as u64;
        assert!(is_rejected(Contents {
            size,
            path,
            info: ContentInfo::Inline(&long),
            is_private: true,
        }));
        assert!(is_rejected(Contents {
            size: 2,
            path,
            info: ContentInfo::Inline(b"abc"),
            is_private: true,
        }));
    }

    #[test]
    fn pieces_cover_a_file() {
        let piece = CHUNK_BYTES as u64;
        assert_eq!(
            [0, 1, piece, piece + 1, FILE_BYTES_MAX].map(chunk_count),
            [0, 1, 1, 2, 1 << 17]
        );
    }
}
