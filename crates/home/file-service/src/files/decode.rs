//! Parses the FUSE requests from a node, which are untrusted input, and builds the replies.

use std::ffi::CStr;

use afield_abi::fuse::{
    CreateRequest, LinkRequest, MakeDirectoryRequest, MakeNodeRequest, NAME_BYTES_MAX, Opcode,
    Rename2Request, RenameRequest, ReplyHeader, RequestHeader,
};
use rustix::io::Errno;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::Result;

/// A cursor that parses a FUSE request sequentially.
#[derive(Debug, Clone)]
pub struct RequestCursor<'a> {
    /// The validated request header.
    pub header: RequestHeader,
    /// The part of the FUSE request's body that has not been parsed yet, without any trailing FUSE
    /// extensions.
    body: &'a [u8],
}

impl<'a> RequestCursor<'a> {
    /// Splits a FUSE request into header and body. Returns `Err(None)` if the header is incomplete, in which
    /// case home cannot even reply with an error.
    pub fn new(bytes: &'a [u8]) -> std::result::Result<Self, Option<RequestHeader>> {
        let Ok((header, body)) = RequestHeader::read_from_prefix(bytes) else {
            return Err(None);
        };
        if header.length as usize != bytes.len() {
            return Err(Some(header));
        }
        let extension_bytes = usize::from(header.extension_length) * 8;
        let Some(body_bytes) = body.len().checked_sub(extension_bytes) else {
            return Err(Some(header));
        };
        Ok(Self {
            header,
            body: &body[..body_bytes],
        })
    }

    /// Reads the next fixed-size structure from the FUSE request's body.
    pub fn record<T: FromBytes>(&mut self) -> Result<T> {
        let (record, rest) = T::read_from_prefix(self.body).map_err(|_| Errno::INVAL)?;
        self.body = rest;
        Ok(record)
    }

    /// Reads the next NUL-terminated string, without validating its contents.
    pub fn text(&mut self) -> Result<&'a CStr> {
        let text = CStr::from_bytes_until_nul(self.body).map_err(|_| Errno::INVAL)?;
        self.body = &self.body[text.to_bytes_with_nul().len()..];
        Ok(text)
    }

    /// Returns the name of the directory entry that an unparsed request concerns, if any.
    pub fn entry_name(mut self) -> Option<&'a CStr> {
        let record_bytes = match Opcode::from_wire(self.header.opcode)? {
            Opcode::Lookup | Opcode::Unlink | Opcode::RemoveDirectory | Opcode::SymbolicLink => 0,
            Opcode::Create => size_of::<CreateRequest>(),
            Opcode::Link => size_of::<LinkRequest>(),
            Opcode::MakeDirectory => size_of::<MakeDirectoryRequest>(),
            Opcode::MakeNode => size_of::<MakeNodeRequest>(),
            Opcode::Rename => size_of::<RenameRequest>(),
            Opcode::Rename2 => size_of::<Rename2Request>(),
            _ => return None,
        };
        self.body = self.body.get(record_bytes..)?;
        self.component().ok()
    }

    /// Returns the entries that an unparsed request changes, each with its directory. The source of a rename comes first.
    pub fn changed_names(mut self) -> Vec<(u64, &'a CStr)> {
        let directory = self.header.inode;
        let to = match Opcode::from_wire(self.header.opcode) {
            Some(Opcode::Rename) => self.record().map(|it: RenameRequest| it.new_directory),
            Some(Opcode::Rename2) => self.record().map(|it: Rename2Request| it.new_directory),
            Some(opcode) if opcode.changes_names() => {
                return Vec::from_iter(self.entry_name().map(|name| (directory, name)));
            }
            _ => return Vec::new(),
        };
        let names = to.and_then(|to| Ok(vec![(directory, self.name()?), (to, self.name()?)]));
        // The handler rejects a malformed request.
        names.unwrap_or_default()
    }

    /// Reads the next string as a single path component, which may be "." or "..".
    pub fn component(&mut self) -> Result<&'a CStr> {
        let name = self.text()?;
        let bytes = name.to_bytes();
        if bytes.is_empty() || bytes.contains(&b'/') {
            return Err(Errno::INVAL);
        }
        // Home's file system enforces its own limit, which may be lower.
        if bytes.len() > NAME_BYTES_MAX {
            return Err(Errno::NAMETOOLONG);
        }
        Ok(name)
    }

    /// Reads the name of an entry to create, rename or remove. Rejects "." and "..".
    pub fn name(&mut self) -> Result<&'a CStr> {
        let name = self.component()?;
        if matches!(name.to_bytes(), b"." | b"..") {
            return Err(Errno::INVAL);
        }
        Ok(name)
    }

    /// Consumes and returns the rest of the FUSE request's body. Fails with `EINVAL` unless exactly `size`
    /// bytes remain.
    pub fn data(&mut self, size: u32) -> Result<&'a [u8]> {
        if self.body.len() != size as usize {
            return Err(Errno::INVAL);
        }
        Ok(std::mem::take(&mut self.body))
    }
}

/// An unfinished FUSE reply, built at the end of an output buffer for sending to a node.
#[derive(Debug)]
pub struct Reply<'a> {
    /// The buffer to which the FUSE reply is appended. Its earlier contents are preserved.
    buffer: &'a mut Vec<u8>,
    /// The offset in `buffer` at which this FUSE reply's header starts.
    start: usize,
    /// The ID of the FUSE request that this reply answers.
    unique: u64,
}

impl<'a> Reply<'a> {
    /// Starts the reply to FUSE request `unique` at the end of `buffer`, reserving space for the reply
    /// header.
    pub fn new(buffer: &'a mut Vec<u8>, unique: u64) -> Self {
        let start = buffer.len();
        buffer.extend_from_slice(&[0; size_of::<ReplyHeader>()]);
        Self {
            buffer,
            start,
            unique,
        }
    }

    /// Appends the bytes of a fixed-size structure to the FUSE reply.
    pub fn record<T: IntoBytes + Immutable>(&mut self, record: &T) {
        self.buffer.extend_from_slice(record.as_bytes());
    }

    /// Appends raw bytes to the FUSE reply.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the current length of the reply body.
    pub fn body_bytes(&self) -> usize {
        self.buffer.len() - self.start - size_of::<ReplyHeader>()
    }

    /// Returns the buffer that ends with this FUSE reply, so that the caller can append to the reply's body.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        self.buffer
    }

    /// Completes the FUSE reply by writing its header. If `result` is an error, the body is discarded.
    pub fn finish(self, result: Result<()>) {
        let mut error = 0;
        if let Err(errno) = result {
            self.buffer.truncate(self.start + size_of::<ReplyHeader>());
            error = -errno.raw_os_error();
        }
        let header = ReplyHeader {
            length: (self.buffer.len() - self.start) as u32,
            error,
            unique: self.unique,
        };
        self.buffer[self.start..][..size_of::<ReplyHeader>()].copy_from_slice(header.as_bytes());
    }

    /// Discards this unfinished FUSE reply, truncating the output buffer to its earlier length.
    pub fn cancel(self) {
        self.buffer.truncate(self.start);
    }
}
