//! The access checks and lookups of missing extended attributes whose results the node caches. The kernel caches
//! neither, and both are frequent when a shell searches for and executes programs.
//!
//! A result stays valid until home invalidates it. Write access also depends on inode flags, whose changes
//! home's kernel does not report. Write checks are therefore cached only for directories whose flags home
//! polls. Home marks those as [`WRITABLE`](afield_link::post_op::WRITABLE).

use afield_abi::fuse::{AccessRequest, GetExtendedRequest, Opcode};
use afield_link::prefetch::ANY_XATTR;
use afield_linux::Errno;

use crate::request::Request;

/// The extended attribute that holds file capabilities. The kernel queries it before writing to a file.
pub const CAPABILITIES: &[u8] = b"security.capability";

/// A directory that is never a lock. Python tries to make it for each module.
pub const BYTECODE_CACHE: &[u8] = b"__pycache__";

/// Maximum length of an extended attribute name that is cached.
const NAME_BYTES_MAX: usize = 64;

/// An access check or extended attribute lookup whose result the node may cache.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum InodeQuery {
    /// A FUSE `ACCESS` check for these permissions (`R_OK`, `W_OK`, `X_OK`).
    Access(u32),
    /// A lookup of the named extended attribute.
    Extended(Box<[u8]>),
    /// A `mkdir` of [`BYTECODE_CACHE`] in this directory. No change of an inode flag turns its `EACCES` into a success.
    BytecodeCache,
}

impl InodeQuery {
    /// Parses a FUSE `ACCESS`, `GETXATTR` or `LISTXATTR` request into a cache key. Returns `None` for other requests, and
    /// for those that cannot be cached.
    pub fn of(request: &Request<'_>) -> Option<Self> {
        match request.opcode {
            Opcode::Access => {
                let AccessRequest { mask, .. } = request.record().ok()?;
                (mask & !((libc::R_OK | libc::W_OK | libc::X_OK) as u32) == 0).then_some(Self::Access(mask))
            }
            Opcode::GetExtended => {
                let name = request.body().get(size_of::<GetExtendedRequest>()..)?;
                let name = name.strip_suffix(&[0])?;
                (name.len() <= NAME_BYTES_MAX && name != ANY_XATTR.to_bytes())
                    .then(|| Self::Extended(name.into()))
            }
            Opcode::ListExtended => Some(Self::Extended(ANY_XATTR.to_bytes().into())),
            _ => None,
        }
    }

    /// Returns whether this is a FUSE `ACCESS` check for write permission (`W_OK`).
    pub fn checks_write_access(&self) -> bool {
        matches!(self, Self::Access(mask) if mask & libc::W_OK as u32 != 0)
    }

    /// Returns whether the node may cache `errno` (zero for success) as this query's result. A result is
    /// cacheable if it stays valid until home sends an invalidation.
    pub fn is_cacheable_result(&self, errno: Errno) -> bool {
        match self {
            Self::Access(_) => matches!(errno, Errno::SUCCESS | Errno::EACCES),
            Self::Extended(_) => matches!(errno, Errno::ENODATA | Errno::EOPNOTSUPP),
            Self::BytecodeCache => errno == Errno::EACCES,
        }
    }
}
