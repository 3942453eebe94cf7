//! Parses and edits the kernel's FUSE requests, and builds replies and the node's own requests.

use afield_abi::fuse::{
    Attributes, AttributesReply, EntryReply, GET_HANDLE, GetAttributesRequest, Opcode, OpenReply,
    ReplyHeader, RequestHeader, SetAttributesRequest, StatxReply, WriteReply, set_flag,
};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_linux::Errno;
use zerocopy::{FromBytes, IntoBytes, KnownLayout};

/// A FUSE request whose header has been validated.
#[derive(Debug)]
pub struct Request<'a> {
    pub opcode: Opcode,
    /// A copy of the header at the start of `bytes`.
    pub header: RequestHeader,
    /// The whole request.
    pub bytes: &'a mut [u8],
}

impl<'a> Request<'a> {
    /// Returns `None` if the header is incomplete or the opcode unknown.
    pub fn parse(bytes: &'a mut [u8]) -> Option<Self> {
        let header = header_of(bytes)?;
        let opcode = Opcode::from_wire(header.opcode)?;
        Some(Self {
            opcode,
            header,
            bytes,
        })
    }

    /// Returns the bytes after the header.
    pub fn body(&self) -> &[u8] {
        &self.bytes[size_of::<RequestHeader>()..]
    }

    /// Parses the start of the body as a `T`.
    ///
    /// # Errors
    /// `EINVAL` if the body is too short.
    pub fn record<T: FromBytes>(&self) -> Result<T, Errno> {
        T::read_from_prefix(self.body())
            .map(|(record, _)| record)
            .map_err(|_| Errno::EINVAL)
    }

    /// Changes the record at the start of the body. Returns `None` if the body is too short.
    pub fn edit<T: FromBytes + IntoBytes + KnownLayout>(&mut self) -> Option<&mut T> {
        let body = &mut self.bytes[size_of::<RequestHeader>()..];
        T::mut_from_prefix(body).ok().map(|(record, _)| record)
    }

    /// Parses the body as a NUL-terminated name.
    pub fn name(&self) -> Result<&[u8], Errno> {
        self.body().strip_suffix(&[0]).ok_or(Errno::EINVAL)
    }

    /// Returns the position of the file handle in the body.
    fn handle_position(&self) -> Option<usize> {
        use Opcode::*;
        match self.opcode {
            Read | ReadDirectory | ReadDirectoryPlus | Sync | SyncDirectory | Flush | Seek | Poll
            | Allocate | Write | Ioctl | CopyRange | CopyRange64 | GetLock | SetLock | SetLockWait
            | Release | ReleaseDirectory => Some(0),
            GetAttributes | Statx => {
                let record: GetAttributesRequest = self.record().ok()?;
                (record.flags & GET_HANDLE != 0).then_some(8)
            }
            SetAttributes => {
                let record: SetAttributesRequest = self.record().ok()?;
                (record.valid & set_flag::HANDLE != 0).then_some(8)
            }
            _ => None,
        }
    }

    /// Returns the handle of the open file that the request uses, if any.
    pub fn handle(&self) -> Option<u64> {
        let bytes = self.body().get(self.handle_position()?..)?.first_chunk()?;
        Some(u64::from_ne_bytes(*bytes))
    }

    /// Replaces the [handle](Self::handle), if the request has one.
    pub(crate) fn set_handle(&mut self, handle: u64) {
        let start = self.handle_position().map(|at| size_of::<RequestHeader>() + at);
        if let Some(place) = start.and_then(|start| self.bytes.get_mut(start..)?.first_chunk_mut()) {
            *place = handle.to_ne_bytes();
        }
    }
}

pub fn header_of(bytes: &[u8]) -> Option<RequestHeader> {
    RequestHeader::read_from_prefix(bytes)
        .ok()
        .map(|(header, _)| header)
}

/// Builds a request from `parts`, with the header's length set to match.
pub fn encode(header: RequestHeader, parts: &[&[u8]]) -> Vec<u8> {
    let length = size_of::<RequestHeader>() + parts.iter().map(|part| part.len()).sum::<usize>();
    let header = RequestHeader {
        length: length as u32,
        ..header
    };
    join(header.as_bytes(), parts, length)
}

pub(crate) fn reply_header(unique: u64, errno: Errno, body_bytes: usize) -> ReplyHeader {
    ReplyHeader {
        length: (size_of::<ReplyHeader>() + body_bytes) as u32,
        error: -errno.as_raw(),
        unique,
    }
}

/// Builds a header-only reply from a positive errno, or 0 for success.
pub fn error_reply(unique: u64, errno: Errno) -> Vec<u8> {
    reply_header(unique, errno, 0).as_bytes().to_vec()
}

/// Builds a successful reply by concatenating `parts`.
pub fn data_reply(unique: u64, parts: &[&[u8]]) -> Vec<u8> {
    let header = reply_header(unique, Errno::SUCCESS, parts.iter().map(|part| part.len()).sum());
    join(header.as_bytes(), parts, header.length as usize)
}

pub(crate) fn write_reply(unique: u64, size: u32) -> Vec<u8> {
    data_reply(unique, &[WriteReply { size, padding: 0 }.as_bytes()])
}

/// Returns an entry that the kernel may cache until it is invalidated, but without its attributes.
pub(crate) fn lasting_entry(inode: u64, attributes: Attributes) -> EntryReply {
    EntryReply {
        inode,
        entry_valid: FOREVER_SECONDS,
        attributes,
        ..EntryReply::default()
    }
}

fn join(header: &[u8], parts: &[&[u8]], length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(length);
    bytes.extend_from_slice(header);
    parts.iter().for_each(|part| bytes.extend_from_slice(part));
    bytes
}

/// Returns the open file in the `body` of a reply, and the entry before it if the request has created the file.
pub(crate) fn open_in(opcode: Opcode, body: &mut [u8]) -> Option<(Option<EntryReply>, &mut OpenReply)> {
    let (created, body) = match opcode {
        Opcode::Open | Opcode::OpenDirectory => (None, body),
        Opcode::Create | Opcode::TemporaryFile => {
            let (entry, rest) = EntryReply::mut_from_prefix(body).ok()?;
            (Some(*entry), rest)
        }
        _ => return None,
    };
    Some((created, OpenReply::mut_from_prefix(body).ok()?.0))
}

/// True for the file types that the kernel opens without asking the file system.
pub fn is_special(mode: u32) -> bool {
    matches!(mode & libc::S_IFMT, libc::S_IFIFO | libc::S_IFCHR | libc::S_IFBLK)
}

/// Answers `GETATTR` or `STATX` for a file that the node provides. The kernel sends the latter if the caller asks for the birth time.
pub fn attributes_reply(request: &Request<'_>, attributes: Attributes) -> Vec<u8> {
    let unique = request.header.unique;
    if request.opcode == Opcode::Statx {
        let reply = StatxReply {
            statx: crate::basic_status(&attributes),
            ..StatxReply::default()
        };
        return data_reply(unique, &[reply.as_bytes()]);
    }

    basic_reply(unique, attributes, 0)
}

/// Builds a reply to `GETATTR` or `SETATTR` that the kernel may cache for `valid` seconds.
pub(crate) fn basic_reply(unique: u64, attributes: Attributes, valid: u64) -> Vec<u8> {
    let mut reply = AttributesReply::default();
    (reply.valid, reply.attributes) = (valid, attributes);
    data_reply(unique, &[reply.as_bytes()])
}
