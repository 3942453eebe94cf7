//! Caches the results of access checks and of lookups of missing extended attributes. The kernel caches
//! neither, and both are frequent when a shell searches for and executes programs.
//!
//! A result stays valid until home invalidates it. Write access also depends on inode flags, whose changes
//! home's kernel does not report. Write checks are therefore cached only for directories whose flags home
//! polls. Home marks those as [`WRITABLE`](afield_link::post_op::WRITABLE).

use afield_abi::fuse::{AccessRequest, GetExtendedRequest, Opcode};
use afield_fuse_device::tables::HashMap;
use afield_link::prefetch::ANY_XATTR;
use afield_linux::{Errno, Limit};

use super::eviction::make_room;
use crate::request::Request;

/// Maximum number of inodes with cached access check or extended attribute results.
const INODES_MAX: Limit = Limit::new(1 << 18, 2);

/// Maximum number of access check and extended attribute results cached per inode.
const ANSWERS_MAX: Limit = Limit::new(8, 1);

/// Maximum length of an extended attribute name that is cached.
const NAME_BYTES_MAX: usize = 64;

/// An access check or extended attribute lookup whose result the node may cache.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum InodeQuery {
    /// A FUSE `ACCESS` check for these permissions (`R_OK`, `W_OK`, `X_OK`).
    Access(u32),
    /// A lookup of the named extended attribute.
    Extended(Box<[u8]>),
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
        }
    }
}

/// Cached results of access checks and extended attribute lookups, by inode.
#[derive(Debug, Default)]
pub struct QueryCache {
    of: HashMap<u64, Vec<(InodeQuery, Errno)>>,
    changes: u64,
}

/// The generation of the cache of access checks and extended attribute lookups. It advances whenever a guest
/// changes file attributes. A reply from home is cached only if the generation has not advanced since the
/// request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueryGeneration(u64);

impl QueryCache {
    /// Returns the cached result of an access check or extended attribute lookup: an errno, or zero for
    /// success.
    pub fn get(&self, inode: u64, question: &InodeQuery) -> Option<Errno> {
        let of = self.of.get(&inode)?;
        of.iter()
            .find(|(known, _)| known == question)
            .map(|(_, errno)| *errno)
    }

    /// Returns the cache's generation, which advances whenever a guest changes file attributes. Call before
    /// sending home an access check or extended attribute lookup. If the generation has advanced when home
    /// replies, the reply may be stale.
    pub fn now(&self) -> QueryGeneration {
        QueryGeneration(self.changes)
    }

    /// Caches home's reply to an access check or extended attribute lookup. Only results that stay valid
    /// until home invalidates them are cached.
    ///
    /// `asked` is the cache's generation when the request was sent. If a guest has changed file attributes
    /// since then, the reply may be stale and is not cached.
    pub fn learn(&mut self, inode: u64, question: InodeQuery, errno: Errno, asked: QueryGeneration) {
        // The reply may predate a concurrent change by a guest, and home sends no invalidation for this
        // session's own changes.
        if asked != self.now() || !question.is_cacheable_result(errno) {
            return;
        }
        make_room(&mut self.of, inode, INODES_MAX.get());
        let of = self.of.entry(inode).or_default();
        of.retain(|(known, _)| *known != question);
        if of.len() < ANSWERS_MAX.get() {
            of.push((question, errno));
        }
    }

    /// Invalidates the cached access check and extended attribute results that a guest's request may change.
    /// Call both when the request is sent and when home replies.
    pub fn invalidate_for(&mut self, opcode: Opcode, inode: u64) {
        match opcode {
            Opcode::SetExtended | Opcode::RemoveExtended => {
                self.of.remove(&inode);
            }
            // Owner and mode affect access checks, but changing them creates no extended attributes.
            Opcode::SetAttributes => {
                if let Some(of) = self.of.get_mut(&inode) {
                    of.retain(|(question, _)| matches!(question, InodeQuery::Extended(_)));
                }
            }
            _ => return,
        }
        self.changes += 1;
    }

    /// Drops the cached access check and extended attribute results of `inode`.
    pub fn forget(&mut self, inode: u64) {
        self.of.remove(&inode);
    }

    /// Invalidates the cached access check and extended attribute results of all inodes.
    pub fn forget_all(&mut self) {
        self.of.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn absent(name: &str) -> InodeQuery {
        InodeQuery::Extended(name.as_bytes().into())
    }

    #[test]
    fn replies_are_cached_until_a_change() {
        let mut answers = QueryCache::default();
        let (readable, executable) = (InodeQuery::Access(4), InodeQuery::Access(1));
        let asked = answers.now();
        answers.learn(7, readable.clone(), Errno::SUCCESS, asked);
        answers.learn(7, executable.clone(), Errno::EACCES, asked);
        answers.learn(7, absent("user.a"), Errno::ENODATA, asked);
        answers.learn(8, readable.clone(), Errno::SUCCESS, asked);
        assert_eq!(answers.get(7, &readable), Some(Errno::SUCCESS));
        assert_eq!(answers.get(7, &executable), Some(Errno::EACCES));
        assert_eq!(answers.get(7, &absent("user.a")), Some(Errno::ENODATA));
        assert_eq!(answers.get(7, &absent("user.b")), None);
        answers.forget(7);
        assert_eq!(answers.get(7, &readable), None);
        assert_eq!(answers.get(8, &readable), Some(Errno::SUCCESS));
        answers.forget_all();
        assert_eq!(answers.get(8, &readable), None);
    }

    #[test]
    fn reply_that_races_a_change_is_not_cached() {
        let mut answers = QueryCache::default();
        let asked = answers.now();
        answers.invalidate_for(Opcode::SetAttributes, 9);
        answers.learn(7, InodeQuery::Access(4), Errno::SUCCESS, asked);
        assert_eq!(answers.get(7, &InodeQuery::Access(4)), None);
        let asked = answers.now();
        answers.learn(7, InodeQuery::Access(4), Errno::SUCCESS, asked);
        answers.invalidate_for(Opcode::SetExtended, 7);
        assert_eq!(answers.get(7, &InodeQuery::Access(4)), None);
    }

    #[test]
    fn change_evicts_related_entries() {
        let mut answers = QueryCache::default();
        let asked = answers.now();
        answers.learn(7, InodeQuery::Access(4), Errno::SUCCESS, asked);
        answers.learn(7, absent("user.a"), Errno::ENODATA, asked);
        answers.invalidate_for(Opcode::Write, 7);
        assert_eq!(answers.now(), asked);
        answers.invalidate_for(Opcode::SetAttributes, 7);
        assert_eq!(answers.get(7, &InodeQuery::Access(4)), None);
        assert_eq!(answers.get(7, &absent("user.a")), Some(Errno::ENODATA));
        answers.invalidate_for(Opcode::RemoveExtended, 7);
        assert_eq!(answers.get(7, &absent("user.a")), None);
    }

    #[test]
    fn only_stable_replies_are_cached() {
        let mut answers = QueryCache::default();
        let asked = answers.now();
        answers.learn(7, InodeQuery::Access(4), Errno::EIO, asked);
        answers.learn(7, absent("user.a"), Errno::SUCCESS, asked);
        answers.learn(7, absent("user.a"), Errno::ERANGE, asked);
        assert!(answers.of.get(&7).is_none_or(Vec::is_empty));
        for number in 0..20 {
            answers.learn(7, absent(&format!("user.{number}")), Errno::ENODATA, asked);
        }
        assert_eq!(answers.of[&7].len(), ANSWERS_MAX.get());
        for inode in 0..=INODES_MAX.get() as u64 {
            answers.learn(inode, InodeQuery::Access(4), Errno::SUCCESS, asked);
        }
        assert!(answers.of.len() <= INODES_MAX.get());
    }
}
